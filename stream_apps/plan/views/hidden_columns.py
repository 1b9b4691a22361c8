"""Keeps the columns in the arguments of a scalar macro apart from those that its subqueries and lambda functions have.

With ``price(product) AS (SELECT price FROM products WHERE id = product)``, the call ``price(id)`` must not compare a product's
id with itself. DuckDB avoids that in a select list, by adding the name of the table. Elsewhere it confuses them silently.

Such a column is "hidden": a name inside the macro's body shadows it. The expansion of macros qualifies the columns of an argument
where DuckDB does, and refuses a call in which a column is still hidden. A `Scope` here says which tables and lambda parameters
are visible at one place of DuckDB's syntax tree.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from fluvial.stream_apps.plan.views.origins import without_origins
from fluvial.stream_apps.plan.views.scopes import Scope, ScopedRewriter, list_lambda_parameters, list_tables, name_table
from fluvial.stream_apps.plan.views.syntax import Tree, find, parse_expression, rewrite, walk


def has_own_names(body: Tree) -> bool:
    """Return whether the body of a macro has a subquery or a lambda function, whose names could hide a column."""
    return any(part.get("class") == "SUBQUERY" or list_lambda_parameters(part) for part in walk(body))


def qualify_columns(argument: Tree, scope: Scope) -> Tree:
    """Return an argument whose columns have the names of their tables. A subquery in ``FROM`` may get an alias for that."""

    def qualify(part: Tree) -> Tree | None:
        if parameters := list_lambda_parameters(part):
            return part | {
                "expr": qualify_columns(part["expr"], replace(scope, parameters=scope.parameters | parameters))
            }
        if part["class"] != "COLUMN_REF" or part["column_names"][0].lower() in scope.parameters:
            return None
        for source in scope.sources:
            if _begins_with_table(part, source):
                return None
            if (column := _find_column(source, part, scope)) is not None:
                return column
        return None

    return dict(rewrite(argument, qualify))


def _begins_with_table(column: Tree, source: Tree) -> bool:
    first, *others = column["column_names"]
    return bool(others) and any(name_table(table).lower() == first.lower() for table in list_tables(source))


def _find_column(source: Tree, column: Tree, scope: Scope) -> Tree | None:
    """Return a column, qualified by its table in the ``FROM`` ``source``; unchanged if several have it, None if none has."""
    name = column["column_names"][0].lower()
    if source["type"] != "JOIN":
        if name not in scope.list_columns(source):
            return None
        if not name_table(source):
            source["alias"] = f"fluvial_table_{source['query_location']}"
        return column | {"column_names": [name_table(source), *column["column_names"]]}
    left = _find_column(source["left"], column, scope)
    right = None if source["join_type"] in ("SEMI", "ANTI") else _find_column(source["right"], column, scope)
    if left is None or right is None:
        return left or right
    if source["ref_type"] != "NATURAL" and name not in map(str.lower, source["using_columns"]):
        return column
    if source["join_type"] in ("FULL", "OUTER"):
        return without_origins(parse_expression("coalesce(1, 2)")) | {"children": [left, right]}
    return right if source["join_type"] == "RIGHT" else left


def find_hidden_column(body: Tree, arguments: Mapping[str, Tree], scope: Scope) -> Tree | None:
    """Return a column of the arguments that has one meaning at the call, and another one in the body."""
    finder = _HiddenColumnFinder(arguments)
    finder.rewrite(body, replace(scope, sources=(), parameters=frozenset()))
    return next((column for column in finder.hidden_columns if _is_defined(column, scope)), None)


class _HiddenColumnFinder(ScopedRewriter):
    """Walks the body of a macro, and collects the columns of arguments that the body defines where it uses them."""

    def __init__(self, arguments: Mapping[str, Tree]) -> None:
        self._arguments = arguments
        self.hidden_columns: list[Tree] = []

    def replace_part(self, part: Tree, scope: Scope) -> Tree | None:
        """If a part is a parameter of the macro, record the hidden columns of its argument. Nothing is replaced."""
        name = part["column_names"][0].lower() if part.get("class") == "COLUMN_REF" else ""
        if (
            name in self._arguments
            and name not in scope.parameters
            and not scope.has_table_column(part["column_names"])
        ):
            columns = _list_free_columns(self._arguments[name])
            self.hidden_columns += [column for column in columns if _is_defined(column, scope)]
        return None


def _list_free_columns(expression: Tree) -> Iterator[Tree]:
    """Yield the columns in an expression that are no parameters of its own lambda functions."""
    for part in find(expression, lambda part: part["class"] == "COLUMN_REF" or bool(list_lambda_parameters(part))):
        if parameters := list_lambda_parameters(part):
            yield from (
                one for one in _list_free_columns(part["expr"]) if one["column_names"][0].lower() not in parameters
            )
        else:
            yield part


def _is_defined(column: Tree, scope: Scope) -> bool:
    """Return whether the first name of a column reference is a lambda parameter, a table or a column in a scope."""
    name, *others = map(str.lower, column["column_names"])
    if name in scope.parameters or any(_begins_with_table(column, source) for source in scope.sources):
        return True
    tables = (table for source in scope.sources for table in list_tables(source))
    return not others and any(name in scope.list_columns(table) for table in tables)
