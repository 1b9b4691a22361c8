"""Computes ``lag`` and ``lead`` from the order of a store. DuckDB would sort the rows again, which takes most of its time.

    SELECT x, lag(x) OVER (PARTITION BY k ORDER BY t, __id) …        becomes        SELECT x, __neighbour0 …

Both statements have the same result, so this rewrite is not part of the plan. `FailureIsolator` runs the second statement instead
of the node's own whenever it `accepts` the rows.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

import duckdb
import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, UNLIMITED, Access, Recompute, is_time
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    find,
    integer_of,
    is_window,
    parse_query,
    print_query,
    signature,
    substitute,
)
from fluvial.stream_apps.views.storage.changes import measure_rows, numbers_of, starts_of, with_columns
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import LAST, as_array, find_valid
from fluvial.stream_apps.views.storage.workspace import select_list

# Larger copies are left to DuckDB, which limits their memory.
MAX_COPIED_BYTES = 32 << 20
# Positions are clipped, so different times beyond this one may be stored in any order.
_MAX_EXACT_POSITION = LAST // 2
_DIRECTIONS = {"lag": -1, "lead": 1}


class Neighbour(NamedTuple):
    """The value of a column ``distance`` rows later in the same scope. A negative distance means an earlier row."""

    column: str
    distance: int


@dataclass(frozen=True, slots=True)
class NeighbourStatement:
    """A statement without windows, whose input has a further column for each of ``neighbours``."""

    query: str
    types: Mapping[str, str]
    neighbours: Mapping[str, Neighbour]
    key: tuple[str, ...]

    def accepts(self, rows: pa.Table) -> bool:
        """Return whether it can replace the node's own statement for these rows: with equal results, and with small copies."""
        magnitudes = np.abs(numbers_of(rows, POSITION))
        is_null = magnitudes == LAST
        if (magnitudes[~is_null] > _MAX_EXACT_POSITION).any() or self._has_colliding_keys(rows):
            return False
        return measure_rows(rows.select([one.column for one in self.neighbours.values()])) <= MAX_COPIED_BYTES

    def _has_colliding_keys(self, rows: pa.Table) -> bool:
        if not self.key:
            return False
        scopes = numbers_of(rows, SCOPE)
        key_count = len(group_equal_rows(rows.select(self.key), scopes, scopes).first_rows)
        return bool(key_count > np.count_nonzero(starts_of(scopes)))

    def add_neighbours(self, rows: pa.Table) -> pa.Table:
        """Return the rows with a column for each neighbour. They must be in the order of their store."""
        scopes = numbers_of(rows, SCOPE)
        for name, neighbour in self.neighbours.items():
            rows = with_columns(rows, {name: _shift(as_array(rows[neighbour.column]), scopes, neighbour.distance)})
        return rows


def _shift(values: pa.Array, scopes: I64, distance: int) -> pa.Array:
    """Return for each row the value of its neighbour, or null."""
    count = max(len(values) - abs(distance), 0)
    earlier = slice(0, count)
    later = slice(len(values) - count, len(values))
    own, others = (earlier, later) if distance > 0 else (later, earlier)
    has_value = np.zeros(len(values), np.bool_)
    has_value[own] = (scopes[own] == scopes[others]) & find_valid(values)[others]
    kind = values.type
    if not (pa.types.is_large_string(kind) or pa.types.is_integer(kind) or pa.types.is_floating(kind)):
        return values.take(pa.array(np.arange(len(values)) + distance, mask=~has_value))
    # Copying the whole column takes a fraction of that time.
    shifted = pa.concat_arrays([pa.nulls(own.start, kind), values[others], pa.nulls(len(values) - own.stop, kind)])
    validity = pa.py_buffer(np.packbits(has_value, bitorder="little"))
    return pa.Array.from_buffers(kind, len(values), [validity, *shifted.buffers()[1:]])


def replace_windows(node: Recompute, types: Mapping[str, str]) -> NeighbourStatement | None:
    """Return another statement for a node, if all its window functions only read a neighbour in time."""
    if type(node) is not Recompute or node.kind != "window":
        return None
    [access] = node.accesses
    if access.position is None or not is_time(types[access.position]):
        return None
    try:
        query = parse_query(f"SELECT {select_list(node.select, types)} {node.clauses}")
    except duckdb.ParserException:  # too deep for a syntax tree
        return None
    names: dict[str, str] = {}
    neighbours = {}
    for call in find(query, is_window):
        if (neighbour := _find_neighbour(call, access)) is None:
            return None
        name = names.setdefault(signature(call), f"__neighbour{len(names)}")
        neighbours[name] = neighbour
    added_types = {name: types[neighbour.column] for name, neighbour in neighbours.items()}
    query = substitute(query, names)
    query |= {"where_clause": query["qualify"], "qualify": None}
    return NeighbourStatement(print_query(query), {**types, **added_types}, neighbours, access.scope)


def _find_neighbour(call: Tree, access: Access) -> Neighbour | None:
    direction = _DIRECTIONS.get(call["function_name"])
    # With IGNORE NULLS, an order of its own or named arguments, it reaches the whole scope.
    if direction is None or UNLIMITED in (access.before.distance, access.after.distance):
        return None
    if {column_of(part) for part in call["partitions"]} != set(access.scope):
        return None
    if [column_of(order["expression"]) for order in call["orders"]] != [access.position, ID]:
        return None
    value, *options = arguments_of(call)
    column = column_of(value)
    rows = integer_of(options[0]) if options else 1
    has_default = len(options) > 1
    if column is None or rows is None or rows > LAST or has_default:
        return None
    return Neighbour(column, direction * rows)
