"""Declarations of result tables."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from fluvial.base.formats.parsing.arguments import CheckedArguments, require_type
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.defaults import DefaultInt, DefaultStr
from fluvial.stream_apps.declare.topics import Names, field_names

Bucket = Literal["day", "month"]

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
