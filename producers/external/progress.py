"""Tracks how far a copier has copied its source, and provides its metrics.

It also logs warnings if the records suggest a wrong declaration, such as a field that is always null.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.stream_apps.plan.copy_names import letter_topic

if TYPE_CHECKING:
    from fluvial.producers.external.conversion import Conversion, Converter
    from fluvial.producers.external.time_order import Portion


log = logging.getLogger(__name__)

WARNING_MS = 60_000
# After so many events or skipped records, a field that was always null, or a filter that always applied, is suspicious.
SAMPLE_RECORDS = 1_000


class CopyProgress:
    """How far a copy is. It has all records that the source had at ``copied_until_ms`` (epoch ms)."""

    def __init__(self) -> None:
        self.offsets: Mapping[int, int] = {}
        self.ends: Mapping[int, int] = {}
        self.copied_until_ms: int | None = None
        self._awaited: tuple[int, Mapping[int, int]] | None = None

    @property
    def lag(self) -> int:
        """The number of offsets between the copy and the last known ends of the source."""
        return offsets_between(self.offsets, self.ends)

    def note_ends(self, asked_ms: int, ends: Mapping[int, int]) -> None:
        """Note the end offsets of the source, which Kafka was asked for at ``asked_ms`` (epoch ms)."""
        self.ends = ends
        self._awaited = self._awaited or (asked_ms, ends)
        self._advance()

    def note_commit(self, offsets: Mapping[int, int]) -> None:
        """Note the committed offsets."""
        self.offsets = offsets
        self._advance()

    def _advance(self) -> None:
        """Move ``copied_until_ms`` to the time of the awaited end offsets, once the copy has reached them."""
        if self._awaited is not None and not offsets_between(self.offsets, self._awaited[1]):
            self.copied_until_ms, self._awaited = self._awaited[0], None


def offsets_between(offsets: Mapping[int, int], ends: Mapping[int, int]) -> int:
    """Return how many offsets the partitions have from a position to their ends."""
    return sum(max(end - offsets.get(partition, 0), 0) for partition, end in ends.items())


class CopyCounts:
    """Counts the records of one source, and warns if they suggest a wrong declaration."""

    def __init__(self, converter: "Converter", now_ms: Callable[[], int]) -> None:
        self.topic = converter.topic.name
        self.events = self.dead_letters = self.skipped = 0
        self._converter = converter
        self._now_ms = now_ms
        self._converted = 0
        self._unfilled = {field.name for field in converter.mapping.fields} - set(converter.unread)
        self._has_checked_filter = False
        self._taken_as_utc: set[str] = set()
        self._mixed_units: set[str] = set()
        self._warned_ms: dict[str, int] = {}

    def note_conversion(self, conversion: "Conversion") -> None:
        """Count the skipped records of a batch, and warn about errors, missing zones, mixed units and paths that find nothing."""
        source = self._converter.source
        self.skipped += conversion.skipped
        self._converted += len(conversion.events)
        for error_type, message in {error.error_type: error.message for error in conversion.errors}.items():
            if self._now_ms() - self._warned_ms.get(error_type, 0) >= WARNING_MS:
                self._warned_ms[error_type] = self._now_ms()
                kept_in = letter_topic(self.topic)
                log.warning("a record of %s does not fit: %s; kept in %s", source.topic, message, kept_in)
        for name in sorted(conversion.taken_as_utc - self._taken_as_utc):
            self._taken_as_utc.add(name)
            label = self._converter.mapping.describe(name)
            log.warning(
                "field %s of %s has wall-clock times, which are taken as UTC: set time_zone", label, source.topic
            )
        for path in sorted(conversion.mixed_units - self._mixed_units):
            self._mixed_units.add(path)
            log.warning(
                "field %s of %s seems to have epoch numbers in several units; if it has one, declare logical_types",
                path,
                source.topic,
            )
        self._unfilled -= conversion.filled
        if self._unfilled and self._converted >= SAMPLE_RECORDS:
            names = ", ".join(map(self._converter.mapping.describe, sorted(self._unfilled)))
            log.warning("no record of %s has had the field %s so far: check the path", source.topic, names)
            self._unfilled.clear()
        if not self._has_checked_filter and self.skipped >= SAMPLE_RECORDS:
            self._has_checked_filter = True
            if source.where and not self._converted:
                log.warning("no record of %s has matched where=%r so far", source.topic, source.where)

    def note_commit(self, portion: "Portion") -> None:
        """Count what a transaction has copied."""
        self.events += 0 if portion.events is None else len(portion.events)
        self.dead_letters += len(portion.letters)


def copier_metrics(counts: Sequence[CopyCounts], active: Mapping[str, CopyProgress]) -> Iterator[MetricFamily]:
    """Return the metrics of some copiers; ``active`` has the progress of those that do not stand by, by topic."""
    yield MetricFamily(metrics.COPIER_EVENTS, {(c.topic,): c.events for c in counts})
    yield MetricFamily(metrics.COPIER_DEAD_LETTERS, {(c.topic,): c.dead_letters for c in counts})
    yield MetricFamily(metrics.COPIER_SKIPPED, {(c.topic,): c.skipped for c in counts})
    yield MetricFamily(metrics.COPIER_ACTIVE, {(c.topic,): float(c.topic in active) for c in counts})
    yield MetricFamily(metrics.COPIER_LAG, {(topic,): progress.lag for topic, progress in active.items()})
    times = {(topic,): p.copied_until_ms / 1000 for topic, p in active.items() if p.copied_until_ms is not None}
    yield MetricFamily(metrics.COPIER_TIME, times)
