"""The building blocks of the SQL that is written for pipelines: relations, their fields, names and intervals.

A pipeline's events pass through a chain of ``WITH`` queries, called "steps". A `Relation` is the result of one step, and knows
the steps before it. A `Field` knows its SQL type, and how to convert it to the plain type in which Python code gets it.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from fluvial.stream_apps.declare.sql.grammar import list_keywords

type Kind = Literal["text", "integer", "number", "boolean", "time", "list", "other"]

INSTANT = "TIMESTAMP WITH TIME ZONE"
SQL_TYPES = {"string": "VARCHAR", "long": "BIGINT", "double": "DOUBLE", "boolean": "BOOLEAN"}
_KINDS: Mapping[Kind, str] = {
    "list": r".*\]",
    "text": r"VARCHAR|UUID|JSON|BLOB|ENUM\(.*",
    "integer": r"U?(TINY|SMALL|BIG)INT|U?INTEGER",
    "number": r"FLOAT|DOUBLE|DECIMAL.*",
    "boolean": "BOOLEAN",
    "time": r"TIMESTAMP|TIMESTAMP WITH TIME ZONE|DATE",
}
_EPOCH_FUNCTIONS = {1_000: "epoch_ms", 1_000_000: "epoch_us", 1_000_000_000: "epoch_ns"}


def quote(name: str) -> str:
    """Return a name as an identifier, with quotes only if it needs them, because users read this SQL."""
    return (
        name
        if re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII) and name.lower() not in list_keywords()
        else quote_name(name)
    )


def interval(duration_ms: int) -> str:
    """Return a fixed duration as a literal."""
    units = (("HOUR", 3_600_000), ("MINUTE", 60_000), ("SECOND", 1_000), ("MILLISECOND", 1))
    unit, size = next((unit, size) for unit, size in units if not duration_ms % size)
    count = duration_ms // size
    return f"INTERVAL {count} {unit}" if count < 2**31 else f"to_milliseconds({duration_ms})"


def select_with_key(key: Iterable[str], *columns: str) -> str:
    """Return the start of a query with some key columns and further ones."""
    return "SELECT " + ", ".join([*key, *columns])


@dataclass(frozen=True, slots=True)
class Field:
    """A field of events.

    Attributes:
        column: its quoted name in SQL.
        type: as DuckDB prints it.
        per_second: the unit in which Python code gets a timestamp.
    """

    column: str
    type: str
    is_nullable: bool = True
    per_second: int = 1_000

    @classmethod
    def from_column(cls, column: SqlColumn) -> Field:
        """Return the field of a table's column."""
        return cls(quote(column.name), column.type, column.is_nullable, column.per_second or 1_000_000)

    @property
    def kind(self) -> Kind:
        """What a pipeline can do with it."""
        return next((kind for kind, pattern in _KINDS.items() if re.fullmatch(pattern, self.type)), "other")

    @property
    def plain_type(self) -> str:
        """The type in which Python code gets it."""
        return {"text": "VARCHAR", "number": "DOUBLE"}.get(self.kind, "BIGINT")

    @property
    def plain_value(self) -> str:
        """An expression of the `plain_type`."""
        if self.type == "DATE":
            return f"({self.column} - DATE '1970-01-01')"
        if self.kind == "time":
            return f"{_EPOCH_FUNCTIONS[self.per_second]}({self.column})"
        if self.type == "BLOB":
            return f"decode({self.column})"
        return self.column if self.type == self.plain_type else f"{self.column}::{self.plain_type}"

    @property
    def number(self) -> str:
        """An expression of the type ``DOUBLE``."""
        return self.plain_value if self.kind == "number" else f"{self.plain_value}::DOUBLE"

    @property
    def instant(self) -> str:
        """An expression of the type ``TIMESTAMPTZ``. An integer counts milliseconds."""
        if self.type == INSTANT:
            return self.column
        return f"{self.column if self.kind == 'time' else f'epoch_ms({self.column})'}::TIMESTAMPTZ"

    def restore(self, plain_value: str) -> str:
        """Return an expression that converts a value of the `plain_type` back to the field's own type."""
        if self.type == "DATE":
            return f"DATE '1970-01-01' + {plain_value}::INTEGER"
        if self.kind == "time":
            return f"make_timestamp_ns({plain_value} * {1_000_000_000 // self.per_second})::{self.type}"
        return plain_value if self.type == self.plain_type else f"{plain_value}::{self.type}"


@dataclass(frozen=True, slots=True)
class Relation:
    """A table, a view or a ``WITH`` query that has events.

    Attributes:
        name: its quoted name.
        fields: by the names that declarations use.
        time: the name of the field with the event time.
        tiebreakers: the columns that order events with equal times. The order of arrival must not change a view.
        steps: the ``WITH`` queries that it needs, by their quoted names.
        delay_ms: for how long after an event's time other events can still change it.
    """

    name: str
    fields: Mapping[str, Field]
    time: str
    tiebreakers: tuple[str, ...] = ()
    steps: Mapping[str, str] = field(default_factory=dict)
    delay_ms: int = 0

    @property
    def instant(self) -> str:
        """The expression of the event time."""
        return self.fields[self.time].instant

    def add_step(self, name: str, select: str, fields: Mapping[str, Field] | None = None) -> Relation:
        """Return the relation after a further ``WITH`` query. ``fields`` are those that the query adds or changes."""
        steps = {**self.steps, quote(name): select}
        return replace(self, name=quote(name), steps=steps, fields={**self.fields, **(fields or {})})

    def list_order(self, *columns: str) -> list[str]:
        """Return the ``ORDER BY`` items that sort events by time, and break all ties that could affect ``columns``."""
        return list(dict.fromkeys([self.fields[self.time].column, *self.tiebreakers, *columns]))
