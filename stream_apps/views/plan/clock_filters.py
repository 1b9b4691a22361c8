"""Plans a condition that compares one value of a row with the clock.

seen IS NULL OR seen < now() - INTERVAL 1 HOUR      becomes      compute a = seen IS NULL → ClockFilter(a OR seen < bound)
"""

from dataclasses import replace

from fluvial.stream_apps.views.plan.builder import Builder, calls_function, columns_of, measure_interval
from fluvial.stream_apps.views.plan.clock import CLOCK_FUNCTIONS, is_clock, reads_clock
from fluvial.stream_apps.views.plan.nodes import ID, Access, ClockFilter, Node, is_number, is_time
from fluvial.stream_apps.views.plan.syntax import (
    Tree,
    arguments_of,
    find,
    function_of,
    is_subquery,
    parse_expression,
    print_expression,
    rewrite,
    signature,
    substitute,
)

_INSTANT = "TIMESTAMP WITH TIME ZONE"
_LOGICAL = ("CONJUNCTION_AND", "CONJUNCTION_OR", "OPERATOR_NOT")
_OPERANDS = {"COMPARISON": ("left", "right"), "BETWEEN": ("input", "lower", "upper")}


def plan_clock_filter(builder: Builder, node: Node, condition: Tree) -> Node:
    """Return the rows that meet a condition. If it has another form, the node keeps the call, and the view is refused."""
    parts = [rewrite(part, _solve_for_time) for part in _split_between(condition)]
    for part in parts:
        node = _plan_comparisons(builder, node, part) or builder.filter(node, [part])
    return node


def _split_between(condition: Tree) -> list[Tree]:
    """Return ``now() >= a`` and ``now() <= b`` for ``now() BETWEEN a AND b``."""
    if condition["class"] != "BETWEEN" or not any(map(columns_of, (condition["lower"], condition["upper"]))):
        return [condition]
    value, lower, upper = (print_expression(condition[operand]) for operand in _OPERANDS["BETWEEN"])
    return [parse_expression(f"{value} >= {lower}"), parse_expression(f"{value} <= {upper}")]


def _solve_for_time(comparison: Tree) -> Tree | None:
    """Return ``now() - age > t`` for ``now() - t > age``, if that age has a fixed length; also in the other orders."""
    if comparison["class"] != "COMPARISON":
        return None
    side, other_side = ("left", "right") if reads_clock(comparison["left"]) else ("right", "left")
    if function_of(comparison[side]) != "-" or reads_clock(comparison[other_side]):
        return None
    operands = arguments_of(comparison[side])
    if len(operands) != 2 or "now" not in map(function_of, operands):
        return None
    if (age_us := measure_interval(comparison[other_side])) is None:
        return None
    minuend, subtrahend = operands
    if function_of(minuend) == "now":
        return comparison | {side: parse_expression(f"now() - to_microseconds({age_us})"), other_side: subtrahend}
    return comparison | {side: minuend, other_side: parse_expression(f"now() + to_microseconds({age_us})")}


def _plan_comparisons(builder: Builder, node: Node, condition: Tree) -> Node | None:
    terms = find(condition, lambda part: part["type"] not in _LOGICAL or not reads_clock(part))
    comparisons = list(filter(reads_clock, terms))
    if not comparisons or any(term["class"] not in _OPERANDS or find(term, is_subquery) for term in comparisons):
        return None
    operands = [term[operand] for term in comparisons for operand in _OPERANDS[term["class"]]]
    values = {signature(operand): operand for operand in operands if columns_of(operand)}
    bounds = {signature(operand): operand for operand in operands if reads_clock(operand)}
    has_value_as_subject = all(columns_of(term.get("input", term)) for term in comparisons)
    if len(values) != 1 or not values.keys().isdisjoint(bounds) or not has_value_as_subject:
        return None
    if any(calls_function(operand) for operand in operands if not columns_of(operand)):
        return None  # the filter evaluates these again, in order to tell which rows it has passed on
    types = builder.list_types([node], [*values.values(), *bounds.values()])
    # A comparison with a FLOAT rounds the other side, so their positions would not tell when it changes.
    if "FLOAT" in types or not (all(map(is_time, types)) or all(map(is_number, types))):
        return None
    # Only the comparisons remain, so that a row cannot begin to fail as time passes.
    computed = [*values.values(), *(term for term in terms if not reads_clock(term))]
    node, columns = builder.compute(node, computed)
    replacements = dict(zip(map(signature, computed), columns, strict=True))
    replacements |= {
        key: builder.new_column(sql_type, print_expression(bound))
        for (key, bound), sql_type in zip(bounds.items(), types[1:], strict=True)
    }
    clock = builder.new_column(_INSTANT, "now()")
    return ClockFilter(
        kind="clock",
        inputs=(node,),
        columns=node.columns,
        traits=replace(node.traits, is_changing=True),
        select={ID: ID},
        clauses=f"FROM __input0 WHERE try({print_expression(substitute(condition, replacements))})",
        accesses=(Access(position=columns[0]),),
        clock=clock,
        bounds={replacements[key]: f"try({_print_bound(bound, clock)})" for key, bound in bounds.items()},
    )


def _print_bound(bound: Tree, clock: str) -> str:
    def replace_call(call: Tree) -> Tree | None:
        if not is_clock(call):
            return None
        arguments = (_print_bound(argument, clock) for argument in arguments_of(call))
        return parse_expression(CLOCK_FUNCTIONS[function_of(call)].format(*arguments, clock=clock))

    return print_expression(rewrite(bound, replace_call))
