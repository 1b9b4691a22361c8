"""Reading whole tables although many of their rows have just expired.

An expired cell counts as a tombstone until ``gc_grace_seconds`` after it was written, and Cassandra aborts a page after 100,000
of them. That happens in tables whose retention is shorter. Such a table is read in two parts, around the time of these rows:
`KeyRangeReader` would get through them, but they can be several days of the whole table.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from cassandra import ReadFailure

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.query import QueryTable
from fluvial.base.query.cells import RawPage
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader
from fluvial.settings import SinkSettings
from fluvial.sinks.tables import readings_target
from fluvial.stream_apps.plan.outlines import PipelineOutline


@dataclass(frozen=True, slots=True)
class Lifetime:
    """The rows of a table expire ``retention_ms`` after their end, which is ``window_ms`` after their time."""

    retention_ms: int
    window_ms: int = 0


@dataclass(frozen=True, slots=True)
class TimeSlice:
    """The rows with ``begin_ms`` ≤ time < ``end_ms``; None is unlimited. For ``recovers``, see `CqlSelect`."""

    begin_ms: int | None = None
    end_ms: int | None = None
    recovers: bool = True

    def read_pages(
        self, session: Any, selection: CqlSelect, partition: tuple[Any, ...] | None = None
    ) -> Iterator[RawPage]:
        """Start to read them in one partition, or in all."""
        reader = KeyRangeReader(session, replace(selection, recovers=self.recovers))
        return reader.read(KeyRange(partition, begin=self.begin_ms, end=self.end_ms))

    def read_rows(
        self, session: Any, selection: CqlSelect, partition: tuple[Any, ...] | None = None
    ) -> Iterator[tuple[Any, ...]]:
        """Like `read_pages`, but return rows with the driver's values."""
        return (row for page in self.read_pages(session, selection, partition) for row in page.decode_rows())


def table_lifetimes(pipelines: Iterable[PipelineOutline], sink: SinkSettings) -> dict[str, Lifetime]:
    """Return the lifetime of the rows of each declared table; its retention is 0 if they do not expire."""
    tables = [(pipeline.table, pipeline.window.length_ms) for pipeline in pipelines]
    tables.append((readings_target(sink.raw_retention_days).table, 0))
    return {table.name: Lifetime(table.retention_days * DAY_MS, window_ms) for table, window_ms in tables}


def lifetime_of(table: str, lifetimes: Mapping[str, Lifetime]) -> Lifetime | None:
    """Return the lifetime of a declared table, or of a side table, whose name is that of its pipeline with a suffix."""
    names = [name for name in lifetimes if table == name or table.startswith(f"{name}_")]
    return lifetimes[max(names, key=len)] if names else None


def expired_range(session: Any, table: QueryTable, lifetime: Lifetime | None) -> tuple[int, int] | None:
    """Return the times (epoch ms) of the rows that have expired and may still count as tombstones; None if none expire.

    Sinks skip rows that have expired already. So earlier rows were written more than ``gc_grace_seconds`` ago.
    """
    # Without a bucket, rows are not ordered by time, and their number does not grow with it.
    if lifetime is None or not lifetime.retention_ms or table.bucket is None:
        return None
    options = session.cluster.metadata.keyspaces[table.keyspace].tables[table.name].options
    end_ms = time.time_ns() // 1_000_000 - lifetime.retention_ms - lifetime.window_ms
    return end_ms - options["gc_grace_seconds"] * 1000, end_ms


def read_around_expired[Result](read: Callable[[TimeSlice], Result], expired: tuple[int, int] | None) -> list[Result]:
    """Return the result of ``read`` for all rows or, if Cassandra aborts that, for those before and after the expired ones.

    All rows are tried first, because those from before a retention was shortened live longer than it says.
    """
    try:
        return [read(TimeSlice(recovers=expired is None))]
    except ReadFailure:
        if expired is None:
            raise
    begin_ms, end_ms = expired
    return [read(TimeSlice(end_ms=begin_ms)), read(TimeSlice(begin_ms=end_ms))]


def select_partitions(session: Any, table: QueryTable, times: TimeSlice) -> Iterator[tuple[Any, ...]]:
    """Yield the key of each partition that has rows in a time slice; its bucket, if any, is the last part, as a date."""
    for row in times.read_rows(session, CqlSelect(table, table.partition_columns, is_distinct=True)):
        yield row if table.bucket is None else (*row[:-1], row[-1].date())
