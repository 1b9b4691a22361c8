"""The order in which people expect the rows of a view. Its table has none, apart from key and time.

SELECT shop, sum(x) AS total … ORDER BY sum(x) DESC LIMIT 3                  total descending
SELECT shop, item, rank() OVER (PARTITION BY shop ORDER BY x) AS place …     shop, place
SELECT shop, x … QUALIFY row_number() OVER (PARTITION BY shop ORDER BY x) <= 3     shop, x
"""

from collections.abc import Sequence
from typing import Literal

from fluvial.stream_apps.views.plan.syntax import Tree, parse_query, signature, walk

SortKey = tuple[str, Literal["ascending", "descending"]]

_RANKINGS = ("row_number", "rank", "dense_rank")


def find_display_order(select: str, columns: Sequence[str]) -> list[SortKey]:
    """Return the outer ``ORDER BY`` or else the first ranking of a query, as far as it consists of the query's ``columns``."""
    query = parse_query(select)
    for modifier in query["modifiers"]:
        if modifier["type"] == "ORDER_MODIFIER":
            return _to_sort_keys(modifier["orders"], query, columns)
    for call in walk(query):
        if call.get("class") == "WINDOW" and call["function_name"].lower() in _RANKINGS:
            groups = [_find_column(expression, query, columns) for expression in call["partitions"]]
            rank = _find_column(call, query, columns)
            keys: list[SortKey] = [(name, "ascending") for name in (*groups, rank) if name]
            return keys if rank else keys + _to_sort_keys(call["orders"], query, columns)
    return []


def _to_sort_keys(orders: Sequence[Tree], query: Tree, columns: Sequence[str]) -> list[SortKey]:
    keys: list[SortKey] = []
    for order in orders:
        name = _find_column(order["expression"], query, columns)
        if name is None:
            break
        keys.append((name, "descending" if order["type"].startswith("DESC") else "ascending"))
    return keys


def _find_column(expression: Tree, query: Tree, columns: Sequence[str]) -> str | None:
    """Return the column that an expression means: by its position, its name, or an equal expression with an alias."""
    position = expression.get("literal", {}).get("text", "")
    if position.isdecimal():
        return dict(enumerate(columns, 1)).get(int(position))
    names = [expression.get("alias", ""), *expression.get("column_names", ())[-1:]]
    names += [
        item.get("alias", "") for item in query.get("select_list", ()) if signature(item) == signature(expression)
    ]
    return next((column for name in names for column in columns if column.lower() == name.lower()), None)
