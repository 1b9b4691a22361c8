"""Counts the events in an external topic and in fluvial's copy of it, so that a plan can say what a new copy would lack.

Events do not say from which record they are. So the source is converted by the declarations that have made the copy, and both are
counted per second of event time. That shows every cause: retention, compaction, another source, and events that were published to
the copy directly.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns, before_offset
from fluvial.base.transport.erased import ErasedOffsets
from fluvial.producers.external.erased_ids import ErasedIdFilter, list_ids
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.copy_names import letter_topic

if TYPE_CHECKING:
    from fluvial.producers.external.conversion import Conversion, Converter

SECOND_MS = 1_000
Stretches = Mapping[int, tuple[int, int]]


@dataclass(slots=True)
class SourceSurvey:
    """What the records of a source become. Times are epoch ms.

    Attributes:
        counts: the events by the previous declarations, per second of event time.
        first_times: the time of the first event of each partition, by the new declaration.
        shift_ms: by how much the new declaration makes an event later, at most.
        misfits: the number of records that had events, and become dead letters.
        misfit_reason: the error of one of them.
    """

    counts: Counter[int] = field(default_factory=Counter)
    first_times: dict[int, int] = field(default_factory=dict)
    shift_ms: int = 0
    misfits: int = 0
    misfit_reason: str = ""

    def add(self, records: RecordColumns, deployed: "Sequence[Conversion]", new: "Conversion") -> None:
        """Add what some records become by each previous declaration, and by the new one."""
        if len(new.events):
            self.first_times.setdefault(records.partition, int(new.events.time[0]))
        counts = Counter[int]()
        for conversion in deployed:
            # Dead letters may have been redriven with the new declaration.
            is_corrected = np.isin(new.events.offset, records.offset[[error.row for error in conversion.errors]])
            counts |= _count_per_second(np.concatenate([conversion.events.time, new.events.time[is_corrected]]))
            _, before, after = np.intersect1d(conversion.events.offset, new.events.offset, return_indices=True)
            self.shift_ms = int((new.events.time[after] - conversion.events.time[before]).max(initial=self.shift_ms))
        self.counts.update(counts)
        fitted = np.isin(records.offset, np.concatenate([conversion.events.offset for conversion in deployed]))
        for error in new.errors:
            if fitted[error.row]:
                self.misfits += 1
                self.misfit_reason = error.message


@dataclass(slots=True)
class CopySurvey:
    """What a copy has.

    Attributes:
        counts: the events that are not erased, per second of event time.
        erased_without_id: the erased events and dead letters that a new copy would bring back, because no recorded id matches
            them.
    """

    counts: Counter[int] = field(default_factory=Counter)
    erased_without_id: int = 0


async def survey_source(
    kafka: KafkaSettings, stretches: Stretches, deployed: "Sequence[Converter]", new: "Converter"
) -> SourceSurvey:
    """Convert some records of the source of ``new``.

    Raises:
        TransportError, RegistryUnavailableError: the records cannot be read.
    """
    survey = SourceSurvey()
    async for records in read_records(kafka, new.source.topic, stretches):
        survey.add(records, [converter.convert(records) for converter in deployed], new.convert(records))
    return survey


@dataclass(frozen=True, slots=True)
class CopyReader:
    """Reads the copy ``topic``. ``decoders`` and ``event_times`` have one item for each declaration that has written to it.

    ``erased_offsets`` are its erased records, and ``erased_ids`` recognises the ids that erasures have recorded.
    """

    settings: Settings
    topic: str
    decoders: Sequence[Decoder]
    event_times: Sequence[str]
    erased_offsets: ErasedOffsets
    erased_ids: ErasedIdFilter

    async def survey(self, log: Log, letters: Log) -> CopySurvey:
        """Read the events, and the dead letters of their source.

        Raises:
            TransportError, RegistryUnavailableError: the records cannot be read.
        """
        survey = CopySurvey()
        async for records in read_records(self.settings.kafka, self.topic, stretches_of(log)):
            self._add_events(survey, records)
        async for records in read_records(self.settings.kafka, letter_topic(self.topic), stretches_of(letters)):
            for key in records.key.take(self._find_erased(records)).tolist():
                is_known = any(self.erased_ids.find_erasures(name, key) for name, _ in self.erased_ids.places)
                survey.erased_without_id += not is_known
        return survey

    def _add_events(self, survey: CopySurvey, records: RecordColumns) -> None:
        is_erased = self._find_erased(records)
        is_uncounted = ~is_erased
        unknown = set(np.flatnonzero(is_erased & (records.value.length >= 0)).tolist())
        latest_ms = records.timestamp + int(self.settings.worker.max_ahead_seconds * SECOND_MS)
        for decoder, event_time in zip(self.decoders, self.event_times, strict=True):
            events = decoder.decode(records)
            times = events.longs(event_time)
            # Events far in the future are in no row.
            is_counted = is_uncounted & events.ok & times.valid & (times.values <= latest_ms)
            survey.counts.update(_count_per_second(times.values[is_counted]))
            is_uncounted &= ~is_counted
            for name in {name for name, _ in self.erased_ids.places} & events.columns.keys():
                rows, ids = list_ids(events.columns[name])
                for at in np.flatnonzero(is_erased[rows] & events.ok[rows]).tolist():
                    if self.erased_ids.find_erasures(name, ids[at]):
                        unknown.discard(int(rows[at]))
        survey.erased_without_id += len(unknown)

    def _find_erased(self, records: RecordColumns) -> Mask:
        return np.isin(records.offset, self.erased_offsets.get((records.topic, records.partition), ()))


def stretches_of(log: Log) -> Stretches:
    """Return the first and the end offset of each partition."""
    return dict(enumerate(zip(log.first_offsets, log.end_offsets, strict=True)))


async def read_records(kafka: KafkaSettings, topic: str, stretches: Stretches) -> AsyncGenerator[RecordColumns]:
    """Yield the committed records of a topic between some offsets.

    Raises:
        TransportError: Kafka does not answer.
    """
    if any(first < end for first, end in stretches.values()):
        async with TopicSource(kafka, topic) as source:
            async for batch in source.read(stretches):
                yield before_offset(batch.columns(), stretches[batch.partition][1])


def _count_per_second(times: I64) -> Counter[int]:
    seconds, counts = np.unique(times // SECOND_MS, return_counts=True)
    return Counter(dict(zip(seconds.tolist(), counts.tolist(), strict=True)))
