"""Reads the schema of a Cassandra table for a bulk load, and checks that the table can be bulk-loaded.

A bulk load streams an SSTable, Cassandra's data file, to the nodes. That file must name the table's id and the internal types of
its columns, and have rows and cells in Cassandra's order. An `InsertPlan` has the columns and the key that the sink expects.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple
from uuid import UUID

from fluvial.base.cassandra import prepare_cached
from fluvial.sinks.rows import InsertPlan


class NotLoadedError(Exception):
    """Rows have not been stored by all of their replicas, and must be written with CQL. The message is the reason."""


class StoredType(NamedTuple):
    """Cassandra's class of a CQL type, and whether an SSTable has a length before each of its values."""

    name: str
    has_length: bool


STORED_TYPES = {
    "bigint": StoredType("LongType", has_length=False),
    "int": StoredType("Int32Type", has_length=False),
    "timestamp": StoredType("TimestampType", has_length=False),
    "double": StoredType("DoubleType", has_length=False),
    "float": StoredType("FloatType", has_length=False),
    "boolean": StoredType("BooleanType", has_length=False),
    "uuid": StoredType("UUIDType", has_length=False),
    # The next three have a length although it is always the same.
    "smallint": StoredType("ShortType", has_length=True),
    "tinyint": StoredType("ByteType", has_length=True),
    "date": StoredType("SimpleDateType", has_length=True),
    "text": StoredType("UTF8Type", has_length=True),
    "blob": StoredType("BytesType", has_length=True),
    "decimal": StoredType("DecimalType", has_length=True),
    "varint": StoredType("IntegerType", has_length=True),
    "frozen<list<text>>": StoredType("FrozenType(ListType(UTF8Type))", has_length=True),
    "frozen<list<double>>": StoredType("FrozenType(ListType(DoubleType))", has_length=True),
    "frozen<list<bigint>>": StoredType("FrozenType(ListType(LongType))", has_length=True),
}
# The types of clustering columns whose order is known here: that of a numpy dtype, or for None that of the bytes.
ORDERED_AS = {
    "bigint": ">i8",
    "timestamp": ">i8",
    "int": ">i4",
    "smallint": ">i2",
    "tinyint": "i1",
    "double": ">f8",
    "float": ">f4",
    "date": ">u4",
    "boolean": "u1",
    "text": None,
    "blob": None,
}
# With more columns, the format has other encodings of which ones are empty or missing.
MAX_CLUSTERING_COLUMNS = 31
MAX_REGULAR_COLUMNS = 63

_OF_TABLE = "WHERE keyspace_name = ? AND table_name = ?"
_SELECT_TABLE = f"SELECT id, default_time_to_live, compaction FROM system_schema.tables {_OF_TABLE}"  # noqa: S608 — constants
_SELECT_COLUMNS = f"SELECT * FROM system_schema.columns {_OF_TABLE}"  # noqa: S608 — constants
_SELECT_VIEWS = "SELECT base_table_name FROM system_schema.views WHERE keyspace_name = ?"


@dataclass(frozen=True, slots=True)
class TableSchema:
    """The present schema of a table, as an SSTable needs it.

    ``descending`` names the clustering columns that are sorted in descending order. ``regular`` names the columns outside the
    primary key, in the order of a row's cells. ``merges_small_files`` is whether its compaction merges small SSTables with each
    other, instead of with large ones.
    """

    plan: InsertPlan
    id: UUID
    descending: frozenset[str]
    regular: tuple[str, ...]
    merges_small_files: bool = False

    def stored_type(self, column: str) -> StoredType:
        """Return the type of a column."""
        return STORED_TYPES[dict(self.plan.columns)[column]]


def read_schema(session: Any, plan: InsertPlan) -> TableSchema:
    """Return the current schema of a plan's table. Blocking.

    A node does not check a stream against the table, so each stream reads the schema. The id is read first: if the table
    is created again meanwhile, the node rejects that id.

    Raises:
        NotLoadedError: the table differs from the plan, or cannot be streamed.
        DRIVER_ERRORS: Cassandra does not answer.
    """
    table = session.execute(prepare_cached(session, _SELECT_TABLE), (plan.keyspace, plan.name)).one()
    columns = list(session.execute(prepare_cached(session, _SELECT_COLUMNS), (plan.keyspace, plan.name)))
    # Cassandra orders regular columns by the bytes of their names, of which only the first is signed.
    columns.sort(key=lambda column: (column.position, column.column_name[0].isascii(), column.column_name.encode()))

    def list_names(kind: str) -> tuple[str, ...]:
        return tuple(column.column_name for column in columns if column.kind == kind)

    types = {column.column_name: column.type for column in columns}
    has_same_key = list_names("partition_key") == plan.partition_key and list_names("clustering") == plan.clustering
    if table is None or not has_same_key or types != dict(plan.columns):
        raise NotLoadedError("the table has changed")
    if list_names("static") or (table.default_time_to_live and not plan.expires):
        raise NotLoadedError("the table has a static column or a default time to live")
    # For such a table, a node completes the stream while the rows are only in its memory.
    views = session.execute(prepare_cached(session, _SELECT_VIEWS), (plan.keyspace,))
    if any(view.base_table_name == plan.name for view in views):
        raise NotLoadedError("the table has a materialized view of Cassandra's")
    if len(plan.clustering) > MAX_CLUSTERING_COLUMNS or len(list_names("regular")) > MAX_REGULAR_COLUMNS:
        raise NotLoadedError("the table has too many columns")
    for name, cql_type in types.items():
        if cql_type not in (ORDERED_AS if name in plan.clustering else STORED_TYPES):
            raise NotLoadedError(f"column {name} has the type {cql_type}")
    descending = frozenset(column.column_name for column in columns if column.clustering_order == "desc")
    return TableSchema(plan, table.id, descending, list_names("regular"), "flush_size_override" in table.compaction)
