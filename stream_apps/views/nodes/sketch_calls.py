"""Takes the reading of quantile sketches out of the statement of a `Map`, in which DuckDB would run a lambda for each entry.

sketch_quantile(s, 1 / sketch_count(s))       becomes     count = …,  fraction = 1 / count,  slot = …,  __middle_of_slot(slot)

`Mapper` first adds the counts and slots as columns, with NumPy (see `quantiles`), and then runs the rewritten node over them.
"""

from collections.abc import Mapping
from dataclasses import replace

import pyarrow as pa

from fluvial.stream_apps.plan.views.memory_meter import StatementLimits
from fluvial.stream_apps.plan.views.nodes import Map, Node, columns_in, find_functions
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    function_of,
    parse_expression,
    print_expression,
    reference,
    rewrite,
)
from fluvial.stream_apps.views.nodes.quantiles import QuantileSketches
from fluvial.stream_apps.views.storage.changes import with_columns
from fluvial.stream_apps.views.storage.hashing import as_array
from fluvial.stream_apps.views.storage.workspace import ExpressionError, Workspace, select_list

_FUNCTIONS = ("sketch_quantile", "sketch_count")


def may_read_sketches(node: Map) -> bool:
    """Return whether `SketchCalls` may find anything in a node."""
    if node.multiplies or node.source != "__input0" or find_functions(node):
        return False
    return any(f"{function}(" in text for text in node.computed.values() for function in _FUNCTIONS)


class SketchCalls:
    """The calls of a node that read a column of sketches.

    Attributes:
        node: the same node without these calls. It reads the result of `add_results`.
        types: the SQL types of its columns, including the columns that stand for the calls.
    """

    def __init__(self, node: Map, types: Mapping[str, str]) -> None:
        [source] = node.inputs
        self.types = dict(types)
        self._candidates = {column for column in source.columns if types[column] == "BIGINT[]"}
        # The columns that stand for the calls: by sketch, and by sketch and fraction.
        self._counts: dict[str, str] = {}
        self._slots: dict[tuple[str, str], str] = {}
        computed = {column: self._replace_calls(text) for column, text in node.computed.items()}
        columns = (*source.columns, *self._counts.values(), *self._slots.values())
        self.node = replace(node, inputs=(Node(columns=columns, traits=source.traits),), computed=computed)
        fractions = {slot: f"CAST({fraction} AS DOUBLE)" for (_, fraction), slot in self._slots.items()}
        self._query = f"SELECT {select_list(fractions, {})} FROM __input0"
        self._reads = sorted(columns_in(*fractions.values()) & set(columns)) or list(source.columns[:1])

    def __bool__(self) -> bool:
        return bool(self._counts or self._slots)

    def _replace_calls(self, text: str) -> str:
        if not any(function in text for function in _FUNCTIONS):
            return text
        return print_expression(rewrite(parse_expression(text), self._replace_call))

    def _replace_call(self, call: Tree) -> Tree | None:
        if (count := self._replace_count(call)) or not (sketch := self._find_sketch(call, "sketch_quantile")):
            return count
        fraction = print_expression(rewrite(arguments_of(call)[1], self._replace_count))
        slot = self._slots.get((sketch, fraction)) or self._slots.setdefault((sketch, fraction), self._add_column())
        return parse_expression(f"__middle_of_slot({slot})")

    def _replace_count(self, call: Tree) -> Tree | None:
        if not (sketch := self._find_sketch(call, "sketch_count")):
            return None
        return reference(self._counts.get(sketch) or self._counts.setdefault(sketch, self._add_column()))

    def _find_sketch(self, call: Tree, function: str) -> str | None:
        if function_of(call) != function or any(argument["name"] for argument in call["arguments"]):
            return None
        column = column_of(arguments_of(call)[0])
        return column if column in self._candidates else None

    def _add_column(self) -> str:
        numbers = (int(column.removeprefix("__c")) for column in columns_in(*self.types))
        column = f"__c{max(numbers) + 1}"
        self.types[column] = "BIGINT"
        return column

    def add_results(self, changes: pa.Table, workspace: Workspace, limits: StatementLimits) -> pa.Table | None:
        """Return changes with the columns that stand for the calls; None if the original statement must decide."""
        sketches = {}
        for column in {*self._counts, *(column for column, _ in self._slots)}:
            if (found := QuantileSketches.read(as_array(changes[column]))) is None:
                return None
            sketches[column] = found
        counts = {count: sketches[column].counts for column, count in self._counts.items()}
        changes = with_columns(changes, counts)
        if not self._slots:
            return changes
        try:
            fractions = workspace.run(self._query, [changes.select(self._reads)], self.types, limits)
        except ExpressionError:
            return None
        slots = {slot: sketches[column].locate(as_array(fractions[slot])) for (column, _), slot in self._slots.items()}
        return None if any(found is None for found in slots.values()) else with_columns(changes, slots)
