"""Reads what pipelines have stored into DuckDB: their Cassandra tables, and the versions of lookups. The functions block.

The conversion of the pipelines of releases up to 0.6 into views copies these rows into tables. `START` is the column with the
start of a row's window.
"""

# ruff: noqa: S608 -- all names are quoted

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import batched
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.cassandra import cassandra_errors
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.arrow_columns import column_to_arrow
from fluvial.base.formats.columnar.records import RecordColumns, take_columns
from fluvial.base.formats.quoting import quote_name
from fluvial.base.query import QueryTable
from fluvial.base.query.cells import decoded
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader
from fluvial.base.transport.erased import read_erased, without_erased
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes import ChangeError
from fluvial.operations.running.scanning import scan_log
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.upgrade.carried_rows import START, list_names

PAGES_PER_PART = 20
_BUCKETS = ("day", "month")
_SQL_TYPES = {
    "text": "VARCHAR",
    "bigint": "BIGINT",
    "int": "INTEGER",
    "double": "DOUBLE",
    "float": "FLOAT",
    "boolean": "BOOLEAN",
    "timestamp": "TIMESTAMPTZ",
    "date": "DATE",
    "blob": "BLOB",
    "frozen<list<text>>": "VARCHAR[]",
    "frozen<list<double>>": "DOUBLE[]",
    "frozen<list<bigint>>": "BIGINT[]",
}


@dataclass(frozen=True, slots=True)
class OldRows:
    """The rows of a pipeline, in a table of DuckDB.

    Attributes:
        table: its quoted name.
        types: the SQL type of each column.
        primary_key: the primary key of the Cassandra table, without the time bucket.
    """

    table: str
    types: Mapping[str, str]
    primary_key: tuple[str, ...]
    count: int

    @property
    def key(self) -> tuple[str, ...]:
        """The key of the pipeline."""
        return tuple(name for name in self.primary_key if name != START)


def load_old_rows(database: Any, session: Any, keyspace: str, described: Any) -> OldRows:
    """Read the whole Cassandra table that the driver describes.

    Raises:
        ChangeError: it has a column that no pipeline can have made.
        CassandraError: it cannot be read.
    """
    columns = tuple((column.name, column.cql_type) for column in described.columns.values())
    for name, cql_type in (column for column in columns if column[1] not in _SQL_TYPES):
        raise ChangeError(
            f"column {name} of Cassandra table {described.name} has the type {cql_type}, which cannot be converted",
            hint="export its values if you need them, and drop the column",
        )
    key = tuple((column.name, column.cql_type) for column in described.partition_key)
    clustering = tuple(column.name for column in described.clustering_key)
    has_bucket = START in clustering and key[-1] in [(bucket, "date") for bucket in _BUCKETS]
    key, bucket = (key[:-1], key[-1][0]) if has_bucket else (key, None)
    layout = QueryTable(
        keyspace, described.name, key, bucket, START, columns, tuple(one for one in clustering if one != START)
    )
    table = quote_name(f"__old_{described.name}")
    types = {name: _SQL_TYPES[cql_type] for name, cql_type in columns}
    database.execute(f"CREATE TEMP TABLE {table} ({define_columns(types)})")
    with cassandra_errors():
        pages = KeyRangeReader(session, CqlSelect(layout, list(types))).read(KeyRange())
        parts = batched((page for page in pages if page.rows), PAGES_PER_PART, strict=False)
        count = _insert(database, table, (pa.table(decoded(part, columns), names=list(types)) for part in parts))
    return OldRows(table, types, (*(name for name, _ in key), *clustering), count)


def define_columns(types: Mapping[str, str]) -> str:
    """Return the columns of a ``CREATE TABLE``."""
    return ", ".join(f"{quote_name(name)} {sql_type}" for name, sql_type in types.items())


def _insert(database: Any, table: str, parts: Iterable[pa.Table]) -> int:
    count = 0
    for rows in parts:
        database.register("__part", rows)
        database.execute(f"INSERT INTO {table} BY NAME FROM __part")
        database.unregister("__part")
        count += len(rows)
    return count


def load_versions(database: Any, settings: Settings, registry: Registry, topic: str, log: Log, table: SqlTable) -> str:
    """Read the topic of a lookup, and return a query for the rows of its ``table``: the last version of each primary key."""
    versions = quote_name(f"__versions_{table.name}")
    types = {column.name: column.type for column in table.columns}
    database.execute(f"CREATE TEMP TABLE {versions} ({define_columns(types)}, __offset BIGINT)")
    _, schema = next(registry.read_versions(f"{topic}-value"))
    parts = _read_versions(settings, Decoder(schema, registry), topic, log)
    _insert(
        database,
        versions,
        (rows.select([name for name in rows.column_names if name in (*types, "__offset")]) for rows in parts),
    )
    is_last = f"row_number() OVER (PARTITION BY {list_names(table.primary_key)} ORDER BY __offset DESC) = 1"
    return f"SELECT * EXCLUDE (__offset) FROM {versions} QUALIFY {is_last}"


def _read_versions(settings: Settings, decoder: Decoder, topic: str, log: Log) -> Iterator[pa.Table]:
    """Yield the versions in the topic of a lookup. Like the workers of pipelines, it leaves out all other records."""
    [first], [end] = log.first_offsets, log.end_offsets
    batches: list[RecordColumns] = []
    scan_log(TopicSource(settings.kafka, topic), {0: (first, end)}, batches.append)
    erased = read_erased(settings.kafka, [topic])
    for fetched in batches:
        records = without_erased(fetched, erased)
        events = decoder.decode(records)
        rows = np.flatnonzero(events.ok)
        arrays = {name: column_to_arrow(column) for name, column in take_columns(events.columns, rows).items()}
        arrays["valid_from"] = arrays["valid_from"].cast(pa.timestamp("ms", tz="UTC"))
        yield pa.table(arrays | {"__offset": records.offset[rows]})
