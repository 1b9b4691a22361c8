"""Plans sketches as counts, which can take a row back and store no input. `sketch_macros` defines their entries.

SELECT day, avg(ms), quantile_sketch(ms), distinct_sketch(user) … GROUP BY day

rows ─┬─ avg by day ───────────────────────────────────┬─ merge by day: sorts the entries into lists
      ├─ count by (day, bin) ──────────────────────────┤
      └─ count by (day, bit) ─ sum by (day, word) ─────┘

Each bit reaches its word once, so their sum is their ``bit_or``. ``merge_sketches`` takes its sketches apart into bins or bits,
and continues like the last branch.

A group of events with the table's key needs none of this, because it is in one task, and rarely loses a row. If all of its
sketches are quantile sketches, they are partial results of a single `Reduce`.

Each item of a sketch, an "entry", combines a "slot" and a "payload". In a quantile sketch, these are a logarithmic bin and its
number of values. In a distinct sketch, they are the number of a word in a bitmap and its bits. A `Reduce` is an aggregate node
that stores only its results.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, exchange, gather, is_gathered, unite_columns
from fluvial.stream_apps.plan.views.groups import compute_arguments, recompute_groups
from fluvial.stream_apps.plan.views.mergeable import MergeablePlanner, is_mergeable
from fluvial.stream_apps.plan.views.nodes import Map, Node, Reduce, columns_in, is_number
from fluvial.stream_apps.plan.views.rules.summaries import can_be_read_again, drop_stored_input
from fluvial.stream_apps.plan.views.rules.unused_columns import can_fail
from fluvial.stream_apps.plan.views.sketch_macros import (
    PAYLOAD_BITS,
    PAYLOAD_MASK,
    QUANTILE_SKETCH,
    SKETCH_AGGREGATES,
    SLOT_STEP,
)
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    function_of,
    parse_expression,
    print_expression,
    reference,
    signature,
)

# Takes rows, groups and calls. Returns a row for each group, and the column of each group and call by its `signature`.
PlanAggregation = Callable[[Node, Sequence[Tree], Sequence[Tree]], tuple[Node, dict[str, str]]]


def is_sketch(call: Tree) -> bool:
    """Return whether an aggregate returns a sketch."""
    return function_of(call) in SKETCH_AGGREGATES


def plan_sketches(
    builder: Builder, rows: Node, groups: Sequence[Tree], calls: Sequence[Tree], plan_aggregation: PlanAggregation
) -> tuple[Node, dict[str, str]]:
    """Plan a ``GROUP BY`` whose aggregate ``calls`` differ from each other, and include a sketch.

    Return a node with a row for each group, and the column of each group and call by its `signature`. ``plan_aggregation`` plans
    the ordinary aggregates.
    """
    rows, group_columns, plain_calls = compute_arguments(builder, rows, groups, calls)
    key = tuple(dict.fromkeys(group_columns))
    if reduced := _reduce(builder, rows, key, plain_calls):
        node, results = reduced
    else:
        node, results = _merge_branches(builder, rows, key, plain_calls, plan_aggregation)
    builder.labels |= {column: print_expression(call) for column, call in zip(results, plain_calls, strict=True)}
    by_group = {
        signature(group): column
        for group, column in zip(groups, group_columns, strict=True)
        if columns_in(signature(group))
    }
    return node, by_group | dict(zip(map(signature, calls), results, strict=True))


def _reduce(builder: Builder, rows: Node, key: tuple[str, ...], calls: Sequence[Tree]) -> tuple[Node, list[str]] | None:
    """Return the groups with a column for each call, if one `Reduce` can compute them."""
    needs_branches = builder.variant == "separate" or builder.avoids_unused_aggregates
    if needs_branches or not key or not can_be_read_again(rows) or not is_gathered(rows, key):
        return None
    sketched = {signature(call): arguments_of(call)[0] for call in calls if function_of(call) == QUANTILE_SKETCH}
    if not all(is_number(builder.types.get(column_of(value) or "", "")) for value in sketched.values()):
        return None
    if not all(signature(call) in sketched or is_mergeable(builder, call) for call in calls):
        return None
    results = builder.new_columns([rows], list(map(print_expression, calls)), "FROM __input0")
    rows, doubles = builder.compute(rows, [_as_double(builder, value) for value in sketched.values()])
    planner = MergeablePlanner(builder, rows, key)
    sketches = dict(zip(sketched, map(planner.add_sketch, doubles), strict=True))
    formulas = [sketches.get(signature(call)) or planner.add(call) for call in calls]
    total = drop_stored_input(builder, planner.build())
    if not isinstance(total, Reduce):
        return None
    computed = dict(zip(results, formulas, strict=True))
    return Map(inputs=(total,), columns=(*key, *results), traits=total.traits, computed=computed), list(results)


def _as_double(builder: Builder, value: Tree) -> Tree:
    column = print_expression(value)
    return value if builder.types[column] == "DOUBLE" else parse_expression(f"{column}::DOUBLE")


def _merge_branches(
    builder: Builder, rows: Node, key: tuple[str, ...], calls: Sequence[Tree], plan_aggregation: PlanAggregation
) -> tuple[Node, list[str]]:
    """Return the groups with a column for each call, from a branch for each sketch and one for the other calls."""
    others = [call for call in calls if not is_sketch(call)]
    if len(calls) > 1:
        rows = _require_arguments(builder, rows, calls)
    branches = []
    # By the signature of each plain call: the aggregate over the branches that gives its value.
    merges = {}
    if others:
        totals, columns = plan_aggregation(rows, list(map(reference, key)), others)
        branches.append(totals)
        merges = {signature(call): f"any_value({columns[signature(call)]})" for call in others}
    for call in filter(is_sketch, calls):
        entries, entry = _EntryPlanner(builder, key, plan_aggregation).plan(rows, call)
        branches.append(entries)
        merges[signature(call)] = f"__sort_entries(list({entry}) FILTER ({entry} IS NOT NULL))"
    united = _unite(builder, branches, key)
    results = builder.new_columns([united], [merges[signature(call)] for call in calls], "FROM __input0")
    merged = replace(recompute_groups(builder, united, key, [key], results), kind="merge", has_sketches=True)
    return merged, list(results)


def _require_arguments(builder: Builder, rows: Node, calls: Sequence[Tree]) -> Node:
    """Return rows that keep each fallible argument from being pruned, so that all branches leave out a row for which it fails."""
    fallible = [column for column in sorted(columns_in(*map(signature, calls))) if can_fail(builder, rows, {column})]
    return builder.filter(rows, [parse_expression(f"({column} IS NULL) IS NOT NULL") for column in fallible])


def _unite(builder: Builder, branches: Sequence[Node], key: tuple[str, ...]) -> Node:
    """Return the rows of all branches, with each group in one partition."""
    if len(branches) == 1:
        return branches[0]
    scope = builder.choose_access(key).scope
    places = {(branch.traits.place, branch.traits.partitioning) for branch in branches}
    if len(places) > 1 or not is_gathered(branches[0], scope):
        branches = [exchange(branch, scope) for branch in branches]
    united = unite_columns(builder, branches)
    return replace(united, traits=replace(united.traits, not_null=branches[0].traits.not_null & set(key)))


class _EntryPlanner:
    """Plans the branch of one sketch."""

    def __init__(self, builder: Builder, key: tuple[str, ...], plan_aggregation: PlanAggregation) -> None:
        self._builder = builder
        self._key = key
        self._plan_aggregation = plan_aggregation

    def plan(self, rows: Node, call: Tree) -> tuple[Node, str]:
        """Return a row for each entry of each group's sketch, and its column. Nulls give a null entry, so no group is lost."""
        value = print_expression(arguments_of(call)[0])
        if function_of(call) == QUANTILE_SKETCH:
            rows, slot, payload = self._total(rows, ("bin", f"__quantile_slot({value})"), "count(*)")
        elif function_of(call) == "distinct_sketch":
            rows, bit, _ = self._total(rows, ("bit", f"__distinct_entry({value})"), "count(*)")
            word = ("word", f"{bit} >> {PAYLOAD_BITS}")
            rows, slot, payload = self._total(self._gather(rows), word, f"sum({bit} & {PAYLOAD_MASK})")
        else:
            rows, slot, payload = self._merge(rows, f"{value}::BIGINT[]")
        return self._compute(rows, "entry", f"{slot} * {SLOT_STEP} + {payload}::BIGINT")

    def _merge(self, rows: Node, sketch: str) -> tuple[Node, str, str]:
        """Plan ``merge_sketches``. Return a row for each slot of each group, with the columns of the slot and the payload."""
        # Two steps, because the limits of a step count its rows, but not the lists that it builds before it unnests them.
        rows, entry = self._compute(rows, "entry", f"unnest(if(len({sketch}) > 0, {sketch}, [NULL]))")
        rows, part = self._compute(rows, "part", f"unnest(__split_entry({entry}))")
        bin_or_bit = ("bin or bit", f"if({part} < 0, {part}, {part} >> {PAYLOAD_BITS})")
        rows, item, count = self._total(rows, bin_or_bit, f"sum(if({part} < 0, 0, {part} & {PAYLOAD_MASK}))")
        slot = ("bin or word", f"if({item} < 0, {item} >> {PAYLOAD_BITS}, {item})")
        return self._total(self._gather(rows), slot, f"sum(if({item} < 0, {item} & {PAYLOAD_MASK}, {count}::BIGINT))")

    def _total(self, rows: Node, group: tuple[str, str], aggregate: str) -> tuple[Node, str, str]:
        """Return an aggregate by the key and a further group, and the columns of both. ``group`` is a label and its SQL."""
        rows, column = self._compute(rows, *group)
        call = parse_expression(aggregate)
        rows, columns = self._plan_aggregation(rows, list(map(reference, (*self._key, column))), [call])
        return rows, column, columns[signature(call)]

    def _compute(self, rows: Node, label: str, expression: str) -> tuple[Node, str]:
        rows, [column] = self._builder.compute(rows, [parse_expression(expression)])
        self._builder.labels[column] = f"sketch {label}"
        return rows, column

    def _gather(self, rows: Node) -> Node:
        """Repartition for the merge already, so that the next total needs no exchange of its own."""
        return gather(rows, self._builder.choose_access(self._key).scope)
