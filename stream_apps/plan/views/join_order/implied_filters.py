"""Finds the conditions that the rows of one input must meet in order to be part of a join's result.

a.k = b.k AND a.k < 10                                 implies     b.k < 10
(a.x = 1 AND b.y = 2) OR (a.x = 3 AND b.y = 4)         implies     a.x = 1 OR a.x = 3
a.k = b.k AND a.j = b.k                                implies     a.k = a.j

Applying them before the joins keeps rows from being sent and stored. The implied conditions only consist of expressions that
cannot fail, so they cause no dead letters.
"""

from collections.abc import Iterator

from fluvial.stream_apps.plan.views.builder import Builder, columns_of
from fluvial.stream_apps.plan.views.infallible import is_safe_condition
from fluvial.stream_apps.plan.views.join_order.estimates import is_selective
from fluvial.stream_apps.plan.views.join_order.graph import JoinGraph, list_applied_filters
from fluvial.stream_apps.plan.views.nodes import Node, replace_columns
from fluvial.stream_apps.plan.views.syntax import Tree, conjuncts_of, parse_expression, print_expression


def list_missing_filters(builder: Builder, graph: JoinGraph, rows: Node) -> list[Tree]:
    """Return the written and implied conditions that read only the input ``rows``, and that it does not apply yet."""
    written = [condition for condition in graph.conditions if columns_of(condition) <= set(rows.columns)]
    copies = [*_copy_across_equalities(graph, rows), *_narrow_alternatives(builder, graph, rows)]
    safe_copies = [copy for copy in copies if is_safe_condition(builder, rows, copy)]
    by_text = {print_expression(one): one for one in (*written, *_equate_own_columns(graph, rows), *safe_copies)}
    applied = set(map(print_expression, list_applied_filters(rows)))
    return [condition for text, condition in by_text.items() if text not in applied]


def _equate_own_columns(graph: JoinGraph, rows: Node) -> Iterator[Tree]:
    for group in graph.equal_columns:
        own_columns = [column for column in group if column in rows.columns]
        yield from (parse_expression(f"{own_columns[0]} = {column}") for column in own_columns[1:])


def _copy_across_equalities(graph: JoinGraph, rows: Node) -> Iterator[Tree]:
    """Yield the selective conditions on other inputs, rewritten for the equal columns of ``rows``."""
    own_by_equal = {
        equal: own for group in graph.equal_columns for own in group if own in rows.columns for equal in group
    }
    applied = (condition for other in graph.inputs for condition in list_applied_filters(other))
    for condition in filter(is_selective, (*applied, *graph.conditions)):
        columns = columns_of(condition)
        if columns <= own_by_equal.keys() and not columns <= set(rows.columns):
            yield parse_expression(replace_columns(print_expression(condition), own_by_equal))


def _narrow_alternatives(builder: Builder, graph: JoinGraph, rows: Node) -> Iterator[Tree]:
    """Yield what each ``OR`` over several inputs implies for ``rows`` alone."""

    def is_own(part: Tree) -> bool:
        columns = columns_of(part)
        return bool(columns) and columns <= set(rows.columns) and is_safe_condition(builder, rows, part)

    for condition in graph.conditions:
        if condition["type"] != "CONJUNCTION_OR" or columns_of(condition) <= set(rows.columns):
            continue
        own_parts = [filter(is_own, conjuncts_of(alternative)) for alternative in condition["children"]]
        alternatives = [" AND ".join(map(print_expression, parts)) for parts in own_parts]
        if all(alternatives):
            yield from conjuncts_of(parse_expression(" OR ".join(f"({one})" for one in dict.fromkeys(alternatives))))
