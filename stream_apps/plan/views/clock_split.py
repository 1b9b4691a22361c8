"""Divides a query whose values change with the clock into queries to store, and one to run when they are read.

SELECT k, now() - max(t) AS age FROM r GROUP BY k       stores      SELECT k, max(t) AS max_t FROM r GROUP BY k
                                                        and reads   SELECT k, now() - max_t AS age FROM stored

`clock_advice` shows the result to the user whose view was refused. An expression is continuous if it uses the clock other than by
comparing it with a value of a row. The split works on DuckDB's syntax trees alone, so callers must bind the result to check its
names and types.
"""

import re
from collections.abc import Sequence
from itertools import count
from typing import Any

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.plan.views.clock_filters import find_continuous_calls, reads_rows
from fluvial.stream_apps.plan.views.from_clause import tables_in
from fluvial.stream_apps.plan.views.scopes import is_star, list_lambda_parameters
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    conjuncts_of,
    find,
    integer_of,
    is_aggregate,
    is_subquery,
    is_window,
    parse_expression,
    parse_query,
    print_expression,
    reference,
    rewrite,
    signature,
    walk,
)

_GROUPING = ("group_expressions", "group_sets", "aggregate_handling")
_AFTER_FROM = ("select_list", "where_clause", "group_expressions", "having", "qualify", "modifiers")
# In a name of up to 48 characters, this leaves room for a suffix.
MAX_STEM_LENGTH = 40


class ClockSplit:
    """The parts of the query of the view ``name``.

    Attributes:
        stored: by name, the queries of materialized views. The query that has the view's own rows keeps the view's name.
        reading: the query that gives the view's result from the stored queries.
    """

    def __init__(self, name: str, query: Tree) -> None:
        self._name = name
        self._query = query
        self.stored: dict[str, Tree] = {}
        self.reading: Tree = self._split(query, [])

    def _split(self, tree: Any, common_tables: Sequence[Tree]) -> Any:
        """Return a tree in which each continuous ``SELECT`` reads a new stored query.

        ``common_tables`` are the visible ``WITH``s.
        """
        if isinstance(tree, list):
            return [self._split(child, common_tables) for child in tree]
        if not isinstance(tree, dict) or "class" in tree:
            return tree
        entries: list[Tree] = []
        for entry in tree.get("cte_map", {}).get("map", ()):
            entries.append(self._split(entry, [*common_tables, *entries]))
        visible = [*common_tables, *entries]
        split = {key: self._split(child, visible) for key, child in tree.items() if key != "cte_map"}
        if "select_list" in split and _is_continuous([split[clause] for clause in _AFTER_FROM]):
            sources = tables_in(_with_common_tables(split, visible))
            if sources and not any(name.lower() in sources for name in self.stored):
                split = self._store(tree, _SelectSplit(split), visible)
        return _with_common_tables(split, entries) if "cte_map" in tree else split

    def _store(self, written: Tree, select: "_SelectSplit", common_tables: Sequence[Tree]) -> Tree:
        name = self._name
        if written is not self._query or not select.stores_same_rows:
            name = f"{name[:MAX_STEM_LENGTH]}_rows{len(self.stored) + 1 if self.stored else ''}"
        self.stored[name] = _with_common_tables(select.stored, common_tables)
        return select.reading | {"from_table": parse_query(f"FROM {quote_name(name)}")["from_table"]}


class _SelectSplit:
    """Divides one ``SELECT`` before the first of its clauses that changes with the clock.

    ``stored`` has the earlier clauses, and ``reading`` the rest. ``stores_same_rows`` says whether ``stored`` has a row for each
    row of the result, because no filter, grouping or limit has moved.
    """

    def __init__(self, query: Tree) -> None:
        query = _inline_outputs(query)
        self.stored = dict(query)
        self.reading = dict(parse_query("SELECT 1"))
        self._stars = list(filter(is_star, query["select_list"]))
        self._parameters = {name for part in walk(query) for name in list_lambda_parameters(part)}
        self._columns: dict[str, Tree] = {}
        self._stores_groups = True
        self._stores_windows = True
        self.stores_same_rows = True
        self._move_clauses(query)
        self._select_columns(query["select_list"])

    def _move_clauses(self, query: Tree) -> None:
        """Move the first continuous clause to the reading query, with the clauses that must follow it."""
        clauses = [query[clause] for clause in _AFTER_FROM]
        aggregates = find(clauses, is_aggregate)
        groups = query["group_expressions"]
        if query["aggregate_handling"] == "FORCE_AGGREGATES":
            groups = [item for item in query["select_list"] if reads_rows(item) and not find(item, is_aggregate)]
        self._move_conditions("where_clause")
        if (groups or aggregates) and _is_continuous([query["where_clause"], groups, aggregates]):
            self._stores_groups = False
            self._move(*_GROUPING, "having")
        self._move_conditions("having")
        if not self.stores_same_rows or _is_continuous([find(clauses, is_window), query["qualify"]]):
            self._stores_windows = False
            self._move("qualify")
        kinds = {modifier["type"] for modifier in query["modifiers"]}
        is_distinct = any(modifier.get("distinct_on_targets") == [] for modifier in query["modifiers"])
        self.reading["modifiers"] = [one for one in query["modifiers"] if one["type"] == "ORDER_MODIFIER"]
        if kinds <= {"ORDER_MODIFIER"}:
            self.stored["modifiers"] = []
        elif not self.stores_same_rows or is_distinct or _is_continuous(query["modifiers"]):
            self._move("modifiers")

    def _move(self, *clauses: str) -> None:
        self.stores_same_rows = False
        for clause in clauses:
            self.reading[clause] = self.stored[clause]
            self.stored[clause] = parse_query("SELECT 1")[clause]

    def _move_conditions(self, clause: str) -> None:
        conditions = conjuncts_of(self.stored[clause])
        if moved := list(filter(_is_continuous, conditions)):
            self.stores_same_rows = False
            self.reading["where_clause"] = _combine(moved)
            self.stored[clause] = _combine([condition for condition in conditions if condition not in moved])

    def _select_columns(self, items: Sequence[Tree]) -> None:
        for item in filter(self._can_store, items):  # first, so that they keep their names
            self._read_stored(item)
        named = [item if is_star(item) else item | {"alias": name_output(item)} for item in items]
        self.reading = rewrite(self.reading | {"select_list": named}, self._read_stored)
        excluded = f" EXCLUDE ({', '.join(map(quote_name, self._columns))})" if self._columns else ""
        self.reading["select_list"] = [
            parse_expression(f"*{excluded}") if is_star(item) else _with_name(item, item["alias"])
            for item in self.reading["select_list"]
        ]
        columns = [_with_name(value, name) for name, value in self._columns.items()]
        self.stored["select_list"] = [*self._stars, *columns] or [parse_expression("1 AS one")]

    def _can_store(self, expression: Tree) -> bool:
        if is_subquery(expression):
            return True
        if _is_continuous(expression) or find(expression, is_star) or _list_names(expression) & self._parameters:
            return False
        if not self._stores_groups:  # an expression of groups must stay one
            return bool(expression["class"] == "COLUMN_REF")
        return reads_rows(expression) and (self._stores_windows or not find(expression, is_window))

    def _read_stored(self, expression: Tree) -> Tree | None:
        """Return the column with the value of an expression, and add it if it is new. Return None if it cannot be stored."""
        if not self._can_store(expression):
            return None
        if column_of(expression) and any(print_expression(star) == "*" for star in self._stars):
            return expression
        for name, value in self._columns.items():
            if signature(value) == signature(expression):
                return reference(name)
        stem = expression["alias"] or _invent_name(expression)
        taken = {name.lower() for name in self._columns}
        if self._stars and not expression["alias"] and stem.lower() in _list_names(expression):
            taken.add(stem.lower())  # the star may have it too
        names = (f"{stem}_{number}" if number > 1 else stem for number in count(1))
        name = next(name for name in names if name.lower() not in taken)
        self._columns[name] = expression
        return reference(name)


def name_output(item: Tree) -> str:
    """Return the name of an item of a select list."""
    return str(item["alias"] or item.get("column_names", [""])[-1] or print_expression(item))


def _with_name(item: Tree, name: str) -> Tree:
    has_name = item.get("column_names", [""])[-1] == name
    return item | {"alias": "" if has_name else name}


def _invent_name(expression: Tree) -> str:
    """Return ``max_time`` for ``max(r.time)``."""
    words = [part.get("function_name") or part.get("column_names", [""])[-1] for part in walk(expression)]
    return "_".join([word for word in words if re.fullmatch(r"\w+", word)][:3]) or "value"


def _is_continuous(tree: Any) -> bool:
    return bool(find_continuous_calls(tree))


def _list_names(tree: Any) -> set[str]:
    return {part["column_names"][-1].lower() for part in walk(tree) if part.get("class") == "COLUMN_REF"}


def _combine(conditions: Sequence[Tree]) -> Tree | None:
    if len(conditions) < 2:
        return next(iter(conditions), None)
    return parse_expression("a AND b") | {"children": list(conditions)}


def _inline_outputs(query: Tree) -> Tree:
    """Return a query whose clauses repeat its outputs, instead of giving their aliases or numbers."""
    aliases: dict[str, Tree] = {}
    items: list[Tree] = []

    def inline_alias(part: Tree) -> Tree | None:
        return aliases.get((column_of(part) or "").lower())

    def inline_group(part: Tree) -> Tree:
        number = integer_of(part)
        if number and not find(items[:number], is_star):
            return items[number - 1]
        return dict(rewrite(part, inline_alias))

    def inline_order(part: Tree) -> Tree:
        name = (column_of(part) or "").lower()
        return next((item for item in items if name and item["alias"].lower() == name), inline_group(part))

    for item in query["select_list"]:
        items.append(rewrite(item, inline_alias))
        if item["alias"] and item["alias"].lower() not in _list_names(items):  # a column of that name comes first
            aliases[item["alias"].lower()] = items[-1]
    modifiers = [one if one["type"] == "LIMIT_MODIFIER" else rewrite(one, inline_order) for one in query["modifiers"]]
    conditions = {clause: rewrite(query[clause], inline_alias) for clause in ("where_clause", "having", "qualify")}
    groups = rewrite(query["group_expressions"], inline_group)
    return query | conditions | {"select_list": items, "group_expressions": groups, "modifiers": modifiers}


def _with_common_tables(query: Tree, entries: Sequence[Tree]) -> Tree:
    """Return a query with those entries of ``WITH`` that it needs."""
    names = set(tables_in(query))
    needed: list[Tree] = []
    for entry in reversed(entries):
        if entry["key"].lower() in names:
            needed.insert(0, entry)
            names.update(tables_in(entry))
    return query | {"cte_map": {"map": needed}}
