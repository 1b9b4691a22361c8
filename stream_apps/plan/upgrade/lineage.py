"""Finds the expression behind each column of a query, through its subqueries.

The conversion of old pipelines into views uses this to tell which aggregate computes a column, and so how stored values are
merged with new ones. The module works on the syntax alone.
"""

from collections.abc import Collection, Mapping

from fluvial.stream_apps.plan.views.clock import CLOCK_FUNCTIONS
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    function_of,
    parse_query,
    print_expression,
    rewrite,
    signature,
    substitute,
    walk,
)


def trace_columns(select: str) -> dict[str, Tree]:
    """Return the expression of each column, by its name. The result is empty if the text alone does not tell the columns."""
    return _trace_query(parse_query(select), {})


def _trace_query(query: Tree, definitions: Mapping[str, Tree]) -> dict[str, Tree]:
    """Return the expression of each column of a query. ``definitions`` has the visible ``WITH`` queries."""
    if query["type"] != "SELECT_NODE":
        return {}
    definitions = {**definitions, **{entry["key"]: entry["value"]["query_node"] for entry in query["cte_map"]["map"]}}
    sources = _trace_sources(query["from_table"], definitions)

    def resolve(part: Tree) -> Tree | None:
        *qualifiers, name = part["column_names"] if part.get("class") == "COLUMN_REF" else [""]
        candidates = (one for alias, one in sources if name in one and qualifiers[-1:] in ([], [alias]))
        return next(candidates, {}).get(name)

    columns: dict[str, Tree] = {}
    for item in query["select_list"]:
        if item["class"] == "STAR":
            if len(sources) != 1 or not sources[0][1] or any(map(item.get, ("replace_list", "rename_list", "expr"))):
                return {}
            columns |= {name: tree for name, tree in sources[0][1].items() if name not in item["exclude_list"]}
        elif name := item["alias"] or _name_column(item):
            columns[name] = rewrite(item, resolve)
        else:
            return {}
    return columns


def _trace_sources(source: Tree, definitions: Mapping[str, Tree]) -> list[tuple[str, dict[str, Tree]]]:
    """Return the name and the columns of each relation in a ``FROM`` clause."""
    if source["type"] == "JOIN":
        return [*_trace_sources(source["left"], definitions), *_trace_sources(source["right"], definitions)]
    name = source.get("table_name", "")
    columns = {}
    if source["type"] == "SUBQUERY":
        columns = _trace_query(source["subquery"]["node"], definitions)
    elif name in definitions:
        columns = _trace_query(definitions[name], {key: one for key, one in definitions.items() if key != name})
    return [(source["alias"] or name, {} if source.get("column_name_alias") else columns)]


def _name_column(expression: Tree) -> str:
    return str(expression["column_names"][-1]) if expression.get("class") == "COLUMN_REF" else ""


def list_read_columns(expression: Tree) -> set[str]:
    """Return the names of the columns in an expression."""
    return set(filter(None, map(_name_column, walk(expression))))


def strip_casts(expression: Tree) -> Tree:
    """Return the value inside any casts."""
    return strip_casts(expression["child"]) if expression["class"] == "CAST" else expression


def strip_defaults(expression: Tree) -> Tree:
    """Return the value inside casts, and inside ``coalesce(…, 0)``."""
    expression = strip_casts(expression)
    if expression["type"] == "OPERATOR_COALESCE":
        value, *defaults = map(strip_defaults, expression["children"])
        if all(default.get("literal", {}).get("text") in ("0", "0.0") for default in defaults):
            return value
    return expression


def describe_function(expression: Tree) -> str:
    """Return the name of the function that computes a value, or an empty text."""
    return function_of(strip_defaults(expression))


def find_clock_columns(columns: Mapping[str, Tree], times: Collection[str]) -> dict[str, str]:
    """Return the SQL of each column that reads only the clock and the columns ``times``, such as ``final``.

    ``columns`` is the result of `trace_columns`. The SQL refers to ``times`` by their names.
    """
    names = {signature(columns[name]): name for name in times if name in columns}
    expressions = {
        name: substitute(tree, names)
        for name, tree in columns.items()
        if any(function_of(part) in CLOCK_FUNCTIONS for part in walk(tree))
    }
    return {name: print_expression(tree) for name, tree in expressions.items() if list_read_columns(tree) <= set(times)}
