"""Refuses views that are too large to plan, before DuckDB or the planner spend time on them.

A short text can stand for a huge query: each mention of a view, a ``WITH`` query, an alias or a macro's argument is a copy of it.
This counts the copies without making them.

`ComplexityChecker` runs on each view before it is bound, and also has `check_deterministic` check materialized views. A term is
one expression in the syntax tree. The two context managers improve errors: one turns an exhausted limit into a `PipelineError`,
and the other names the view that reads a faulty saved query.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any, NoReturn

import duckdb

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.definitions import LocatedError, SqlTable, View
from fluvial.stream_apps.declare.sql.grammar import list_built_ins
from fluvial.stream_apps.declare.sql.nesting import is_depth_error, refuse_nesting
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError
from fluvial.stream_apps.plan.views.references import locate, path_of
from fluvial.stream_apps.plan.views.refusals import check_deterministic
from fluvial.stream_apps.plan.views.refused_views import ViewCycleError, ViewTooLargeError
from fluvial.stream_apps.plan.views.syntax import (
    PlanTooLargeError,
    Tree,
    arguments_of,
    column_of,
    function_of,
    parse_query,
    walk,
)

MAX_TABLE_READS = 1_024
MAX_LAYERS = 200
MAX_TERMS = 250_000
MAX_COPIED_TERMS = 20_000
MAX_COLUMNS = 4_096
MAX_GROUPING_SETS = 4_096
_COPIES_HINT = (
    "each mention of a view or WITH query is a copy of it, so mention each only once, "
    "with window functions or FILTER instead of self-joins"
)


@dataclass(frozen=True, slots=True)
class _Size:
    """A query with all that it reads. ``layers`` is the longest chain of views and ``WITH`` queries in it."""

    table_reads: int = 0
    terms: int = 0
    layers: int = 0

    def __add__(self, other: "_Size") -> "_Size":
        return _Size(self.table_reads + other.table_reads, self.terms + other.terms, max(self.layers, other.layers))


@contextmanager
def refusing_oversized(view: View) -> Iterator[None]:
    """Turn the exhaustion of a limit while a view is checked or planned into a `PipelineError`."""
    try:
        yield
    except PlanTooLargeError as error:
        view.location.refuse(f"view {view.name} is too large: {error}", _COPIES_HINT)
    except RecursionError:
        refuse_nesting(view.select, view.location, f"view {view.name}")
    except (NotDivisibleError, duckdb.SerializationException) as error:
        # DuckDB cannot print the query, or rejects what it has printed.
        reason = str(error.__cause__ or error).splitlines()[0]
        if is_depth_error(reason):
            refuse_nesting(view.select, view.location, f"view {view.name}")
        view.location.refuse(f"view {view.name} cannot be planned: {reason}", "write this part in another way")


@contextmanager
def naming_reader(reader: View, source: View) -> Iterator[None]:
    """Add to the errors of a saved query which materialized view reads it. The rules of that view apply to it."""
    try:
        yield
    except PipelineError as error:
        if source.is_materialized or not reader.is_materialized or isinstance(error, ViewCycleError):
            raise
        remark = f"(materialized view {reader.name} reads it)"
        if isinstance(error, LocatedError):
            error.location.refuse(f"{error.problem} {remark}", error.hint)
        raise PipelineError(f"{error.message} {remark}", hint=error.hint) from None


class ComplexityChecker:
    """Checks the size of expanded views, in any order, and that what workers compute is deterministic."""

    def __init__(self, tables: Iterable[SqlTable], views: Sequence[View]) -> None:
        self._table_columns = {column.name.lower() for table in tables for column in table.columns}
        self._views = {view.name.lower(): view for view in views}
        self._sizes: dict[str, _Size] = {}
        self._is_for_workers = True

    def check_saved(self, view: View) -> None:
        """Check a saved query.

        Call this after all materialized views: a query that none of them reads may be nondeterministic.
        """
        self._is_for_workers = False
        self.check(view)

    def check(self, view: View) -> _Size:
        """Return the size of a view, or raise a `PipelineError`."""
        if view.name not in self._sizes:
            self._sizes[view.name] = _Size()  # for a cycle, which the resolver explains
            if self._is_for_workers:
                check_deterministic(view)
            self._sizes[view.name] = self._measure(view, parse_query(view.select), {})
        return self._sizes[view.name]

    def _measure(self, view: View, tree: Tree, common_tables: Mapping[str, _Size]) -> _Size:
        """Return the size of a part of a view, or refuse the view. ``common_tables`` has the sizes of its ``WITH`` queries."""
        for entry in tree.get("cte_map", {}).get("map", ()):
            common_tables = {**common_tables, entry["key"].lower(): self._measure(view, entry["value"], common_tables)}
        size = _Size(terms=int("class" in tree))
        if tree.get("type") == "SELECT_NODE":
            self._check_select(view, tree)
        if name := ".".join(path_of(tree)).lower():
            source = common_tables.get(name)
            if source is None and name in self._views:
                with naming_reader(view, self._views[name]):
                    source = self.check(self._views[name])
            source = source or _Size(table_reads=1)
            size = _Size(max(source.table_reads, 1), source.terms, source.layers + 1)
        for child in _list_children(tree):
            size += self._measure(view, child, common_tables)
        if size.table_reads > MAX_TABLE_READS:
            _refuse(view, tree, f"it reads tables more than {MAX_TABLE_READS:,} times", _COPIES_HINT)
        if size.terms > MAX_TERMS:
            _refuse(view, tree, f"with all that it reads, it has more than {MAX_TERMS:,} terms", _COPIES_HINT)
        if size.layers > MAX_LAYERS:
            _refuse(view, tree, f"it has more than {MAX_LAYERS} layers of views and WITH queries", "merge some layers")
        return size

    def _check_select(self, view: View, query: Tree) -> None:
        columns = query["select_list"]
        if len(columns) > MAX_COLUMNS:
            problem = f"a SELECT has more than {MAX_COLUMNS:,} columns"
            _refuse(view, columns[MAX_COLUMNS], problem, "divide them among several views")
        if len(query["group_sets"]) > MAX_GROUPING_SETS:
            problem = f"it has more than {MAX_GROUPING_SETS:,} grouping sets"
            _refuse(view, query["group_expressions"], problem, "list those that you need with GROUPING SETS")
        aliases: dict[str, int] = {}
        copied_terms = 0
        for expression in filter(None, [*columns, query["where_clause"], query["having"], query["qualify"]]):
            terms = _count_expanded_terms(expression, aliases)
            copied_terms += terms - sum("class" in part for part in walk(expression))
            if copied_terms > MAX_COPIED_TERMS:
                problem = f"aliases and macros such as nullif repeat more than {MAX_COPIED_TERMS:,} terms"
                _refuse(view, expression, problem, "compute the repeated values as columns of a WITH query")
            if expression["alias"] and expression["alias"].lower() not in self._table_columns:
                aliases[expression["alias"].lower()] = terms


def _list_children(tree: Tree) -> list[Tree]:
    values = (value if isinstance(value, list) else [value] for key, value in tree.items() if key != "cte_map")
    return [child for children in values for child in children if isinstance(child, dict)]


def _count_expanded_terms(tree: Tree, aliases: Mapping[str, int]) -> int:
    """Return the terms of an expression once aliases and DuckDB's macros are expanded. ``aliases`` has their sizes."""
    if column := column_of(tree):
        return aliases.get(column.lower(), 1)
    terms = int("class" in tree)
    mentions = _count_macro_mentions().get(function_of(tree), [])
    for number, child in enumerate(arguments_of(tree) if mentions else _list_children(tree)):
        copies = mentions[number] if number < len(mentions) else 1
        terms += copies * _count_expanded_terms(child, aliases)
    return terms


@cache
def _count_macro_mentions() -> dict[str, list[int]]:
    """Return how often each of DuckDB's macros mentions each of its parameters."""
    return {
        macro.name: [re.findall(r"\w+", macro.definition).count(parameter) for parameter in macro.parameters]
        for macro in list_built_ins()
        if macro.kind == "macro"
    }


def _refuse(view: View, culprit: Any, problem: str, hint: str) -> NoReturn:
    raise ViewTooLargeError.at(locate(view, culprit), f"view {view.name} is too large: {problem}", hint)
