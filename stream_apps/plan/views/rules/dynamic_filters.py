"""Lets a comparison with a global value read only the rows between its old and its new value.

    WHERE price > 2 * (SELECT avg(price) FROM items)

is first planned as a subquery that adds the mean to each row, so that each change of the mean replaces them all. It becomes

    items ──────────────────────────────────────────┐
    one row → subquery → compute bound = 2 * mean ──┴─ DynamicFilter(price > bound)

The same applies to a join with a single row, as in ``FROM items, (SELECT avg(price) AS mean FROM items) WHERE price > mean``.
An equality needs no order of the rows, so it becomes a semi join with the bound.

A "global" value is one that is the same for all rows, and a "bound" is an expression of it. A `DynamicFilter` node stores its
rows in the order of the compared value, in one partition.
"""

import re
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace

from fluvial.stream_apps.plan.views.builder import Builder, calls_function, columns_of, exchange
from fluvial.stream_apps.plan.views.infallible import is_safe_value
from fluvial.stream_apps.plan.views.joins import plan_join, plan_subquery
from fluvial.stream_apps.plan.views.nodes import (
    POSITION,
    SCOPE,
    SHUFFLE,
    Access,
    DynamicFilter,
    Join,
    Map,
    Node,
    Recompute,
    Traits,
    columns_in,
    is_number,
    is_time,
    replace_columns,
)
from fluvial.stream_apps.plan.views.rules.key_joins import join_changes
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    conjuncts_of,
    find,
    is_subquery,
    parse_expression,
    print_expression,
    signature,
    substitute,
    walk,
)

_LOGICAL = ("CONJUNCTION_AND", "CONJUNCTION_OR", "OPERATOR_NOT")
_OPERANDS = {"COMPARISON": ("left", "right"), "BETWEEN": ("input", "lower", "upper")}
_DECIMAL = re.compile(r"DECIMAL\(\d+,(\d+)\)")
_MAX_DIGITS = 38


@dataclass(frozen=True, slots=True)
class Operands:
    """The parts of a condition: a ``value`` of each row, which it compares with ``bounds``, and ``other_terms`` of the row."""

    value: Tree
    bounds: list[Tree]
    other_terms: list[Tree]
    compared_type: str


def filter_dynamically(builder: Builder, node: Node) -> Node:
    """Replace a filter or join of a pruned plan that compares rows with a global value. Other nodes stay."""
    if isinstance(node, Map) and node.where and node.source == "__input0":
        return _replace_subqueries(builder, node) or node
    if type(node) is Join and node.join_type == "INNER" and not node.accesses[0].scope:
        return _replace_join(builder, node) or node
    return node


def _replace_subqueries(builder: Builder, node: Map) -> Node | None:
    """Replace a filter and the uncorrelated scalar subqueries before it; None if the rule does not apply."""
    needed_later = {*node.columns, *columns_in(*node.computed.values())}
    [rows] = node.inputs
    subqueries: dict[str, Recompute] = {}
    while isinstance(rows, Recompute) and (result := _find_global_value(rows)) and result not in needed_later:
        subqueries[result] = rows
        rows = rows.inputs[0]
    conditions = conjuncts_of(parse_expression(node.where)) if subqueries else []
    moving = [condition for condition in conditions if columns_of(condition) & subqueries.keys()]
    if not moving:
        return None
    values, new_columns = _plan_values(builder, subqueries)
    where = " AND ".join(print_expression(condition) for condition in conditions if condition not in moving)
    condition = replace_columns(" AND ".join(map(print_expression, moving)), new_columns)
    filtered = _plan_filter(builder, rows, values, parse_expression(condition), needed_later | columns_in(where))
    if filtered is None:
        return None
    if where or node.computed:
        return replace(node, inputs=(filtered,), where=where)
    return replace(filtered, traits=node.traits)


def _find_global_value(node: Recompute) -> str | None:
    """Return the column that a node adds, if it is a scalar subquery that reads nothing of the outer row."""
    if type(node) is not Recompute or node.kind != "subquery" or node.clauses != "FROM __input0" or not node.columns:
        return None
    result = node.columns[-1]
    is_scalar = parse_expression(node.select[result]).get("subquery_type") == "SCALAR"
    is_correlated = not columns_in(node.select[result]).isdisjoint(node.inputs[0].columns)
    return result if is_scalar and not is_correlated else None


def _plan_values(builder: Builder, subqueries: Mapping[str, Recompute]) -> tuple[Node, dict[str, str]]:
    """Return one row with the values of some subqueries, and their new columns. If one of them fails, there is no row."""
    values: Node = Recompute(
        kind="constant",
        columns=(),
        traits=Traits(SHUFFLE, (), is_unique=True),
        select={SCOPE: "0", POSITION: "0"},
        clauses="",
        accesses=(),
        has_rows_without_input=True,
    )
    new_columns = {}
    for result, subquery in subqueries.items():
        values = plan_subquery(builder, values, subquery.inputs[1], parse_expression(subquery.select[result]), [])
        new_columns[result] = values.columns[-1]
    return values, new_columns


def _replace_join(builder: Builder, join: Join) -> Node | None:
    for rows, values in (join.inputs, join.inputs[::-1]):
        if values.traits.is_unique_by(()) and set(join.columns).isdisjoint(values.columns):
            filtered = _plan_filter(builder, rows, values, parse_expression(join.fallible_condition), set(join.columns))
            return None if filtered is None else replace(filtered, traits=join.traits)
    return None


def _plan_filter(builder: Builder, rows: Node, values: Node, condition: Tree, needed: Set[str]) -> Node | None:
    """Return the rows that meet a condition together with the single row of ``values``; None if no order of them helps."""
    operands = find_operands(builder, rows, values, condition)
    if operands is None:
        return None
    compared_type = operands.compared_type
    is_equality = condition["type"] == "COMPARE_EQUAL" and builder.can_group_by(compared_type)
    if not (is_equality or is_number(compared_type) or is_time(compared_type)):
        return None
    # All that can fail is computed beforehand, so a row cannot begin to fail when a bound moves.
    kept_columns = tuple(column for column in rows.columns if column in needed)
    row_types = [compared_type, *("BOOLEAN" for _ in operands.other_terms)]
    rows, row_columns = compute_as(builder, rows, [operands.value, *operands.other_terms], row_types, kept_columns)
    bounds, bound_columns = compute_as(builder, values, operands.bounds, [compared_type] * len(operands.bounds), ())
    condition = substitute(condition, row_columns | bound_columns)
    rows = exchange(rows, ())
    bounds = exchange(bounds, ())
    if is_equality:
        join = plan_join(builder, rows, bounds, "SEMI", [condition])
        return replace(join_changes(builder, join), columns=kept_columns)
    return DynamicFilter(
        kind="subquery",
        inputs=(rows, bounds),
        columns=kept_columns,
        traits=replace(rows.traits, is_changing=True),
        select={column: column for column in kept_columns},
        clauses=f"FROM __input0 WHERE {print_expression(condition)}",
        accesses=(Access(position=row_columns[signature(operands.value)]), Access()),
    )


def find_operands(builder: Builder, rows: Node, values: Node, condition: Tree) -> Operands | None:
    """Split a condition into its `Operands`; None unless it only compares one value of ``rows`` with ``values``."""

    def reads(node: Node, expression: Tree) -> bool:
        return not columns_of(expression).isdisjoint(node.columns)

    if calls_function(condition) or any("class" in part and is_subquery(part) for part in walk(condition)):
        return None
    terms = find(condition, lambda part: part["type"] not in _LOGICAL or not reads(values, part))
    comparisons = [term for term in terms if reads(values, term)]
    if not comparisons or any(term["class"] not in _OPERANDS for term in comparisons):
        return None
    by_comparison = [[term[name] for name in _OPERANDS[term["class"]]] for term in comparisons]
    operands = {signature(operand): operand for group in by_comparison for operand in group}.values()
    of_rows = [operand for operand in operands if reads(rows, operand)]
    has_value_as_subject = all(reads(rows, term.get("input", term)) for term in comparisons)
    if len(of_rows) != 1 or reads(values, of_rows[0]) or not has_value_as_subject:
        return None
    bounds = [operand for operand in operands if not reads(rows, operand)]
    other_terms = [term for term in terms if not reads(values, term)]
    # SQL may skip a term, depending on the others. It must then not fail.
    parts = [*((rows, part) for part in (*of_rows, *other_terms)), *((values, bound) for bound in bounds)]
    if len(terms) > 1 and not all(is_safe_value(builder, node, part) for node, part in parts):
        return None
    compared_type, *other_types = {
        _find_compared_type(builder, builder.list_types([rows, values], group)) for group in by_comparison
    }
    return None if compared_type is None or other_types else Operands(of_rows[0], bounds, other_terms, compared_type)


def _find_compared_type(builder: Builder, types: Sequence[str]) -> str | None:
    """Return the type to which DuckDB converts the operands of a comparison, if they are alike, numbers or times."""
    if len(set(types)) == 1:
        return types[0]
    if not (all(map(is_number, types)) or all(map(is_time, types))):
        return None
    [(_, common_type)] = builder.describe([], f"SELECT coalesce({', '.join(f'NULL::{one}' for one in types)})")
    if not common_type.startswith(f"DECIMAL({_MAX_DIGITS},"):
        return common_type
    # Where the digits do not suffice, coalesce gives up those after the point, but a comparison those before it.
    scales = [int(match[1]) for match in map(_DECIMAL.fullmatch, (common_type, *types)) if match]
    return f"DECIMAL({_MAX_DIGITS},{max(scales)})"


def compute_as(
    builder: Builder, node: Node, expressions: Sequence[Tree], types: Sequence[str], kept_columns: Sequence[str]
) -> tuple[Node, dict[str, str]]:
    """Return a node with ``kept_columns`` and with expressions cast to ``types``, and their columns by `signature`."""
    columns = {}
    computed = {}
    for expression, own_type, sql_type in zip(expressions, builder.list_types([node], expressions), types, strict=True):
        column = text = print_expression(expression)
        if text not in node.columns or own_type != sql_type:
            column = builder.new_column(sql_type, text)
            computed[column] = f"CAST({text} AS {sql_type})"
        columns[signature(expression)] = column
    if computed:
        passed = tuple(dict.fromkeys((*kept_columns, *columns.values())))
        node = Map(inputs=(node,), columns=passed, traits=node.traits, computed=computed)
    return node, columns
