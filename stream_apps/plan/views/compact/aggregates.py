"""Rewrites an aggregate over joined events, so that the events are totalled before the join and need not be stored.

avg(celsius)                    becomes     the sum of the early sums, over that of the early counts
count(DISTINCT visitor)         stays, and the visitor is a group of the early totals
sum(items * price)              see `arithmetic`

The planning of ``GROUP BY`` calls this for a compact plan. The "early totals" have one row, a "summary", for all events that
later nodes treat alike. `EventValues` collects their groups, and `EarlyTotals` their aggregates. An `EventPath` has the nodes
between the events and the aggregate, which are planned again over the summaries. An expression is "mixed" if it reads both the
events and the joined rows. A "pick" is an aggregate such as ``arg_max``, and a "wide" number has more than 18 digits.
"""

from collections.abc import Sequence
from contextlib import suppress

import duckdb

from fluvial.stream_apps.plan.views.builder import Builder, exchange, is_gathered
from fluvial.stream_apps.plan.views.compact.arithmetic import Arithmetic, is_strict
from fluvial.stream_apps.plan.views.compact.early_flags import move_flags_to_events
from fluvial.stream_apps.plan.views.compact.early_totals import EarlyTotals, needs_stored_input, print_all, print_filter
from fluvial.stream_apps.plan.views.compact.event_paths import EventPath, add_columns, has_events, list_paths
from fluvial.stream_apps.plan.views.compact.event_values import EventValues, NotCompactError
from fluvial.stream_apps.plan.views.compact.wide_sums import is_plain_sum, is_wide, print_wide_sum
from fluvial.stream_apps.plan.views.mergeable import (
    ORDERED_PICKS,
    PICKS_BY_VALUE,
    SAMPLE_VARIANCES,
    VARIANCES,
    is_mergeable,
)
from fluvial.stream_apps.plan.views.nodes import ClockFilter, Map, Node, Recompute, is_number, is_time
from fluvial.stream_apps.plan.views.own_counts import OWN_COUNT, print_own_filter
from fluvial.stream_apps.plan.views.rules.distinct_counts import find_counted_column
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    conjuncts_of,
    find,
    function_of,
    parse_expression,
    print_expression,
    print_order,
    reference,
    rewrite,
)
from fluvial.stream_apps.plan.views.totals import only_if, print_mean

# These give the same result for a value that occurs once and many times.
_OF_DISTINCT_VALUES = (
    "approx_count_distinct", "bit_and", "bit_or", "bitstring_agg", "bool_and", "bool_or", "max", "min",
    *ORDERED_PICKS, *PICKS_BY_VALUE,
)  # fmt: skip


def compact_aggregation(
    builder: Builder, rows: Node, key: Sequence[str], calls: Sequence[Tree]
) -> tuple[Node, list[Tree]] | None:
    """Return other rows with the columns ``key``, and each call as an expression of aggregates over these.

    The calls read plain columns. Return None if there is nothing to improve.
    """
    paths = list(list_paths(move_flags_to_events(rows)))
    if has_events(rows) and _stores_events_for_ever(builder, rows, key, calls):
        paths.append(EventPath(rows))
    for path in paths:
        with suppress(NotCompactError, duckdb.Error):
            return _aggregate_early(builder, path, key, calls)
    formulas = [_divide_wide_sum(builder, call) for call in calls]
    return (rows, formulas) if formulas != list(calls) and has_events(rows) else None


def aggregate_before_flags(
    builder: Builder, rows: Node, key: Sequence[str], calls: Sequence[Tree]
) -> tuple[Node, list[Tree]] | None:
    """Total the events before a flag, which is a column that compares them with the clock, in a regular plan.

    Over single events, the flag would store them all, and update a whole month of them when that month ends. The arguments and
    the result are those of `compact_aggregation`.
    """
    steps: list[tuple[Node, int]] = []
    paths = []
    while isinstance(rows, Map) or (isinstance(rows, ClockFilter) and rows.flag):
        steps.insert(0, (rows, 0))
        if isinstance(rows, ClockFilter) and has_events(rows):
            paths.append(EventPath(rows.inputs[0], tuple(steps)))
        [rows] = rows.inputs
    for path in reversed(paths):
        with suppress(NotCompactError, duckdb.Error):
            return _aggregate_early(builder, path, key, calls)
    return None


def _stores_events_for_ever(builder: Builder, events: Node, key: Sequence[str], calls: Sequence[Tree]) -> bool:
    """Return whether an aggregate without a time among its groups would store all events, even without a join."""
    if any(is_time(builder.types[column]) for column in key):
        return False
    # `distinct_counts` keeps the values of plain types.
    counted = [column for call in calls if (column := find_counted_column(call))]
    others = [call for call in calls if not find_counted_column(call) and call["type"] != "GROUPING_FUNCTION"]
    if not all(builder.can_group_by(builder.types[column]) for column in counted):
        return True
    return not all(is_mergeable(builder, call) for call in others) or needs_stored_input(builder, events, others)


def _divide_wide_sum(builder: Builder, call: Tree) -> Tree:
    sql_type = builder.types.get(print_expression(arguments_of(call)[0]), "") if is_plain_sum(call) else ""
    return parse_expression(print_wide_sum(builder, call, sql_type)) if is_wide(sql_type) else call


def _aggregate_early(
    builder: Builder, path: EventPath, key: Sequence[str], calls: Sequence[Tree]
) -> tuple[Node, list[Tree]]:
    """Total the events of a path, and plan its nodes again over the totals. Return the last one, and a formula per call."""
    values = EventValues(builder, path.events)
    steps = path.follow(values)
    groups = {column: print_expression(values.rewrite_key(values.expand(reference(column)))) for column in key}
    totals = EarlyTotals(values)
    formulas = [rewrite_aggregate(totals, call) for call in calls]
    rows = totals.build()
    stateful = (step for step, _ in path.steps if isinstance(step, Recompute))
    if isinstance(next(stateful, None), ClockFilter) and not is_gathered(rows, rows.traits.key):
        # A resize computes the totals of each partition anew. Only behind an exchange does it replace their stored copies.
        rows = exchange(rows, builder.choose_access(group for group in groups.values() if group in rows.columns).scope)
    for replan in steps:
        rows = replan(rows)
    return add_columns(rows, groups), formulas


def rewrite_aggregate(totals: EarlyTotals, call: Tree) -> Tree:
    """Return an aggregate as an expression of aggregates over the summaries, and add what these read to the totals."""
    if call["type"] == "GROUPING_FUNCTION":
        return call
    if call["export_state"] or any(argument["name"] for argument in call["arguments"]):
        raise NotCompactError
    builder = totals.values.builder
    is_pick = function_of(call) in (*ORDERED_PICKS, *PICKS_BY_VALUE)
    own_filter = _choose_own_filter(totals, call) if builder.variant == "separate" and not is_pick else ""
    formula = _AggregateRewriter(totals, call, own_filter).print_formula()
    builder.is_varied |= bool(own_filter)
    read_totals = totals.find_read_totals(formula)
    if own_filter or (len(read_totals) > 1 and not is_pick):
        builder.combined_totals |= read_totals
    return parse_expression(f"CAST({formula} AS {totals.values.find_type(call)})")


def _choose_own_filter(totals: EarlyTotals, call: Tree) -> str:
    """Return an always-true condition that keeps an aggregate's totals apart from others; empty if it may share."""
    values = totals.values
    earlier_requests = len(values.requested_groups)
    trial_totals = EarlyTotals(values)
    rewriter = _AggregateRewriter(trial_totals, call, "")
    read_totals = trial_totals.find_read_totals(rewriter.print_formula())
    requested_groups = dict.fromkeys(values.requested_groups[earlier_requests:])
    own_groups = [column for column in requested_groups if column not in totals.key_columns]
    if len(read_totals) <= 1 and not own_groups:
        return ""
    return print_own_filter(function_of(call), rewriter.list_event_values(), own_groups)


class _AggregateRewriter:
    """Rewrites one aggregate call. Its ``FILTER`` is divided into a condition for the events, and one for the summaries."""

    def __init__(self, totals: EarlyTotals, call: Tree, own_filter: str) -> None:
        values = self._values = totals.values
        self._totals = totals
        self._call = call
        self._function = function_of(call)
        self._arguments = [values.expand(argument) for argument in arguments_of(call)]
        self._orders = [one | {"expression": values.expand(one["expression"])} for one in call["order_bys"]["orders"]]
        conditions = conjuncts_of(values.expand(call["filter"])) if call["filter"] else []
        # The condition of a mean may read both sides, so ``own_filter`` replaces it.
        conditions = [one for one in conditions if OWN_COUNT not in print_expression(one)]
        of_events = (print_expression(one) for one in conditions if values.is_of_events(one))
        self._of_events = print_all(*of_events, own_filter)
        of_summaries = (values.rewrite_value(one) for one in conditions if not values.is_of_events(one))
        self._of_summaries = print_all(*map(print_expression, of_summaries))

    def list_event_values(self) -> list[str]:
        """Return the parts of its arguments and of its filter that read only the events."""
        parts = [print_expression(part) for part in find(self._arguments, self._values.is_of_events)]
        return [*parts, self._of_events] if self._of_events else parts

    def print_formula(self) -> str:
        """Return the SQL that computes the call from the summaries, and add the totals that it reads."""
        function = self._function
        if self._call["distinct"]:
            return self._print_of_distinct_values()
        if function in ("count", "count_star"):
            return f"coalesce({self._print_count(*self._arguments)}, 0)"
        if function in ("count_if", "countif"):
            return self._print_sum(self._convert_boolean(self._arguments[0]))
        if function in ("sum", "avg", "mean"):
            return self._print_total(self._convert_boolean(self._arguments[0]))
        if function in ("min", "max", "bool_and", "bool_or") and len(self._arguments) == 1:
            return self._print_extreme(self._arguments[0])
        if function in VARIANCES:
            return self._print_variance(self._arguments[0])
        is_ordered = (function in ORDERED_PICKS and self._orders) or (function in PICKS_BY_VALUE and not self._orders)
        if is_ordered and len(self._arguments) == 1 + (function in PICKS_BY_VALUE):
            return self._print_pick()
        if function in _OF_DISTINCT_VALUES and len(self._arguments) <= 1:
            return self._print_of_distinct_values()
        raise NotCompactError

    def _convert_boolean(self, value: Tree) -> Tree:
        if self._values.find_type(value) != "BOOLEAN":
            return value
        return parse_expression(f"CAST({print_expression(value)} AS INTEGER)")

    def _print_filter(self, *of_events: str) -> str:
        """Return the clause that selects the summaries in which the call has an event, which meets further conditions."""
        condition = print_all(self._of_events, *of_events)
        return print_filter(self._of_summaries, f"{self._totals.count(condition)} > 0" if condition else "")

    def _print_call(self, arguments: Sequence[str], orders: Sequence[str]) -> str:
        """Return the same function of other values, without its filter."""
        sorted_values = (print_order(value, order) for value, order in zip(orders, self._orders, strict=True))
        order_by = f" ORDER BY {', '.join(sorted_values)}" if orders else ""
        return f"{self._function}({'DISTINCT ' if self._call['distinct'] else ''}{', '.join(arguments)}{order_by})"

    def _print_of_distinct_values(self) -> str:
        arguments, orders = (
            [print_expression(self._values.rewrite_key(value)) for value in values]
            for values in (self._arguments, [order["expression"] for order in self._orders])
        )
        return self._print_call(arguments, orders) + self._print_filter()

    def _print_count(self, value: Tree | None = None) -> str:
        of_events = self._of_events
        of_summaries = self._of_summaries
        if value is not None and self._values.is_of_events(value):
            of_events = print_all(of_events, f"{print_expression(value)} IS NOT NULL")
        elif value is not None and self._is_mixed_number(value):
            total = Arithmetic(self._totals, value, of_events).print_sum()
            of_summaries = print_all(of_summaries, f"{total} IS NOT NULL")
        elif value is not None:
            known = self._values.rewrite_value(value)
            of_summaries = print_all(of_summaries, f"{print_expression(known)} IS NOT NULL")
        return f"sum({self._totals.count(of_events)}){print_filter(of_summaries)}"

    def _is_mixed_number(self, value: Tree) -> bool:
        return self._values.is_mixed(value) and is_number(self._values.find_type(value))

    def _print_total(self, value: Tree) -> str:
        total = self._print_sum(value)
        if self._function == "sum":
            return total
        count = f"({self._print_count(value)})"
        mean = print_mean(self._values.builder, f"({total})", count, self._values.find_type(value))
        return only_if(f"{count} > 0", mean)

    def _print_sum(self, value: Tree) -> str:
        if not is_number(self._values.find_type(value)):
            raise NotCompactError
        if self._values.is_of_events(value):
            total = self._totals.aggregate("sum", print_expression(value), self._of_events)
            return f"sum({total}){print_filter(self._of_summaries)}"
        total = Arithmetic(self._totals, value, self._of_events).print_sum()
        sql_type = self._values.find_type(parse_expression(f"sum({print_expression(value)})"))
        return f"sum(CAST({total} AS {sql_type})){self._print_filter()}"

    def _print_extreme(self, value: Tree) -> str:
        function = self._function
        if self._values.is_of_events(value):
            extreme = self._totals.aggregate(function, print_expression(value), self._of_events)
            return f"{function}({extreme}){print_filter(self._of_summaries)}"
        return f"{function}({self._print_summary_extreme(value)}){self._print_filter()}"

    def _print_summary_extreme(self, value: Tree) -> str:
        """Return the extreme among the events of one summary, which all take the same branch of a ``CASE``."""
        values = self._values
        if values.is_of_events(value):
            return self._totals.aggregate(self._function, print_expression(value), self._of_events)
        if function_of(value) == "if":
            condition, result, default = map(print_expression, arguments_of(value))
            value = parse_expression(f"CASE WHEN {condition} THEN {result} ELSE {default} END")
        if value["class"] == "CASE" and values.is_mixed(value) and self._keeps_order_of_branches(value):
            checks = [
                f"WHEN {print_expression(values.rewrite_value(check['when_expr']))} "
                f"THEN {self._print_summary_extreme(check['then_expr'])}"
                for check in value["case_checks"]
            ]
            return f"CASE {' '.join(checks)} ELSE {self._print_summary_extreme(value['else_expr'])} END"
        if self._is_mixed_number(value):
            return Arithmetic(self._totals, value, self._of_events).print_extreme(self._function)
        return print_expression(values.rewrite_value(value))

    def _keeps_order_of_branches(self, choice: Tree) -> bool:
        """Return whether a ``CASE`` gives a number or a time. It may cast an enum to a text, with another order."""
        sql_type = self._values.find_type(choice)
        return is_number(sql_type) or is_time(sql_type)

    def _print_pick(self) -> str:
        """Return the SQL of a pick. Each summary has the values of its best event, and the same function picks among these."""
        values = self._values
        sorted_values = [order["expression"] for order in self._orders]
        orders = self._orders
        required = self._arguments if self._function == "any_value" else []
        if self._function in PICKS_BY_VALUE:
            direction = "DESCENDING" if "max" in self._function else "ASCENDING"
            orders = [{"expression": self._arguments[1], "type": direction, "null_order": "ORDER_DEFAULT"}]
            required = self._arguments[1:] if self._function.endswith("_null") else self._arguments
        known = [f"{print_expression(value)} IS NOT NULL" for value in required if values.is_of_events(value)]
        condition = print_all(self._of_events, *known)
        order_by = ", ".join(
            print_order(print_expression(order["expression"]), order)
            for order in orders
            if values.is_of_events(order["expression"])
        )

        def pick(value: Tree) -> str:
            if not values.is_of_events(value):
                return print_expression(values.rewrite_value(value))
            text = print_expression(value)
            call = f"{'last' if self._function == 'last' else 'first'}({text} ORDER BY {order_by or text})"
            return self._totals.add(call + print_filter(condition), only_if(condition, text))

        def pick_part(part: Tree) -> Tree | None:
            if not values.is_of_events(part):
                return None
            values.rewrite_value(parse_expression(f"{print_expression(part)} IS NULL"))
            return parse_expression(pick(part))

        result, *others = self._arguments
        # If all events of a summary or none give a null, the best one has the result.
        has_parts = values.is_mixed(result) and is_strict(values, result)
        picked = print_expression(rewrite(result, pick_part)) if has_parts else pick(result)
        call = self._print_call([picked, *map(pick, others)], [*map(pick, sorted_values)])
        return call + self._print_filter(*known)

    def _print_variance(self, value: Tree) -> str:
        """Add the squared deviations within the summaries to those between their means."""
        totals = self._totals
        parts = find(value, self._values.is_of_events)
        slope = Arithmetic(totals, value, "").print_slope() if len(parts) == 1 else None
        if slope is not None:
            text = print_expression(parts[0])
            condition = print_all(self._of_events, f"{text} IS NOT NULL")
            count = totals.count(condition)
            # Without the bounds, rounding would give equal values a deviation.
            mean, least, greatest = (totals.aggregate(name, text, self._of_events) for name in ("avg", "min", "max"))
            own_mean = parse_expression(f"least(greatest({mean}, {least}), {greatest})")
            mean = print_expression(rewrite(value, lambda part: own_mean if part is parts[0] else None))
            variance = f"{totals.add(f'var_pop({text}){print_filter(self._of_events)}', '0')} * ({slope}) ** 2"
        else:
            count = totals.count(self._of_events)
            mean = f"CAST({print_expression(self._values.rewrite_value(value))} AS DOUBLE)"
            variance = "0"
        clause = print_filter(self._of_summaries, f"{count} > 0", f"{mean} IS NOT NULL")
        size = f"sum({count}){clause}"
        centre = f"least(greatest(sum({count} * {mean}){clause} / {size}, min({mean}){clause}), max({mean}){clause})"
        summaries = f"list([{count}, {mean}]){clause}"
        between = f"list_sum(list_transform({summaries}, lambda __part: __part[1] * (__part[2] - {centre}) ** 2))"
        divisor = f"nullif({size} - 1, 0)" if self._function in SAMPLE_VARIANCES else size
        result = f"(sum({count} * {variance}){clause} + {between}) / {divisor}"
        return f"sqrt({result})" if self._function.startswith("stddev") else result
