"""Plans counts, sums, means and extremes as a `Total`: a node whose cost for a change does not grow with the group.

Each aggregate keeps a few partial columns. A changed row is turned into partials too, negative ones if it is removed, and is
merged with the group's previous row: ``avg(x)`` keeps ``sum`` and ``count``, and removing x = 3 merges (−3, −1).

A removal can make a partial result stale, as when it takes away the maximum. The node's SQL then sets `IS_STALE`, and the worker
computes the group again from its stored rows. In that SQL, ``__input0`` has the changed rows, with a `SIGN` of 1 or −1, and
``__input1`` has the previous results.
"""

import re
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.expiry.event_times import list_frozen_times
from fluvial.stream_apps.plan.views.nodes import (
    IS_STALE,
    POSITION,
    SCOPE,
    SIGN,
    Node,
    Partial,
    Pick,
    Spread,
    Total,
    is_number,
)
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.syntax import Tree, arguments_of, column_of, function_of, print_expression

# A sum of doubles is recomputed after a removal if its terms were so much larger than it is: its rounding error is then about
# 1e-12 of its value. Otherwise, adding and removing 1e20 would lose all other terms.
MOST_CANCELLATION = 1e4
# The high bits of a double are a multiple of one over this, so their sums are exact up to 2^53 / 2^18, about 3e10.
HIGH_STEPS = 1 << 18
BASIC_FUNCTIONS = ("count", "sum", "min", "max")
_HAS_REMOVALS = f"min({SIGN}) < 0"


def is_total(builder: Builder, call: Tree) -> bool:
    """Return whether an aggregate of plain columns can be updated from changes alone."""
    function = function_of(call)
    arguments = arguments_of(call)
    if not function or call["distinct"] or call["export_state"] or call["order_bys"]["orders"] or len(arguments) > 1:
        return False
    if function in ("count", "count_star"):
        return True
    sql_type = builder.types.get(column_of(arguments[0]) or "", "")
    return (
        builder.can_group_by(sql_type)
        if function in ("min", "max")
        else function in ("sum", "avg", "mean") and is_number(sql_type)
    )


def only_if(condition: str | None, value: str) -> str:
    """Return an expression that is null unless a condition holds."""
    return f"CASE WHEN {condition} THEN {value} END" if condition else value


def print_mean(builder: Builder, total: str, count: str, sql_type: str) -> str:
    """Return the mean of values of a type. Converting an exact sum to a double before the division would round it twice."""
    decimal = re.fullmatch(r"DECIMAL\(\d+,\d+\)", sql_type)
    case = SpecialCase.DECIMAL_MEAN if decimal else SpecialCase.INTEGER_MEAN
    if (decimal or sql_type in ("BIGINT", "UBIGINT", "HUGEINT")) and builder.handles(case):
        # Through a text, because multiplying by a power of ten could overflow.
        digits = f"translate({total}::VARCHAR, '.', '')::HUGEINT" if decimal else f"{total}::HUGEINT"
        state = f"{{'count': {count}::UBIGINT, 'value': {digits}}}"
        return f"finalize(to_aggregate_state({state}, 'avg', ['{sql_type if decimal else 'HUGEINT'}']))"
    return f"{total}::DOUBLE / {count}"


class TotalPlanner:
    """Collects the partial columns of the aggregates over ``node``, grouped by ``key``."""

    def __init__(self, builder: Builder, node: Node, key: tuple[str, ...]) -> None:
        self._builder = builder
        self._node = node
        self._key = key
        self._groups = ", ".join((SCOPE, POSITION, *key))
        # By partial column: its value for a changed row, and how its values are merged.
        self._of_row: dict[str, str] = {}
        self._merged: dict[str, str] = {}
        self._double_sums: dict[str, tuple[str, str, str]] = {}
        self._picks: dict[str, Pick] = {}
        self._spreads: dict[str, Spread] = {}
        # Aggregates over all that is merged into a group, which the merges can read.
        self._group_values: list[str] = []
        # Only an erasure or a DELETE removes events, which is too rare to keep further columns for.
        self._stale_conditions = ["false" if node.traits.is_changing else "true"]
        self._rows = self._add_partial("BIGINT", SIGN, "sum({})")
        self._partials = {self._rows: Partial("count")}

    def add(self, call: Tree) -> str:
        """Add the partials of an aggregate, and return the expression that makes its value of them."""
        function = function_of(call)
        argument = next(map(print_expression, arguments_of(call)), "1")
        condition = print_expression(call["filter"]) if call["filter"] else None
        value = only_if(condition, argument)
        if function in ("min", "max"):
            extreme = self._add_extreme(function, value, self._builder.types[argument])
            self._partials[extreme] = Partial(function, argument, condition)
            return extreme
        count = self._add_count(argument, condition)
        if function in ("count", "count_star"):
            return f"coalesce({count}, 0)"
        total = self._add_sum(value)
        self._partials[total] = Partial("sum", argument, condition)
        if function == "sum":
            return only_if(f"{count} > 0", total)
        return only_if(f"{count} > 0", print_mean(self._builder, total, count, self._builder.types[argument]))

    def merge_partitions(self, formula: str) -> str:
        """Rewrite a formula from `add` into an aggregate that merges the partial results of several partitions."""
        return re.sub(r"__c\d+", lambda column: self._merged[column[0]], formula)

    def build(self) -> Total:
        """Return the node that keeps the partials."""
        of_row = ", ".join(f"{value} AS {column}" for column, value in self._of_row.items())
        parts = f"SELECT {self._groups}, {SIGN}, {of_row} FROM __input0 UNION ALL BY NAME FROM __input1"
        select = {column: column for column in (SCOPE, POSITION, *self._key)} | self._merged
        select |= {total: f"sum({high}) + sum({low})" for total, (_, high, low) in self._double_sums.items()}
        select[IS_STALE] = f"coalesce({_HAS_REMOVALS} AND ({' OR '.join(self._stale_conditions)}), false)"
        if self._group_values:
            # A join is several times as fast as window functions, which sort.
            groups = (SCOPE, *self._key)
            names = ", ".join(f"{column} AS {column}_group" for column in groups)
            condition = " AND ".join(f"{column} IS NOT DISTINCT FROM {column}_group" for column in groups)
            extremes = f"SELECT {names}, {', '.join(self._group_values)} FROM parts GROUP BY ALL"
            parts = f"WITH parts AS ({parts}) FROM parts JOIN ({extremes}) ON {condition}"
        return Total(
            kind="total",
            inputs=(self._node,),
            columns=(*self._key, *self._merged),
            traits=replace(self._node.traits, key=self._key, is_unique=True, is_changing=True),
            select=select,
            clauses=f"FROM ({parts}) AS parts GROUP BY {self._groups} HAVING sum(parts.{self._rows}) > 0",
            accesses=(self._builder.choose_access(self._key),),
            event_times=list_frozen_times(self._node, self._builder.types),
            groups=self._key,
            partials=self._partials,
            row_values=self._of_row,
            double_sums=self._double_sums,
            picks=self._picks,
            spreads=self._spreads,
        )

    def _add_partial(self, sql_type: str, of_row: str, merge: str) -> str:
        """Add a partial column unless an equal one exists, and return its name.

        ``of_row`` is its SQL for one changed row. ``merge`` is the aggregate that combines its values, with ``{}`` for the
        column.
        """
        of_row = f"CAST({of_row} AS {sql_type})"
        for column, existing in self._of_row.items():
            if existing == of_row and self._merged[column] == merge.format(column):
                return column
        column = self._builder.new_column(sql_type, "partial result")
        self._of_row[column] = of_row
        self._merged[column] = merge.format(column)
        return column

    def _add_count(self, argument: str, condition: str | None) -> str:
        value = only_if(condition, argument)
        if value == "1" or value in self._node.traits.not_null:
            return self._rows
        count = self._add_partial("BIGINT", f"CASE WHEN {value} IS NULL THEN 0 ELSE {SIGN} END", "sum({})")
        self._partials[count] = Partial("count", argument, condition)
        return count

    def _add_sum(self, value: str) -> str:
        sql_type = self._builder.describe([self._node], f"SELECT sum({value}) FROM __input0")[0][1]
        term = f"CAST({value} AS {sql_type})"
        total = self._add_partial(sql_type, f"CASE WHEN {SIGN} < 0 THEN -{term} ELSE {term} END", "sum({})")
        if sql_type == "DOUBLE" and self._node.traits.is_changing:
            magnitude = self._add_partial("DOUBLE", "0", f"sum({{}} + abs({total}))")
            self._stale_conditions.append(
                f"NOT isfinite(sum({total})) OR {self._merged[magnitude]} > {MOST_CANCELLATION} * abs(sum({total}))"
            )
            if self._builder.handles(SpecialCase.REMOVED_DOUBLES):
                high, low = self._add_exact_parts(term)
                self._double_sums[total] = magnitude, high, low
        return total

    def _add_exact_parts(self, term: str) -> list[str]:
        """Return the two columns of a sum from which a term can be removed without a trace.

        The high and the low bits of the terms are added separately. Neither sum is rounded while its bits fit into a double.
        """
        low = f"CASE WHEN abs({term}) < 1e15 THEN {term} - trunc({term} * {HIGH_STEPS}) / {HIGH_STEPS} ELSE 0 END"
        return [self._add_partial("DOUBLE", f"{SIGN} * ({part})", "sum({})") for part in (f"{term} - {low}", low)]

    def _add_extreme(self, function: str, value: str, sql_type: str) -> str:
        extreme = self._add_partial(sql_type, value, f"{function}({{}})")
        of_group = f"{function}({extreme}) AS {extreme}_extreme"
        if self._node.traits.is_changing and of_group not in self._group_values:
            # The group is only read again when the last row with the extreme value is removed.
            self._group_values.append(of_group)
            holders = self._add_partial("BIGINT", SIGN, f"sum({{}}) FILTER ({extreme} = {extreme}_extreme)")
            self._stale_conditions.append(f"{self._merged[holders]} <= 0")
        return extreme
