"""Shortens the plan of ``count(DISTINCT x)``, and spreads the values of a popular group over the partitions.

SELECT day, count(*), count(DISTINCT bidder) … GROUP BY day

rows ─ total by (day, bidder) ─ Exchange by (day, bidder) ─ total by (day, bidder) ─ total by day ─ Exchange by day ─ merge

The first exchange and its total are only needed if a bidder has rows in several partitions. Other aggregates than ``count(*)``
keep their own total by day. The first totals keep their stored columns, so a rebuild continues their frozen states.

The rule in `distinct_counts` has planned a merge over a union. The union's first branch has the other aggregates, and each
further branch counts one column's distinct values. This rule rewrites the branches to the form above. The totals are `Accumulate`
nodes. A "flag" here says whether a value meets the ``FILTER`` of a count.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, exchange, gather, is_gathered, unite_columns
from fluvial.stream_apps.plan.views.nodes import Accumulate, Map, Node, Partial, Recompute, Total, Union, columns_in
from fluvial.stream_apps.plan.views.rules.summaries import build_totals
from fluvial.stream_apps.plan.views.traversal import before_exchange


def shorten_distinct_counts(builder: Builder, node: Node) -> Node:
    """Replace the inputs of a merge that `split_distinct_counts` has planned."""
    if type(node) is not Recompute or node.kind != "merge" or not isinstance(node.inputs[0], Union):
        return node
    if node.has_sketches:
        return node
    key = node.traits.key
    others, *counts = (before_exchange(padded.inputs[0]) for padded in node.inputs[0].inputs)
    assert isinstance(others, Total)
    [rows] = others.inputs
    read_columns = columns_in(node.clauses, *node.select.values())
    results = [column for column in others.columns if column in read_columns and column not in key]
    only_counts_rows = all(others.partials.get(column) == Partial("count") for column in results)
    needs_others = not only_counts_rows or builder.variant == "separate"
    branches: list[Node] = [replace(others, columns=(*key, *results))] if needs_others else []
    for count in counts:
        if isinstance(count, Accumulate):
            branches.append(_count_values(builder, rows, count, row_counts=[] if branches else results))
        else:  # aggregates such as a median, in the plan variant "separate"
            branches.append(count)
    if len({branch.traits.place for branch in branches}) > 1:
        branches = [gather(branch, key) for branch in branches]
    partials = branches[0] if len(branches) == 1 else unite_columns(builder, branches)
    return replace(node, inputs=(gather(partials, key),))


def _count_values(builder: Builder, rows: Node, count: Accumulate, row_counts: list[str]) -> Node:
    """Return the partial results of ``count``, and the number of rows in the columns ``row_counts``."""
    [flagged] = count.inputs
    assert isinstance(flagged, Map)
    [values] = flagged.inputs
    if values.inputs[0] is not rows:
        values = before_exchange(values.inputs[0])
    assert isinstance(values, Accumulate)
    occurrences = next(iter(values.partials))
    # Each stored value occurs, so only a count with a filter needs its flag.
    flags = {flag: text for flag, text in flagged.computed.items() if occurrences not in columns_in(text)}
    partials = {
        column: one if one.condition in flags else replace(one, condition=None)
        for column, one in count.partials.items()
    }
    partials |= dict.fromkeys(row_counts, Partial("sum", occurrences))
    read_columns = columns_in(*flags.values(), *(one.argument for one in partials.values()))
    values = _gather_values(builder, values, [column for column in values.partials if column in read_columns])
    if flags:
        values = Map(inputs=(values,), columns=(*values.columns, *flags), traits=values.traits, computed=flags)
    return replace(build_totals(builder, values, count.groups, partials), columns=(*count.columns, *row_counts))


def _gather_values(builder: Builder, values: Accumulate, counts: list[str]) -> Node:
    """Return each value of a group in one partition, with only some of its counts."""
    groups = values.groups
    values = replace(values, columns=(*groups, *counts), counted_column=groups[-1])
    if is_gathered(values, groups):
        return values
    partials = {builder.new_column("BIGINT", "partitions"): Partial("count")}
    partials |= {column: Partial("sum", column) for column in counts}
    return replace(build_totals(builder, exchange(values, groups), groups, partials), columns=values.columns)
