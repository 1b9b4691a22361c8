"""Finds the columns whose last digits can depend on the order of the rows, because they follow from a sum of doubles.

Only these may differ between two correct computations of a view. A tolerance in any other column would hide real differences:
a billionth of ``epoch(now())`` is almost two seconds.

The audit and `fluvial compare` allow a tolerance in these columns, which are called "rounded".
"""

import re
from collections.abc import Set

from fluvial.stream_apps.plan.views.nodes import (
    Map,
    Merge,
    Node,
    Recompute,
    RunningWindow,
    Scan,
    Total,
    ViewScan,
    columns_in,
    list_sql,
)
from fluvial.stream_apps.plan.views.planned import PlannedView

# Parts of the names of all functions that add or multiply many values, such as fsum, weighted_avg and list_aggregate.
_SUMMING_CALL = re.compile(
    r'(sum|avg|mean|product|stddev|var_|variance|corr|regr_|skewness|kurtosis|sem|entropy|aggr|reduce)\w*"?\(',
    re.IGNORECASE,
)


def has_doubles(sql_type: str) -> bool:
    """Return whether a type has floating-point numbers, also inside of lists and structs."""
    return "DOUBLE" in sql_type or "FLOAT" in sql_type


def find_rounded_columns(view: PlannedView) -> set[str]:
    """Return the names of a view's rounded columns. The result may include some that have no doubles."""
    view = view.outline
    rounded: set[str] = set()
    for node in view.nodes:
        if isinstance(node, ViewScan):
            names = find_rounded_columns(node.view)
            rounded |= {column for column, name in node.fields.items() if name in names}
        elif not isinstance(node, Scan):
            # A result can read another result of the same node, as a mean reads its sum.
            while new_columns := {one for one in {*node.columns} - rounded if _is_rounded(node, one, rounded)}:
                rounded |= new_columns
    return {name for name, output in view.output_by_name.items() if output in rounded}


def _is_rounded(node: Node, column: str, rounded: Set[str]) -> bool:
    sql = _find_sql(node, column)
    return bool(_SUMMING_CALL.search(sql)) or not rounded.isdisjoint(columns_in(sql))


def _find_sql(node: Node, column: str) -> str:
    """Return the SQL from which the values of a column come."""
    if isinstance(node, Total | Merge) and (partial := node.partials.get(column)):
        return f"{partial.function}({partial.argument})"
    if isinstance(node, RunningWindow) and column in node.calls:
        return node.calls[column]
    expressions = node.computed if isinstance(node, Map) else node.select if isinstance(node, Recompute) else {}
    expression = expressions.get(column, column)
    inputs = {name for source in node.inputs for name in source.columns}
    read_columns = columns_in(expression)
    if read_columns and read_columns <= inputs:
        return expression
    # It comes from a subquery or a table function in the statement.
    return " ".join([expression, *list_sql(node), *inputs])
