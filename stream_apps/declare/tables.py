"""What a sink needs to know of a Cassandra table."""

from dataclasses import dataclass
from typing import Literal

# Cassandra's usual limit for the rows of one partition.
MAX_PARTITION_ROWS = 100_000


@dataclass(frozen=True, slots=True)
class Table:
    """The primary key of a table, and its retention.

    Attributes:
        bucket: a column of the partition key that the sink derives from the time of a row. Views have theirs in their records.
        retention_days: after how many days its rows expire, rounded up; 0 keeps them.
    """

    name: str
    partition_key: tuple[str, ...]
    bucket: Literal["day", "month"] | None = "day"
    clustering: tuple[str, ...] = ()
    retention_days: int = 0

    @property
    def partition_columns(self) -> tuple[str, ...]:
        """All columns of the partition key."""
        return self.partition_key if self.bucket is None else (*self.partition_key, self.bucket)

    def clustering_columns(self, time: str = "window_start") -> tuple[str, ...]:
        """Return all clustering columns; ``time`` is the column with the time of a row."""
        return self.clustering if self.bucket is None else (time, *self.clustering)
