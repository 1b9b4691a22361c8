"""Finds the new columns of a view that can be computed from its other columns.

Frozen rows cannot be computed again from their expired events, but `fluvial apply` can give them such a column. For example:

SELECT sum(x) AS total, count(x) AS n, avg(x) AS mean        mean is total / n
"""

from collections.abc import Collection, Iterator, Mapping

import duckdb

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.plan.views.builder import calls_function
from fluvial.stream_apps.plan.views.function_calls import parse_view
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    describe,
    function_of,
    is_aggregate,
    parse_expression,
    print_expression,
    rewrite,
    signature,
    walk,
)

# Below this, the product of a mean and a count rounds to the exact sum of integers.
_MAX_EXACT_SUM = 1e14
_OF_OTHER_ROWS = ("WINDOW", "SUBQUERY", "STAR", "POSITIONAL_REFERENCE")


def derive_columns(view: PlannedView, added_names: Collection[str]) -> dict[str, str]:
    """Return an expression over the other columns for each added column that has one.

    An expression gives null instead of an error.
    """
    query = parse_view(view.declared)
    items = query.get("select_list", ())
    if not added_names or len(items) != len(view.columns) or any(item["class"] == "STAR" for item in items):
        return {}
    by_name = {column.name: item for column, item in zip(view.columns, items, strict=True)}
    deriver = _Deriver(view, query, {name: item for name, item in by_name.items() if name not in added_names})
    types = {column.name: column.type for column in view.columns}
    derived = {name: deriver.derive(by_name[name], types[name]) for name in added_names}
    return {name: expression for name, expression in derived.items() if expression is not None}


def _print_call(call: Tree, function: str = "") -> str:
    """Return the text of an aggregate, or that of another function with the same arguments and filter."""
    own_function, _, rest = print_expression(call | {"alias": ""}).partition("(")
    return f"{function or own_function}({rest}"


class _Deriver:
    """Writes expressions of a ``SELECT`` in terms of the ``kept`` items of its select list, which are keyed by column name."""

    def __init__(self, view: PlannedView, query: Tree, kept: Mapping[str, Tree]) -> None:
        self._view = view
        self._query = query
        self._kept = kept
        self._names = {signature(item): name for name, item in kept.items()}
        self._calls = {_print_call(item): name for name, item in kept.items() if is_aggregate(item)}
        self._is_possible = True

    def derive(self, item: Tree, sql_type: str) -> str | None:
        self._is_possible = not calls_function(item)
        text = self._derive_sum(item, sql_type) or print_expression(rewrite(item | {"alias": ""}, self._replace))
        if not self._is_possible:
            return None
        expression = f"try(CAST({text} AS {sql_type}))"
        nulls = (f"NULL::{one.type} AS {quote_name(one.name)}" for one in self._view.columns if one.name in self._kept)
        try:
            describe(f"FROM (SELECT {', '.join(nulls)}) SELECT {expression}")
        except duckdb.Error:
            return None
        return expression

    def _replace(self, part: Tree) -> Tree | None:
        if name := self._names.get(signature(part)):
            return parse_expression(quote_name(name))
        if function_of(part) in ("avg", "mean"):
            total = self._find_column(_print_call(part, "sum"))
            if total and (count := self._find_count(part)):
                return parse_expression(f"{total} / nullif({count}, 0)")
        is_unknown_column = part["class"] == "COLUMN_REF" and not self._is_alias(column_of(part))
        if is_unknown_column or part["class"] in _OF_OTHER_ROWS or is_aggregate(part):
            self._is_possible = False
        return None

    def _is_alias(self, name: str | None) -> bool:
        """Return whether a name refers to a kept column of the view. An input column of that name would take precedence."""
        inputs = {column.name.lower() for table in self._view.tables.values() for column in table.columns}
        inputs |= {column.name.lower() for part in self._view.parts[:-1] for column in part.columns}
        return name is not None and name in self._kept and name.lower() not in inputs and self._reads_one_table

    @property
    def _reads_one_table(self) -> bool:
        names = {name.lower() for name in (*self._view.tables, *(part.name for part in self._view.parts))}
        has_own_queries = any("select_list" in part for part in walk(self._query.get("cte_map")))
        return self._query["from_table"].get("table_name", "").lower() in names and not has_own_queries

    def _derive_sum(self, item: Tree, sql_type: str) -> str | None:
        """Return a sum as the product of a kept mean and a kept count, if the view has both."""
        if function_of(item) != "sum" or sql_type not in ("DOUBLE", "HUGEINT") or signature(item) in self._names:
            return None
        mean = self._find_column(_print_call(item, "avg"))
        if not mean or not (count := self._find_count(item)):
            return None
        product = f"{mean} * {count}"
        return product if sql_type == "DOUBLE" else f"CASE WHEN abs({product}) < {_MAX_EXACT_SUM} THEN {product} END"

    def _find_column(self, call: str) -> str | None:
        name = self._calls.get(call)
        return name and quote_name(name)

    def _find_count(self, call: Tree) -> str | None:
        return next(filter(None, map(self._find_column, self._list_counts(call))), None)

    def _list_counts(self, call: Tree) -> Iterator[str]:
        """Yield the calls that count the values of an aggregate."""
        yield _print_call(call, "count")
        if self._reads_one_table and not self._view.upstream and not call["distinct"]:
            required = {
                one.name for table in self._view.tables.values() for one in table.columns if not one.is_nullable
            }
            if column_of(arguments_of(call)[0]) in required:
                yield _print_call(parse_expression("count(*)") | {"filter": call["filter"]})
