"""Builds the early totals of a compact plan: the node that aggregates events before a join or a comparison with the clock.

Each of its rows, called a "summary", stands for all events that later nodes treat alike. `EventValues` collects the values by
which the events are grouped, and `EarlyTotals` collects the aggregates that later nodes need. Each partition passes on its own
summaries, without merging them with those of others. `NotCompactError` means that summaries are impossible or useless.
"""

from collections.abc import Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, is_gathered
from fluvial.stream_apps.plan.views.compact.event_paths import add_columns
from fluvial.stream_apps.plan.views.compact.event_values import EventValues, NotCompactError
from fluvial.stream_apps.plan.views.compact.wide_sums import is_plain_sum, is_wide, print_wide_sum
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import skip_maps
from fluvial.stream_apps.plan.views.groups import compute_arguments, print_group_by, recompute_groups
from fluvial.stream_apps.plan.views.mergeable import is_mergeable
from fluvial.stream_apps.plan.views.nodes import DeltaJoin, Map, Node, columns_in
from fluvial.stream_apps.plan.views.rules.summaries import can_be_read_again
from fluvial.stream_apps.plan.views.rules.unused_columns import can_fail
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    find,
    function_of,
    is_aggregate,
    parse_expression,
    print_expression,
    signature,
    substitute,
)
from fluvial.stream_apps.plan.views.totals import only_if


def print_filter(*conditions: str) -> str:
    """Return the clause of an aggregate that only takes the rows which meet all conditions. Empty ones do not count."""
    condition = print_all(*conditions)
    return f" FILTER (WHERE {condition})" if condition else ""


def print_all(*conditions: str) -> str:
    """Return the conjunction of the conditions that are not empty."""
    return " AND ".join(f"({condition})" for condition in conditions if condition)


def needs_stored_input(builder: Builder, events: Node, calls: Sequence[Tree]) -> bool:
    """Return whether a total must store its input: a call cannot subtract a row, and no table has the rows."""
    origin = skip_maps(events)
    is_from_table = can_be_read_again(events) and not isinstance(origin, DeltaJoin)
    if is_from_table or not calls:
        return False
    sums = [call for call in calls if function_of(call) in ("sum", "avg", "mean")]
    counts = [call for call in calls if function_of(call) in ("count", "count_star")]
    terms = builder.list_types([events], [arguments_of(call)[0] for call in sums]) if sums else []
    return len(sums) + len(counts) < len(calls) or not {"FLOAT", "DOUBLE"}.isdisjoint(terms)


def _mark_changing(rows: Node) -> Node:
    """Mark rows as changing, so that no total relies on reading them again, and a join before it can drop expired input."""
    inputs = (_mark_changing(rows.inputs[0]),) if isinstance(rows, Map) and can_be_read_again(rows) else rows.inputs
    return replace(rows, inputs=inputs, traits=replace(rows.traits, is_changing=True))


def _plan_local_aggregate(builder: Builder, rows: Node, key: tuple[str, ...], calls: Sequence[Tree]) -> Node:
    """Return the results within each partition. After pruning, `keep_partial_results` makes a total of this node."""
    rows, _, plain_calls = compute_arguments(builder, rows, [], calls)
    if not all(is_mergeable(builder, call) for call in plain_calls):
        raise NotCompactError
    texts = [print_expression(call) for call in plain_calls]
    results = builder.new_columns([rows], texts, f"FROM __input0 {print_group_by([key], ())}")
    gathered = replace(rows, traits=replace(rows.traits, partitioning=()))
    aggregate = recompute_groups(builder, gathered, key, [key], results)
    traits = replace(aggregate.traits, partitioning=rows.traits.partitioning, is_unique=is_gathered(rows, key))
    return replace(aggregate, inputs=(rows,), traits=traits)


class EarlyTotals:
    """Collects aggregates of the events. Each method returns an expression of the summaries, in parentheses.

    A ``condition`` selects events, unless it is empty. ``key_columns`` has the groups that exist before any aggregate.
    """

    def __init__(self, values: EventValues) -> None:
        self.values = values
        self.key_columns = set(values.groups.values())
        # The column of each aggregate, by its SQL.
        self._columns = {"count(*)": values.event_count}

    def count(self, condition: str) -> str:
        """Add the number of events that meet a condition."""
        return self.add(f"count(*){print_filter(condition)}", f"CASE WHEN {condition or 'true'} THEN 1 ELSE 0 END")

    def aggregate(self, function: str, value: str, condition: str) -> str:
        """Add an aggregate such as ``sum`` or ``max``, whose result for a single event is that event's ``value``."""
        return self.add(f"{function}({value}){print_filter(condition)}", only_if(condition, value))

    def add(self, call: str, of_one_event: str) -> str:
        """Add any aggregate. ``of_one_event`` is its result for a single event, as an expression."""
        if call not in self._columns:
            sql_type = self.values.find_type(parse_expression(call))
            self._columns[call] = self.values.builder.new_column(sql_type, call)
        return f"({self.values.allow_missing(self._columns[call], of_one_event)})"

    def find_read_totals(self, formula: str) -> set[str]:
        """Return the columns of the aggregates that an expression of the summaries reads."""
        return columns_in(formula).intersection(self._columns.values())

    def build(self) -> Node:
        """Return the node that computes the summaries. Raises `NotCompactError`."""
        values = self.values
        builder = values.builder
        rows = values.events
        if needs_stored_input(builder, rows, [parse_expression(call) for call in self._columns]):
            values.divide_by_day()  # the stored input of a day expires
            rows = _mark_changing(rows)
        values.check_groups()
        # Without any group, each partition would have a summary even if it has no events.
        groups = values.groups or {"true": builder.new_column("BOOLEAN", "true")}
        key = tuple(groups.values())
        rows = add_columns(rows, {column: text for text, column in groups.items()})
        # Pruning cannot remove a group that only an unused aggregate needs.
        if builder.avoids_unused_aggregates and can_fail(builder, rows, set(key)):
            raise NotCompactError
        formulas = {column: self._divide(parse_expression(call)) for call, column in self._columns.items()}
        calls = {signature(call): call for call in find(list(formulas.values()), is_aggregate)}
        totals = _plan_local_aggregate(builder, rows, key, list(calls.values()))
        results = dict(zip(calls, totals.columns[len(key) :], strict=True))
        computed = {column: print_expression(substitute(formula, results)) for column, formula in formulas.items()}
        return Map(inputs=(totals,), columns=(*key, *computed), traits=totals.traits, computed=computed)

    def _divide(self, call: Tree) -> Tree:
        """Split the sum of a number with more than 18 digits into sums that cannot overflow. Other calls stay as they are."""
        if is_plain_sum(call) and is_wide(sql_type := self.values.find_type(arguments_of(call)[0])):
            return parse_expression(print_wide_sum(self.values.builder, call, sql_type))
        return call
