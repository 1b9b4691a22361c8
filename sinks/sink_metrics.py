"""The metrics of a sink. They are updated per batch, never per row."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import ArrayHistogram, LabelledCounter, MetricFamily
from fluvial.base.formats.columnar.records import EventColumns, Longs, RecordColumns
from fluvial.sinks.writer import CassandraWriter

NO_TIME = np.iinfo(np.int64).min


@dataclass(frozen=True, slots=True)
class RowAges:
    """The event times of rows, and the Kafka timestamps of their records; epoch ms, int64.

    ``rows`` are the row numbers of the records; early rows have the event time `NO_TIME`.
    """

    rows: NDArray[np.int64]
    events: NDArray[np.int64]
    records: NDArray[np.int64]

    def without(self, rows: Sequence[int]) -> "RowAges":
        """Return the ages without some rows, which were not written after all."""
        if not rows:
            return self
        is_written = ~np.isin(self.rows, rows)
        return RowAges(self.rows[is_written], self.events[is_written], self.records[is_written])


def row_ages(records: RecordColumns, events: EventColumns, rows: NDArray[np.int64]) -> RowAges:
    """Return the ages of the given rows: window_end of final rows, or event_time where there are no windows."""
    columns = events.columns
    end, final = columns.get("window_end"), columns.get("final")
    times = np.full(len(rows), NO_TIME, np.int64)
    if isinstance(end, Longs) and isinstance(final, Longs):
        times = np.where(final.values[rows] != 0, end.values[rows], NO_TIME)
    elif isinstance(plain := columns.get("event_time"), Longs):
        times = plain.values[rows]
    return RowAges(rows, times, records.timestamp[rows])


@dataclass(slots=True)
class SinkMetrics:
    """The metrics of one sink process. Updated in its event loop, read in other threads."""

    writer: CassandraWriter
    topics: tuple[str, ...] = ()
    catalogue: CassandraWriter | None = None
    wall: Callable[[], float] = time.time
    _records: LabelledCounter = field(default_factory=lambda: LabelledCounter(metrics.SINK_RECORDS))
    _dead: LabelledCounter = field(default_factory=lambda: LabelledCounter(metrics.SINK_DEAD))
    _end_to_end: dict[tuple[str, ...], ArrayHistogram] = field(default_factory=dict)
    _delay: dict[tuple[str, ...], ArrayHistogram] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.add_topics(self.topics)

    def add_topics(self, topics: Iterable[str]) -> None:
        """Start counters at 0: Prometheus sees no increase in one that first appears with 3."""
        for topic in topics:
            self._records.add(0, topic)
            self._dead.add(0, topic)

    def count_dead_letters(self, topic: str, letters: int) -> None:
        """Count the dead letters of a topic."""
        self._dead.add(letters, topic)

    def count_written(self, topic: str, table: str, records: int, ages: RowAges) -> None:
        """Count records whose rows Cassandra has just acknowledged."""
        self._records.add(records, topic)
        now_ms = self.wall() * 1000
        for name, by_table, times in (
            (metrics.END_TO_END, self._end_to_end, ages.events[ages.events != NO_TIME]),
            (metrics.SINK_DELAY, self._delay, ages.records),
        ):
            if (table,) not in by_table:
                by_table[(table,)] = ArrayHistogram(name)
            if len(times):
                by_table[(table,)].observe_all(np.maximum(0.0, (now_ms - times) / 1000))

    def collect(self) -> Iterator[MetricFamily]:
        """Return the current metrics."""
        counts, paused = self.writer.counts, self.writer.paused_seconds
        yield self._records.family()
        yield self._dead.family()
        yield MetricFamily(metrics.SINK_ROWS, {(): counts.rows})
        yield MetricFamily(metrics.SINK_BULK_ROWS, {(): counts.bulk_loaded})
        not_written = {"expired": counts.expired, "superseded": counts.superseded, "rejected": counts.rejected}
        yield MetricFamily(metrics.SINK_NOT_WRITTEN, {(reason,): rows for reason, rows in not_written.items()})
        series = self.catalogue.counts.rejected if self.catalogue is not None else 0
        yield MetricFamily(metrics.SINK_SERIES_REJECTED, {(): series})
        yield MetricFamily(metrics.SINK_BATCHES, {(): counts.batches})
        yield MetricFamily(metrics.SINK_RETRIES, {(): counts.retries})
        yield MetricFamily(metrics.SINK_IN_FLIGHT, {(): counts.in_flight})
        yield MetricFamily(metrics.SINK_LIMIT, {(): counts.limit})
        yield MetricFamily(metrics.SINK_PAUSED, {(): paused})
        yield MetricFamily(metrics.SINK_PAUSES, {(): counts.pauses})
        yield MetricFamily(metrics.SINK_WRITE_SECONDS, {(): self.writer.write_seconds})
        yield MetricFamily(metrics.SINK_BATCH_ROWS, {(): self.writer.batch_rows})
        yield MetricFamily(metrics.END_TO_END, dict(self._end_to_end))
        yield MetricFamily(metrics.SINK_DELAY, dict(self._delay))
