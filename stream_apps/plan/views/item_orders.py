"""Finds the order of the items that a query has taken out of a list, so that they are collected in that order again.

    FROM (SELECT id, unnest(stops) AS stop FROM trips)

becomes, with the sort keys ``fluvial_order_0`` and ``fluvial_order_1``,

    FROM (SELECT id, unnest(stops) AS stop, md5(stops::VARCHAR) AS fluvial_order_0,
          unnest(range(len(stops))) AS fluvial_order_1 FROM trips)

The first key keeps the items of a list together if a group has several lists. A view or a ``WITH`` query is copied into its
reader, so that others don't see the added columns.

`open_orders` uses the keys to sort aggregates such as ``list(stop)``. A `Scope` here says which tables and ``WITH`` queries are
visible at one place of a syntax tree.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import count

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.plan.views.from_clause import tables_in
from fluvial.stream_apps.plan.views.origins import copy_tree, without_origins
from fluvial.stream_apps.plan.views.scopes import Scope, is_star, list_tables, name_table
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    find,
    function_of,
    is_aggregate,
    is_unnesting,
    parse_expression,
    parse_query,
    rewrite,
    walk,
)

# unnest also takes a struct, which makes one row. Its type is not known here.
_POSITION = "unnest(range(if(typeof(items) LIKE '%)', 1, len(TRY_CAST(items AS VARCHAR[])))))"
_LIST_KEY = "md5(CAST(items AS VARCHAR))"
# The names of a table and a column, or of a column and its members, in lower case.
_Path = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class NumberedSource:
    """A ``FROM``, and the expressions over its columns by which its items are sorted. There may be none."""

    source: Tree
    keys: tuple[Tree, ...] = ()


class ItemNumberer:
    """Adds the positions of items to the queries of one view.

    ``stored_names`` are the views that are read from Cassandra. Their queries are not copied, so their items get no positions.
    """

    def __init__(self, stored_names: Collection[str]) -> None:
        self._stored_names = stored_names
        self._numbers = count()

    def number_items(self, query: Tree, arguments: Sequence[Tree], scope: Scope) -> NumberedSource:
        """Return the ``FROM`` of a query, with the positions of the items that some of its expressions read."""
        if any(map(is_star, query["select_list"])) or _reads_all_columns(query, scope):
            return NumberedSource(query["from_table"])
        return self._number_source(query["from_table"], _list_paths(arguments), scope)

    def _number_source(self, source: Tree, paths: set[_Path], scope: Scope) -> NumberedSource:
        if source["type"] == "JOIN":
            return self._number_join(source, paths, scope)
        columns = _list_read_columns(source, paths, scope)
        if columns and function_of(source.get("function", {})) == "unnest":
            return self._number_function(source, columns, scope)
        return self._number_table(source, columns, scope) if columns else NumberedSource(source)

    def _number_join(self, join: Tree, paths: set[_Path], scope: Scope) -> NumberedSource:
        """Number both sides of a join. The rows that an item finds in another table get the position of that item."""
        links = _list_paths([join["condition"]]) | {(name.lower(),) for name in join["using_columns"]}
        sides = {}
        for side, other in (("left", "right"), ("right", "left")):
            is_other_read = any(_list_read_columns(table, paths, scope) for table in list_tables(join[other]))
            sides[side] = self._number_source(join[side], paths | links if is_other_read else paths, scope)
        if join["join_type"] in ("SEMI", "ANTI"):
            sides["right"] = NumberedSource(join["right"])
        sources = {side: numbered.source for side, numbered in sides.items()}
        return NumberedSource(join | sources, (*sides["left"].keys, *sides["right"].keys))

    def _number_function(self, table: Tree, columns: set[str], scope: Scope) -> NumberedSource:
        """Number the items of an ``unnest`` in ``FROM``, by ``WITH ORDINALITY``."""
        item, *_ = scope.list_columns(table)
        if item not in columns or not _unnests_once(table["function"]):
            return NumberedSource(table)
        names = list(table["column_name_alias"]) or [item]
        if table["with_ordinality"] != "WITH_ORDINALITY":
            names = [names[0], self._name_column()]
        elif len(names) == 1:
            names.append("ordinality")
        alias = table["alias"] or "unnest"
        numbered = table | {"alias": alias, "with_ordinality": "WITH_ORDINALITY", "column_name_alias": names}
        position = without_origins(parse_expression(f"{quote_name(alias)}.{quote_name(names[1])}"))
        return NumberedSource(numbered, (_fill(_LIST_KEY, table["function"]), position))

    def _number_table(self, table: Tree, columns: set[str], scope: Scope) -> NumberedSource:
        """Number the items in a subquery, view or ``WITH`` query, by adding the sort keys to its select list."""
        name = table.get("table_name", "").lower()
        is_stored = name in self._stored_names and name not in scope.common_tables
        subquery = None if is_stored else _as_subquery(table, scope)
        if subquery is None or not _passes_rows_on(subquery, scope):
            return NumberedSource(table)
        query = subquery["subquery"]["node"]
        inner_scope = scope.with_common_tables(query["cte_map"]["map"])
        items, paths = _find_outputs(subquery, columns)
        inner = self._number_source(query["from_table"], paths | _list_paths(items), inner_scope)
        keys = list(inner.keys)
        for call in filter(_unnests_once, find(items, is_unnesting)):
            keys += [_fill(_LIST_KEY, call), _fill(_POSITION, call)]
        if not keys:
            return NumberedSource(table)
        names = [self._name_column() for _ in keys]
        added = [key | {"alias": name} for key, name in zip(keys, names, strict=True)]
        numbered = query | {"from_table": inner.source, "select_list": [*query["select_list"], *added]}
        references = (without_origins(parse_expression(name)) for name in names)
        return NumberedSource(subquery | {"subquery": {"node": numbered}}, tuple(references))

    def _name_column(self) -> str:
        return f"fluvial_order_{next(self._numbers)}"


def _list_paths(expressions: Sequence[Tree | None]) -> set[_Path]:
    columns = (part["column_names"] for part in walk(list(expressions)) if part.get("class") == "COLUMN_REF")
    return {tuple(map(str.lower, names)) for names in columns}


def _list_read_columns(table: Tree, paths: set[_Path], scope: Scope) -> set[str]:
    """Return the columns of a part of ``FROM`` that some paths may mean."""
    table_name = name_table(table).lower()
    names = {path[1] if path[0] == table_name and len(path) > 1 else path[0] for path in paths}
    return names.intersection(scope.list_columns(table)) - {""}


def _unnests_once(call: Tree) -> bool:
    """Return whether a call makes one row of each item of its argument."""
    arguments = arguments_of(call)
    is_plain = len(arguments) == 1 and not find(arguments, lambda part: is_unnesting(part) or is_star(part))
    return is_plain and function_of(call) in ("unnest", "unlist")


def _fill(template: str, call: Tree) -> Tree:
    """Return an expression in which the word ``items`` is replaced by the list of a call."""
    [items] = arguments_of(call)
    filled = rewrite(without_origins(parse_expression(template)), lambda part: items if column_of(part) else None)
    return dict(copy_tree(filled))


def _as_subquery(table: Tree, scope: Scope) -> Tree | None:
    """Return a part of ``FROM`` as a subquery; None if it has no query, or if the names in that would mean something else."""
    if table["type"] == "SUBQUERY":
        return table
    if table["type"] != "BASE_TABLE" or (found := scope.find_query(table)) is None:
        return None
    query, own_scope = found
    if any(scope.common_tables.get(name) is not own_scope.common_tables.get(name) for name in tables_in(query)):
        return None
    names = table["column_name_alias"]
    if common_table := scope.common_tables.get(table["table_name"].lower()):
        names = [*names, *common_table[0]["aliases"][len(names) :]]
    subquery: Tree = without_origins(parse_query("FROM (SELECT 1)"))["from_table"]
    own_parts = {"alias": name_table(table), "sample": table["sample"], "column_name_alias": names}
    return subquery | own_parts | {"subquery": {"node": without_origins(query)}}


def _passes_rows_on(subquery: Tree, scope: Scope) -> bool:
    """Return whether further columns change neither the rows of a subquery nor the names of its columns."""
    query = subquery["subquery"]["node"]
    if query["type"] != "SELECT_NODE" or query["modifiers"] or query["group_sets"] or query["having"]:
        return False
    if query["aggregate_handling"] == "FORCE_AGGREGATES" or find(query["select_list"], is_aggregate):
        return False
    has_star = any(map(is_star, query["select_list"]))
    has_shifted_names = has_star and subquery["column_name_alias"]
    return not has_shifted_names and not _reads_all_columns(query, scope.with_common_tables(query["cte_map"]["map"]))


def _reads_all_columns(query: Tree, scope: Scope) -> bool:
    """Return whether a query would see further columns of its ``FROM``, other than by a plain ``*``."""
    tables = list(list_tables(query["from_table"]))
    columns = {column for table in tables for column in scope.list_columns(table)}
    whole_rows = {name_table(table).lower() for table in tables} - columns
    items = [item for item in query["select_list"] if not is_star(item) or item["columns"]]
    clauses = [items, query["where_clause"], query["group_expressions"], query["having"], query["qualify"]]

    def reads_all(part: Tree) -> bool:
        is_positional = part["class"] == "POSITIONAL_REFERENCE"
        return is_star(part) or is_positional or (column_of(part) or "").lower() in whole_rows - {""}

    return bool(find(clauses, reads_all))


def _find_outputs(subquery: Tree, columns: set[str]) -> tuple[list[Tree], set[_Path]]:
    """Return the expressions that give some columns of a subquery, and those of the columns that a ``*`` may give."""
    select_list = subquery["subquery"]["node"]["select_list"]
    new_names = subquery["column_name_alias"]
    items = []
    passed_columns = set(columns)
    for number, item in enumerate(select_list):
        own_name = item["alias"] or item.get("column_names", [""])[-1]
        name = (new_names[number] if number < len(new_names) else own_name).lower()
        if name in columns:
            items.append(item)
            passed_columns.discard(name)
    return items, {(name,) for name in passed_columns}
