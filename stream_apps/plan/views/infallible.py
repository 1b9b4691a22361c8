"""Recognises common expressions that fail for no row.

A row for which an expression fails becomes a dead letter. So a rule may only move an expression to where it sees other rows, such
as before a join, if it cannot fail. The checks are conservative: they return False for anything that they do not know.
"""

import re

from fluvial.stream_apps.plan.views.builder import Builder, calls_function, columns_of
from fluvial.stream_apps.plan.views.nodes import Node, is_number, is_time
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    fetch_value,
    find,
    function_of,
    is_subquery,
    print_expression,
)

_OF_ANY_TYPE = ("OPERATOR_IS_NULL", "OPERATOR_IS_NOT_NULL")
_OF_BOOLEANS = ("OPERATOR_NOT", "CONJUNCTION_AND", "CONJUNCTION_OR")
_ARITHMETIC = ("+", "-", "*", "/", "abs")
_OF_TIMES = ("time_bucket", "date_trunc", "timezone", "date_part")
_OF_ONE_TYPE = ("COMPARE_IN", "COMPARE_NOT_IN", "OPERATOR_COALESCE")
_OF_TEXTS = ("~~", "!~~", "~~*", "!~~*", "lower", "upper", "trim", "length", "contains", "starts_with", "ends_with")
# Decimals of up to 18 digits. Any two of these types have a common one that holds all their values.
_NARROW_NUMBER = re.compile(r"TINYINT|SMALLINT|INTEGER|BIGINT|FLOAT|DOUBLE|DECIMAL\((\d|1[0-8]),\d+\)")


def cannot_fail(builder: Builder, node: Node, expression: Tree) -> bool:
    """Return whether an expression over the columns of a node is known to succeed, for times of the years 1 to 9999."""
    if column := column_of(expression):
        return builder.can_group_by(builder.types[column])
    if find(expression, lambda part: is_subquery(part) or part["class"] == "LAMBDA" or function_of(part) == "error"):
        return False
    if calls_function(expression):
        return False
    if not columns_of(expression):
        return bool(fetch_value(f"try({print_expression(expression)}) IS NOT NULL"))
    operands = find(list(expression.values()), lambda part: part["class"] != "TYPE")
    if not all(cannot_fail(builder, node, operand) for operand in operands):
        return False
    result_type, *types = builder.list_types([node], [expression, *operands])
    is_floating = "DOUBLE" in types and all(map(is_number, types))
    if expression["class"] in ("COMPARISON", "BETWEEN"):
        return len(set(types)) == 1 or is_floating or set(types) <= {"TINYINT", "SMALLINT", "INTEGER", "BIGINT"}
    if expression["type"] in _OF_BOOLEANS:
        return set(types) == {"BOOLEAN"}
    if function_of(expression) in _OF_TIMES or (expression["class"] == "CAST" and result_type == "DATE"):
        return all(is_time(sql_type) for operand, sql_type in zip(operands, types, strict=True) if columns_of(operand))
    return expression["type"] in _OF_ANY_TYPE or (function_of(expression) in _ARITHMETIC and is_floating)


def is_safe_condition(builder: Builder, node: Node, condition: Tree) -> bool:
    """Return whether a condition is boolean and fails for no row, according to `is_safe_value`."""
    return builder.list_types([node], [condition]) == ["BOOLEAN"] and is_safe_value(builder, node, condition)


def is_safe_value(builder: Builder, node: Node, expression: Tree) -> bool:
    """Return whether an expression fails for no row. Beyond `cannot_fail`, this knows ``IN``, ``LIKE`` and small decimals.

    `cannot_fail` must not learn these, because the digests of stored plans depend on its answers.
    """
    if cannot_fail(builder, node, expression):
        return True
    unifies_types = expression["class"] in ("COMPARISON", "BETWEEN") or expression["type"] in _OF_ONE_TYPE
    reads_texts = function_of(expression) in _OF_TEXTS
    if not (unifies_types or reads_texts or expression["type"] in _OF_BOOLEANS):
        return False
    operands = find(list(expression.values()), lambda part: part["class"] != "TYPE")
    if not all(is_safe_value(builder, node, operand) for operand in operands):
        return False
    types = set(builder.list_types([node], operands))
    if unifies_types:
        return len(types) == 1 or all(map(_NARROW_NUMBER.fullmatch, types))
    return types == {"VARCHAR" if reads_texts else "BOOLEAN"}
