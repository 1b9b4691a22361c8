"""Finds the order in which readers should show a view's rows, from the ``ORDER BY`` or the ranking in its query.

SELECT shop, sum(x) AS total … ORDER BY sum(x) DESC LIMIT 3                  total descending
SELECT shop, item, rank() OVER (PARTITION BY shop ORDER BY x) AS place …     shop, place
SELECT shop, x … QUALIFY row_number() OVER (PARTITION BY shop ORDER BY x) <= 3     shop, x

An order ends before its first expression that is no column of the view, because the table does not have its values.

`reading_hints` and `order_advice` use this. ``columns`` always has the names of the query's result columns.
"""

from collections.abc import Sequence

from fluvial.base.query.views.hints import SortKey
from fluvial.stream_apps.plan.views.syntax import Tree, column_of, integer_of, signature, walk

_RANKINGS = ("row_number", "rank", "dense_rank")


def find_order_by(query: Tree, columns: Sequence[str]) -> list[SortKey]:
    """Return the outer ``ORDER BY`` of a query with these columns, or that of a subquery whose rows it passes on."""
    for modifier in query["modifiers"]:
        if modifier["type"] == "ORDER_MODIFIER":
            return _to_sort_keys(modifier["orders"], query, columns)
    if not _passes_subquery_on(query):
        return []
    subquery = query["from_table"]["subquery"]["node"]
    selects_all = [item["class"] for item in query["select_list"]] == ["STAR"]
    names = columns if selects_all else [_name_item(item) for item in subquery.get("select_list", ())]
    keys = []
    for key in find_order_by(subquery, names):
        if (column := _match_name(key.column, columns)) is None:
            break
        keys.append(SortKey(column, key.is_descending, key.has_nulls_first))
    return keys


def find_unselected_order(query: Tree, columns: Sequence[str]) -> int | None:
    """Return the position, from 1, of the first expression in the outer ``ORDER BY`` that is none of the columns.

    The order of a ``DISTINCT ON`` does not count, because its last expressions only choose a row.
    """
    modifiers = query["modifiers"]
    if any(modifier.get("distinct_on_targets") for modifier in modifiers):
        return None
    expressions = (order["expression"] for modifier in modifiers for order in modifier.get("orders", ()))
    for position, expression in enumerate(expressions, 1):
        if not _is_plain_star(expression) and _find_column(expression, query, columns) is None:
            return position
    return None


def find_ranking(query: Tree, columns: Sequence[str]) -> list[SortKey]:
    """Return the groups and the order of the first ranking in a query with these columns."""
    for call in walk(query):
        if call.get("class") == "WINDOW" and call["function_name"].lower() in _RANKINGS:
            groups = [_find_column(expression, query, columns) for expression in call["partitions"]]
            rank = _find_column(call, query, columns)
            keys = [SortKey(name) for name in (*groups, rank) if name]
            return keys if rank else keys + _to_sort_keys(call["orders"], query, columns)
    return []


def _passes_subquery_on(query: Tree) -> bool:
    """Return whether a query only filters a subquery and chooses among its columns, without renaming any."""
    source = query.get("from_table") or {}
    if source.get("type") != "SUBQUERY" or source.get("column_name_alias"):
        return False
    is_grouped = query["group_expressions"] or query["aggregate_handling"] != "STANDARD_HANDLING"
    return not is_grouped and all(
        _is_plain_star(item) or (column_of(item) and not item["alias"]) for item in query["select_list"]
    )


def _is_plain_star(item: Tree) -> bool:
    changes = ("exclude_list", "replace_list", "qualified_exclude_list", "rename_list", "expr")
    return item["class"] == "STAR" and not any(item.get(change) for change in changes)


def _name_item(item: Tree) -> str:
    return str(item["alias"] or item.get("column_names", [""])[-1])


def _to_sort_keys(orders: Sequence[Tree], query: Tree, columns: Sequence[str]) -> list[SortKey]:
    keys: list[SortKey] = []
    for order in orders:
        expression = order["expression"]
        is_all = _is_plain_star(expression)
        for name in columns if is_all else [_find_column(expression, query, columns)]:
            if name is None:
                return keys
            keys.append(SortKey(name, order["type"].startswith("DESC"), order["null_order"] == "NULLS FIRST"))
    return keys


def _find_column(expression: Tree, query: Tree, columns: Sequence[str]) -> str | None:
    """Return the column that an expression means: by its position, its name, or an equal expression."""
    position = expression["index"] if expression["class"] == "POSITIONAL_REFERENCE" else integer_of(expression)
    if position is not None:
        return dict(enumerate(columns, 1)).get(position)
    if column := _match_name(expression["alias"] or column_of(expression) or "", columns):
        return column
    items = query.get("select_list", ())
    for number, item in enumerate(items):
        if signature(item) == signature(expression):
            return columns[number] if len(items) == len(columns) else _match_name(_name_item(item), columns)
    # In `SELECT b.x FROM a, b ORDER BY a.x`, the column x is another one.
    name = expression.get("column_names", [""])[-1]
    is_other = any(_name_item(item).lower() == name.lower() and column_of(item) is None for item in items)
    if not is_other and (column := _match_name(name, columns)):
        return column
    renamed = (item["alias"] for item in items if name and _is_same_column(item, expression))
    return _match_name(next(renamed, ""), columns)


def _is_same_column(item: Tree, expression: Tree) -> bool:
    """Return whether two references name the same column, of which only one names the table."""
    names, other_names = ([name.lower() for name in one.get("column_names", ())] for one in (item, expression))
    return names[-1:] == other_names[-1:] and 1 in (len(names), len(other_names))


def _match_name(name: str, columns: Sequence[str]) -> str | None:
    return next((column for column in columns if name and column.lower() == name.lower()), None)
