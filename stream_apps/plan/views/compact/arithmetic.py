"""Computes the sum and the extremes of an expression over joined events, from totals that are taken before the join.

sum(items * price - fee)        becomes     sum(items) * price - count(*) * fee
max(cargo / capacity)           becomes     greatest(min(cargo) / capacity, max(cargo) / capacity)

A "summary" is one row with the totals of events that all join the same row. Above, ``items`` and ``cargo`` are values of the
events, and the other columns belong to the joined row. An expression that reads both is "mixed".

These rewrites only hold among events whose values are all null or all known. For doubles they must also have the same sign, which
decides between the infinities and NaN after a division by zero. So these properties become groups of the summaries.
"""

import re
from collections.abc import Callable

from fluvial.stream_apps.plan.views.builder import columns_of
from fluvial.stream_apps.plan.views.compact.early_totals import EarlyTotals
from fluvial.stream_apps.plan.views.compact.event_values import EventValues, NotCompactError
from fluvial.stream_apps.plan.views.nodes import is_number
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    fetch_value,
    find,
    function_of,
    integer_of,
    parse_expression,
    print_expression,
    rewrite,
)

_ROUNDING = ("round", "floor", "ceil", "ceiling", "trunc")


def is_strict(values: EventValues, expression: Tree) -> bool:
    """Return whether an expression is null exactly where one of its values of the events or of other rows is."""
    if not values.is_mixed(expression):
        return True
    if expression["class"] == "CAST":
        return not expression["try_cast"] and is_strict(values, expression["child"])
    is_operator = function_of(expression) in ("+", "-", "*", "/", *_ROUNDING)
    return is_operator and all(is_strict(values, argument) for argument in arguments_of(expression))


class Arithmetic:
    """Rewrites a numeric expression over the events of a summary that meet the SQL ``condition``, which may be empty.

    The expression must be expanded: it reads the events' own columns, and none that a later node computes from them. The methods
    return SQL over the summaries. They add the aggregates and groups that it needs to ``totals``, or raise `NotCompactError`.
    """

    def __init__(self, totals: EarlyTotals, expression: Tree, condition: str) -> None:
        self._totals = totals
        self._values = totals.values
        self._expression = expression
        self._condition = condition
        self._is_exact = self._values.find_type(expression) not in ("FLOAT", "DOUBLE")

    def print_sum(self) -> str:
        """Return the sum. It is null if the expression is."""
        return self._print_sum(self._expression, "")

    def print_extreme(self, function: str) -> str:
        """Return the ``min`` or ``max``, if the expression only rises or only falls with its one value of the events."""
        if not (ends := self._print_ends(self._expression)):
            return print_expression(self._values.rewrite_value(self._expression))
        return f"{'least' if function == 'min' else 'greatest'}({', '.join(ends)})"

    def print_slope(self) -> str | None:
        """Return by how much the expression rises with its one value of the events; None unless that is constant."""
        return self._print_slope(self._expression)

    def _print_slope(self, expression: Tree) -> str | None:
        values = self._values
        if values.is_of_events(expression):
            return "CAST(1 AS DOUBLE)"
        function = function_of(expression)
        if function not in ("+", "-", "*", "/") or values.find_type(expression) == "FLOAT":
            return None
        operands = arguments_of(expression)
        side = int(not values.reads_events(print_expression(operands[0])))
        slope = self._print_slope(operands[side]) if is_number(values.find_type(operands[side])) else None
        if slope is None or (function == "/" and side == 1):
            return None
        if function in ("+", "-"):  # its sign makes no difference to a variance
            return slope
        return f"{slope} {function} {print_expression(operands[1 - side])}"

    def _print_ends(self, expression: Tree) -> list[str]:
        """Return the SQL of an expression at the least and the greatest of its one value of the events; [] unless monotonic."""
        values = self._values
        parts = find(expression, values.is_of_events)
        if len(parts) != 1 or not self._is_monotonic(expression):
            return []
        value = print_expression(parts[0])
        values.rewrite_value(parse_expression(f"sign({value})"))
        extremes = (parse_expression(self._totals.aggregate(end, value, self._condition)) for end in ("min", "max"))
        return [print_expression(rewrite(expression, self._replacing_events(extreme))) for extreme in extremes]

    def _replacing_events(self, replacement: Tree) -> Callable[[Tree], Tree | None]:
        return lambda part: replacement if self._values.is_of_events(part) else None

    def _is_monotonic(self, expression: Tree) -> bool:
        values = self._values
        if not is_number(values.find_type(expression)):
            return False
        if values.is_of_events(expression):
            return True
        if expression["class"] == "CAST":
            return not expression["try_cast"] and self._is_monotonic(expression["child"])
        function = function_of(expression)
        arguments = arguments_of(expression)
        variable = [one for one in arguments if values.reads_events(print_expression(one))]
        if function == "/" and self._has_difference(variable[0]) and _can_be_zero(arguments[1]):
            return False
        is_rounded = function in _ROUNDING and variable == arguments[:1]
        return (is_rounded or function in ("+", "-", "*", "/")) and self._is_monotonic(variable[0])

    def _has_difference(self, expression: Tree) -> bool:
        """Return whether an expression can change its sign where no value of the events does."""
        changes_sign = ("+", "-", *_ROUNDING)
        return bool(find(expression, lambda part: function_of(part) in changes_sign and self._values.is_mixed(part)))

    def _print_sum(self, expression: Tree, factor: str) -> str:
        """Return the sum of an expression times a ``factor``: a value of the events, or empty."""
        values = self._values
        if values.is_of_events(expression):
            value = print_expression(expression)
            return self._add_sum(f"{self._widen(factor)} * {value}" if factor else value)
        # A FLOAT is rounded so coarsely that the order of the operations shows.
        is_divisible = values.is_mixed(expression) and (
            values.find_type(expression) != "FLOAT" or self._chooses_among_floats(expression)
        )
        if is_divisible and (divided := self._divide_sum(expression, factor)):
            return f"({divided})"
        constant = values.rewrite_value(expression)
        weight = self._add_sum(factor) if factor else f"CAST({self._totals.count(self._condition)} AS HUGEINT)"
        if values.find_type(constant) == "FLOAT":
            return f"(CAST({print_expression(constant)} AS DOUBLE) * {weight})"
        return f"({print_expression(constant)} * {weight})"

    def _chooses_among_floats(self, expression: Tree) -> bool:
        """Return whether an expression of the type FLOAT is a choice that rounds none of its results."""
        results = arguments_of(expression)[1:] if function_of(expression) == "if" else []
        if expression["class"] == "CASE":
            results = [*(check["then_expr"] for check in expression["case_checks"]), expression["else_expr"]]
        rounded = [one for one in results if integer_of(one) != 0 and print_expression(one) != "NULL"]
        return bool(results) and all(self._values.find_type(one) == "FLOAT" for one in rounded)

    def _divide_sum(self, expression: Tree, factor: str) -> str | None:
        """Return the sum of a mixed expression from those of its operands, if it follows from them."""
        function = function_of(expression)
        arguments = arguments_of(expression) or expression.get("children", [])
        if expression["class"] == "CASE":
            branches = [(check["when_expr"], check["then_expr"]) for check in expression["case_checks"]]
            return self._print_choice(branches, expression["else_expr"], factor)
        if function == "if":
            return self._print_choice([(arguments[0], arguments[1])], arguments[2], factor)
        if expression["class"] == "CAST":
            source_type = self._values.find_type(expression["child"])
            keeps_values = _holds_all_values(self._values.find_type(expression), source_type)
            return self._print_sum(expression["child"], factor) if keeps_values else None
        if not all(is_number(self._values.find_type(argument)) for argument in arguments):
            return None
        if expression["type"] == "OPERATOR_COALESCE" or function == "ifnull":
            return f"coalesce({', '.join(self._print_sum(argument, factor) for argument in arguments)})"
        if function in ("+", "-"):
            terms = [self._print_sum(argument, factor) for argument in arguments]
            return f" {function} ".join(terms) if len(terms) == 2 else f"{function} {terms[0]}"
        if function not in ("*", "/"):
            return None
        left, right = arguments
        if function == "/":
            return self._print_quotient(left, right, factor)
        return self._print_product(left, right, factor) or self._print_product(right, left, factor)

    def _print_choice(self, branches: list[tuple[Tree, Tree]], default: Tree, factor: str) -> str:
        checks = (
            f"WHEN {print_expression(self._values.rewrite_value(condition))} THEN {self._print_sum(result, factor)}"
            for condition, result in branches
        )
        return f"CASE {' '.join(checks)} ELSE {self._print_sum(default, factor)} END"

    def _print_product(self, first: Tree, second: Tree, factor: str) -> str | None:
        text = print_expression(second)
        if self._values.is_of_events(second):
            return self._print_sum(first, f"{self._widen(factor)} * {text}" if factor else text)
        if self._values.is_mixed(second):
            return None
        return f"{self._print_sum(first, factor)} * {text if self._is_exact else f'CAST({text} AS DOUBLE)'}"

    def _print_quotient(self, dividend: Tree, divisor: Tree, factor: str) -> str | None:
        text = f"CAST({print_expression(divisor)} AS DOUBLE)"
        if self._values.is_mixed(divisor):
            return None
        if self._has_difference(dividend) and _can_be_zero(divisor):
            # The extremes of the dividend say which infinities a division by zero gives.
            if factor or self._values.is_of_events(divisor) or not (ends := self._print_ends(dividend)):
                return None
            of_zero = " + ".join(f"{end} / {text}" for end in ends)
            return f"CASE WHEN {text} = 0 THEN {of_zero} ELSE {self._print_sum(dividend, '')} / {text} END"
        if self._values.is_of_events(divisor):
            return self._print_sum(dividend, f"({factor or 1} / {text})")
        return f"{self._print_sum(dividend, factor)} / {text}"

    def _add_sum(self, value: str) -> str:
        values = self._values
        if not is_number(values.find_type(parse_expression(value))):
            raise NotCompactError
        if not self._is_exact:
            values.rewrite_value(parse_expression(f"sign({value})"))
        elif value not in values.events.traits.not_null:
            values.rewrite_value(parse_expression(f"({value}) IS NULL"))
        return self._totals.aggregate("sum", value, self._condition)

    def _widen(self, factor: str) -> str:
        """Return a factor in a type that holds its products. The query may have multiplied in another order."""
        sql_type = self._values.find_type(parse_expression(factor))
        if not self._is_exact:
            return f"CAST({factor} AS DOUBLE)"
        return f"CAST({factor} AS {re.sub(r'[(][0-9]+', '(38', sql_type) if '(' in sql_type else 'HUGEINT'})"


def _can_be_zero(divisor: Tree) -> bool:
    if not columns_of(divisor):
        return fetch_value(f"try({print_expression(divisor)} <> 0)") is not True
    return function_of(divisor) != "nullif" or integer_of(arguments_of(divisor)[1]) != 0


def _holds_all_values(target_type: str, source_type: str) -> bool:
    """Return whether a cast between numbers rounds nothing, or only to the precision of a double."""
    if not is_number(target_type) or not is_number(source_type):
        return False
    if "DOUBLE" in (target_type, source_type) or source_type == "FLOAT":
        return target_type == "DOUBLE"
    return _count_decimals(target_type) >= _count_decimals(source_type)


def _count_decimals(sql_type: str) -> int:
    return int(sql_type.rpartition(",")[2].removesuffix(")")) if sql_type.startswith("DECIMAL") else 0
