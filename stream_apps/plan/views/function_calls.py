"""Checks the Python functions of a deployment, and lets queries call them by their stored names.

The stored name of a function includes a digest of its code. Plans use that name instead of the declared one, so changing a
function changes the plans that call it.
"""

from collections.abc import Iterable
from typing import Any

import duckdb

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.declare.sql.functions import Function
from fluvial.stream_apps.declare.sql.grammar import list_built_ins
from fluvial.stream_apps.declare.sql.signatures import ValueType
from fluvial.stream_apps.plan.views.database import MACRO_PARAMETERS
from fluvial.stream_apps.plan.views.function_registry import register_function
from fluvial.stream_apps.plan.views.function_values import find_class
from fluvial.stream_apps.plan.views.scopes import keep_names
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    export_type,
    function_of,
    parse_expression,
    parse_query,
    walk,
)

UNKNOWN_FUNCTION_HINT = "define it with @fluvial.function in a Python file of the declarations"


def accept_function(function: Function[..., Any]) -> None:
    """Check a function, and register it.

    Raises:
        PipelineError: its name is taken, or one of its types is invalid.
    """
    if is_built_in(function.name.lower()):
        function.location.refuse(f"{function.name} is already a function or keyword of SQL", "rename the function")
    for value_type in (*function.signature.parameters, function.signature.result):
        _check_type(function, value_type)
    register_function(function)


def is_built_in(name: str) -> bool:
    """Return whether a name in lower case is a function or keyword of views or of their readers."""
    is_of_duckdb = any(one.name.lower() == name for one in list_built_ins())
    return is_of_duckdb or name in (*MACRO_PARAMETERS, "fill_gaps") or not _is_callable(name)


def _is_callable(name: str) -> bool:
    """Return whether a name parses as a plain call. The parser takes words such as ``coalesce`` and ``if`` for syntax."""
    try:
        return all(
            function_of(parse_expression(f"{name}({arguments})")) == name for arguments in ("a", "a, b", "a, b, c")
        )
    except duckdb.ParserException:
        return False


def _check_type(function: Function[..., Any], value_type: ValueType) -> None:
    problem = f"function {function.name} cannot have the type {value_type.sql}"
    try:
        sql_type, kind = export_type(value_type.sql)
    except duckdb.Error as error:
        function.location.refuse(f"{problem}: {str(error).splitlines()[0].rstrip('!')}", "name a type of DuckDB")
    python = int if sql_type == "HUGEINT" else find_class(kind)
    if python is None or (value_type is function.signature.result and "JSON" in sql_type.split('"')[-1]):
        function.location.refuse(problem, "use str, and cast the value in SQL")
    if value_type.python not in (None, python):
        function.location.refuse(
            f"{problem} for a {value_type.python.__name__}", f"its values are of {python.__name__}"
        )


def define_functions(connection: Any, functions: Iterable[Function[..., Any]]) -> None:
    """Let the statements of one connection call registered functions by their declared names."""
    for function in functions:
        parameters = ", ".join(f"__argument{number}" for number in range(len(function.signature.parameters)))
        connection.execute(
            f"CREATE OR REPLACE TEMP MACRO {quote_name(function.name)}({parameters}) AS {function.stored_name}({parameters})"
        ).fetchall()


def parse_view(view: View) -> Tree:
    """Return the syntax tree of a view's query, with the stored names of its functions. Its columns keep their names."""
    query = parse_query(view.select)
    stored_names = {function.name.lower(): function.stored_name for function in view.functions}

    def rename(tree: Any) -> Any:
        if isinstance(tree, list):
            return list(map(rename, tree))
        if not isinstance(tree, dict):
            return tree
        renamed = dict(zip(tree, map(rename, tree.values()), strict=True))
        if tree.get("type") == "SELECT_NODE":
            renamed["select_list"] = keep_names(tree["select_list"], renamed["select_list"])
        if tree.get("type") == "PIVOT" and len(tree["aggregates"]) > 1:  # a single one is no part of the names
            renamed["aggregates"] = keep_names(tree["aggregates"], renamed["aggregates"])
        if stored_name := stored_names.get(function_of(tree)):
            renamed["function_name"] = renamed["qualified_name"]["path"][-1] = stored_name
        return renamed

    has_call = stored_names and any(function_of(part) in stored_names for part in walk(query))
    return dict(rename(query)) if has_call else query
