"""Derives from the SQL of a view how each column can continue a value that its pipeline of an earlier release has stored.

If events are gone, the converted view merges a stored value with its own result over the remaining events. A `Merge` says how,
such as by a sum, a maximum or a weighted mean. The kind "keep" leaves the stored value as it is. A "traced" column is the
expression that computes it, as a DuckDB syntax tree.
"""

from collections.abc import Collection, Mapping

from fluvial.stream_apps.plan.upgrade.carried_rows import Merge, MergeKind
from fluvial.stream_apps.plan.upgrade.lineage import strip_casts, strip_defaults
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    conjuncts_of,
    function_of,
    is_aggregate,
    print_expression,
    signature,
    walk,
)

_KINDS: Mapping[str, MergeKind] = {
    **dict.fromkeys(("count", "count_star"), "count"),
    **dict.fromkeys(("sum", "fsum", "kahan_sum"), "sum"),
    "min": "min",
    "max": "max",
    "first": "first",
    "last": "last",
    **dict.fromkeys(("avg", "mean", "favg"), "mean"),
    **dict.fromkeys(("stddev", "stddev_samp"), "stddev_samp"),
    "stddev_pop": "stddev_pop",
}


class MergeFinder:
    """Looks at the traced columns of a view that its pipeline has had too.

    ``times`` are the columns of its inputs with the time of an event or window, and ``required`` the columns that are never null.
    """

    def __init__(self, columns: Mapping[str, Tree], times: Collection[str], required: Collection[str]) -> None:
        self._columns = {name: strip_defaults(tree) for name, tree in columns.items()}
        self._times = times
        self._required = required

    def find(self, name: str, sql_type: str) -> Merge:
        """Return the merge of a column. It is of the kind "keep" unless it is known to be exact."""
        call = self._columns.get(name, {})
        function = function_of(call)
        kind = self._classify(call)
        count = mean = ""
        if function == "/":  # the mean of a rollup
            total, weight = map(strip_defaults, arguments_of(call))
            if self._classify(total) == "sum" and self._classify(weight) in ("count", "sum"):
                kind = "mean"
                count = next(
                    (other for other, tree in self._columns.items() if signature(tree) == signature(weight)), ""
                )
        elif kind in ("mean", "stddev_samp", "stddev_pop"):
            count = self._find_sibling(call, "count")
            mean = self._find_sibling(call, "mean")
        elif kind == "first" and call["filter"]:
            count = self._find_sibling(call, "count")
            kind = kind if count else "keep"
        is_complete = {"mean": count, "stddev_samp": count and mean, "stddev_pop": count and mean}.get(kind, True)
        return Merge(kind, sql_type, function, count, mean) if is_complete else Merge("keep", sql_type, function)

    def _classify(self, call: Tree) -> MergeKind:
        """Return how two results of an aggregate call over different events can be merged, or "keep" if they cannot."""
        kind = _KINDS.get(function_of(call), "keep")
        arguments = arguments_of(call)
        if kind == "keep" or call["distinct"] or len(arguments) > 1:
            return "keep"
        if any(part.get("class") == "WINDOW" or ("class" in part and is_aggregate(part)) for part in walk(arguments)):
            # Such a value depends on other events. But a total of totals is one too.
            inner_kind = self._classify(strip_defaults(arguments[0]))
            is_total = (kind, inner_kind) in (("sum", "sum"), ("sum", "count"), ("min", "min"), ("max", "max"))
            return inner_kind if is_total else "keep"
        if kind in ("first", "last"):
            order = next(iter(call["order_bys"]["orders"]), None)
            is_by_time = (
                order
                and order["type"] != "DESCENDING"
                and column_of(strip_defaults(order["expression"])) in self._times
            )
            return kind if is_by_time else "keep"
        return kind

    def _find_sibling(self, call: Tree, kind: MergeKind) -> str:
        """Return a column that counts or averages the same values."""
        values, conditions = self._describe_input(call)
        for name, other in self._columns.items():
            if _KINDS.get(function_of(other)) == kind == self._classify(other):
                other_values, other_conditions = self._describe_input(other)
                if other_conditions == conditions and (kind == "count" or other_values == values):
                    return name
        return ""

    def _describe_input(self, call: Tree) -> tuple[str, set[str]]:
        """Return the signatures of an aggregate's argument, and of the conditions under which an event counts."""
        conditions = conjuncts_of(call["filter"])
        required_values = []
        for value in map(strip_casts, arguments_of(call)):
            choices = arguments_of(value)
            is_guarded = function_of(value) == "if" and print_expression(choices[2]) == "NULL"
            conditions += conjuncts_of(choices[0]) if is_guarded else []
            required_values.append(strip_casts(choices[1]) if is_guarded else value)
        argument = "".join(map(signature, required_values))
        required_values += [
            strip_casts(one["children"][0]) for one in conditions if one["type"] == "OPERATOR_IS_NOT_NULL"
        ]
        return argument, {
            *(signature(one) for one in conditions if one["type"] != "OPERATOR_IS_NOT_NULL"),
            *(f"{signature(one)} IS NOT NULL" for one in required_values if column_of(one) not in self._required),
        }
