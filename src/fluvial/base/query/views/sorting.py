"""Sorts the cells of a view's rows with bounded memory.

DuckDB gives each row a `SORT_KEY`: bytes that order it as ``ORDER BY`` would, and that no other row has. So a page continues
after the sort key of its last row, even if that row has been deleted since.

Rows arrive in groups, such as the rows of one time, and the groups are already in order. So only one group at a time is held and
sorted, and a large one spills into a temporary DuckDB database.
"""

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.formats.quoting import quote_text
from fluvial.base.query.plan import QueryError
from fluvial.base.query.views.ordering import Sort
from fluvial.base.results.layout import EXACT, PARTITION, ROW_ID, ViewLayout
from fluvial.base.results.rows import run_query
from fluvial.base.results.values import read_values

SORT_KEY = "fluvial_sort_key"
# The beginning of the sort key, which the rows of a group have in common.
GROUP = "fluvial_group"
# The number of a row's key in its query.
KEY_NUMBER = "fluvial_key"
# A number that ascends from group to group, unless cells tell the groups apart.
RANK = "fluvial_rank"

# A larger group is sorted in temporary files.
MAX_HELD_BYTES = 32 << 20
SPILLING_MEMORY = "256MB"
# A sort key must fit into a cursor. Values that only differ after this many bytes count as equal.
MAX_VALUE_BYTES = 2_000
_SPILLED_BATCH_ROWS = 5_000


def readable_type(sql_type: str) -> str:
    """Return the type in which readers have a column. The text of a union or a variant does not say which type it had."""
    return "VARCHAR" if "UNION(" in sql_type or "VARIANT" in sql_type else sql_type


def add_sort_keys(layout: ViewLayout, sort: Sort, cells: pa.Table) -> pa.Table:
    """Add `GROUP` and `SORT_KEY` to rows that have `KEY_NUMBER`, `RANK`, the primary key and the sorted columns."""
    arrays: list[Any] = []

    def refer_to(array: Any) -> str:
        arrays.append(array)
        return f"c{len(arrays) - 1}"

    def write_key(parts: Iterable[tuple[str, str]]) -> str:
        arguments = ", ".join(f"{sql}, {quote_text(modifiers)}" for sql, modifiers in parts)
        # Without a text, DuckDB returns short keys as numbers.
        return f"create_sort_key({arguments}, '', 'ASC NULLS LAST')"

    ascending = "ASC NULLS LAST"
    names = list(dict.fromkeys(key.column for key in sort.keys))
    values = read_values(layout, cells.select([*names, EXACT]), names)
    types = dict(layout.columns)
    value_sql = {name: f"{refer_to(values[name])}::{readable_type(types[name])}" for name in names}
    group = [(refer_to(cells[KEY_NUMBER]), ascending), (refer_to(cells[RANK]), ascending)]
    for key in sort.cells:
        is_number_as_text = layout.cql_types[key.column] in ("decimal", "varint")
        group.append((value_sql[key.column] if is_number_as_text else refer_to(cells[key.column]), key.modifiers))
    primary_key = ", ".join(refer_to(cells[name]) for name in (*layout.partition_key, *layout.clustering))
    identity = [refer_to(cells[PARTITION]), refer_to(cells[ROW_ID]), f"hash({primary_key})"]
    parts = (
        write_key(group),
        write_key((value_sql[key.column], key.modifiers) for key in sort.keys),
        write_key((sql, ascending) for sql in identity),
    )
    keys = run_query(f"FROM input SELECT {', '.join(parts)}", arrays)
    groups, value_keys, identities = (column.cast(pa.binary()) for column in keys)
    sort_keys = pc.binary_join_element_wise(groups, pc.binary_slice(value_keys, 0, MAX_VALUE_BYTES), identities, b"")
    return cells.append_column(GROUP, groups).append_column(SORT_KEY, sort_keys)


def sort_groups(parts: Iterable[pa.Table], limit: int) -> Iterator[pa.Table]:
    """Yield rows by their `SORT_KEY`, at least the first ``limit`` (0: all). Their groups must arrive in order.

    Raises:
        QueryError: a large group does not fit into the folder for temporary files.
    """
    with ExitStack() as resources:
        pending = _PendingRows(limit, resources)
        last_group = None
        try:
            for part in filter(len, parts):
                group = part[GROUP][-1]
                if group != last_group:
                    start = pc.index(part[GROUP], group).as_py()
                    pending.add(part.slice(0, start))
                    yield from pending.take_sorted()
                    part = part.slice(start)
                    last_group = group
                pending.add(part)
            yield from pending.take_sorted()
        except (duckdb.IOException, duckdb.OutOfMemoryException, OSError) as error:
            raise QueryError(
                f"the rows cannot be sorted in temporary files: {str(error).splitlines()[0]}",
                hint="set a limit, read fewer keys or times, or let TMPDIR name a folder with more room",
            ) from None


class _PendingRows:
    """Rows that wait for the end of their group: in memory, and beyond `MAX_HELD_BYTES` in a temporary database."""

    def __init__(self, limit: int, resources: ExitStack) -> None:
        self._limit = limit
        self._resources = resources
        self._parts: list[pa.Table] = []
        self._database: Any = None
        self._has_spilled = False

    def add(self, rows: pa.Table) -> None:
        self._parts.append(rows)
        if self._limit and sum(map(len, self._parts)) > 2 * self._limit:
            self._parts = [self._sort_held(self._limit)]
        if sum(part.nbytes for part in self._parts) > MAX_HELD_BYTES:
            self._spill()

    def take_sorted(self) -> Iterator[pa.Table]:
        """Yield and forget all rows."""
        if not self._parts:
            return
        if self._has_spilled:
            schema = self._parts[0].schema
            self._spill()
            ordered = self._database.sql(f"FROM spilled ORDER BY c{schema.get_field_index(SORT_KEY)}")
            for batch in ordered.to_arrow_reader(_SPILLED_BATCH_ROWS):
                yield pa.table(batch).rename_columns(schema.names).cast(schema)
            self._database.execute("DROP TABLE spilled")
            self._has_spilled = False
        else:
            yield self._sort_held(self._limit or None)
        self._parts = []

    def _sort_held(self, count: int | None) -> pa.Table:
        rows = pa.concat_tables(self._parts)
        return rows.take(pc.sort_indices(rows[SORT_KEY])[:count])

    def _spill(self) -> None:
        if self._database is None:
            folder = self._resources.enter_context(tempfile.TemporaryDirectory(prefix="fluvial-sort-"))
            self._database = self._resources.enter_context(connect_duckdb(SPILLING_MEMORY, spill_folder=folder))
        rows = pa.concat_tables(self._parts)
        relation = self._database.from_arrow(rows.rename_columns([f"c{number}" for number in range(rows.num_columns)]))
        (relation.insert_into if self._has_spilled else relation.create)("spilled")
        self._has_spilled = True
        self._parts = [rows.schema.empty_table()]
