"""The layout of a view's Cassandra table and result topic. Importing this loads neither DuckDB nor Arrow.

    PRIMARY KEY ((key…, day or month, fluvial_shard), time DESC, fluvial_partition, fluvial_id)

Each column of the view is a cell of the nearest CQL type. Some values do not fit there: microseconds, nulls in lists, and null or
very long keys. Then the cell is an approximation, and the row's `EXACT` column has the value. `results.rows` converts both ways.
"""

import json
import re
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Literal, Self

from fluvial.declare.durations import DAY_MS

RESERVED_PREFIX = "fluvial_"
# Spreads the rows of a view without a key.
SHARD = "fluvial_shard"
# The Kafka partition that has computed the row. Write timestamps are its offsets, so no other one may write the same row.
PARTITION = "fluvial_partition"
ROW_ID = "fluvial_id"
# A JSON object with the text, or null, of each value that its cell only approximates. Never null, so WRITETIME has the version.
EXACT = "fluvial_exact"
ALL_EXACT = "{}"
# Cells have times of the years 1 to 9999, which all drivers can read. A null time in the primary key is the first of them.
FIRST_MS = -62_135_596_800_000
LAST_MS = 253_402_300_799_999
# The hours of a view's series cover only the times in this range (epoch ms). Rows with null and infinite times are outside of it,
# in the first and the last possible bucket. A series that has only those has its first hour after its last.
CATALOGUED_MS = range(FIRST_MS + DAY_MS, LAST_MS + 1 - DAY_MS)
# What users write for a null part of a key.
NULL_KEY = "(null)"
# A column that readers derive on request: a text that is the same in all versions of a row, and in no other row.
ROW = "fluvial_row"
# The fields of a record that are its version, as in the rows of pipelines.
VERSION_FIELDS = {"generation": "int", "source_offset": "bigint"}
# Their names beside the view's own columns.
GENERATION = "fluvial_generation"
OFFSET = "fluvial_offset"
# In archives: whether a record deletes its row.
DELETED = "fluvial_deleted"

# The type of a bare NULL. It becomes whatever type its reader needs, and is stored as an integer.
NULL_TYPE = '"NULL"'

_COMMENT_PREFIX = "Rows of a view: "
# Arrow would lose values of these types.
_TEXT_TYPES = ("ENUM(", "UNION(", "VARIANT", "BIGNUM", "UHUGEINT", "TIME WITH TIME ZONE", "GEOMETRY")
_INTEGER_TYPES = {
    "TINYINT": "tinyint",
    "SMALLINT": "smallint",
    "INTEGER": "int",
    "BIGINT": "bigint",
    "UTINYINT": "smallint",
    "USMALLINT": "int",
    "UINTEGER": "bigint",
}
_KEY_TYPES = {**_INTEGER_TYPES, "BOOLEAN": "boolean", "DATE": "date"}
_CELL_TYPES = {
    **_KEY_TYPES,
    **dict.fromkeys(("UBIGINT", "HUGEINT", "UHUGEINT"), "varint"),
    **dict.fromkeys(("TIMESTAMP", "TIMESTAMP WITH TIME ZONE"), "timestamp"),
    **dict.fromkeys(("FLOAT[]", "DOUBLE[]"), "frozen<list<double>>"),
    **{f"{name}[]": "frozen<list<bigint>>" for name in _INTEGER_TYPES},
    "VARCHAR[]": "frozen<list<text>>",
    "DECIMAL": "decimal",
    "FLOAT": "float",
    "DOUBLE": "double",
    "BLOB": "blob",
    "UUID": "uuid",
}


def carrier_type(sql_type: str) -> str:
    """Return the SQL type in which the values of a type are kept in Arrow."""
    if sql_type.rstrip("[]") == "BIT" or any(name in sql_type for name in _TEXT_TYPES):
        return "VARCHAR"
    return sql_type.replace(NULL_TYPE, "INTEGER")


@dataclass(frozen=True)
class ViewLayout:
    """All that is needed to write and read the rows of a view. The comment of its table has a copy.

    Attributes:
        columns: the name and SQL type of each column of the view.
        key: those in the partition key.
        time: the one that orders a partition: a date or a timestamp.
        bucket: the UTC day or month of ``time`` is in the partition key, as the date of its start.
        shards: the number of values of `SHARD`, from 0; 0 if there is no such column.
        retention_ms: rows expire so long after their time; 0 keeps them. See `results.expiry`.
    """

    name: str
    columns: tuple[tuple[str, str], ...]
    key: tuple[str, ...]
    time: str | None
    bucket: Literal["day", "month"] | None
    shards: int
    retention_ms: int = 0

    @classmethod
    def from_comment(cls, comment: str) -> Self | None:
        """Return the layout in the comment of a table, or in the ``doc`` of a schema; None if it is not that of a view."""
        _, prefix, text = comment.rpartition(_COMMENT_PREFIX + '{"')
        if not prefix:
            return None
        fields, _ = json.JSONDecoder().raw_decode('{"' + text)
        return cls(**fields | {"columns": tuple(map(tuple, fields["columns"])), "key": tuple(fields["key"])})

    @property
    def comment(self) -> str:
        """The text for `from_comment`."""
        fields = asdict(self)
        if not self.retention_ms:  # as in the comments and schemas that 0.3 has stored
            del fields["retention_ms"]
        return _COMMENT_PREFIX + json.dumps(fields)

    @property
    def bucket_column(self) -> str | None:
        """The name of the bucket's column. The view may have a column ``day`` of its own."""
        is_taken = any(name.lower() == self.bucket for name, _ in self.columns)
        return f"{RESERVED_PREFIX}{self.bucket}" if is_taken else self.bucket

    @property
    def partition_key(self) -> tuple[str, ...]:
        """All columns of the partition key."""
        return (*self.key, *([self.bucket_column] if self.bucket_column else []), *([SHARD] if self.shards else []))

    @property
    def clustering(self) -> tuple[str, ...]:
        """The other columns of the primary key. The time descends."""
        return (*([self.time] if self.time else []), PARTITION, ROW_ID)

    @cached_property
    def cql_types(self) -> dict[str, str]:
        """All columns of the table, the view's first. Types that CQL lacks are ``text``, as DuckDB prints and parses them."""
        types = {
            name: (_KEY_TYPES if name in self.key else _CELL_TYPES).get(re.sub(r"\(\d+,\d+\)", "", sql_type), "text")
            for name, sql_type in self.columns
        }
        if self.bucket_column:
            types[self.bucket_column] = "date"
        if self.shards:
            types[SHARD] = "int"
        return types | {PARTITION: "int", ROW_ID: "bigint", EXACT: "text"}

    @cached_property
    def fields(self) -> dict[str, str]:
        """For each column of the table, its field in the result topic. Avro allows fewer names than SQL."""
        taken = {*VERSION_FIELDS, "source_partition"}
        fields = {
            name: name if name.isascii() and name.isidentifier() and name not in taken else f"{RESERVED_PREFIX}{number}"
            for number, name in enumerate(self.cql_types, 1)
        }
        return fields | {PARTITION: "source_partition"}
