"""Describes a Python function as nested plain values: its syntax tree, and the values of the variables that it uses.

A digest of this description tells whether a user's function has changed, so that its views must be rebuilt. A description does
not depend on the version of Python. Comments, layout and the function's own name do not count.

Digests are stored, so the form of descriptions must never change. They do not show everything about classes, dicts and other
objects; `used_definitions` adds the source of these.
"""

import ast
import dataclasses
import linecache
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import partial
from numbers import Number
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any
from uuid import UUID

import numpy as np

from fluvial.errors import PipelineError

# Fields of syntax trees that change nothing.
_SILENT = frozenset({"annotation", "kind", "type_comment"})
# Objects of these types are described by their `str`.
_PRINTABLE = (date, time, timedelta, tzinfo, Number, PurePath, UUID, range, slice, bytearray)

_Place = tuple[int, int]


class FunctionDescriber:
    """Describes a function and what it uses as nested plain values. ``functions`` are all that it has described."""

    def __init__(self) -> None:
        self.functions: list[FunctionType] = []
        # The functions and objects that are being described, which may refer to themselves.
        self._path: list[int] = []

    def describe(self, function: Any) -> Any:
        """Return a function's argument names, its syntax tree, the values of the outer variables that it uses, and its defaults.

        Raises:
            PipelineError: its source cannot be read.
        """
        if not isinstance(function, FunctionType):
            raise PipelineError(f"{function!r} is not a function with a source", hint="wrap it: lambda events: …")
        code = function.__code__
        module = function.__module__
        if id(code) in self._path:
            return "recursion"
        node = find_syntax(function)
        self.functions.append(function)
        body = node.body if isinstance(node.body, list) else [node.body]
        if isinstance(node, ast.FunctionDef) and ast.get_docstring(node, clean=False) is not None:
            body = body[1:]
        decorators = self._list_decorators(node)
        used = {n.id for part in (*body, *decorators) for n in ast.walk(part) if isinstance(n, ast.Name)}
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        self._path.append(id(code))
        values = []
        for name in sorted(used - set(code.co_varnames)):
            if name in cells:
                values.append((name, self._describe_value(cells[name].cell_contents, module)))
            elif name in function.__globals__:
                used_values = self._list_used_values(name, function.__globals__[name], [*decorators, *body])
                values += [(label, self._describe_value(value, module)) for label, value in used_values]
        defaults = self._describe_all((function.__defaults__, function.__kwdefaults__), module)
        self._path.pop()
        arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        return arguments, describe_syntax([*decorators, *body]), values, defaults

    def _describe_all(self, values: Iterable[Any], module: str) -> list[Any]:
        return [self._describe_value(value, module) for value in values]

    def _describe_value(self, value: Any, module: str) -> Any:
        """Return plain values as they are, and functions of the same module by what they do."""
        if value is None or isinstance(value, str | bytes | int | float | complex):
            return value
        if isinstance(value, dict):
            keys = self._describe_all(value, module)
            items = self._describe_all(value.values(), module)
            return sorted(zip(keys, items, strict=True), key=ascii)
        if isinstance(value, set | frozenset):
            return sorted(self._describe_all(value, module), key=ascii)
        if isinstance(value, list | tuple):
            return self._describe_all(value, module)
        if isinstance(value, np.ndarray | np.generic):
            return value.dtype.str, self._describe_all([value.tolist()], module)
        if isinstance(value, re.Pattern):
            return value.pattern, value.flags
        if isinstance(value, ModuleType):
            return value.__name__
        if isinstance(value, FunctionType) and value.__module__ == module:
            return self.describe(value)
        return self._describe_object(value, module)

    def _describe_object(self, value: Any, module: str) -> Any:
        """Describe an object by its content, or only by the name of its class if it belongs to a library.

        The content of a library's own objects, such as a logger, differs between processes.
        """
        if isinstance(value, _PRINTABLE):
            return type(value).__name__, str(value)
        if id(value) in self._path:
            return "recursion"
        content = _content_of(value, module)
        if content is None:
            return self._name_object(value)
        self._path.append(id(value))
        description = "object", self._describe_value(content, module)
        self._path.pop()
        return description

    def _name_object(self, value: Any) -> str:
        """Return the full name of a class or function, or of another object's class."""
        named = value if hasattr(value, "__qualname__") else type(value)
        return f"{getattr(named, '__module__', '')}.{named.__qualname__}"

    def _list_decorators(self, node: ast.Lambda | ast.FunctionDef) -> list[ast.expr]:
        return node.decorator_list if isinstance(node, ast.FunctionDef) else []

    def _list_used_values(self, name: str, value: Any, code: list[ast.AST]) -> list[tuple[str, Any]]:
        """Return the labelled values that describe a global variable which ``code`` uses.

        Subclasses can follow its attributes.
        """
        del code
        return [(name, value)]


def _content_of(value: Any, module: str) -> Any:
    """Return what decides an object's behaviour; None if that is unknown."""
    if isinstance(value, Enum):
        return value.name, value.value
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if isinstance(value, MethodType):
        return value.__func__, value.__self__
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, property):
        return [value.fget]
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, deque):
        return list(value)
    if isinstance(value, type):
        return _class_attributes(value, module) if value.__module__ == module else None
    if hasattr(value, "__wrapped__"):
        return [value.__wrapped__]
    if dataclasses.is_dataclass(value):
        return type(value), {f.name: getattr(value, f.name) for f in dataclasses.fields(value)}
    if isinstance(value, SimpleNamespace) or type(value).__module__ == module:
        slots = {name: getattr(value, name, None) for name in getattr(value, "__slots__", ())}
        return type(value), {**slots, **getattr(value, "__dict__", {})}
    return None


def _class_attributes(kind: type, module: str) -> Any:
    """Return the constants and methods that the module has written into a class, but nothing that Python generates."""
    if issubclass(kind, Enum):
        return {member.name: member.value for member in kind}
    return {
        name: attribute
        for base in reversed(kind.__mro__)
        if base.__module__ == module
        for name, attribute in vars(base).items()
        if name == "__call__" or not name.startswith(("__", "_abc_"))
    }


def describe_syntax(node: Any) -> Any:
    """Return a syntax tree as nested tuples, without empty fields: newer versions of Python have more of these."""
    if isinstance(node, list):
        return tuple(describe_syntax(item) for item in node)
    if not isinstance(node, ast.AST):
        return node
    if isinstance(node, ast.JoinedStr):  # Python 3.12 ends some with an empty string
        return "JoinedStr", *(
            describe_syntax(v) for v in node.values if not (isinstance(v, ast.Constant) and v.value == "")
        )
    parts = ((name, part) for name, part in ast.iter_fields(node) if name not in _SILENT)
    return type(node).__name__, *(
        (name, describe_syntax(part)) for name, part in parts if part is not None and part != []
    )


def find_syntax(function: FunctionType) -> ast.Lambda | ast.FunctionDef:
    """Return a function's node in the syntax tree of its file.

    Raises:
        PipelineError: there is no such file, or it has changed.
    """
    code = function.__code__
    source = "".join(linecache.getlines(code.co_filename, function.__globals__))
    try:
        nodes = [n for n in ast.walk(ast.parse(source)) if isinstance(n, ast.Lambda | ast.FunctionDef)]
    except SyntaxError:
        nodes = []
    candidates = [n for n in nodes if _first_line(n) == code.co_firstlineno]
    if len(candidates) > 1:
        places = list(_places(code))
        candidates = [
            n for n in candidates if places and _begin(n) <= min(places)[0] and max(p[1] for p in places) <= _end(n)
        ]
    if not candidates:
        raise PipelineError(
            f"the source of {function.__qualname__} cannot be read in {code.co_filename}:{code.co_firstlineno}",
            hint="define functions in a file, each on a line of its own",
        )
    return max(candidates, key=_begin)  # the innermost


def _first_line(node: ast.Lambda | ast.FunctionDef) -> int:
    decorators = node.decorator_list if isinstance(node, ast.FunctionDef) else []
    return min([node.lineno, *(d.lineno for d in decorators)])


def _begin(node: ast.Lambda | ast.FunctionDef) -> _Place:
    first = node.body[0] if isinstance(node.body, list) else node.body
    return first.lineno, first.col_offset


def _end(node: ast.Lambda | ast.FunctionDef) -> _Place:
    last = node.body[-1] if isinstance(node.body, list) else node.body
    return last.end_lineno or 0, last.end_col_offset or 0


def _places(code: CodeType) -> Iterator[tuple[_Place, _Place]]:
    """Yield where the instructions of a function come from; the one that every function begins with has no width."""
    for line, end_line, column, end_column in code.co_positions():
        if line is not None and end_line is not None and column is not None and end_column is not None:
            begin = (line, column)
            end = (end_line, end_column)
            if begin < end:
                yield begin, end
