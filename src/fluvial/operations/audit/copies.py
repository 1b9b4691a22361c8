"""Audits the copy of an external topic for `fluvial audit`: converts the source again, and compares the events.

The "position" is a control record with the offsets that copiers have reached in the source, and the declarations that they have
used.

Copiers may run meanwhile. The position is read first, then the copy's ends, then the source's ends. So the copy must have
the events of all records before the position, and can only have the events of records that are read.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import UnknownSchemaError
from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.formats.record_batches import header_values
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.erased import read_erased, select_records
from fluvial.base.transport.reading import is_topic_denied
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.dead_letters.letters import FROM_HEADER, DeadLetterLog
from fluvial.errors import TransportError
from fluvial.operations.audit.copy_comparison import (
    NEVER,
    CopyComparison,
    CopyDifference,
    CopyOutcome,
    Deletions,
    open_comparison,
)
from fluvial.operations.running.scanning import Ranges, scan_log
from fluvial.producers.convert.privacy import PrivacyRules, dry_run_keys, topic_privacy_rules
from fluvial.producers.external.conversion import Converter, record_format
from fluvial.producers.external.erased_ids import ErasedIdFilter, read_erased_ids
from fluvial.producers.external.history import CopyDeclaration
from fluvial.producers.external.positions import CopyPosition, read_positions
from fluvial.producers.external.progress import offsets_between
from fluvial.producers.external.sampling import read_cleanup_policy
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX, Topic
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.copy_names import letter_topic
from fluvial.stream_apps.plan.graph import Catalog


@dataclass(frozen=True, slots=True)
class AuditedCopy:
    """The result for the copy ``topic``.

    Attributes:
        dead_lettered: the records of the source that have a dead letter.
        redriven: the events that were made from dead letters. No declaration is recorded for them.
        waiting: the offsets of the source after the copier's position.
        skip_reason: why nothing was compared.
    """

    topic: str
    source: str
    outcome: CopyOutcome = field(default_factory=CopyOutcome)
    dead_lettered: int = 0
    redriven: int = 0
    waiting: int = 0
    skip_reason: str | None = None

    @property
    def problems(self) -> int:
        """The number of events and dead letters that are wrong."""
        return sum(difference.count for difference in self.outcome.differences)


def audit_copies(
    settings: Settings, catalog: Catalog, topics: Sequence[Topic], report: ReportProgress
) -> Iterator[AuditedCopy]:
    """Compare some copies with their sources. Blocking.

    Raises:
        FluvialError: a server does not answer, or retention deletes records while they are read.
    """
    with open_registry(settings.registry) as registry:
        for topic in topics:
            assert topic.source is not None
            position = read_positions(settings.kafka, [topic.name]).get(topic.name)
            if position is None:
                yield AuditedCopy(topic.name, topic.source.topic, skip_reason="no copier has run yet")
            else:
                yield _CopyAuditor(settings, registry, topic, catalog.schema_of(topic.name), position, report).audit()


class _CopyScan:
    """Adds the events of a copy to a comparison.

    Attributes:
        first_timestamps: the timestamp of the oldest record of each partition.
        schema_ids: the ids of the schemas with which the events are written.
        redriven: the number of events that are left out, because they were made from dead letters.
    """

    def __init__(
        self, comparison: CopyComparison, decoder: Decoder, event_time: str, erased: Mapping[tuple[str, int], I64]
    ) -> None:
        self.first_timestamps: dict[int, int] = {}
        self.schema_ids: set[int] = set()
        self.redriven = 0
        self._comparison = comparison
        self._decoder = decoder
        self._event_time = event_time
        self._erased = erased

    def add(self, records: RecordColumns) -> None:
        self.first_timestamps.setdefault(records.partition, int(records.timestamp[0]))
        is_event = records.value.length >= FRAME
        if (origins := header_values(records, FROM_HEADER)) is not None:
            self.redriven += int(np.count_nonzero(origins.length >= 0))
            is_event &= origins.length < 0
        events = select_records(records, np.flatnonzero(is_event))
        decoded = self._decoder.decode(events)
        ids = events.value.buffer[events.value.start[decoded.ok, None] + np.arange(1, FRAME)].view(">u4")
        self.schema_ids.update(np.unique(ids).tolist())
        is_erased = np.isin(events.offset, self._erased.get((events.topic, events.partition), ()))
        self._comparison.add_copied(events, decoded.longs(self._event_time).values, is_erased)


class _SourceScan:
    """Adds the events that follow from a source to a comparison.

    Attributes:
        missing_letters: by partition, the copied records that fit no declaration, and have no dead letter.
        dead_lettered: the number of records that have one.
    """

    def __init__(
        self,
        comparison: CopyComparison,
        converters: Sequence[Converter],
        position: CopyPosition,
        letters: Mapping[int, Mapping[int, int]],
    ) -> None:
        """``letters`` has the timestamp of each record with a dead letter, by partition and offset."""
        self.missing_letters: dict[int, CopyDifference] = {}
        self.dead_lettered = 0
        self._gap_ends: dict[int, int] = {}
        self._next_offsets: dict[int, int] = {}
        self._comparison = comparison
        self._converters = converters
        self._position = position
        self._letters = letters

    def add(self, records: RecordColumns) -> None:
        self._note_gaps(records)
        records = self._drop_dead_lettered(records)
        position = self._position.offsets.get(records.partition, 0)
        conversions = [converter.convert(records) for converter in self._converters]
        self._comparison.add_converted(records.partition, [conversion.events for conversion in conversions], position)
        rejected_rows = set.intersection(*({error.row for error in conversion.errors} for conversion in conversions))
        if offsets := [offset for offset in records.offset[sorted(rejected_rows)].tolist() if offset < position]:
            first = CopyDifference("missing dead letter", records.partition, 0, offsets[0], offsets[0])
            earlier = self.missing_letters.get(records.partition, first)
            count = earlier.count + len(offsets)
            self.missing_letters[records.partition] = replace(earlier, count=count, last_offset=offsets[-1])

    def find_gap_ends(self, ranges: Ranges) -> dict[int, int]:
        """Return the offset after the last gap in the offsets, for each partition that has a gap."""
        at_end = {partition: end for partition, (_, end) in ranges.items() if self._next_offset(partition) < end}
        return self._gap_ends | at_end

    def _next_offset(self, partition: int) -> int:
        return self._next_offsets.get(partition, self._position.history.first_offset(partition))

    def _note_gaps(self, records: RecordColumns) -> None:
        after_gaps = records.offset[np.diff(records.offset, prepend=self._next_offset(records.partition) - 1) > 1]
        if len(after_gaps):
            self._gap_ends[records.partition] = int(after_gaps[-1])
        self._next_offsets[records.partition] = int(records.offset[-1]) + 1

    def _drop_dead_lettered(self, records: RecordColumns) -> RecordColumns:
        """Leave out the records with a dead letter. They may convert by now, for example if their schema was unknown.

        The timestamp must match too, because the source may have been replaced.
        """
        if not (timestamps := self._letters.get(records.partition)):
            return records
        places = zip(records.offset.tolist(), records.timestamp.tolist(), strict=True)
        rows = np.flatnonzero([timestamps.get(offset) != timestamp for offset, timestamp in places])
        self.dead_lettered += len(records) - len(rows)
        return select_records(records, rows)


class _CopyAuditor:
    """Audits one copy."""

    def __init__(
        self,
        settings: Settings,
        registry: Registry,
        topic: Topic,
        schema: Mapping[str, Any],
        position: CopyPosition,
        report: ReportProgress,
    ) -> None:
        self._kafka = settings.kafka
        self._gateway = settings.gateway
        self._registry = registry
        self._topic = topic
        self._schema = schema
        self._position = position
        self._report = report
        self._declarations = position.history.declarations[::-1] or (CopyDeclaration.of(topic, schema),)
        self._admin = KafkaAdmin.connect(settings.kafka)

    def audit(self) -> AuditedCopy:
        reason = self._find_skip_reason()
        if reason is None:
            try:
                with open_comparison() as comparison:
                    return self._compare(comparison)
            except TransportError as e:
                if not is_topic_denied(e):
                    raise
                reason = "Kafka denies reading the source; `fluvial init --rights show` lists what an audit needs"
        return AuditedCopy(self._topic.name, self._position.source, skip_reason=reason)

    def _find_skip_reason(self) -> str | None:
        position = self._position
        ids = {position.source: position.source_id, self._topic.name: position.topic_id}
        shapes = self._admin.topic_shapes(ids)
        if position.history.is_being_replaced:
            return "`fluvial apply` has begun a new copy"
        for name, topic_id in ids.items():
            if name not in shapes or shapes[name].id != topic_id:
                return f"{name} was deleted after a copier last ran"
        if self._privacy.pseudonyms and not self._gateway.pseudonym_keys.exists():
            return "its pseudonyms are unknown; set gateway.pseudonym_keys to the file of the copiers"
        return None

    def _compare(self, comparison: CopyComparison) -> AuditedCopy:
        name = self._topic.name
        position = self._position
        copy_ranges = self._read_ranges(name)
        erased = read_erased(self._kafka, [name, letter_topic(name)])
        newest = self._declarations[0]
        copy = _CopyScan(comparison, Decoder(dict(newest.schema), self._registry), newest.event_time, erased)
        scan_log(TopicSource(self._kafka, name), copy_ranges, copy.add, self._report)

        letters = self._read_letters()
        source = _SourceScan(comparison, list(self._build_converters(copy.schema_ids)), position, letters)
        source_ranges = self._read_source_ranges()
        scan_log(TopicSource(self._kafka, position.source), source_ranges, source.add, self._report)

        copy_until_ms = self._find_copy_deletions(copy_ranges, copy)
        outcome = comparison.compare(Deletions(copy_until_ms, self._find_source_deletions(source_ranges, source)))
        has_erased_letters = any(topic == letter_topic(name) for topic, _ in erased)
        has_expired_letters = any(first for first, _ in self._read_ranges(letter_topic(name)).values())
        if not (has_erased_letters or has_expired_letters or self._has_unknown_start):
            outcome = replace(outcome, differences=(*outcome.differences, *source.missing_letters.values()))
        waiting = offsets_between(position.offsets, {partition: end for partition, (_, end) in source_ranges.items()})
        return AuditedCopy(name, position.source, outcome, source.dead_lettered, copy.redriven, waiting)

    # --- reading

    def _read_ranges(self, topic: str) -> Ranges:
        """Return the first and end offset of each partition.

        The ends include open transactions, because a commit may reach the position's partition before the others.
        """
        places = [(topic, partition) for partition in range(self._admin.partition_counts([topic])[topic])]
        firsts = self._admin.first_offsets(places)
        ends = self._admin.end_offsets(places)
        return {place[1]: (firsts[place], ends[place]) for place in places}

    def _read_source_ranges(self) -> Ranges:
        """Return the range of offsets that a copier can have read in each partition of the source."""
        source = self._position.source
        first_copied = self._position.history.first_offset
        return {
            partition: (max(first, first_copied(partition)), self._admin.last_stable_offset((source, partition)))
            for partition, (first, _) in self._read_ranges(source).items()
        }

    def _read_letters(self) -> dict[int, dict[int, int]]:
        partitions = len(self._read_ranges(letter_topic(self._topic.name)))
        timestamps: dict[int, dict[int, int]] = defaultdict(dict)
        for letter in DeadLetterLog(self._kafka, self._registry).letters(
            {self._topic.name + SOURCE_SUFFIX: partitions}
        ):
            timestamps[letter.record.partition][letter.record.offset] = letter.record.timestamp
        return timestamps

    # --- what Kafka has deleted

    @property
    def _has_unknown_start(self) -> bool:
        """Whether the first copier has skipped records, without recording which."""
        history = self._position.history
        return not history.first_offsets and self._declarations[-1].options.get("start") == "latest"

    def _find_copy_deletions(self, ranges: Ranges, copy: _CopyScan) -> int | None:
        timestamps = [copy.first_timestamps.get(partition, NEVER) for partition, (first, _) in ranges.items() if first]
        return max(timestamps, default=0 if self._has_unknown_start else None)

    def _find_source_deletions(self, ranges: Ranges, source: _SourceScan) -> dict[int, int]:
        history = self._position.history
        shortened = {
            partition: first
            for partition, (first, _) in ranges.items()
            if first > history.first_offset(partition) or history.has_other_source
        }
        # Without compaction, gaps are only the markers of transactions, and aborted records.
        if read_cleanup_policy(self._kafka, self._position.source) == "delete":
            return shortened
        return shortened | source.find_gap_ends(ranges)

    # --- conversion

    @cached_property
    def _privacy(self) -> PrivacyRules:
        gateway = self._gateway
        return topic_privacy_rules(gateway, self._topic.name, self._schema, gateway.pseudonyms, dry_run_keys)

    def _build_converters(self, schema_ids: set[int]) -> Iterator[Converter]:
        """Yield a converter for each declaration, order of fields and pseudonym key that a copier may have had."""
        erased = ErasedIdFilter(read_erased_ids(self._kafka, self._topic), self._position.source_id)
        keys = dry_run_keys(self._gateway.pseudonym_keys)[::-1] if self._privacy.pseudonyms else (None,)
        written_orders = list(self._read_field_orders(schema_ids))
        for declaration in self._declarations:
            topic = declaration.as_topic(self._topic.name)
            assert topic.source is not None
            source_format = record_format(topic.source.format, self._registry)
            fields = {declared["name"]: declared for declared in declaration.schema["fields"]}
            privacy = replace(
                self._privacy,
                pseudonyms=tuple(name for name in self._privacy.pseudonyms if name in fields),
                post_ids=tuple(name for name in self._privacy.post_ids if name in fields),
            )
            # Another order of the fields is no change of the declaration, but changes the bytes of the events.
            for order in sorted({tuple(fields), *(order for order in written_orders if set(order) == fields.keys())}):
                schema = {**declaration.schema, "fields": [fields[name] for name in order]}
                for key in keys:
                    converter = Converter(topic, schema, source_format, 0, replace(privacy, key=key), erased=erased)
                    converter.adopt_encodings(self._position.encodings)
                    yield converter

    def _read_field_orders(self, schema_ids: set[int]) -> Iterator[tuple[str, ...]]:
        for schema_id in schema_ids:
            try:
                schema = self._registry.by_id(schema_id)
            except UnknownSchemaError:  # another producer has put the id into a header
                continue
            if isinstance(schema, dict):
                yield tuple(declared["name"] for declared in schema.get("fields", ()))
