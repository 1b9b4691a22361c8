"""The layout of a view's Cassandra table and result topic. Importing this loads neither DuckDB nor Arrow.

    PRIMARY KEY ((key…, bucket, fluvial_shard), order…, fluvial_place, fluvial_partition, fluvial_id)

Workers, sinks and readers all derive the table from a `ViewLayout`.
Without the options ``order``, ``time`` and ``bucket``, the order is ``time DESC``, and most types of keys are stored as text.

Each value of the view is stored as a cell of the nearest CQL type. Some values do not fit there: microseconds, nulls in lists,
and null or very long keys. Then the cell is an approximation, and the row's `EXACT` column has the value. `results.rows` converts
both ways.

The primary key has these approximations. Rows with equal cells follow the next clustering columns, not their exact values.

    null, ascending column     the greatest cell, so that it comes last: 9999-12-31, NaN, true, the greatest integer, U+10FFFF, …
    null, elsewhere            the least cell: 0001-01-01, -Infinity, false, the least integer, and in a descending column ''
    null text or blob in key   '(null)'
    timestamps                 rounded down to milliseconds, and like dates limited to the years 1 to 9999
    -0.0, and any NaN          0.0, and the positive NaN
    long texts and blobs       in the key, the beginning and a digest; in the order, the beginning
    empty text or blob         '(empty)', if it is the whole partition key

The bucket follows from the time's cell, so a null time is in the first or in the last possible bucket.
"""

import dataclasses
import json
import re
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, Self

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.versions import VIEW_LAYOUT

RESERVED_PREFIX = "fluvial_"
# Spreads the rows of a view without a key. With one shard, it makes the table a single partition.
SHARD = "fluvial_shard"
# Numbers the rows of a top N from 1. A new leader then overwrites a row, where moving it would leave a tombstone.
PLACE = "fluvial_place"
# The row's logical partition: the partition that computes it in division 0. It stays when a resize gives the row to another task.
PARTITION = "fluvial_partition"
ROW_ID = "fluvial_id"
# A JSON object with the text, or null, of each value that its cell only approximates. Never null, so WRITETIME has the version.
EXACT = "fluvial_exact"
ALL_EXACT = "{}"
# Cells have times of the years 1 to 9999, which all drivers can read. A null time in the primary key is the first of them.
FIRST_MS = -62_135_596_800_000
LAST_MS = 253_402_300_799_999
# The first and last hours that the catalogue of series has for a key cover only the times in this range (epoch ms). Rows with
# null and infinite times are outside of it, in the first and the last possible bucket. A key that has only such rows has its
# first hour after its last.
CATALOGUED_MS = range(FIRST_MS + DAY_MS, LAST_MS + 1 - DAY_MS)
# What users write for a null part of a key.
NULL_KEY = "(null)"
# A column that readers derive on request: a text that is the same in all versions of a row, and in no other row.
ROW = "fluvial_row"
# The fields of a record that are its version.
VERSION_FIELDS = {"generation": "int", "source_offset": "bigint"}
# The names of these two fields where they appear beside the view's own columns.
GENERATION = "fluvial_generation"
OFFSET = "fluvial_offset"
# In archives: whether a record deletes its row.
DELETED = "fluvial_deleted"

# The type of a bare NULL. It becomes whatever type its reader needs, and is stored as an integer.
NULL_TYPE = '"NULL"'

Bucket = Literal["day", "month", "year"]
Direction = Literal["asc", "desc"]
Order = tuple[tuple[str, Direction], ...]
# The numpy type of the starts of each kind of bucket.
BUCKET_DTYPES: dict[Bucket, str] = {"day": "datetime64[D]", "month": "datetime64[M]", "year": "datetime64[Y]"}

_COMMENT_PREFIX = "Rows of a view: "
# Arrow would lose values of these types.
_TEXT_TYPES = ("ENUM(", "UNION(", "VARIANT", "BIGNUM", "UHUGEINT", "TIME WITH TIME ZONE", "GEOMETRY")
_NAME_OR_ENUM = re.compile(r"""(?P<name>"[^"]*")|\bENUM\((?:'[^']*'|, )*\)""")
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
_OWN_KEY_TYPES = {name: cql_type for name, cql_type in _CELL_TYPES.items() if not name.endswith("[]")}


def can_be_ordered(sql_type: str) -> bool:
    """Return whether Cassandra sorts the cells of a type as DuckDB sorts its values."""
    return _strip_precision(sql_type) in (*_OWN_KEY_TYPES, "VARCHAR", "TIME")


def _strip_precision(sql_type: str) -> str:
    return re.sub(r"\(\d+,\d+\)", "", sql_type)


def carrier_type(sql_type: str) -> str:
    """Return the SQL type in which the values of a type are kept in Arrow."""
    if sql_type.rstrip("[]") == "BIT" or any(name in sql_type for name in _TEXT_TYPES):
        return "VARCHAR"
    return sql_type.replace(NULL_TYPE, "INTEGER")


def reader_type(sql_type: str) -> str:
    """Return the SQL type in which readers get values. Unlike the `carrier_type`, a list, struct or map of enums stays one."""
    return carrier_type(_NAME_OR_ENUM.sub(lambda match: match["name"] or "VARCHAR", sql_type))


@dataclass(frozen=True)
class ViewLayout:
    """The columns, key and options with which the rows of a view are written and read. The comment of its table has a copy.

    Attributes:
        columns: the name and SQL type of each column of the view.
        key: the columns in the partition key.
        time: a date or a timestamp. It is in the primary key, except in a top N without a bucket and a retention.
        bucket: the UTC day, month or year of ``time`` is in the partition key, as the date of its start.
        shards: the number of values of `SHARD`, from 0; 0 if there is no such column.
        retention_ms: rows expire this long after their time; 0 keeps them.
        has_options: whether the view has ``order``, ``time`` or ``bucket``. Its keys then have their own CQL types, it has
            several shards only without any order and bucket, and only then do the following attributes count.
        order: the columns by which a partition is sorted, with nulls last. ``time`` can be anywhere among them.
        placed_columns: in a top N, how many of the last columns of ``order`` are replaced by `PLACE` in the primary key. They are
            ordinary cells then.
        has_own_bucket: whether the view's column with the name of the bucket is the bucket. It may also be ``time``, and
            its cells are dates even if its values are timestamps.
    """

    name: str
    columns: tuple[tuple[str, str], ...]
    key: tuple[str, ...]
    time: str | None
    bucket: Bucket | None
    shards: int
    retention_ms: int = 0
    has_options: bool = False
    order: Order = ()
    placed_columns: int = 0
    has_own_bucket: bool = False

    @classmethod
    def from_comment(cls, comment: str) -> Self | None:
        """Return the layout in the comment of a table, or in the ``doc`` of a schema; None if it has no layout."""
        _, prefix, text = comment.rpartition(_COMMENT_PREFIX + '{"')
        if not prefix:
            return None
        stored, _ = json.JSONDecoder().raw_decode('{"' + text)
        field_names = [field.name for field in dataclasses.fields(cls)]
        VIEW_LAYOUT.require_known_fields(stored, field_names, f"table {stored.get('name')}")
        stored |= {name: tuple(map(tuple, stored.get(name, ()))) for name in ("columns", "order")}
        return cls(**stored | {"key": tuple(stored["key"])})

    @property
    def comment(self) -> str:
        """The layout as a part of a table's comment, which `from_comment` reads."""
        # Defaults are left out, so that a new field changes no stored comment or schema.
        values = ((field, getattr(self, field.name)) for field in dataclasses.fields(self))
        return _COMMENT_PREFIX + json.dumps({field.name: value for field, value in values if value != field.default})

    @property
    def bucket_column(self) -> str | None:
        """The name of the bucket's column. The view may have a column ``day`` of its own."""
        namesake = next((name for name, _ in self.columns if name.lower() == self.bucket), None)
        if self.has_own_bucket:
            return namesake
        return f"{RESERVED_PREFIX}{self.bucket}" if namesake else self.bucket

    @property
    def partition_key(self) -> tuple[str, ...]:
        """All columns of the partition key."""
        return (*self.key, *([self.bucket_column] if self.bucket_column else []), *([SHARD] if self.shards else []))

    @property
    def sort_order(self) -> Order:
        """The columns of the view by which a partition is sorted, in any layout."""
        return self.order if self.has_options or self.time is None else ((self.time, "desc"),)

    @cached_property
    def clustering_order(self) -> Order:
        """The other columns of the primary key, with their directions."""
        order = self.sort_order
        if self.placed_columns:
            order = (*order[: -self.placed_columns], (PLACE, "asc"))
        return (*order, (PARTITION, "asc"), (ROW_ID, "asc"))

    @property
    def clustering(self) -> tuple[str, ...]:
        """The names in `clustering_order`."""
        return tuple(name for name, _ in self.clustering_order)

    @cached_property
    def identifying_columns(self) -> tuple[str, ...]:
        """The columns of the primary key that workers compute: the view's own ones, and `PLACE`. Deletions have their values."""
        computed = {PLACE, *dict(self.columns)}
        return tuple(name for name in (*self.partition_key, *self.clustering) if name in computed)

    @property
    def row_columns(self) -> tuple[str, ...]:
        """The columns of the primary key that don't follow from its others."""
        return (*self.identifying_columns, PARTITION, ROW_ID)

    @cached_property
    def sql_types(self) -> dict[str, str]:
        """The types of the view's columns by name."""
        return dict(self.columns)

    @cached_property
    def cql_types(self) -> dict[str, str]:
        """All columns of the table, the view's first. Types that CQL lacks are ``text``, as DuckDB prints and parses them."""
        key_types = _OWN_KEY_TYPES if self.has_options else _KEY_TYPES
        types = {
            name: (key_types if name in self.key else _CELL_TYPES).get(_strip_precision(sql_type), "text")
            for name, sql_type in self.columns
        }
        if self.bucket_column:
            types[self.bucket_column] = "date"
        if self.shards:
            types[SHARD] = "int"
        if self.placed_columns:
            types[PLACE] = "bigint"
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
