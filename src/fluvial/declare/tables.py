"""Declarations of result tables."""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

from fluvial.declare.defaults import DefaultInt, DefaultStr, is_default
from fluvial.declare.durations import DAY_MS
from fluvial.declare.topics import Names, field_names
from fluvial.errors import PipelineError
from fluvial.formats.parsing.arguments import CheckedArguments, require_type
from fluvial.stream_apps.pipelines.declare.windows import Window

Bucket = Literal["day", "month"]

# A month's partition is preferred up to this size, because long ranges then need fewer reads.
ROWS_PER_MONTH = 10_000
# Cassandra's usual limit for the rows of one partition.
MAX_PARTITION_ROWS = 100_000

_DAY: Any = DefaultStr("day")


@dataclass(frozen=True, slots=True)
class Table(metaclass=CheckedArguments):
    """The Cassandra table (and result topic ``fluvial.<name>``) of a pipeline.

    Attributes:
        name: the name of table and pipeline.
        partition_key: the key fields in the partition key, before the bucket.
        bucket: the UTC day or month that contains ``window_start``, stored as the CQL date of its start. None in the
            table of `Latest`, whose primary key has neither a bucket nor ``window_start``.
        clustering: the other key fields. They order the rows after ``window_start``, which is descending.
        retention_days: counts from the window's end; 0 keeps rows indefinitely. Its default is ``sink.retention_days``.
    """

    name: str
    partition_key: tuple[str, ...]
    bucket: Bucket | None = _DAY
    clustering: tuple[str, ...] = ()
    retention_days: int = DefaultInt(0)

    if TYPE_CHECKING:

        def __init__(
            self,
            name: str,
            partition_key: Names,
            bucket: Bucket | None = "day",
            clustering: Names = (),
            retention_days: int = 0,
        ) -> None: ...

    def __post_init__(self) -> None:
        """Check the declaration.

        Raises:
            PipelineError: it is invalid.
        """
        require_type(self, ("name",), str, 'give a name such as "site_hour"')
        for field in ("partition_key", "clustering"):
            object.__setattr__(self, field, field_names(getattr(self, field), f"table {self.name}: {field}"))
        if self.bucket not in ("day", "month", None):
            raise PipelineError(f"table {self.name}: bucket is {self.bucket!r}", hint='use "day" or "month"')
        if not isinstance(self.retention_days, int) or self.retention_days < 0:
            raise PipelineError(
                f"table {self.name}: retention_days is {self.retention_days!r}",
                hint="use a whole number of days, or 0 to keep rows",
            )

    @property
    def partition_columns(self) -> tuple[str, ...]:
        """All columns of the partition key."""
        return self.partition_key if self.bucket is None else (*self.partition_key, str(self.bucket))

    def clustering_columns(self, time: str = "window_start") -> tuple[str, ...]:
        """Return all clustering columns; ``time`` is the column with the time of a row."""
        return self.clustering if self.bucket is None else (time, *self.clustering)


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


# In the comment of a table: columns such as p95 and max do not describe the same values, so R45 does not apply.
OWN_NAMES = "Quantiles are not limited by other columns."
