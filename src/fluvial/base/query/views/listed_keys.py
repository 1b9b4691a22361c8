"""Turns the listed series of a view into the keys that users can give in a query.

A list of series has the cells of keys. Some cells are approximations, so several keys can share them, such as null and the text
``(null)``. For these, the module reads some rows, whose column `EXACT` has the true values, and returns the name of each key that
it finds: the unique form in which users give it.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.base.formats.columnar.arrow import KeyTextError
from fluvial.base.formats.quoting import part_text
from fluvial.base.query.pages import AHEAD_WITH_LIMIT
from fluvial.base.query.plan import ALL_TIME, Query, QueryTable
from fluvial.base.query.table_reader import CqlSelect
from fluvial.base.query.tables import no_answer
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.read_blocks import require_readable
from fluvial.base.results.key_names import may_be_ambiguous, name_key
from fluvial.base.results.layout import EXACT

# A list must be quick, and the rows with a null key can be most of a view. So about this many rows of a series are read.
SAMPLED_ROWS = 5_000


def name_series(session: Any, table: QueryTable, listed: pa.Table) -> pa.Table:
    """Return a list of series with a row for each key, in place of one for each combination of cells. Blocking.

    Raises:
        QueryError: Cassandra does not answer, or the view is blocked.
    """
    if not isinstance(table, ViewQueryTable):
        return listed
    require_readable(session, table)
    if not table.key or not len(listed):
        return listed
    rows, keys = [], []
    for row, texts in enumerate(listed["key"].to_pylist()):
        names = []
        if may_be_ambiguous(table.layout, texts):
            with suppress(KeyTextError):  # the catalogue keeps the series from before an edit of the key's type
                names = find_keys(session, table, table.parse_cells(texts), SAMPLED_ROWS)
        # The catalogue also keeps a series whose rows were deleted.
        for key in [list(map(part_text, name)) for name in names] or [texts]:
            rows.append(row)
            keys.append(key)
    return listed.take(rows).set_column(0, "key", pa.array(keys, listed["key"].type))


def find_keys(session: Any, table: ViewQueryTable, cells: Sequence[Any], most_rows: float) -> list[tuple[Any, ...]]:
    """Return the names of the keys that have some cells, as far as about ``most_rows`` of their newest rows show. Blocking.

    Raises:
        QueryError: Cassandra does not answer.
    """
    from fluvial.base.query.views.partitions import CqlPartitionReader, DirectedSlice  # loads DuckDB

    query = Query(table, (tuple(cells),), ALL_TIME, ())
    selection = CqlSelect(table, [*table.clustering_columns, EXACT])
    reader = CqlPartitionReader(session, query, selection, AHEAD_WITH_LIMIT)
    names: dict[tuple[Any, ...], None] = {}
    row_count = 0
    try:
        partitions = reader.list_partitions(tuple(cells), DirectedSlice.of(query))
        for _, page in reader.read((None, [partition]) for partition in partitions):
            names |= dict.fromkeys(name_key(table.layout, cells, exact) for exact in page[EXACT].unique().to_pylist())
            row_count += len(page)
            if row_count >= most_rows:
                break
    except DRIVER_ERRORS as error:
        raise no_answer(table.name, error) from None
    return sorted(names, key=str)
