"""Finds which variables a piece of Python reads, assigns or alters, as far as its syntax shows.

`used_definitions` uses this to find the statements on which a user's function depends.
"""

import ast
from collections.abc import Iterator, Sequence

# A variable and the attributes after it: ("rules", "BANDS", "items").
DottedName = tuple[str, ...]

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


def list_free_names(node: ast.AST) -> set[DottedName]:
    """Return what a node reads of the scope around it."""
    if isinstance(node, ast.Name):
        return {(node.id,)} if isinstance(node.ctx, ast.Load) else set()
    if isinstance(node, ast.Attribute) and (dotted_name := _read_dotted_name(node)):
        return {dotted_name}
    names = {name for child in ast.iter_child_nodes(node) for name in list_free_names(child)}
    if isinstance(node, _FUNCTIONS):
        local_variables = _list_local_variables(node)
        outer_part: ast.AST = node.args  # the defaults
    elif isinstance(node, _COMPREHENSIONS):
        local_variables = {variable for loop in node.generators for variable in _list_assigned(loop.target)}
        outer_part = node.generators[0].iter
    else:
        return names
    return {name for name in names if name[0] not in local_variables} | list_free_names(outer_part)


def index_writers(statements: Sequence[ast.stmt]) -> dict[str, list[ast.stmt]]:
    """Return the statements that assign or alter each variable, in their order. Imports do not count.

    A statement that calls a function also alters the variables which that function alters. An example is a decorator that
    fills a dict of rules.
    """
    effects = {node.name: _list_effects(node) for node in statements if isinstance(node, ast.FunctionDef)}
    writers: dict[str, list[ast.stmt]] = {}
    for statement in statements:
        variables = set(_list_assigned(statement))
        for node in walk_scope(statement):
            variables.update(_list_altered(node))
            for called in _list_called(node):
                variables.update(effects.get(_find_variable(called), ()))
        for variable in variables - {""}:
            writers.setdefault(variable, []).append(statement)
    return writers


def walk_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and its descendants, without entering functions, classes and comprehensions."""
    yield node
    if not isinstance(node, (*_FUNCTIONS, *_DEFINITIONS, *_COMPREHENSIONS)):
        for child in ast.iter_child_nodes(node):
            yield from walk_scope(child)


def _list_assigned(statement: ast.AST) -> Iterator[str]:
    for node in walk_scope(statement):
        if isinstance(node, _DEFINITIONS):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id


def _list_altered(node: ast.AST) -> Iterator[str]:
    """Yield ``x`` for ``x[0] = 1``, ``x.y = 1``, ``x.update(…)``, ``@x.register`` and ``global x``."""
    if isinstance(node, ast.Global):
        yield from node.names
    if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
        yield _find_variable(node)
    yield from (_find_variable(called) for called in _list_called(node) if isinstance(called, ast.Attribute))


def _list_called(node: ast.AST) -> list[ast.expr]:
    """Return what is called for its effect: as a statement, or as a decorator."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        return [node.value.func]
    decorators = node.decorator_list if isinstance(node, _DEFINITIONS) else []
    return [decorator.func if isinstance(decorator, ast.Call) else decorator for decorator in decorators]


def _list_effects(function: ast.FunctionDef) -> set[str]:
    altered = {variable for node in ast.walk(function) for variable in _list_altered(node)}
    return altered - _list_local_variables(function)


def _list_local_variables(function: ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) -> set[str]:
    body = function.body if isinstance(function.body, list) else []
    parameters = {node.arg for node in walk_scope(function.args) if isinstance(node, ast.arg)}
    assigned = {variable for statement in body for variable in _list_assigned(statement)}
    shared = {name for node in ast.walk(function) if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    return parameters | (assigned - shared)


def _read_dotted_name(node: ast.expr) -> DottedName:
    if isinstance(node, ast.Attribute) and (owner := _read_dotted_name(node.value)):
        return (*owner, node.attr)
    return (node.id,) if isinstance(node, ast.Name) else ()


def _find_variable(node: ast.expr) -> str:
    """Return the variable with which an expression such as ``x.y[0]`` begins, or an empty text."""
    while isinstance(node, ast.Attribute | ast.Subscript | ast.Call):
        node = node.func if isinstance(node, ast.Call) else node.value
    return node.id if isinstance(node, ast.Name) else ""
