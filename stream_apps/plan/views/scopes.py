"""Tracks which tables, columns and lambda parameters are visible at each place of a query's syntax tree.

DuckDB's binder only takes whole queries, so this works from the syntax alone. The expansion of macros and the choice of orders
subclass `ScopedRewriter`. A `Scope` here is a lexical scope, and is unrelated to the scope of a node.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from fluvial.stream_apps.declare.topic_tables import sql_name
from fluvial.stream_apps.plan.views.from_clause import WINDOW_BOUNDS, macro_arguments
from fluvial.stream_apps.plan.views.references import path_of
from fluvial.stream_apps.plan.views.syntax import Tree, column_of, find, function_of, print_expression, walk


@dataclass(frozen=True, slots=True)
class Scope:
    """The names that are visible at one place of a query. All names are in lower case.

    Attributes:
        find_view: returns the query of a declared view; None for another name.
        table_columns: the columns of each table.
        common_tables: the visible entries of ``WITH``, each with the scope of its own query.
        sources: the ``FROM`` of each surrounding query, the innermost first.
        parameters: the parameters of the surrounding lambda functions.
        is_select_list: whether the place is in the select list of the innermost query.
    """

    find_view: Callable[[str], Tree | None]
    table_columns: Mapping[str, Sequence[str]]
    common_tables: "Mapping[str, tuple[Tree, Scope]]" = field(default_factory=dict)
    sources: tuple[Tree, ...] = ()
    parameters: frozenset[str] = frozenset()
    is_select_list: bool = False

    def with_common_tables(self, entries: Sequence[Tree]) -> "Scope":
        """Return the scope after some entries of ``WITH``."""
        scope = self
        for entry in entries:
            scope = replace(scope, common_tables={**scope.common_tables, entry["key"].lower(): (entry["value"], scope)})
        return scope

    def find_query(self, table: Tree) -> "tuple[Tree, Scope] | None":
        """Return the query that a part of ``FROM`` reads, and its scope; None if it reads a table or a function."""
        if table["type"] == "SUBQUERY":
            return table["subquery"]["node"], self
        name = ".".join(path_of(table)).lower()
        if name in self.common_tables:
            definition, scope = self.common_tables[name]
            return definition["query_node"], scope
        query = self.find_view(name)
        return None if query is None else (query, Scope(self.find_view, self.table_columns))

    def list_columns(self, table: Tree) -> list[str]:
        """Return the columns of a part of ``FROM`` that is no join."""
        name = ".".join(path_of(table)).lower()
        if source := self.find_query(table):
            columns = source[1].list_outputs(source[0])
        elif table["type"] == "TABLE_FUNCTION" and not name:
            columns = [function_of(table["function"])]
        else:
            columns = list(self.table_columns.get(sql_name(name), ()))
        if name in self.common_tables:
            columns = _rename(columns, self.common_tables[name][0]["aliases"])
        if macro_arguments(table.get("function", {})):
            columns += WINDOW_BOUNDS
        return _rename(columns, table.get("column_name_alias", ()))

    def has_table_column(self, path: Sequence[str]) -> bool:
        """Return whether a path begins with a table of the surrounding queries, and one of its columns."""
        if len(path) < 2:
            return False
        tables = (table for source in self.sources for table in list_tables(source))
        # The columns of a function are not known.
        return any(
            table["type"] == "TABLE_FUNCTION" or path[1].lower() in self.list_columns(table)
            for table in tables
            if name_table(table).lower() == path[0].lower()
        )

    def list_outputs(self, query: Tree) -> list[str]:
        """Return the columns of a query. For ``COLUMNS(…)``, these are all from which it chooses."""
        scope = self.with_common_tables(query["cte_map"]["map"])
        if query["type"] != "SELECT_NODE":
            return scope.list_outputs(query["children"][0] if "children" in query else query["left"])
        columns = []
        for item in query["select_list"]:
            if stars := find(item, is_star):
                columns += scope._expand_star(stars[0], query["from_table"])
            else:
                columns.append((item["alias"] or item.get("column_names", [""])[-1]).lower())
        return columns

    def _expand_star(self, star: Tree, source: Tree) -> list[str]:
        tables = [one for one in list_tables(source) if star["relation_name"].lower() in ("", name_table(one).lower())]
        excluded = {name.lower() for name in star["exclude_list"]}
        new_names = {entry["key"]["column"].lower(): entry["value"].lower() for entry in star["rename_list"]}
        columns = (column for table in tables for column in self.list_columns(table))
        return [new_names.get(column, column) for column in columns if column not in excluded]


def _rename(columns: Sequence[str], names: Sequence[str]) -> list[str]:
    return [*(name.lower() for name in names), *columns[len(names) :]]


def is_star(expression: Tree) -> bool:
    """Return whether an expression is ``*`` or ``COLUMNS(…)``."""
    return bool(expression["class"] == "STAR")


def list_tables(source: Tree) -> Iterator[Tree]:
    """Yield the parts of a ``FROM`` that its joins connect."""
    if source["type"] == "JOIN":
        yield from list_tables(source["left"])
        yield from list_tables(source["right"])
    elif source["type"] != "EMPTY":
        yield source


def name_table(table: Tree) -> str:
    """Return the name by which a query calls a part of its ``FROM``; an empty text if it has none."""
    function = table.get("function", {})
    return str(
        table["alias"] or table.get("table_name") or ("" if macro_arguments(function) else function_of(function))
    )


def list_lambda_parameters(expression: Tree) -> set[str]:
    """Return the parameters of a lambda function in lower case; none for another expression."""
    if expression.get("syntax_type") != "LAMBDA_KEYWORD":
        return set()
    return {name.lower() for part in walk(expression["lhs"]) if (name := column_of(part))}


def keep_names(written: Sequence[Tree], rewritten: Sequence[Tree]) -> list[Tree]:
    """Return a rewritten select list in which the columns without ``AS`` have the names that DuckDB gave them before."""
    return [
        new if old["alias"] or old == new or find(old, is_star) else new | {"alias": print_expression(old)}
        for old, new in zip(written, rewritten, strict=True)
    ]


class ScopedRewriter:
    """Copies a tree, and knows the scope of each part. Subclasses replace some parts."""

    def rewrite(self, tree: Any, scope: Scope) -> Any:
        """Return the rewritten copy of a tree, or of a list of trees."""
        if isinstance(tree, list):
            return [self.rewrite(child, scope) for child in tree]
        if not isinstance(tree, dict):
            return tree
        if "cte_map" in tree:
            return self._rewrite_query(tree, scope)
        if (replacement := self.replace_part(tree, scope)) is not None:
            return replacement
        if parameters := list_lambda_parameters(tree):
            scope = replace(scope, parameters=scope.parameters | parameters)
        if tree.get("type") == "JOIN":
            return self._rewrite_join(tree, scope)
        return self.rewrite_children(tree, scope, {})

    def rewrite_children(self, tree: Tree, scope: Scope, finished: Mapping[str, Any]) -> Tree:
        """Return a tree with rewritten children. ``finished`` has the children that are already rewritten, by key."""
        return {key: finished[key] if key in finished else self.rewrite(child, scope) for key, child in tree.items()}

    def replace_part(self, part: Tree, scope: Scope) -> Tree | None:
        """Return the finished replacement of a part that is no query; None to rewrite its children."""
        raise NotImplementedError

    def finish_query(self, written: Tree, query: Tree, scope: Scope) -> Tree:
        """Return the replacement of a query whose children are rewritten."""
        return query

    def _rewrite_join(self, join: Tree, scope: Scope) -> Tree:
        left = self.rewrite(join["left"], scope)
        right = self.rewrite(join["right"], replace(scope, sources=(left, *scope.sources)))
        sides = {"left": left, "right": right}
        return self.rewrite_children(join, replace(scope, sources=(join | sides, *scope.sources)), sides)

    def _rewrite_query(self, written: Tree, scope: Scope) -> Tree:
        scope = replace(scope, is_select_list=False)
        entries = []
        for entry in written["cte_map"]["map"]:
            entries.append(self.rewrite(entry, scope))
            scope = scope.with_common_tables(entries[-1:])
        finished = {"cte_map": {"map": entries}}
        if "select_list" in written:
            finished["from_table"] = self.rewrite(written["from_table"], scope)
            scope = replace(scope, sources=(finished["from_table"], *scope.sources))
            finished["select_list"] = self.rewrite(written["select_list"], replace(scope, is_select_list=True))
        query = self.finish_query(written, self.rewrite_children(written, scope, finished), scope)
        if "select_list" in query:
            query["select_list"] = keep_names(written["select_list"], query["select_list"])
        return query
