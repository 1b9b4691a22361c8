"""Finds the statements that define the classes, dicts and other objects which some functions use.

These statements become a part of a function's digest, so that editing them rebuilds the views that call the function.
The value of such an object does not show all that it does, and can differ between processes: the order of a dict matters in a
list of rules, but is random if the dict was made from a set. The source has neither problem.

    GAIN = 2                                  # used by Model
    class Model:                              # used by calibrate
        def __init__(self): self.gain = GAIN
    def calibrate(x): return Model().gain * x
"""

import ast
import linecache
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from functools import cached_property, lru_cache
from importlib.util import resolve_name
from types import FunctionType, ModuleType, NoneType
from typing import Any

import numpy as np

from fluvial.stream_apps.declare.function_descriptions import describe_syntax, find_syntax
from fluvial.stream_apps.declare.variable_uses import DottedName, index_writers, list_free_names, walk_scope

_PLAIN_TYPES = (NoneType, bool, int, float, complex, str, bytes, date, time, timedelta, Decimal, re.Pattern, np.ndarray)


def describe_definitions(functions: Iterable[FunctionType], is_own: Callable[[str], bool]) -> list[str]:
    """Return a text for each definition, in a fixed order. ``is_own`` says whether a module belongs to the application.

    There is none if the functions only use plain values and libraries, which `FunctionDescriber` covers.
    """
    collector = _Collector(is_own)
    for function in functions:
        collector.add_function(function)
    return sorted(collector.definitions)


@dataclass(frozen=True, eq=False)
class _Scope:
    """A module, or a function in it that encloses another. ``namespace`` has the variables of the module."""

    statements: Sequence[ast.stmt]
    namespace: Mapping[str, Any]
    parent: "_Scope | None" = None

    @cached_property
    def writers(self) -> Mapping[str, list[ast.stmt]]:
        return index_writers(self.statements)

    @cached_property
    def imports(self) -> list[ast.ImportFrom]:
        nodes = (node for statement in self.statements for node in walk_scope(statement))
        return [node for node in nodes if isinstance(node, ast.ImportFrom)]


class _Collector:
    """Follows the variables that functions use, and collects the statements that define them in ``definitions``."""

    def __init__(self, is_own: Callable[[str], bool]) -> None:
        self.definitions: set[str] = set()
        self._is_own = is_own
        self._modules: dict[int, _Scope] = {}
        self._visited: set[tuple[_Scope, DottedName]] = set()

    def add_function(self, function: FunctionType) -> None:
        node = _WithoutDocumentation().visit(find_syntax(function))
        scope = self._open_enclosing_scope(function)
        variables = function.__globals__ | _read_closure(function)
        if not _has_plain_defaults(function):
            self.definitions.add(ascii(describe_syntax(node.args)))
        for name in list_free_names(node):
            value = self._look_up(variables, name)
            if _is_plain(value):
                continue
            self._follow(scope, name)
            # The argument of an enclosing function has no definition, but its class has.
            kind = value if isinstance(value, type) else type(value)
            if name[0] in function.__code__.co_freevars and "." not in kind.__qualname__:
                self._follow_into(sys.modules.get(kind.__module__), (kind.__name__,))

    def _look_up(self, variables: Mapping[str, Any], name: DottedName) -> Any:
        value = variables.get(name[0])
        if isinstance(value, ModuleType) and self._is_own(value.__name__) and name[1:]:
            return self._look_up(vars(value), name[1:])
        return value

    def _follow(self, scope: _Scope, name: DottedName) -> None:
        """Add the statements that assign or alter a variable, and all that these use."""
        variable = name[0]
        while scope.parent is not None and variable not in scope.writers:
            scope = scope.parent
        if (scope, name) in self._visited:
            return
        self._visited.add((scope, name))
        if isinstance(module := scope.namespace.get(variable), ModuleType):
            self._follow_into(module, name[1:])
            return
        for module_name, imported_name in _list_imports(scope, variable):
            self._follow_into(sys.modules.get(module_name), (imported_name, *name[1:]))
        if statements := scope.writers.get(variable):
            self._add_statements(scope, statements)

    def _add_statements(self, scope: _Scope, statements: list[ast.stmt]) -> None:
        used_names = {name for statement in statements for name in list_free_names(statement)}
        libraries = {origin for name in used_names for origin in self._list_libraries(scope, name[0])}
        self.definitions.add(ascii((describe_syntax(statements), sorted(libraries))))
        for name in used_names:
            self._follow(scope, name)

    def _list_libraries(self, scope: _Scope, variable: str) -> list[tuple[str, str, str]]:
        """Return what a variable stands for, as in ``from math import floor as to_integer``."""
        imports = _list_imports(self._open_module(scope.namespace), variable)
        return [(variable, module, name) for module, name in imports if not self._is_own(module)]

    def _follow_into(self, module: ModuleType | None, name: DottedName) -> None:
        """Follow a name in another module, if that belongs to the application.

        An empty name means that any of its variables may be used, as by ``getattr(rules, kind)``.
        """
        if module is None or not self._is_own(module.__name__):
            return
        scope = self._open_module(vars(module))
        for used_name in [name] if name else [(variable,) for variable in scope.writers]:
            self._follow(scope, used_name)

    def _open_module(self, namespace: Mapping[str, Any]) -> _Scope:
        if id(namespace) not in self._modules:
            source = "".join(linecache.getlines(namespace.get("__file__") or "", dict(namespace)))
            self._modules[id(namespace)] = _Scope(_parse(source), namespace)
        return self._modules[id(namespace)]

    def _open_enclosing_scope(self, function: FunctionType) -> _Scope:
        scope = self._open_module(function.__globals__)
        line = function.__code__.co_firstlineno
        nodes = [node for statement in scope.statements for node in ast.walk(statement)]
        for node in nodes:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.lineno < line <= (
                node.end_lineno or 0
            ):
                scope = _Scope(node.body, scope.namespace, scope)
        return scope


def _list_imports(scope: _Scope, variable: str) -> Iterator[tuple[str, str]]:
    """Yield the module and the original name of each ``from … import …`` that may bind a variable."""
    for node in scope.imports:
        module = "." * node.level + (node.module or "")
        with suppress(ImportError):  # a relative import that the module only tries
            module = resolve_name(module, scope.namespace.get("__package__"))
        for alias in node.names:
            if (alias.asname or alias.name) == variable:
                yield module, alias.name
            elif alias.name == "*":
                yield module, variable


def _is_plain(value: Any) -> bool:
    """Return whether the description of a value has all that decides its behaviour."""
    if type(value) in (list, tuple, set, frozenset):
        return all(map(_is_plain, value))
    if isinstance(value, FunctionType):
        return not vars(value) and value.__closure__ is None
    return type(value) in _PLAIN_TYPES


def _has_plain_defaults(function: FunctionType) -> bool:
    return _is_plain([function.__defaults__, *(function.__kwdefaults__ or {}).values()])


def _read_closure(function: FunctionType) -> dict[str, Any]:
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it is not assigned yet
            values[name] = cell.cell_contents
    return values


@lru_cache(maxsize=32)
def _parse(source: str) -> list[ast.stmt]:
    """Return the statements that run when a module is imported."""
    try:
        module = _WithoutDocumentation().visit(ast.parse(source))
    except SyntaxError:  # the file is being edited
        return []
    return [statement for statement in module.body if not _is_main_block(statement)]


def _is_main_block(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and ast.unparse(statement.test) == "__name__ == '__main__'"


class _WithoutDocumentation(ast.NodeTransformer):
    """Removes docstrings and annotations."""

    def visit(self, node: ast.AST) -> Any:
        if isinstance(node, ast.Pass) or (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            return None
        for field in {"annotation", "returns"}.intersection(node._fields):
            setattr(node, field, None)
        return self.generic_visit(node)
