"""DuckDB's syntax trees: parsing, searching, rewriting and printing them.

A `Tree` is the JSON form of a query or an expression, as nested dicts and lists. Expressions are the dicts with the key "class".
The module also asks DuckDB for types and constant values, in one shared database without tables. Most results are cached.
"""

import json
import re
import threading
from collections.abc import Callable, Iterator
from functools import cache, lru_cache
from typing import Any

import duckdb

from fluvial.base.formats.quoting import quote_text
from fluvial.stream_apps.declare.sql.grammar import list_built_ins, serialize_syntax
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.function_registry import install_functions
from fluvial.stream_apps.plan.views.sketch_macros import SKETCH_AGGREGATES

Tree = dict[str, Any]

PLANNING_BYTES = 256 << 20
# DuckDB prints no tree with more than 256 levels, of which each operator takes three.
_PRINTED_LEVELS = 128
# Workers must be able to meter a statement within Python's limit of recursion.
_MAX_LEVELS = 464
# Built-in macros that the catalogue does not list as aggregates, or as functions that multiply rows.
_AGGREGATE_MACROS = (
    "geomean", "geometric_mean", "json_group_array", "json_group_object", "json_group_structure", "variant_group_array",
    "wavg", "weighted_avg",
)  # fmt: skip
_UNNESTING = ("unnest", "unlist", "generate_subscripts", "regexp_split_to_table")

_BRANCHES = (dict, list)
# These match in the JSON of a tree, but never inside one of its strings, where quotes are escaped.
_LOCATION = re.compile(r', "query_location\w*": \w+')
_COLUMN = re.compile(r'(?<="column_names": )\["(__c\d+)"\]')
_PRINTED_COLUMN = re.compile(r"__printed(\d+)")

_threads = threading.local()


class PlanTooLargeError(Exception):
    """Planning a view exceeds a limit."""


@cache
def _open_planning_database() -> Any:
    return open_database(PLANNING_BYTES)


def open_cursor() -> Any:
    """Return a connection to the planner's database, with temporary objects of its own."""
    return install_functions(_open_planning_database()).cursor()


@lru_cache(4096)
def fetch_value(expression: str) -> Any:
    """Return the value of a constant expression. Values are shared: never change one."""
    with open_cursor() as cursor:
        return cursor.execute(f"SELECT {expression}").fetchall()[0][0]


@lru_cache(4096)
def describe(query: str) -> tuple[tuple[str, str], ...]:
    """Return the name and type of each column of a query, without running it. Raises DuckDB's error if it is invalid."""
    with open_cursor() as cursor:
        relation = cursor.sql(query)
        return tuple(zip(relation.columns, map(str, relation.types), strict=True))


def describe_exported(query: str) -> list[str]:
    """Return the types that the columns of a query have after a round trip through Arrow."""
    with open_cursor() as cursor:
        return list(map(str, cursor.from_arrow(cursor.sql(query).limit(0).to_arrow_table()).types))


@lru_cache(1024)
def export_type(sql_type: str) -> tuple[str, Any]:
    """Return how DuckDB prints a type, and its type in Arrow. Raises DuckDB's error if the text is no type."""
    with open_cursor() as cursor:
        printed = str(cursor.sqltype(sql_type))
        return printed, cursor.sql(f"SELECT NULL::{printed}").to_arrow_table().schema.types[0]


@lru_cache(1024)
def parse_type(sql_type: str) -> Any:
    """Return DuckDB's object for a type, which has an ``id`` and may have ``children``."""
    with open_cursor() as cursor:
        return cursor.sql(f"SELECT NULL::{sql_type}").types[0]


@lru_cache(1024)
def parse_query(query: str) -> Tree:
    """Return the tree of one valid query. Trees are shared: never change one."""
    parsed = json.loads(serialize_syntax(query), object_hook=_normalize_case)
    if parsed["error"]:
        raise duckdb.ParserException(parsed["error_message"])
    tree: Tree = parsed["statements"][0]["node"]
    return tree


def _normalize_case(part: Tree) -> Tree:
    """Normalize the few keywords whose case the parser keeps, because it must not change the digest of a plan."""
    if part.get("class") == "TYPE":
        part["type_name"] = part["qualified_name"]["path"][-1] = part["type_name"].upper()
    elif part.get("class") == "COLLATE":
        part["collation"] = part["collation"].lower()
    elif function_of(part) == "date_part" and len(part["arguments"]) == 2:
        unit = arguments_of(part)[0].get("literal", {})
        if unit.get("kind") == "STRING":
            unit["text"] = unit["text"].upper()
    return part


def parse_expression(expression: str) -> Tree:
    """Return the tree of a valid expression."""
    tree: Tree = parse_query(f"SELECT {expression}")["select_list"][0]
    return tree


def print_query(query: Tree) -> str:
    """Return the canonical text of a query."""
    try:
        return _print_tree(query)
    except duckdb.SerializationException:
        if _count_levels(query) > _MAX_LEVELS:
            raise
    return print_deep(query)


def is_deep(query: Tree) -> bool:
    """Return whether a query can only be printed in pieces."""
    try:
        if _count_levels(query) > _PRINTED_LEVELS:
            _print_tree(query)
    except duckdb.SerializationException:
        return True
    return False


def _count_levels(tree: Tree) -> int:
    levels = 0
    parts: list[Any] = [tree]
    while parts:
        levels += 1
        children = (child for part in parts for child in (part.values() if isinstance(part, dict) else part))
        parts = [child for child in children if isinstance(child, dict | list)]
    return levels


def print_deep(tree: Tree) -> str:
    """Return the text of a query or expression of any depth. Deep calls are printed separately."""
    calls: list[Tree] = []

    def shorten(part: Any, level: int) -> Any:
        if isinstance(part, list):
            return [shorten(child, level + 1) for child in part]
        if not isinstance(part, dict) or part.get("type") == "TABLE_FUNCTION":
            return part
        if level > _PRINTED_LEVELS and (function_of(part) not in ("", "row") or part.get("class") == "CASE"):
            calls.append(part)
            return reference(f"__deep_call{len(calls) - 1}") | {"alias": part["alias"]}
        return {key: shorten(child, level + 1) for key, child in part.items()}

    text = print_expression(shorten(tree, 0)) if "class" in tree else _print_tree(shorten(tree, 0))
    return re.sub(r"__deep_call(\d+)", lambda match: print_deep(calls[int(match[1])]), text) if calls else text


def _print_tree(query: Tree) -> str:
    # Without its locations, and with its columns numbered from 0, a tree has mostly been printed before.
    serialized = json.dumps({"error": False, "statements": [{"node": query, "named_param_map": []}]})
    numbers: dict[str, int] = {}
    serialized = _COLUMN.sub(lambda column: f'["__printed{numbers.setdefault(column[1], len(numbers))}"]', serialized)
    text = _print_statement(_LOCATION.sub("", serialized))
    columns = list(numbers)
    return _PRINTED_COLUMN.sub(lambda number: columns[int(number[1])], text) if columns else text


@lru_cache(4096)
def _print_statement(serialized: str) -> str:
    # A view has hundreds of expressions, and planning this call takes as long as printing one.
    if not hasattr(_threads, "printer"):
        _threads.printer = open_cursor().execute("PREPARE print_tree AS SELECT json_deserialize_sql($1::VARCHAR)")
    return str(_threads.printer.execute(f"EXECUTE print_tree({quote_text(serialized)})").fetchall()[0][0])


def print_expression(expression: Tree) -> str:
    """Return the canonical text of an expression whose names are resolved."""
    if column := column_of(expression):
        return column
    return print_query(parse_query("SELECT 1") | {"select_list": [expression | {"alias": ""}]}).removeprefix("SELECT ")


def print_order(value: str, order: Tree) -> str:
    """Return an item of ``ORDER BY`` that sorts a value like a parsed item."""
    direction = " DESC" if order["type"] == "DESCENDING" else ""
    nulls = " NULLS FIRST" if order["null_order"] == "NULLS FIRST" else ""
    return value + direction + nulls


def reference(column: str) -> Tree:
    """Return the syntax tree of a reference to a column."""
    return {"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": "", "column_names": [column]}


def column_of(expression: Tree) -> str | None:
    """Return the name of the column if an expression is an unqualified column reference; otherwise None."""
    names = expression.get("column_names", ())
    return names[0] if len(names) == 1 else None


def integer_of(expression: Tree | None) -> int | None:
    """Return the value of an integer literal; None for anything else."""
    literal = (expression or {}).get("literal", {})
    return int(literal["text"]) if literal.get("kind") == "INTEGER" else None


def arguments_of(call: Tree) -> list[Tree]:
    """Return the arguments of a function."""
    return [argument["expression"] for argument in call.get("arguments", ())]


def function_of(expression: Tree) -> str:
    """Return the name of the function that an expression calls without ``OVER``, or an empty text."""
    return expression["function_name"].lower() if expression.get("class") == "FUNCTION" else ""


def conjuncts_of(condition: Tree | None) -> list[Tree]:
    """Return the parts of ``a AND b AND c``."""
    if condition is None:
        return []
    if condition["type"] != "CONJUNCTION_AND":
        return [condition]
    return [part for child in condition["children"] for part in conjuncts_of(child)]


def walk(tree: Any) -> Iterator[Tree]:
    """Yield every object in a tree, parents first, including those in subqueries."""
    pending: list[Any] = [tree] if isinstance(tree, dict | list) else []
    while pending:
        part = pending.pop()
        if type(part) is dict:
            yield part
            part = part.values()
        pending += [child for child in reversed(part) if type(child) in _BRANCHES]


def rewrite(tree: Any, replace: Callable[[Tree], Tree | None]) -> Any:
    """Return a copy in which the outermost expressions are replaced for which ``replace`` returns one. Skips subqueries."""
    # Without recursion, because a long chain of operators is a deep tree.
    root = [tree]
    pending: list[tuple[Any, Any]] = [(root, 0)]
    while pending:
        parent, key = pending.pop()
        part = parent[key]
        if isinstance(part, list):
            parent[key] = list(part)
            pending += [(parent[key], index) for index in reversed(range(len(part)))]
        elif not isinstance(part, dict):
            continue
        elif "class" in part and (replacement := replace(part)) is not None:
            parent[key] = replacement | {"alias": part.get("alias", "")}
        else:
            parent[key] = dict(part)
            branches = (name for name, child in reversed(part.items()) if type(child) in _BRANCHES)
            pending += [(parent[key], name) for name in branches if name != "subquery"]
    return root[0]


def rewrite_children(tree: Tree, replace: Callable[[Tree], Tree | None]) -> Tree:
    """Return a copy of an expression in which `rewrite` is applied to its children, but not to the expression itself."""
    return {key: child if key == "subquery" else rewrite(child, replace) for key, child in tree.items()}


def find(tree: Any, is_match: Callable[[Tree], bool]) -> list[Tree]:
    """Return the outermost expressions that match, outside of subqueries."""
    matches = []
    pending = [tree]
    while pending:
        part = pending.pop()
        if isinstance(part, list):
            pending += reversed(part)
        elif isinstance(part, dict) and "class" in part and is_match(part):
            matches.append(part)
        elif isinstance(part, dict):
            pending += [
                child for name, child in reversed(part.items()) if type(child) in _BRANCHES and name != "subquery"
            ]
    return matches


def signature(expression: Tree) -> str:
    """Return a text that is equal for equal expressions, wherever they are written."""
    return _LOCATION.sub("", json.dumps(expression | {"alias": ""}, sort_keys=True))


def substitute(tree: Any, columns: dict[str, str]) -> Any:
    """Replace expressions by the columns that have their values. ``columns`` are by `signature`."""
    if not columns:
        return tree
    return rewrite(tree, lambda part: reference(column) if (column := columns.get(signature(part))) else None)


@cache
def _aggregate_names() -> frozenset[str]:
    names = (one.name for one in list_built_ins() if one.kind == "aggregate")
    return frozenset((*names, *_AGGREGATE_MACROS, *SKETCH_AGGREGATES))


def is_aggregate(expression: Tree) -> bool:
    """Return whether an expression is the call of an aggregate."""
    return expression["type"] == "GROUPING_FUNCTION" or function_of(expression) in _aggregate_names()


def has_collation(tree: Any) -> bool:
    """Return whether a tree contains ``COLLATE``."""
    return any(part.get("class") == "COLLATE" for part in walk(tree))


def is_window(expression: Tree) -> bool:
    """Return whether an expression is a call with ``OVER``."""
    return bool(expression["class"] == "WINDOW")


def is_subquery(expression: Tree) -> bool:
    """Return whether an expression is a scalar subquery, ``EXISTS`` or ``IN (SELECT …)``."""
    return bool(expression["class"] == "SUBQUERY")


def is_unnesting(expression: Tree) -> bool:
    """Return whether an expression makes several rows of one."""
    return function_of(expression) in _UNNESTING


def move_receiver(call: Tree) -> Tree:
    """Return ``f(a, b)`` for ``a.f(b)``, in which the parser takes ``a`` for a schema; any other call as it is."""
    *receiver, function = call["qualified_name"]["path"]
    if not receiver or receiver[-1].lower() in ("main", "system", "pg_catalog"):
        return call
    column = parse_expression("a") | {"column_names": receiver, "query_location": call["query_location"]}
    arguments = [{"name": "", "expression": column}, *call["arguments"]]
    return call | {"schema": "", "catalog": "", "qualified_name": {"path": [function]}, "arguments": arguments}
