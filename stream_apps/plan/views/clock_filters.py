"""Plans a condition that compares one value of a row with the clock.

seen IS NULL OR seen < now() - INTERVAL 1 HOUR      becomes      compute a = seen IS NULL → ClockFilter(a OR seen < bound)

`filters` calls this. A "bound" is an expression of the clock (``now()`` or a similar call) alone. A `ClockFilter` node stores its
rows in the order of the compared value, and passes on those for which the condition changes as the bounds move. The other
functions here bring comparisons into that form, and find the calls that cannot be brought into it.
"""

from dataclasses import replace
from typing import Any

from fluvial.stream_apps.plan.views.builder import Builder, calls_function, columns_of, measure_interval
from fluvial.stream_apps.plan.views.clock import CLOCK_FUNCTIONS, is_clock, reads_clock
from fluvial.stream_apps.plan.views.nodes import ID, Access, ClockFilter, Node, is_number, is_time
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    find,
    function_of,
    integer_of,
    is_aggregate,
    is_subquery,
    parse_expression,
    print_expression,
    rewrite,
    rewrite_children,
    signature,
    substitute,
)

_INSTANT = "TIMESTAMP WITH TIME ZONE"
_LOGICAL = ("CONJUNCTION_AND", "CONJUNCTION_OR", "OPERATOR_NOT")
_OF_ROWS = ("COLUMN_REF", "STAR", "SUBQUERY", "WINDOW")
_MEMBERSHIPS = {"COMPARE_IN": "a = b OR false", "COMPARE_NOT_IN": "a <> b AND true"}
_OPERANDS = {"COMPARISON": ("left", "right"), "BETWEEN": ("input", "lower", "upper")}


def list_clock_conditions(condition: Tree) -> list[Tree]:
    """Split a condition into conjuncts for `plan_comparisons`. ``now() BETWEEN a AND b`` needs two."""
    has_two_values = condition["class"] == "BETWEEN" and any(map(columns_of, (condition["lower"], condition["upper"])))
    parts = _split_between(condition)["children"] if has_two_values else [condition]
    return [rewrite(part, _solve_for_time) for part in parts]


def is_comparison(expression: Tree) -> bool:
    """Return whether an expression is a comparison, ``BETWEEN``, or ``IN`` with a list."""
    return expression["class"] in _OPERANDS or expression["type"] in _MEMBERSHIPS


def normalize_comparisons(tree: Any) -> Any:
    """Return an equal tree in which comparisons with the clock have two sides, and if possible no column beside the clock."""

    def normalize(part: Tree) -> Tree | None:
        if not reads_clock(part):
            return part
        if part["class"] == "BETWEEN":
            return rewrite_children(_split_between(part), normalize)
        if part["type"] in _MEMBERSHIPS:
            return _split_membership(part)
        return _solve_for_time(part)

    return rewrite(tree, normalize)


def find_value_side(expression: Tree) -> str:
    """Return "left" or "right" if an expression compares that side with a bound; otherwise an empty text."""
    for side, other_side in (("left", "right"), ("right", "left")) if expression["class"] == "COMPARISON" else ():
        bound = expression[other_side]
        if reads_clock(bound) and not reads_rows(bound) and not reads_clock(expression[side]):
            return side
    return ""


def find_continuous_calls(tree: Any) -> list[Tree]:
    """Return the calls of the clock that are not compared with a value of a row. Subqueries are skipped.

    Such a call makes a result change continuously, as in ``now() - t``.
    """

    def is_followed(part: Tree) -> bool:
        side = find_value_side(part)
        return bool(side) and reads_rows(part[side])

    uses = find(normalize_comparisons(tree), lambda part: is_clock(part) or is_followed(part))
    return list(filter(is_clock, uses))


def reads_rows(expression: Tree) -> bool:
    """Return whether an expression depends on any row. Its names need not be resolved."""
    return bool(find(expression, lambda part: part["class"] in _OF_ROWS or is_aggregate(part)))


def _split_between(between: Tree) -> Tree:
    lower = parse_expression("a >= b") | {"left": between["input"], "right": between["lower"]}
    upper = parse_expression("a <= b") | {"left": between["input"], "right": between["upper"]}
    return parse_expression("a AND b") | {"children": [lower, upper]}


def _split_membership(membership: Tree) -> Tree:
    """Return ``a = b OR a = c OR false`` for ``a IN (b, c)``."""
    value, *members = membership["children"]
    template = parse_expression(_MEMBERSHIPS[membership["type"]])
    comparison, neutral = template["children"]
    comparisons = [comparison | {"left": value, "right": member} for member in members]
    return template | {"children": [*comparisons, neutral]}


def _solve_for_time(comparison: Tree) -> Tree | None:
    """Return ``now() - age > t`` for ``now() - t > age``, if that age has a fixed length; also in the other orders."""
    if comparison["class"] != "COMPARISON":
        return None
    side, other_side = ("left", "right") if reads_clock(comparison["left"]) else ("right", "left")
    if function_of(comparison[side]) != "-" or reads_clock(comparison[other_side]):
        return None
    operands = arguments_of(comparison[side])
    days = integer_of(comparison[other_side])
    if days is not None and function_of(operands[0]) == "today" and reads_rows(operands[-1]):
        return comparison | {side: parse_expression(f"today() - {days}"), other_side: operands[-1]}
    if len(operands) != 2 or "now" not in map(function_of, operands):
        return None
    if find(comparison[other_side], lambda part: part["class"] == "COLUMN_REF" or is_aggregate(part)):
        return None
    if (age_us := measure_interval(comparison[other_side])) is None:
        return None
    minuend, subtrahend = operands
    if function_of(minuend) == "now":
        return comparison | {side: parse_expression(f"now() - to_microseconds({age_us})"), other_side: subtrahend}
    return comparison | {side: minuend, other_side: parse_expression(f"now() + to_microseconds({age_us})")}


def plan_comparisons(builder: Builder, node: Node, condition: Tree) -> ClockFilter | None:
    """Return a filter of a node's rows by a condition; None unless it compares exactly one value with the clock."""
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
