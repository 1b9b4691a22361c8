"""Read all rows of a view's table with their versions, for rebuilds, erasures and audits."""

from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa
from cassandra.query import SimpleStatement

from fluvial.cassandra import DRIVER_ERRORS
from fluvial.cassandra.names import protect_name
from fluvial.columnar.view_layout import EXACT, ViewLayout
from fluvial.query.cells import decoded, execute_raw
from fluvial.query.reader import pages_ahead
from fluvial.query.tables import no_answer

VERSION = "fluvial_version"
PAGE_ROWS = 5_000


def scan_versions(session: Any, keyspace: str, layout: ViewLayout, columns: Iterable[str] = ()) -> Iterator[pa.Table]:
    """Yield the primary key, some other cells and the `VERSION` of all rows, in parts that are not empty. Blocking.

    Raises:
        QueryError: Cassandra does not answer.
    """
    types = {name: layout.cql_types[name] for name in (*layout.partition_key, *layout.clustering, *columns)}
    selection = ", ".join([*map(protect_name, types), f"WRITETIME({EXACT}) AS {VERSION}"])
    table = f"{protect_name(keyspace)}.{protect_name(layout.name)}"
    statement = SimpleStatement(f"SELECT {selection} FROM {table}", fetch_size=PAGE_ROWS)  # noqa: S608 -- quoted
    try:
        for _, pages in pages_ahead(lambda _: execute_raw(session, statement), [()], 1):
            if any(page.rows for page in pages):
                *cells, versions = decoded(pages, [*types.items(), (VERSION, "bigint")])
                # A row that was written by hand may lack the cell.
                yield pa.table([*cells, versions.fill_null(0)], names=[*types, VERSION])
    except DRIVER_ERRORS as e:
        raise no_answer(layout.name, e) from None
