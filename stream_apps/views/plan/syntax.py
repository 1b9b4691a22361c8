"""DuckDB's syntax trees: parsing, searching, rewriting and printing them."""

import json
from collections.abc import Callable, Iterator
from functools import cache, lru_cache
from typing import Any

import duckdb

from fluvial.formats.quoting import quote_text
from fluvial.stream_apps.views.plan.database import open_database

Tree = dict[str, Any]

PLANNING_BYTES = 256 << 20
# Built-in macros that the catalogue does not list as aggregates, or as functions that multiply rows.
_AGGREGATE_MACROS = (
    "geomean", "geometric_mean", "json_group_array", "json_group_object", "json_group_structure", "variant_group_array",
    "wavg", "weighted_avg",
)  # fmt: skip
_UNNESTING = ("unnest", "unlist", "generate_subscripts", "regexp_split_to_table")


class PlanTooLargeError(Exception):
    """Planning a view exceeds a limit."""


@cache
def _planning_database() -> Any:
    return open_database(PLANNING_BYTES)


def fetch_value(expression: str) -> Any:
    """Return the value of a constant expression."""
    with _planning_database().cursor() as cursor:
        return cursor.execute(f"SELECT {expression}").fetchall()[0][0]


@lru_cache(4096)
def describe(query: str) -> tuple[tuple[str, str], ...]:
    """Return the name and type of each column of a query, without running it. Raises DuckDB's error if it is invalid."""
    with _planning_database().cursor() as cursor:
        relation = cursor.sql(query)
        types = [str(kind).replace('"NULL"', "INTEGER") for kind in relation.types]
        return tuple(zip(relation.columns, types, strict=True))


@lru_cache(1024)
def parse_query(query: str) -> Tree:
    """Return the tree of one valid query. Trees are shared: never change one."""
    serialized = fetch_value(f"json_serialize_sql({quote_text(query)})")
    parsed = json.loads(serialized, object_hook=_normalize_case)
    if parsed["error"]:
        raise duckdb.ParserException(parsed["error_message"])
    tree: Tree = parsed["statements"][0]["node"]
    return tree


def _normalize_case(part: Tree) -> Tree:
    """The parser keeps the case of a few keywords, which must not change the digest of a plan."""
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
    return _print_statement(json.dumps({"error": False, "statements": [{"node": query, "named_param_map": []}]}))


@lru_cache(4096)
def _print_statement(serialized: str) -> str:
    return str(fetch_value(f"json_deserialize_sql({quote_text(serialized)})"))


def print_expression(expression: Tree) -> str:
    """Return the canonical text of an expression whose names are resolved."""
    if column := column_of(expression):
        return column
    return print_query(parse_query("SELECT 1") | {"select_list": [expression | {"alias": ""}]}).removeprefix("SELECT ")


def reference(column: str) -> Tree:
    """Return the expression that is a column."""
    return {"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": "", "column_names": [column]}


def column_of(expression: Tree) -> str | None:
    """Return the name that an expression is, if it is just one name."""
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
    pending = [tree]
    while pending:
        part = pending.pop()
        if isinstance(part, dict):
            yield part
            pending += reversed(part.values())
        elif isinstance(part, list):
            pending += reversed(part)


def rewrite(tree: Any, replace: Callable[[Tree], Tree | None]) -> Any:
    """Return a copy in which the outermost expressions are replaced for which ``replace`` returns one. Skips subqueries."""
    if isinstance(tree, list):
        return [rewrite(child, replace) for child in tree]
    if not isinstance(tree, dict):
        return tree
    if "class" in tree and (replacement := replace(tree)) is not None:
        return replacement | {"alias": tree.get("alias", "")}
    return rewrite_children(tree, replace)


def rewrite_children(tree: Tree, replace: Callable[[Tree], Tree | None]) -> Tree:
    """Like `rewrite`, but for the parts of an expression only."""
    return {key: child if key == "subquery" else rewrite(child, replace) for key, child in tree.items()}


def find(tree: Any, is_match: Callable[[Tree], bool]) -> list[Tree]:
    """Return the outermost expressions that match, outside of subqueries."""
    matches = []

    def collect(expression: Tree) -> Tree | None:
        if not is_match(expression):
            return None
        matches.append(expression)
        return expression

    rewrite(tree, collect)
    return matches


def signature(expression: Tree) -> str:
    """Return a text that is equal for equal expressions, wherever they are written."""

    def without_locations(tree: Any) -> Any:
        if isinstance(tree, dict):
            return {key: without_locations(child) for key, child in tree.items() if "query_location" not in key}
        return [without_locations(child) for child in tree] if isinstance(tree, list) else tree

    return json.dumps(without_locations(expression | {"alias": ""}), sort_keys=True)


def substitute(tree: Any, columns: dict[str, str]) -> Any:
    """Replace expressions by the columns that have their values. ``columns`` are by `signature`."""
    return rewrite(tree, lambda part: reference(column) if (column := columns.get(signature(part))) else None)


@cache
def _aggregate_names() -> frozenset[str]:
    names = fetch_value("list(DISTINCT function_name) FROM duckdb_functions() WHERE function_type = 'aggregate'")
    return frozenset((*names, *_AGGREGATE_MACROS))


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
