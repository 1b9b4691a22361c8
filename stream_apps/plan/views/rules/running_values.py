"""Continues running values from the preceding output row, so that a row at the end reads no history.

sum(x) OVER (PARTITION BY k ORDER BY t)       becomes     the stored sum of the row before + the sum since that row

The rule replaces a `Recompute` node, which would read all earlier rows, by a `RunningWindow`, whose SQL reads its own preceding
output rows as ``__input1``. A "carried" column is a hidden column of that output with a running count, sum or extreme.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import (
    SCOPE,
    WHOLE_SCOPE,
    Node,
    Partial,
    Reach,
    Recompute,
    RunningWindow,
    is_number,
)
from fluvial.stream_apps.plan.views.rules.folds import can_fold
from fluvial.stream_apps.plan.views.syntax import Tree, arguments_of, parse_expression, print_expression
from fluvial.stream_apps.plan.views.totals import print_mean
from fluvial.stream_apps.plan.views.windows import BY_ID

# How the value over the earlier rows is combined with that over the rows which are read.
_MERGES = {
    "count": "coalesce({earlier}, 0) + {own}",
    "sum": "coalesce({earlier} + {own}, {earlier}, {own})",
    "min": "least({earlier}, {own})",
    "max": "greatest({earlier}, {own})",
}
_ALIASES = {"count_star": "count", "avg": "sum", "mean": "sum"}
_RANKS = ("row_number", "rank")
# Follows the name of a carried column, for its value in the preceding row.
EARLIER = "_earlier"


def carry_running_values(builder: Builder, node: Node) -> Node:
    """Replace window functions that all count, add or compare the rows up to their own."""
    if type(node) is not Recompute or node.kind not in ("window", "ranking"):
        return node
    [source] = node.inputs
    [access] = node.accesses
    calls = {column: parse_expression(node.select[column]) for column in node.columns if column not in source.columns}
    if not calls or access.before != WHOLE_SCOPE or access.after != Reach():
        return node
    if not all(_is_running(builder, source, call) for call in calls.values()):
        return node
    planner = _RunningPlanner(builder, source, next(iter(calls.values())))
    results = {column: planner.add(call) for column, call in calls.items()}
    select = {**node.select, **results, **planner.carried}
    window = RunningWindow(**vars(node), calls={column: node.select[column] for column in calls})
    return replace(window, select=select, clauses=planner.print_clauses())


def list_carried_columns(node: RunningWindow, column: str) -> list[str]:
    """Return the columns of the preceding row from which a column continues."""
    return [other for other in node.select if other + EARLIER in node.select[column]]


def find_row_number(node: RunningWindow) -> str:
    """Return the carried column with the row number, by which the last of the preceding rows is found."""
    return next(column for column in node.select if column in list_carried_columns(node, column))


def _is_running(builder: Builder, source: Node, call: Tree) -> bool:
    """Return whether a call can be continued. It must not fail either, because later rows would miss its value."""
    function: str = call["function_name"]
    if call["distinct"] or call["arg_orders"] or call["exclude_clause"] != "NO_OTHER" or len(arguments_of(call)) > 1:
        return False
    if function in _RANKS:
        return True
    if call["start"] != "UNBOUNDED_PRECEDING" or not call["end"].startswith("CURRENT_ROW"):
        return False
    argument = next(map(print_expression, arguments_of(call)), "1")
    condition = print_expression(call["filter_expr"]) if call["filter_expr"] else None
    aggregate = Partial(_ALIASES.get(function, function), argument, condition)
    if aggregate.function == "sum" and not is_number(builder.types.get(argument, "")):
        return False
    return can_fold(aggregate, set(source.columns), builder.types)


class _RunningPlanner:
    """Collects ``carried``: the hidden columns from which the next row continues, with their expressions."""

    def __init__(self, builder: Builder, source: Node, window: Tree) -> None:
        self._builder = builder
        self._source = source
        self.carried: dict[str, str] = {}
        in_order = {"partitions": window["partitions"], "orders": [*window["orders"], BY_ID]}
        self._row_number = self._carry(parse_expression("row_number() OVER ()") | in_order, "count")

    def add(self, call: Tree) -> str:
        """Return the expression that replaces a call."""
        function: str = call["function_name"]
        if function in _RANKS:
            return _MERGES["count"].format(earlier=f"{self._row_number}{EARLIER}", own=print_expression(call))
        if function in ("avg", "mean"):
            total = self.add(_with_function(call, "sum"))
            count = self.add(_with_function(call, "count"))
            sql_type = self._builder.types[print_expression(arguments_of(call)[0])]
            return print_mean(self._builder, f"({total})", f"({count})", sql_type)
        return self.carried[self._carry(call, _ALIASES.get(function, function))]

    def print_clauses(self) -> str:
        """Return a ``FROM`` that gives each row the values of the last preceding row of its scope."""
        values = (f"arg_max_null({column}, {self._row_number}) AS {column}{EARLIER}" for column in self.carried)
        earlier = f"SELECT {SCOPE} AS earlier_scope, {', '.join(values)} FROM __input1 GROUP BY {SCOPE}"
        return f"FROM __input0 LEFT JOIN ({earlier}) ON {SCOPE} = earlier_scope"

    def _carry(self, call: Tree, merge: str) -> str:
        """Add a carried column for a window function, and return its name. ``merge`` is a key of `_MERGES`."""
        [(column, own)] = self._builder.new_columns([self._source], [print_expression(call)], "FROM __input0").items()
        self.carried[column] = _MERGES[merge].format(earlier=f"{column}{EARLIER}", own=own)
        return column


def _with_function(call: Tree, function: str) -> Tree:
    return call | {"function_name": function, "qualified_name": {"path": [function]}}
