"""The SQL types of tables' columns, and the Avro types that store them. Importing this loads neither DuckDB nor Arrow.

The module also names what a table's Avro schema has besides its columns: extra attributes, and hidden fields.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any

from fluvial.base.formats.durations import DAY_US
from fluvial.errors import SchemaError

# The attribute of an Avro field that names its SQL type.
SQL_TYPE = "sqlType"
# The attribute of an Avro field with its DEFAULT, as JSON has such a value. Avro's own default is the stored value.
SQL_DEFAULT = "sqlDefault"
# The attribute of a table's Avro schema that has its keys and constraints.
SQL_TABLE = "sqlTable"
# Attributes for three options of a table. A schema only has one if the option is set, so that all other schemas keep their ids.
# This one is for unknown_fields = 'ignore'.
IGNORES_UNKNOWN_FIELDS = "ignoresUnknownFields"
# For missing_time = 'received'.
TAKES_TIME_OF_RECEIPT = "takesTimeOfReceipt"
# For on_conflict = 'ignore'.
IGNORES_CONFLICTS = "ignoresConflicts"
# The time of an event is stored in milliseconds, so this hidden field has the remaining microseconds.
MICROS = "__micros"
# A hidden field of a table with a primary key. It deletes a primary key, like a Kafka tombstone, but can have a version.
TOMBSTONE = "__deleted"
# Hidden fields of a table with Debezium's change data: a text that sorts like the database's log, the time in that log,
# whether a snapshot has read the row, and whether the record concerns all rows of its source table.
SOURCE_POSITION = "__source_position"
SOURCE_MS = "__source_ms"
IS_SNAPSHOT = "__is_snapshot"
IS_TRUNCATION = "__is_truncation"
ORIGIN_TYPES = {SOURCE_POSITION: "VARCHAR", SOURCE_MS: "BIGINT", IS_SNAPSHOT: "BOOLEAN", IS_TRUNCATION: "BOOLEAN"}
# The event time of a table that has none: Kafka's timestamp. It is a decoded column, but no field.
RECORD_TIME = "$timestamp"

TIMESTAMPTZ = "TIMESTAMP WITH TIME ZONE"
TIMESTAMPS = ("TIMESTAMP", TIMESTAMPTZ)
# The years 1 to 9999, which Python and most other clients can represent.
_FIRST_DAY = -719_162
_LAST_DAY = 2_932_896
_MAX_PRECISION = 38
# The decoder's limits on the depth of nested types, and on how many of these levels may be lists and maps.
MAX_NESTING = 31
MAX_COLLECTION_NESTING = 16
_AVRO_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_LABEL = "'(?:[^']|'')*'"


@dataclass(frozen=True, slots=True)
class TableCheck:
    """A ``CHECK`` constraint: a condition in DuckDB's dialect, and the columns that it reads."""

    condition: str
    columns: tuple[str, ...]

    def __str__(self) -> str:
        return f"CHECK ({self.condition})"


@dataclass(frozen=True, slots=True)
class SqlType:
    """The type of a column, or of a part of one.

    Attributes:
        name: as DuckDB prints it.
        carrier: the Avro type that stores it.
        logical: the logical type of the carrier.
        bounds: the least and the greatest stored integer. A decimal is stored without its point.
        scale: the digits after the point of a decimal.
        members: the names and types of a struct's members; for a list or a map, one without a name for its values.
        labels: the values of an enum, in their order. They are stored as texts, so that any text can be one.
    """

    name: str
    carrier: str
    logical: str = ""
    bounds: tuple[int, int] | None = None
    scale: int = 0
    members: tuple[tuple[str, "SqlType"], ...] = ()
    labels: tuple[str, ...] = ()

    @property
    def is_decimal(self) -> bool:
        """Whether it is stored as a decimal, as integers beyond a long are too."""
        return self.logical == "decimal"

    @property
    def precision(self) -> int:
        """The number of digits of a decimal."""
        assert self.bounds is not None
        return len(str(self.bounds[1]))

    @property
    def nesting(self) -> int:
        """How many lists, structs and maps are inside each other."""
        return max((1 + member_type.nesting for _, member_type in self.members), default=0)

    @property
    def collection_nesting(self) -> int:
        """The number of lists and maps that enclose its innermost value. Unlike in `nesting`, structs do not count."""
        inner_levels = max((member_type.collection_nesting for _, member_type in self.members), default=0)
        return inner_levels + (self.carrier in ("array", "map"))

    @property
    def item(self) -> "SqlType":
        """The type of the values of a list or a map."""
        return self.members[0][1]

    def as_avro(self, name: str, *aliases: str) -> Any:
        """Return the Avro type of values that are not null. A record gets this full name, and these aliases."""
        if self.carrier == "record":
            fields = []
            for member, member_type in self.members:
                avro_type = member_type.as_avro(*(f"{prefix}.{member}_type" for prefix in (name, *aliases)))
                fields.append({"name": member, "type": ["null", avro_type], "default": None})
            record = {"type": "record", "name": name, "fields": fields}
            return record | {"aliases": list(aliases)} if aliases else record
        if self.members:
            return {
                "type": self.carrier,
                "items" if self.carrier == "array" else "values": ["null", self.item.as_avro(name, *aliases)],
            }
        if self.is_decimal:
            return {"type": "bytes", "logicalType": "decimal", "precision": self.precision, "scale": self.scale}
        return {"type": self.carrier, "logicalType": self.logical} if self.logical else self.carrier


_TIMESTAMP_BOUNDS = (_FIRST_DAY * DAY_US, (_LAST_DAY + 1) * DAY_US - 1)
_SCALARS = (
    SqlType("BOOLEAN", "boolean"),
    SqlType("TINYINT", "int", bounds=(-(2**7), 2**7 - 1)),
    SqlType("SMALLINT", "int", bounds=(-(2**15), 2**15 - 1)),
    SqlType("INTEGER", "int", bounds=(-(2**31), 2**31 - 1)),
    SqlType("BIGINT", "long", bounds=(-(2**63), 2**63 - 1)),
    SqlType("UTINYINT", "int", bounds=(0, 2**8 - 1)),
    SqlType("USMALLINT", "int", bounds=(0, 2**16 - 1)),
    SqlType("UINTEGER", "long", bounds=(0, 2**32 - 1)),
    SqlType("UBIGINT", "bytes", "decimal", (0, 2**64 - 1)),
    # Arrow and Parquet have no integers of 128 bits, only decimals of 38 digits.
    SqlType("HUGEINT", "bytes", "decimal", (1 - 10**_MAX_PRECISION, 10**_MAX_PRECISION - 1)),
    SqlType("FLOAT", "float"),
    SqlType("DOUBLE", "double"),
    SqlType("VARCHAR", "string"),
    SqlType("JSON", "string"),
    SqlType("UUID", "string", "uuid"),
    SqlType("BLOB", "bytes"),
    SqlType("DATE", "int", "date", (_FIRST_DAY, _LAST_DAY)),
    SqlType("TIME", "long", "time-micros", (0, DAY_US - 1)),
    SqlType("TIMESTAMP", "long", "local-timestamp-micros", _TIMESTAMP_BOUNDS),
    SqlType(TIMESTAMPTZ, "long", "timestamp-micros", _TIMESTAMP_BOUNDS),
    SqlType("INTERVAL", "string"),
)
_BY_NAME = {scalar.name: scalar for scalar in _SCALARS}


@cache
def parse_sql_type(text: str) -> SqlType:
    """Return the type that DuckDB prints as ``text``, such as ``DECIMAL(12,2)[]``.

    Raises:
        SchemaError: a table cannot have it.
    """
    if text in _BY_NAME:
        return _BY_NAME[text]
    if re.fullmatch(rf"ENUM\({_LABEL}(, {_LABEL})*\)", text):
        labels = tuple(label[1:-1].replace("''", "'") for label in re.findall(_LABEL, text))
        return SqlType(text, "string", labels=labels)
    if re.search(r"(^| )(ENUM\('|INTERVAL[\[,)])", text):
        raise SchemaError(
            "an enum or interval cannot be in a list, struct or map", hint="write VARCHAR there; a view can cast it"
        )
    if text.endswith("[]"):
        return SqlType(text, "array", members=(("", parse_sql_type(text.removesuffix("[]"))),))
    if match := re.fullmatch(r"DECIMAL\((\d+), ?(\d+)\)", text):
        greatest = 10 ** int(match[1]) - 1
        return SqlType(text, "bytes", "decimal", (-greatest, greatest), int(match[2]))
    if match := re.fullmatch(r"MAP\(VARCHAR, (.+)\)", text):
        return SqlType(text, "map", members=(("", parse_sql_type(match[1])),))
    if match := re.fullmatch(r"STRUCT\((.+)\)", text):
        return SqlType(text, "record", members=tuple(map(_parse_member, _split_members(match[1]))))
    raise SchemaError(
        f"a table cannot have a column of type {text}",
        hint=f"use {', '.join(_BY_NAME)}, DECIMAL, ENUM, or a list, STRUCT or MAP(VARCHAR, …) of these; a view can cast it",
    )


def _split_members(text: str) -> Iterator[str]:
    member = ""
    for part in text.split(","):
        member = f"{member},{part}" if member else part
        if member.count("(") == member.count(")"):
            yield member.strip()
            member = ""
    if member:
        yield member.strip()


def _parse_member(text: str) -> tuple[str, SqlType]:
    match = re.fullmatch(rf'("?)({_AVRO_NAME.pattern})\1 (.+)', text)
    if match is None:
        raise SchemaError(f"Avro cannot name the struct member {text}", hint="use letters, digits and underscores")
    return match[2], parse_sql_type(match[3])
