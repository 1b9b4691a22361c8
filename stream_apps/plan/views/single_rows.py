"""Recognises queries with at most one row. Their ``LIMIT`` needs no order.

``single_tables`` has the lower-case names of the visible ``WITH`` queries that are known to have at most one row.
"""

from collections.abc import Iterator, Set

from fluvial.stream_apps.plan.views.sketch_macros import SKETCH_AGGREGATES
from fluvial.stream_apps.plan.views.syntax import Tree, find, function_of, integer_of, is_aggregate, is_unnesting


def find_single_row_queries(root: Tree) -> Iterator[Tree]:
    """Yield the queries in a tree that have at most one row before their ``LIMIT``, or none after it."""
    pending: list[tuple[object, Set[str]]] = [(root, set())]
    while pending:
        part, single_tables = pending.pop()
        if isinstance(part, list):
            pending += [(child, single_tables) for child in part]
        if not isinstance(part, dict):
            continue
        for entry in part.get("cte_map", {}).get("map", ()):
            pending.append((entry, single_tables))
            single_tables = _add_common_table(single_tables, entry)
        if part.get("modifiers") and (_has_limit(part, 0) or _selects_single_row(part, single_tables)):
            yield part
        pending += [(child, single_tables) for key, child in part.items() if key != "cte_map"]


def _add_common_table(single_tables: Set[str], entry: Tree) -> Set[str]:
    name = {entry["key"].lower()}
    is_single = returns_single_row(entry["value"]["query_node"], single_tables)
    return single_tables | name if is_single else single_tables - name


def _has_limit(query: Tree, rows: int) -> bool:
    limits = (modifier for modifier in query["modifiers"] if modifier.get("limit_type") == "ROW_COUNT")
    return any(integer_of(modifier["limit"]) == rows for modifier in limits)


def returns_single_row(query: Tree, single_tables: Set[str]) -> bool:
    """Return whether a query is known to have at most one row, after its ``LIMIT``."""
    for entry in query["cte_map"]["map"]:
        single_tables = _add_common_table(single_tables, entry)
    return _has_limit(query, 1) or _selects_single_row(query, single_tables)


def _selects_single_row(query: Tree, single_tables: Set[str]) -> bool:
    if query["type"] != "SELECT_NODE" or len(query["group_sets"]) > 1:
        return False
    select = query["select_list"]
    if find([select, query["group_expressions"], query["modifiers"]], is_unnesting):
        return False
    # Such a name can also mean a Python function, which returns a value for each row.
    if find(select, lambda part: function_of(part) in SKETCH_AGGREGATES):
        return False
    has_groups = bool(query["group_expressions"])
    if query["aggregate_handling"] == "FORCE_AGGREGATES":
        operands = find(select, lambda part: is_aggregate(part) or part["class"] in ("COLUMN_REF", "STAR", "SUBQUERY"))
        has_groups = not all(map(is_aggregate, operands))
    if not has_groups and (query["having"] or find(select, is_aggregate)):
        return True
    return _is_single_row(query["from_table"], single_tables)


def _is_single_row(table: Tree, single_tables: Set[str]) -> bool:
    if table["type"] == "JOIN" and table["join_type"] not in ("FULL", "OUTER"):
        return all(_is_single_row(table[side], single_tables) for side in ("left", "right"))
    if table["type"] == "SUBQUERY":
        return returns_single_row(table["subquery"]["node"], single_tables)
    return table["type"] == "EMPTY" or table.get("table_name", "").lower() in single_tables
