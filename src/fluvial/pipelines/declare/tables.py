"""The result table that follows from the key and the window of a pipeline."""

from dataclasses import replace

from fluvial.base.formats.durations import DAY_MS
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.defaults import is_default
from fluvial.stream_apps.declare.tables import MAX_PARTITION_ROWS, Table
from fluvial.stream_apps.declare.windows import Window

# A month's partition is preferred up to this size, because long ranges then need fewer reads.
ROWS_PER_MONTH = 10_000


class DerivedTable(Table):
    """A table of which only the name was declared."""

    __slots__ = ()


def fit_table(table: Table, window: Window) -> Table:
    """Return a declared table, without the default bucket if its window has none.

    Raises:
        PipelineError: its bucket does not fit the window.
    """
    if not window.has_time_bucket and is_default(table.bucket):
        return replace(table, bucket=None)
    if window.has_time_bucket == (table.bucket is None):
        raise PipelineError(
            f"table {table.name}: bucket={table.bucket!r} does not fit the window {window!r}",
            hint='use "day" or "month"' if window.has_time_bucket else "remove bucket: the table has one row per key",
        )
    return table


def derive_table(name: str, key: tuple[str, ...], window: Window) -> Table:
    """Return a table with a partition per key and bucket.

    Raises:
        PipelineError: even a day has too many windows for one partition.
    """
    if not window.has_time_bucket:
        return DerivedTable(name, key, None)
    windows_per_day = DAY_MS // window.step_ms
    if windows_per_day > MAX_PARTITION_ROWS:
        raise PipelineError(
            f"pipeline {name}: a key can have {windows_per_day:,} rows a day, but a Cassandra partition should have at most "
            f"{MAX_PARTITION_ROWS:,}",
            hint=f"use windows of at least a second; if most stay empty, declare table=Table({name!r}, {key!r})",
        )
    is_monthly = 31 * windows_per_day <= ROWS_PER_MONTH and "month" not in key
    return DerivedTable(name, key, "month" if is_monthly else "day")
