"""Read all rows of a view's table with their versions, for rebuilds, erasures and audits."""

from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa

from fluvial.serving.query.cells import decoded
from fluvial.serving.query.key_ranges import KeyRange
from fluvial.serving.query.table_reader import CqlSelect, KeyRangeReader
from fluvial.serving.query.tables import describe_view, no_answer
from fluvial.storage.cassandra import DRIVER_ERRORS
from fluvial.stream_apps.views.results.layout import EXACT, ViewLayout

VERSION = "fluvial_version"


def scan_versions(session: Any, keyspace: str, layout: ViewLayout, columns: Iterable[str] = ()) -> Iterator[pa.Table]:
    """Yield the primary key, some other cells and the `VERSION` of all rows, in parts that are not empty. Blocking.

    Raises:
        QueryError: Cassandra does not answer.
    """
    types = {name: layout.cql_types[name] for name in (*layout.partition_key, *layout.clustering, *columns)}
    table = describe_view(keyspace, layout.name, layout)
    reader = KeyRangeReader(session, CqlSelect(table, list(types), [f"WRITETIME({EXACT}) AS {VERSION}"]))
    try:
        for page in reader.read(KeyRange()):
            if page.rows:
                *cells, versions = decoded([page], [*types.items(), (VERSION, "bigint")])
                # A row that was written by hand may lack the cell.
                yield pa.table([*cells, versions.fill_null(0)], names=[*types, VERSION])
    except DRIVER_ERRORS as e:
        raise no_answer(layout.name, e) from None
