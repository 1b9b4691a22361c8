"""Read the rows of a view's table with their versions, for rebuilds, erasures, audits and live streams.

A row's version is its write timestamp in Cassandra. It is read from the column `EXACT`, which is never null. The other columns
are returned as cells.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import pyarrow as pa

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.query.cells import decoded
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.pages import AHEAD_WITH_LIMIT
from fluvial.base.query.plan import plan
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader
from fluvial.base.query.tables import describe_view, no_answer
from fluvial.base.query.views.partitions import CqlPartitionReader, DirectedSlice
from fluvial.base.results.layout import EXACT, ViewLayout
from fluvial.base.results.values import key_cells

VERSION = "fluvial_version"
_SELECTED_VERSION = f"WRITETIME({EXACT}) AS {VERSION}"


def read_versions(session: Any, keyspace: str, layout: ViewLayout, keys: Sequence[Sequence[str]]) -> Iterator[pa.Table]:
    """Yield the cells and the `VERSION` of the rows in the partitions of some keys, or without keys of all rows. Blocking.

    Raises:
        QueryError: Cassandra does not answer.
    """
    if not keys:
        yield from scan_versions(session, keyspace, layout, layout.cql_types)
        return
    query = plan(describe_view(keyspace, layout.name, layout), keys)
    selection = CqlSelect(query.table, list(layout.cql_types), [_SELECTED_VERSION])
    reader = CqlPartitionReader(session, query, selection, AHEAD_WITH_LIMIT)
    times = DirectedSlice.of(query)
    requests = ((key, [part]) for key in key_cells(layout, query.keys) for part in reader.list_partitions(key, times))
    try:
        for _, cells in reader.read(requests):
            yield cells.drop_columns(VERSION).append_column(VERSION, cells[VERSION].fill_null(0))
    except DRIVER_ERRORS as e:
        raise no_answer(layout.name, e) from None


def scan_versions(session: Any, keyspace: str, layout: ViewLayout, columns: Iterable[str] = ()) -> Iterator[pa.Table]:
    """Yield the primary key, some other cells and the `VERSION` of all rows, in parts that are not empty. Blocking.

    Raises:
        QueryError: Cassandra does not answer.
    """
    types = {name: layout.cql_types[name] for name in (*layout.partition_key, *layout.clustering, *columns)}
    table = describe_view(keyspace, layout.name, layout)
    reader = KeyRangeReader(session, CqlSelect(table, list(types), [_SELECTED_VERSION]))
    try:
        for page in reader.read(KeyRange()):
            if page.rows:
                *cells, versions = decoded([page], [*types.items(), (VERSION, "bigint")])
                # A row that was written by hand may lack the cell.
                yield pa.table([*cells, versions.fill_null(0)], names=[*types, VERSION])
    except DRIVER_ERRORS as e:
        raise no_answer(layout.name, e) from None
