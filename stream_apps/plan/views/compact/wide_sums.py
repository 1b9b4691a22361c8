"""Divides a number of more than 18 digits into parts of at most 18. Their sums cannot overflow, so they need no stored input.

sum(x)      becomes     sum(x // 10¹⁸) · 10¹⁸ + sum(x % 10¹⁸)

If the whole is too large for its type, that fails in this last expression, as it does in DuckDB.

Such numbers, and unsigned integers, are called wide. A sum that can fail must store its input, to find the failing rows, which
would keep events from expiring. So compact plans use this rewrite. `print_wide_sum` returns its SQL.
"""

import re

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    function_of,
    is_aggregate,
    is_window,
    parse_expression,
    print_expression,
    rewrite,
)
from fluvial.stream_apps.plan.views.totals import only_if, print_mean

_PART_DIGITS = 18
_DECIMAL = re.compile(r"DECIMAL\((\d+),(\d+)\)")
# Compiled loops only read signed numbers.
_INTEGER_DIGITS = {"UTINYINT": 3, "USMALLINT": 5, "UINTEGER": 10, "UBIGINT": 20, "HUGEINT": 39}


def is_wide(sql_type: str) -> bool:
    """Return whether `print_wide_sum` divides the numbers of a type."""
    if decimal := _DECIMAL.fullmatch(sql_type):
        return int(decimal[1]) > _PART_DIGITS >= int(decimal[2])
    return sql_type in _INTEGER_DIGITS


def is_plain_sum(call: Tree) -> bool:
    """Return whether a call is a sum or a mean of all values, in any order."""
    is_modified = call.get("distinct") or call.get("export_state") or call.get("order_bys", {}).get("orders")
    return function_of(call) in ("sum", "avg", "mean") and not is_modified


def divide_running_sum(builder: Builder, rows: Node, window: Tree) -> Tree | None:
    """Return a running sum or mean of a wide type as an expression of other window functions; None for anything else."""
    if not is_window(window) or window["function_name"] not in ("sum", "avg", "mean"):
        return None
    if window["distinct"] or window["arg_orders"] or window["start"] != "UNBOUNDED_PRECEDING":
        return None
    [value] = arguments_of(window)
    [sql_type] = builder.list_types([rows], [value])
    if not is_wide(sql_type):
        return None

    def move_into_window(call: Tree) -> Tree | None:
        if not is_aggregate(call):
            return None
        return window | {key: call[key] for key in ("function_name", "qualified_name", "arguments")}

    call = parse_expression(f"{window['function_name']}({print_expression(value)})")
    divided: Tree = rewrite(parse_expression(print_wide_sum(builder, call, sql_type)), move_into_window)
    return divided


def print_wide_sum(builder: Builder, call: Tree, sql_type: str) -> str:
    """Return a plain sum or mean of a wide type as an expression of other aggregates."""
    value = print_expression(arguments_of(call)[0])
    clause = f" FILTER (WHERE {print_expression(call['filter'])})" if call["filter"] else ""
    decimal = _DECIMAL.fullmatch(sql_type)
    scale = int(decimal[2]) if decimal else 0
    digits = int(decimal[1]) - scale if decimal else _INTEGER_DIGITS[sql_type]
    whole = f"CAST({f'trunc({value})' if decimal else value} AS HUGEINT)"
    terms = []
    for shift in range(0, digits, _PART_DIGITS):
        part = f"{whole} // {10**shift}" if shift else whole
        if shift + _PART_DIGITS < digits:
            part = f"{part} % {10**_PART_DIGITS}"
        terms.append(f"sum(CAST({part} AS BIGINT)){clause} * {10**shift}")
    if scale:
        terms.append(f"sum(CAST({value} - trunc({value}) AS DECIMAL({_PART_DIGITS},{scale}))){clause}")
    total = f"CAST({' + '.join(terms)} AS {f'DECIMAL(38,{scale})' if decimal else 'HUGEINT'})"
    if function_of(call) == "sum":
        return total
    count = f"count({value}){clause}"
    return only_if(f"{count} > 0", print_mean(builder, total, f"({count})", sql_type))
