"""What a sink needs to know of a Cassandra table."""

from dataclasses import dataclass

# Cassandra's usual limit for the rows of one partition.
MAX_PARTITION_ROWS = 100_000


@dataclass(frozen=True, slots=True)
class Table:
    """The name and the primary key of a Cassandra table.

    ``retention_days`` is the time after which its rows expire, rounded up; 0 keeps them.
    """

    name: str
    partition_key: tuple[str, ...]
    clustering: tuple[str, ...] = ()
    retention_days: int = 0
