"""Computes the digest of a Python function that SQL calls. Stored plans contain it, so its form must never change.

It covers the function's code and the constants and helpers that it uses, also in other modules of the same application.
Libraries count only by name: their files differ between machines, and a function's ``version`` stands for them.

A changed digest makes `fluvial apply` rebuild the views that call the function. It gets a suffix if the function uses classes,
dicts or other objects whose definitions must be covered too.
"""

import ast
import hashlib
import sys
import sysconfig
from collections.abc import Callable
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from fluvial.stream_apps.declare.digest_suffixes import add_suffix
from fluvial.stream_apps.declare.function_descriptions import FunctionDescriber
from fluvial.stream_apps.declare.used_definitions import describe_definitions


def digest_function(implementation: Callable[..., Any], source: FunctionType, signature: str, version: str) -> str:
    """Return 16 hexadecimal digits, perhaps with a suffix. ``implementation`` is ``source`` with any other decorators.

    Raises:
        PipelineError: a source cannot be read.
    """
    describer = _ApplicationDescriber(source)
    description = describer.describe_decorated(implementation)
    digest = hashlib.sha256(ascii((description, signature, version)).encode()).hexdigest()[:16]
    return add_suffix(digest, describe_definitions(describer.functions, describer.is_own))


class _ApplicationDescriber(FunctionDescriber):
    """Follows the code of one application: the function's own file or package, and the files beside it.

    The base class `FunctionDescriber` only follows the functions and classes of one module. The methods here extend that to all
    modules for which `is_own` is true.
    """

    def __init__(self, source: FunctionType) -> None:
        super().__init__()
        self._source = source
        self._package = source.__globals__.get("__package__") or ""
        self._folder = Path(source.__code__.co_filename).resolve().parent

    def describe_decorated(self, implementation: Callable[..., Any]) -> Any:
        return self.describe(self._source), self._describe_value(implementation, self._source.__module__)

    def _list_decorators(self, node: ast.Lambda | ast.FunctionDef) -> list[ast.expr]:
        """Return the decorators except ``@fluvial.function``.

        It must not matter how that one is imported, or where its version is defined.
        """
        decorators = super()._list_decorators(node)
        names = (ast.unparse(one.func if isinstance(one, ast.Call) else one) for one in decorators)
        return [one for one, name in zip(decorators, names, strict=True) if name.rpartition(".")[2] != "function"]

    def _list_used_values(self, name: str, value: Any, code: list[ast.AST]) -> list[tuple[str, Any]]:
        """Return the values that describe a variable.

        For a module of the application, these are the attributes that ``code`` names.
        """
        if not isinstance(value, ModuleType) or not self.is_own(value.__name__):
            return [(name, value)]
        parts = (part for statement in code for part in ast.walk(statement))
        attributes = {
            part.attr for part in parts if isinstance(part, ast.Attribute) and ast.unparse(part.value) == name
        }
        return [
            used
            for attribute in sorted(attributes & vars(value).keys())
            for used in self._list_used_values(f"{name}.{attribute}", vars(value)[attribute], code)
        ]

    def _describe_value(self, value: Any, module: str) -> Any:
        owner = value if isinstance(value, type | FunctionType) else type(value)
        if isinstance(value, FunctionType) and hasattr(value, "__wrapped__"):
            # A wrapper has taken the module of what it wraps, but its own code may be a library's.
            is_own = self.is_own(value.__globals__.get("__name__", ""))
            return self.describe(value) if is_own else self._describe_value(value.__wrapped__, module)
        if hasattr(owner, "stored_name"):  # another function of SQL
            return value.version, self._describe_value(value.implementation, module)
        return super()._describe_value(value, owner.__module__ if self.is_own(owner.__module__) else module)

    def is_own(self, module: str | None) -> bool:
        """Return whether a module belongs to the application, and not to fluvial or a library."""
        if module == self._source.__module__:
            return True
        top_name = (module or "").partition(".")[0]
        if top_name in ("", "fluvial") or top_name == self._package.partition(".")[0]:
            return top_name not in ("", "fluvial")
        file = getattr(sys.modules.get(top_name), "__file__", None)
        if file is None or str(self._folder) in sysconfig.get_paths().values():
            return False
        path = Path(file).resolve()
        return (path.parent if path.stem == "__init__" else path).parent == self._folder
