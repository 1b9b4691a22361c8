"""Declarations in SQL: tables that producers write, and materialized views over them."""

from dataclasses import dataclass, field

from fluvial.declare.external import External


@dataclass(frozen=True, slots=True)
class Location:
    """Where a text begins in a file. Lines and columns count from 1."""

    file: str = "<sql>"
    line: int = 1
    column: int = 1

    def __str__(self) -> str:
        return f"{self.file}:{self.line}:{self.column}"


@dataclass(frozen=True, slots=True)
class SqlColumn:
    """A column of a table or view. ``type`` is spelled as DuckDB prints it, such as ``DECIMAL(12,2)``."""

    name: str
    type: str
    is_nullable: bool = True


@dataclass(frozen=True, slots=True)
class SqlTable:
    """A Kafka topic as views see it: a table of events or, with a primary key, a changing table.

    Attributes:
        name: its name in SQL.
        topic: the name of the topic.
        key: the column that producers use as the record key.
        time: the column with the time of an event.
        identity: events that agree in all these columns count once, unless one is null. Of a tuple of columns, the first that
            is not null counts.
        primary_key: a changing table has one row for each value of these columns.
        version: of the records of a primary key, the greatest in these columns counts, and then the last in the log.
        deleted: a boolean column that says that the primary key has no row.
        source: a topic of another system, whose records are copied into this one.
    """

    name: str
    topic: str
    columns: tuple[SqlColumn, ...]
    key: str | None = None
    time: str | None = None
    identity: tuple[str | tuple[str, ...], ...] = ()
    primary_key: tuple[str, ...] = ()
    version: tuple[str, ...] = ()
    deleted: str | None = None
    source: External | None = None
    location: Location = field(default=Location(), compare=False)

    @property
    def identity_columns(self) -> tuple[str, ...]:
        """All columns that the identity names."""
        return tuple(name for part in self.identity for name in ((part,) if isinstance(part, str) else part))


@dataclass(frozen=True, slots=True)
class View:
    """A materialized view: a Cassandra table that equals ``select``.

    Attributes:
        key: the columns by which its table is partitioned; None derives them.
        location: where ``select`` begins.
    """

    name: str
    select: str
    key: tuple[str, ...] | None = None
    location: Location = field(default=Location(), compare=False)
