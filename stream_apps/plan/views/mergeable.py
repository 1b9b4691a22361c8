"""Plans further aggregates from partial results, beside the counts, sums, means and extremes that `totals` handles.

arg_max(x, t), last(x ORDER BY t)     the least sort key, and the value of its row
stddev(x)                             a centre near the mean, and the sums of the deviations from it and of their squares
bool_and(x), count_if(x)              how many values there are, and how many are true
quantile_sketch(x)                    the sketch; see `sketches`

The right column shows the partial results that are stored for each group. An aggregate is "mergeable" if the partial results of
two sets of rows can be combined, so that a change does not read its whole group. A "pick" is an aggregate that returns the value
of one row, like ``arg_max``. If a removal makes a partial result stale, the group is computed again from its rows.
"""

import re

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Access, Node, Partial, Pick, Spread, is_number, is_time
from fluvial.stream_apps.plan.views.sketch_macros import QUANTILE_SKETCH, SLOT_STEP
from fluvial.stream_apps.plan.views.syntax import Tree, arguments_of, column_of, function_of, print_expression
from fluvial.stream_apps.plan.views.totals import MOST_CANCELLATION, TotalPlanner, is_total, only_if
from fluvial.stream_apps.plan.views.windows import BY_ID

_DESCENDING_PICKS = ("arg_max", "argmax", "max_by", "arg_max_null")
_ASCENDING_PICKS = ("arg_min", "argmin", "min_by", "arg_min_null")
PICKS_BY_VALUE = (*_DESCENDING_PICKS, *_ASCENDING_PICKS)
ORDERED_PICKS = ("first", "arbitrary", "any_value", "last")
SAMPLE_VARIANCES = ("variance", "var_samp", "stddev", "stddev_samp")
VARIANCES = (*SAMPLE_VARIANCES, "var_pop", "stddev_pop")
_OF_BOOLEANS = {"bool_and": "{trues} = {count}", "bool_or": "{trues} > 0", "count_if": "{trues}", "countif": "{trues}"}
# Their sort keys need not have the order of their comparisons.
_UNSORTABLE = re.compile(r"INTERVAL|VARIANT|TIME WITH")


def is_mergeable(builder: Builder, call: Tree) -> bool:
    """Return whether `MergeablePlanner` has partial results for an aggregate."""
    if is_total(builder, call):
        return True
    function = function_of(call)
    if not function or call["distinct"] or call["export_state"] or any(one["name"] for one in call["arguments"]):
        return False
    arguments = arguments_of(call)
    orders = [order["expression"] for order in call["order_bys"]["orders"]]
    types = [builder.types.get(column_of(part) or "", "") for part in (*arguments, *orders)]
    if not all(types) or any(map(_UNSORTABLE.search, types[1:])):
        return False
    if orders:
        return function in ORDERED_PICKS
    if function in VARIANCES:
        return is_number(types[0])
    if function in _OF_BOOLEANS:
        return types == ["BOOLEAN"]
    return function in PICKS_BY_VALUE and len(arguments) == 2


class MergeablePlanner(TotalPlanner):
    """Collects the partial columns of one `Total` node, for all aggregates that `is_mergeable` accepts.

    The base class `TotalPlanner` builds the node. Its `_add_partial`, `_add_count` and `_add_extreme` create the columns, and its
    ``_stale_conditions`` collect the SQL conditions under which a group must be computed again after a removal.
    """

    def __init__(self, builder: Builder, node: Node, key: tuple[str, ...]) -> None:
        super().__init__(builder, node, key)
        self._centre_windows: list[str] = []
        # By value: the expression for the sum of its squared deviations from the mean.
        self._squared_deviations: dict[str, str] = {}

    def add(self, call: Tree) -> str:
        """Add the partial columns of an aggregate call, and return the SQL that computes its value from them."""
        if is_total(self._builder, call):
            return super().add(call)
        function = function_of(call)
        condition = print_expression(call["filter"]) if call["filter"] else None
        aggregate = Partial(function, print_expression(arguments_of(call)[0]), condition)
        if function in VARIANCES:
            return self._add_variance(aggregate)
        if function in _OF_BOOLEANS:
            return self._add_boolean(aggregate)
        return self._add_pick(aggregate, call)

    def add_sketch(self, value: str) -> str:
        """Add the `quantile_sketch` of a column of doubles, and return its column. It cannot take a row back."""
        entry = f"__quantile_slot({value}) * {SLOT_STEP} + 1"
        of_row = only_if(f"{value} IS NOT NULL", f"[{entry}]")
        sketch = self._add_partial("BIGINT[]", of_row, "__merge_entries(flatten(list({})))")
        self._partials[sketch] = Partial(QUANTILE_SKETCH, value)
        return sketch

    def prepare_merge(self, clauses: str) -> str:
        """Return the ``clauses`` of the node that merges partitions, with the common centres that variances need."""
        if not self._centre_windows:
            return clauses
        return (
            f"FROM (SELECT *, {', '.join(self._centre_windows)} FROM __input0){clauses.removeprefix('FROM __input0')}"
        )

    def _add_boolean(self, aggregate: Partial) -> str:
        count = self._add_count(aggregate.argument, aggregate.condition)
        trues = self._add_count("1", only_if(aggregate.condition, aggregate.argument))
        if aggregate.condition:
            self._partials[trues] = aggregate
        return only_if(f"{count} > 0", _OF_BOOLEANS[aggregate.function].format(trues=trues, count=count))

    def _add_pick(self, aggregate: Partial, call: Tree) -> str:
        conditions = [f"{column} IS NOT NULL" for column in _list_required(call)]
        conditions += [aggregate.condition] if aggregate.condition else []
        least_key = self._add_extreme("min", only_if(" AND ".join(conditions), _print_sort_key(call)), "BLOB")
        sort_key = least_key
        if self._node.traits.is_changing:
            # An update can keep the sort key. Of the two rows, only the previous result has an id.
            sort_key = only_if(f"{SIGN} > 0", f"{sort_key} || if({ID} IS NULL, '0'::BLOB, '1'::BLOB)")
        sql_type = self._builder.types[aggregate.argument]
        picked = self._add_partial(sql_type, aggregate.argument, f"arg_min_null({{}}, {sort_key})")
        self._partials[picked] = aggregate
        order = _list_orders(call)[0]
        order_type = self._builder.types.get(order.position or "", "")
        if not aggregate.condition and (is_time(order_type) or is_number(order_type)):
            self._picks[least_key] = self._picks[picked] = Pick(order, tuple(_list_required(call)), least_key)
        return picked

    def _add_variance(self, aggregate: Partial) -> str:
        count = self._add_count(aggregate.argument, aggregate.condition)
        value = only_if(aggregate.condition, aggregate.argument)
        if value not in self._squared_deviations:
            centre = self._add_centre(value, count)
            self._partials[centre] = aggregate
            self._squared_deviations[value] = self._add_deviations(centre, count)
        squares = self._squared_deviations[value]
        variance = f"CASE WHEN {count} > 1 THEN {squares} / {count} WHEN {count} = 1 THEN 0 END"
        if aggregate.function in SAMPLE_VARIANCES:
            variance = only_if(f"{count} > 1", f"{squares} / ({count} - 1)")
        return f"sqrt({variance})" if aggregate.function.startswith("stddev") else variance

    def _add_centre(self, value: str, count: str) -> str:
        """Add the column with the centre of a variance. A merge moves it to the weighted mean of the merged centres."""
        centre = self._add_partial("DOUBLE", value, "min({}_merged)")

        def print_mean(over: str) -> str:
            mean = f"sum({count} * {centre}){over} / nullif(sum({count}){over}, 0)"
            # Without the bounds, rounding would give equal values a deviation.
            return f"least(greatest({mean}, min({centre}){over}), max({centre}){over}) AS {centre}_merged"

        self._group_values.append(print_mean(""))
        self._centre_windows.append(print_mean(f" OVER (PARTITION BY {self._groups})"))
        return centre

    def _add_deviations(self, centre: str, count: str) -> str:
        """Add the deviations by the corrected two-pass algorithm.

        Plain sums of squares would lose a small spread of large values.
        """
        shift = f"({centre} - {centre}_merged)"
        deviations = self._add_partial("DOUBLE", "0", f"sum({{}} + {count} * {shift})")
        squares = self._add_partial("DOUBLE", "0", f"sum({{}} + {shift} * (2 * {deviations} + {count} * {shift}))")
        self._spreads[centre] = Spread(count, deviations, squares)
        correction = f"if(isfinite({squares}), {deviations} / greatest({count}, 1) * {deviations}, 0)"
        corrected = f"greatest({squares} - {correction}, 0)"
        if self._node.traits.is_changing:
            terms = self._add_partial("DOUBLE", "0", f"sum({{}} + abs({squares}) + abs({count}) * {shift} * {shift})")
            condition = f"NOT isfinite({terms}) OR {terms} > {MOST_CANCELLATION} * {corrected}"
            self._stale_conditions.append(self.merge_partitions(condition))
        return corrected


def _list_required(call: Tree) -> list[str]:
    """Return the columns in which a null makes an aggregate skip its row."""
    function = function_of(call)
    columns = [print_expression(argument) for argument in arguments_of(call)]
    if function in ORDERED_PICKS:
        return columns if function == "any_value" else []
    return columns[1:] if function.endswith("_null") else columns


def _list_orders(call: Tree) -> list[Access]:
    """Return the order in which an aggregate picks the first row. Ties go to the row that DuckDB picks from a log."""
    function = function_of(call)
    orders = call["order_bys"]["orders"]
    if not orders:
        direction = "DESCENDING" if function in _DESCENDING_PICKS else "ASCENDING"
        orders = [BY_ID | {"expression": arguments_of(call)[1], "type": direction}]
    is_reversed = function == "last"
    return [
        Access(
            position=print_expression(order["expression"]),
            is_descending=(order["type"] == "DESCENDING") != is_reversed,
            has_nulls_first=(order["null_order"] == "NULLS FIRST") != is_reversed,
        )
        for order in (*orders, BY_ID)
    ]


def _print_sort_key(call: Tree) -> str:
    """Return bytes that are least for the row which an aggregate picks."""
    parts = []
    for order in _list_orders(call):
        direction = "DESC" if order.is_descending else "ASC"
        nulls = "FIRST" if order.has_nulls_first else "LAST"
        parts.append(f"{order.position}, '{direction} NULLS {nulls}'")
    return f"create_sort_key({', '.join(parts)})"
