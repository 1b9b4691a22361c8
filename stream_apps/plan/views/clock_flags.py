"""Plans the comparisons with the clock inside of expressions. Each becomes a flag: a column that a `ClockFilter` updates.

sum(x) FILTER (t >= current_date)       becomes     ClockFilter(f = t >= bound) → sum(x) FILTER (f)

A "bound" is an expression of the clock alone. A `ClockFilter` with a flag passes on all rows, and replaces a row when its flag
changes. A bound is "stepping" if it jumps, like the start of the day, and "sliding" if it moves continuously.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from fluvial.stream_apps.plan.views.builder import Builder, calls_function, columns_of
from fluvial.stream_apps.plan.views.clock import reads_clock
from fluvial.stream_apps.plan.views.clock_filters import find_value_side, normalize_comparisons, plan_comparisons
from fluvial.stream_apps.plan.views.nodes import ClockFilter, Node, is_time
from fluvial.stream_apps.plan.views.rounded_clocks import moves_in_steps
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    find,
    is_unnesting,
    parse_expression,
    print_expression,
    reference,
    rewrite,
    signature,
)


def plan_flags(
    builder: Builder, node: Node, tree: Any, is_chosen: Callable[[Tree], bool] = lambda _: True
) -> tuple[Node, Any]:
    """Return a node with flags, and ``tree`` with these in the place of its comparisons, in parts where ``is_chosen``.

    A comparison that cannot become a flag keeps its call of the clock, for which a later check refuses the view.
    """

    def rewrite_chosen(change: Callable[[Tree], Tree]) -> Any:
        return rewrite(tree, lambda part: change(normalize_comparisons(part)) if is_chosen(part) else None)

    if not reads_clock(tree):
        return node, tree
    comparisons = find(normalize_comparisons(find(tree, is_chosen)), lambda part: bool(find_value_side(part)))
    sliding: list[Tree] = []
    stepping: list[Tree] = []
    for comparison in {signature(part): part for part in comparisons}.values():
        is_of_row = columns_of(comparison) <= set(node.columns) and not find(comparison, is_unnesting)
        if is_of_row and (trial := plan_comparisons(builder, node, comparison)):
            (stepping if moves_in_steps(trial) else sliding).append(comparison)
    flags = {}
    # Comparisons that need single events come first, so that the others can follow totals.
    for comparison in (*sliding, *stepping):
        node, flags[signature(comparison)] = _plan_flag(builder, node, comparison)
    return node, rewrite_chosen(lambda chosen: rewrite(chosen, lambda part: flags.get(signature(part))))


def _plan_flag(builder: Builder, node: Node, comparison: Tree) -> tuple[ClockFilter, Tree]:
    """Return a node with the flag of a comparison, and the expression that replaces the comparison."""
    flag = builder.new_column("BOOLEAN", print_expression(comparison))
    replacement = reference(flag)
    side = find_value_side(comparison)
    if _may_need_guard(builder, comparison[side]) and "DISTINCT" not in comparison["type"]:
        # A CASE may keep the value from failing. So it only fails where the query asks for the comparison.
        value = print_expression(comparison[side])
        comparison = comparison | {side: parse_expression(f"try({value})")}
        replacement = parse_expression(f"CASE WHEN {value} IS NOT NULL THEN {flag} END")
    compared = plan_comparisons(builder, node, comparison)
    assert compared is not None
    return replace(compared, columns=(*compared.columns, flag), flag=flag), replacement


def _may_need_guard(builder: Builder, value: Tree) -> bool:
    """Return whether computing a compared value might fail, so that it is wrapped in ``try``."""
    reads_only_times = all(is_time(builder.types[column]) for column in columns_of(value))
    return not (column_of(value) or reads_only_times or calls_function(value))
