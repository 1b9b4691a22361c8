"""Compile the methods of aggregates, which are plain Python, into the kernels that run over the tape.

A kernel is a template whose global names stand for methods. Each class gets its own copy, which is named by a digest of
the methods and of all that they use. So numba's cache keeps the copies apart, and never has one of changed code.
"""

import dis
import hashlib
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
from numba.core.errors import NumbaError

from fluvial.base.compiling import allocating_method, inlined_method, kernel
from fluvial.errors import PipelineError
from fluvial.pipelines.aggregates import base
from fluvial.pipelines.engine import regions

_REPLACED: Mapping[Any, Any] = {base.entry_of: regions.entry_of}
# numba has its own implementations of the functions of these packages.
_LIBRARIES = frozenset({"numba", "numpy", "random"})
_LOCATION = re.compile(r'File "([^"]+)", line (\d+)')


class MethodKernel:
    """A template with the methods of one class. It is compiled, or loaded from the cache, at its first call."""

    def __init__(self, template: FunctionType, methods: Mapping[str, FunctionType], is_sketch: bool) -> None:
        self._functions = _functions_used_by(list(methods.values()))
        described = [(name, self._functions.index(method)) for name, method in methods.items()]
        described += [_describe(function, self._functions) for function in self._functions]
        self._digest = hashlib.sha256(ascii(described).encode()).hexdigest()[:16]
        # Sketches get arrays, whose reference counting would take most of the time; other methods may allocate.
        self._decorator = inlined_method if is_sketch else allocating_method
        self._compiled: dict[FunctionType, Any] = dict(_REPLACED)
        namespace = template.__globals__ | {name: self._compile(method) for name, method in methods.items()}
        self._kernel = kernel(self._copy(template, namespace, None))

    def run(self, aggregate: str, *arguments: Any) -> Any:
        """Call the kernel; ``aggregate`` is for messages.

        Raises:
            PipelineError: a method cannot be compiled, or has raised an exception.
        """
        try:
            return self._kernel(*arguments)
        except Exception as error:
            if self._kernel.signatures and not isinstance(error, NumbaError):
                raise PipelineError(
                    f"{aggregate} failed: {type(error).__name__}: {error}",
                    hint=f"correct it in {self._functions[0].__code__.co_filename}; no event is skipped meanwhile",
                ) from error
            raise PipelineError(
                f"{aggregate} cannot be compiled: {self._location(error)}: {_reason(error)}",
                hint="use only numbers, math and the declared state (docs/reference/pipelines.md)",
            ) from error

    def _compile(self, function: FunctionType) -> Any:
        """Return a compiled copy of a function, in which the plain functions that it calls are compiled too."""
        if function not in self._compiled:
            # numba imports the module of this name when it loads the cache, and a declaration file has none.
            namespace = function.__globals__ | {"__name__": __name__}
            cells = tuple(CellType(cell.cell_contents) for cell in function.__closure__ or ())
            copy = self._copy(function, namespace, cells)
            self._compiled[function] = self._decorator(copy)
            for name in _names(function.__code__):
                used: Any = namespace.get(name)
                if _is_plain_function(used):
                    namespace[name] = self._compile(used)
            for cell in cells:
                if _is_plain_function(cell.cell_contents):
                    cell.cell_contents = self._compile(cell.cell_contents)
        return self._compiled[function]

    def _copy(self, function: FunctionType, namespace: dict[str, Any], cells: tuple[CellType, ...] | None) -> Any:
        copy = FunctionType(function.__code__, namespace, function.__name__, function.__defaults__, cells)
        copy.__qualname__ = f"{function.__name__}_{self._digest}"
        return copy

    def _location(self, error: Exception) -> str:
        """Return the innermost line of the methods that an error mentions; otherwise the beginning of the first one."""
        files = {
            Path(function.__code__.co_filename).name: function.__code__.co_filename for function in self._functions
        }
        for path, line in _LOCATION.findall(str(error)):
            if Path(path).name in files:
                return f"{files[Path(path).name]}:{line}"
        for function in self._functions if isinstance(error, KeyError) else ():
            for instruction in dis.get_instructions(function):
                if instruction.opname.endswith("_ATTR") and instruction.argval in error.args and instruction.positions:
                    return f"{function.__code__.co_filename}:{instruction.positions.lineno}"
        code = self._functions[0].__code__
        return f"{code.co_filename}:{code.co_firstlineno}"


@cache
def method_kernel(template: Any, is_sketch: bool, **methods: Any) -> MethodKernel:
    """Return the kernel of a template in which the given names stand for methods."""
    return MethodKernel(template, methods, is_sketch)


def names_used_by(*methods: Any) -> set[str]:
    """Return all attributes and global names in some methods and in the functions that they call."""
    return {name for function in _functions_used_by(list(methods)) for name in _names(function.__code__)}


def template_name(*arguments: Any) -> Any:
    """Stand for a method in a template, until `method_kernel` replaces it."""
    raise TypeError("a template cannot be called")


def _reason(error: Exception) -> str:
    if isinstance(error, KeyError):  # numba's error for an assignment to a field that a record does not have
        return f"Unknown attribute {error}"
    lines = (line.strip() for line in re.sub(r"\x1b\[[0-9;]*m", "", str(error)).splitlines())
    reason = next((line for line in lines if line and not line.startswith("Failed in")), type(error).__name__)
    return re.sub(r" of type Record\(.*", "", reason)


def _is_plain_function(value: Any) -> bool:
    return isinstance(value, FunctionType) and (value.__module__ or "").partition(".")[0] not in _LIBRARIES


def _names(code: CodeType) -> list[str]:
    inner = [name for constant in code.co_consts if isinstance(constant, CodeType) for name in _names(constant)]
    return [*code.co_names, *inner]


def _values_used_by(function: FunctionType) -> Iterator[Any]:
    """Yield the defaults, free variables and globals of a function, and the attributes that it may read from modules."""
    names = _names(function.__code__)
    values = [*(function.__defaults__ or ()), *(cell.cell_contents for cell in function.__closure__ or ())]
    values += [function.__globals__[name] for name in names if name in function.__globals__]
    modules: list[ModuleType] = []
    for value in values:
        if not isinstance(value, ModuleType):
            yield getattr(value, "py_func", value)
        elif value not in modules and value.__name__.partition(".")[0] not in _LIBRARIES:
            modules.append(value)
            values += [vars(value)[name] for name in names if name in vars(value)]


def _functions_used_by(functions: list[FunctionType]) -> list[FunctionType]:
    for function in functions:
        for value in _values_used_by(function):
            if _is_plain_function(value) and value not in functions:
                functions.append(value)
    return functions


def _describe(value: Any, functions: list[FunctionType]) -> Any:
    """Return what numba would compile into a kernel, as plain values."""
    describe: Callable[[Any], Any] = lambda part: _describe(part, functions)  # noqa: E731
    if isinstance(value, FunctionType) and value in functions:
        used = [functions.index(v) if _is_plain_function(v) else describe(v) for v in _values_used_by(value)]
        return describe(value.__code__), used
    if isinstance(value, CodeType):
        return value.co_code, value.co_names, value.co_argcount, [describe(constant) for constant in value.co_consts]
    if isinstance(value, np.ndarray):
        return str(value.dtype), value.shape, value.tobytes()
    if isinstance(value, tuple):
        return getattr(value, "_fields", ()), [describe(item) for item in value]
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))
