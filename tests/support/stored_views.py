"""Tables of views in a real Cassandra, which are filled from DuckDB instead of by workers."""

from contextlib import contextmanager

import numpy as np
import pyarrow as pa
from cassandra.metadata import protect_name

from fluvial.base.cassandra import connected
from fluvial.base.formats.quoting import quote_name
from fluvial.base.query.cells import to_driver
from fluvial.base.results.layout import PLACE, carrier_type
from fluvial.base.results.rows import store_rows
from fluvial.deployment.provision.tables import change_schema, create_statement
from fluvial.serving.sql.store import CassandraStore
from fluvial.stream_apps.plan.results import TableSpec
from support.servers import unique_keyspace


@contextmanager
def keyspace_with_catalogue(cassandra):
    """Provide a session in a new keyspace."""
    keyspace = unique_keyspace("readers")
    with connected(cassandra, "write") as session:
        replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}"
        session.execute(f"CREATE KEYSPACE {keyspace} WITH replication = {replication}", timeout=60)
        try:
            session.set_keyspace(keyspace)
            session.execute(
                "CREATE TABLE series_catalogue (table_name text, shard int, series text, first_seen timestamp, "
                "last_seen timestamp, PRIMARY KEY ((table_name, shard), series))",
                timeout=60,
            )
            yield session
        finally:
            session.execute(f"DROP KEYSPACE {keyspace}", timeout=60)


def create_spec(layout, hints=""):
    keys = layout.partition_key, layout.clustering_order
    return TableSpec(layout.name, layout.cql_types, *keys, layout.comment, hints)


def store_view(session, reference, layout, hints=""):
    """Create the table of a view, with the rows of the table of that name in DuckDB."""
    name = layout.name
    change_schema(session, create_statement(create_spec(layout, hints)))
    carried = [f"{quote_name(column)}: {quote_name(column)}::{carrier_type(kind)}" for column, kind in layout.columns]
    if layout.placed_columns:
        carried.append(f"{PLACE}: row_number() OVER (ORDER BY {', '.join(map(' '.join, layout.order))})")
    values = reference.sql(f"SELECT {', '.join(carried)} FROM {name}").to_arrow_table()
    names = ", ".join(map(protect_name, layout.cql_types))
    insert = session.prepare(f"INSERT INTO {name} ({names}) VALUES ({', '.join('?' * len(layout.cql_types))})")
    cells = store_rows(layout, values, np.arange(len(values)) - 9, 0)
    arrays = [column.cast(pa.int64()) if pa.types.is_timestamp(column.type) else column for column in cells.columns]
    futures = [
        session.execute_async(insert, list(map(to_driver, row, layout.cql_types.values(), strict=True)))
        for row in zip(*(array.to_pylist() for array in arrays), strict=True)
    ]
    for future in futures:
        future.result()


class CountingStore(CassandraStore):
    """Counts the rows that SQL reads."""

    rows_read = 0

    def read(self, reading, partitions):
        for batch in super().read(reading, partitions):
            self.rows_read += len(batch)
            yield batch

    def scan(self, table, columns):
        for cells, share in super().scan(table, columns):
            self.rows_read += len(cells)
            yield cells, share
