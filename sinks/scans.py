"""Reading whole tables although many of their rows have just expired.

An expired cell counts as a tombstone until ``gc_grace_seconds`` after it was written, and Cassandra aborts a page after 100,000
of them. That happens in tables whose retention is shorter. Such a table is read in two parts, around the time of these rows.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from cassandra import ReadFailure
from cassandra.query import SimpleStatement

from fluvial.cassandra.names import protect_name
from fluvial.plan.planned import PlannedPipeline
from fluvial.query import QueryTable
from fluvial.settings import SinkSettings
from fluvial.sinks.tables import readings_target

PAGE_ROWS = 5_000
DAY_MS = 86_400_000

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Lifetime:
    """The rows of a table expire ``retention_ms`` after their end, which is ``window_ms`` after their time."""

    retention_ms: int
    window_ms: int = 0


@dataclass(frozen=True, slots=True)
class TimeSlice:
    """The rows with ``begin_ms`` ≤ time < ``end_ms``; None is unlimited."""

    begin_ms: int | None = None
    end_ms: int | None = None

    def conditions(self, table: QueryTable) -> list[str]:
        """Return the CQL conditions that select them."""
        bounds = ((">=", self.begin_ms), ("<", self.end_ms))
        return [f"{protect_name(table.time)} {operator} {ms:d}" for operator, ms in bounds if ms is not None]

    def filter(self, table: QueryTable, limit: str = "") -> str:
        """Return the end of a SELECT of these rows in all partitions.

        Cassandra calls that filtering, but it seeks to the slice in each partition, and reads no other rows.
        """
        conditions = self.conditions(table)
        return f" WHERE {' AND '.join(conditions)} {limit} ALLOW FILTERING" if conditions else ""


def table_lifetimes(pipelines: Iterable[PlannedPipeline], sink: SinkSettings) -> dict[str, Lifetime]:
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


def read_around_expired(read: Callable[[TimeSlice], Result], expired: tuple[int, int] | None) -> list[Result]:
    """Return the result of ``read`` for all rows or, if Cassandra aborts that, for those before and after the expired ones.

    All rows are tried first, because those from before a retention was shortened live longer than it says.
    """
    try:
        return [read(TimeSlice())]
    except ReadFailure:
        if expired is None:
            raise
    begin_ms, end_ms = expired
    return [read(TimeSlice(end_ms=begin_ms)), read(TimeSlice(begin_ms=end_ms))]


def select_partitions(session: Any, table: QueryTable, times: TimeSlice) -> Iterator[tuple[Any, ...]]:
    """Yield the key of each partition that has rows in a time slice; its bucket, if any, is the last part, as a date."""
    names = ", ".join(protect_name(name) for name in table.partition_columns)
    source = table.cql_name
    first_rows = times.filter(table, "PER PARTITION LIMIT 1")
    cql = f"SELECT {names} FROM {source}{first_rows}" if first_rows else f"SELECT DISTINCT {names} FROM {source}"  # noqa: S608 (quoted)
    for row in session.execute(SimpleStatement(cql, fetch_size=PAGE_ROWS)):
        yield tuple(row) if table.bucket is None else (*row[:-1], row[-1].date())
