"""The metrics of a sink. They are updated per batch, never per row."""

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

import numpy as np

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import ArrayHistogram, LabelledCounter, MetricFamily
from fluvial.base.formats.columnar.records import I64
from fluvial.sinks.writer import CassandraWriter


@dataclass(slots=True)
class SinkMetrics:
    """The metrics of one sink process. Updated in its event loop, read in other threads.

    ``writer`` writes the rows of views, and ``catalogue`` writes the table that lists their keys. Each has its own counters.
    ``wall`` returns the seconds since 1970.
    """

    writer: CassandraWriter
    topics: tuple[str, ...] = ()
    catalogue: CassandraWriter | None = None
    wall: Callable[[], float] = time.time
    _records: LabelledCounter = field(default_factory=lambda: LabelledCounter(metrics.SINK_RECORDS))
    _dead: LabelledCounter = field(default_factory=lambda: LabelledCounter(metrics.SINK_DEAD))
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

    def count_written(self, topic: str, table: str, records: int, timestamps_ms: I64) -> None:
        """Count records whose rows Cassandra has just acknowledged, and measure the delay since their Kafka timestamps.

        ``timestamps_ms`` has only the records whose rows were written.
        """
        self._records.add(records, topic)
        if (table,) not in self._delay:
            self._delay[(table,)] = ArrayHistogram(metrics.SINK_DELAY)
        self._delay[(table,)].observe_all(np.maximum(0.0, self.wall() - timestamps_ms / 1000))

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
        yield MetricFamily(metrics.SINK_DELAY, dict(self._delay))
