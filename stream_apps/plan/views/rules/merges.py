"""Merges partial results in compiled loops, and stores either these or their total, but not both.

merge of counts and exact sums          becomes     Accumulate → Map
merge with extremes or doubles          becomes     Merge → Map
Total of exact sums of 128 bits         becomes     Accumulate

A merge is the node that combines the partial aggregates of all partitions. As a plain `Recompute`, it stores both its input and
its output. An `Accumulate` stores only its output, which suffices if removed rows can be subtracted. A `Merge` stores only its
input. The `Map` computes the final values, such as a mean from its sum and its count.
"""

import re
from collections.abc import Mapping
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import (
    Accumulate,
    Fold,
    Map,
    Merge,
    Node,
    Partial,
    Recompute,
    Total,
    columns_in,
)
from fluvial.stream_apps.plan.views.rules.folds import can_fold
from fluvial.stream_apps.plan.views.rules.summaries import accumulate, are_subtractable, build_totals
from fluvial.stream_apps.plan.views.traversal import list_nodes

# The expressions that `TotalPlanner` writes.
_MERGED_COLUMN = re.compile(r"\b(sum|min|max)\((__c\d+)\)")
_COUNT = re.compile(r"coalesce\((__c\d+), 0\)")
_SUM = re.compile(r"CASE WHEN __c\d+ > 0 THEN (__c\d+) END")


def compile_merge(builder: Builder, node: Node) -> Node:
    """Replace a merge that has groups. One without groups stays: it stores little, and has a result without any input."""
    if type(node) is not Recompute or node.kind != "merge" or node.has_rows_without_input:
        return node
    [source] = node.inputs
    key = node.traits.key
    formulas = {column: node.select[column] for column in node.columns if column not in key}
    text = " ".join(formulas.values())
    has_other_aggregates = bool(columns_in(_MERGED_COLUMN.sub("", text)))
    if has_other_aggregates or node.accesses[0].scope != key:
        return node
    partials = {column: Partial(function, column) for function, column in _MERGED_COLUMN.findall(text)}
    if not all(_can_compile(builder, source, one, nested_sums=2) for one in partials.values()):
        return node
    computed = {column: _print_result(builder, column, formula) for column, formula in formulas.items()}
    computed = {column: formula for column, formula in computed.items() if formula != column}
    merged = _merge_partials(builder, node, partials)
    return Map(inputs=(merged,), columns=node.columns, traits=node.traits, computed=computed)


def accumulate_wide_sums(builder: Builder, node: Node) -> Node:
    """Replace a total that stores its input only because it adds the exact sums of an earlier total."""
    if type(node) is not Total or not are_subtractable(builder, node.partials):
        return node
    [source] = node.inputs
    if not all(_can_compile(builder, source, one, nested_sums=1) for one in node.partials.values()):
        return node
    total = accumulate(builder, source, node.groups, {})
    return node if total is None else replace(total, partials=node.partials, columns=node.columns, traits=node.traits)


def _merge_partials(builder: Builder, merge: Recompute, partials: Mapping[str, Partial]) -> Node:
    [source] = merge.inputs
    key = merge.traits.key
    if isinstance(source, Accumulate) and source.groups == key:  # without an exchange, its totals are complete
        return source
    columns = (*key, *partials)
    if not are_subtractable(builder, partials):
        return replace(Merge(**vars(merge), groups=key, partials=partials), columns=columns, select={}, clauses="")
    total = build_totals(builder, source, key, {builder.new_column("BIGINT", "partitions"): Partial("count")})
    return replace(total, kind="merge", partials={**total.partials, **partials}, columns=columns, traits=merge.traits)


def _print_result(builder: Builder, column: str, formula: str) -> str:
    """Return a formula over merged columns. If it is a plain column, the map needs no statement."""
    formula = _MERGED_COLUMN.sub(r"\2", formula)
    if count := _COUNT.fullmatch(formula):  # compiled counts are never null
        formula = count[1]
    sql_type = builder.types[column]
    return formula if builder.types.get(formula, sql_type) == sql_type else f"CAST({formula} AS {sql_type})"


def _can_compile(builder: Builder, rows: Node, partial: Partial, nested_sums: int) -> bool:
    """Return whether compiled loops can compute a partial result over some rows.

    A sum of 128 bits qualifies if its terms come from 64-bit values through at most ``nested_sums`` earlier sums. Compiled loops
    would not notice an overflow. With two nested sums, that takes over 10¹⁹ joined rows.
    """
    if can_fold(partial, set(rows.columns), builder.types):
        return True
    is_countable = can_fold(replace(partial, function="count"), set(rows.columns), builder.types)
    if partial.function != "sum" or not is_countable or not nested_sums:
        return False
    nodes = list_nodes(rows)
    formulas = {node.computed.get(partial.argument) for node in nodes if isinstance(node, Map)}
    formulas -= {None, f"NULL::{builder.types[partial.argument]}"}
    terms = [match[1] if (match := _SUM.fullmatch(text or "")) else "" for text in formulas] or [partial.argument]
    # A merge keeps the names of its columns, so the earliest total of a column defines it.
    totals = {column: node for node in reversed(nodes) if isinstance(node, Total) for column in node.partials}
    return all(term in totals and _has_narrow_terms(builder, totals[term], term, nested_sums - 1) for term in terms)


def _has_narrow_terms(builder: Builder, total: Total, column: str, nested_sums: int) -> bool:
    return isinstance(total, Fold) or _can_compile(builder, total.inputs[0], total.partials[column], nested_sums)
