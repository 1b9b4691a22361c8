"""The reference of the Python API, generated from the signatures and docstrings of what the package exports."""

import ast
import dataclasses
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from typing import Any

import fluvial
from fluvial import errors

from . import NOTE, cell

HEAD = f"""{NOTE}

# Python API

This page lists every public name with its arguments and its purpose. Python's `help()` has the rest, such as the types, the
meaning of each argument and the errors: `help(fluvial.Fluvial.query)`. Import a name from `fluvial`, unless its heading has
another module.

There are guides to the [library](../python.md#run-fluvial-inside-your-program), to [pipelines](../pipelines.md) and to the
[client for devices](../ingest.md#send-from-a-device-that-goes-offline).
"""
# By the module that exports the names. Those of other modules are declarations.
SECTIONS = {
    "fluvial.library": "Library",
    "fluvial.base.query": "Library",
    "": "Declarations",
    "fluvial.stream_apps.declare.pipelines.windows": "Windows",
    "fluvial.stream_apps.declare.pipelines.aggregate": "Aggregates",
    "fluvial.stream_apps.declare.pipelines.aggregates": "Aggregates",
    "fluvial.stream_apps.declare.pipelines.alert_rules": "Alert rules",
    "fluvial.client": "Clients of the gateway",
}
# Their `__all__` is public too.
MODULES = {"fluvial.serving.sql": "SQL without asyncio", "fluvial.testing": "Tests without servers"}
# The public methods of other classes are for the planner.
WITH_METHODS = ("fluvial.library", "fluvial.client", "fluvial.testing", "fluvial.serving.sql")
# The guides rely on this page for their arguments, so it has their whole docstrings. Those of `External` are also options in SQL.
DESCRIBED_IN_FULL = ("External", "Pipeline", "Aggregate", "Client")
TABLES = {"Args": "argument", "Attributes": "attribute", "Raises": "error"}
LINE_WIDTH = 110


def page() -> str:
    """Return the whole page."""
    sections: dict[str, dict[str, Any]] = {title: {} for title in (*SECTIONS.values(), *MODULES.values())}
    for module, names in fluvial._EXPORTS.items():
        sections[SECTIONS.get(module, SECTIONS[""])] |= {name: getattr(fluvial, name) for name in names}
    for module, title in MODULES.items():
        imported = importlib.import_module(module)
        sections[title] |= {f"{module}.{name}": getattr(imported, name) for name in imported.__all__}
    lines = [HEAD]
    for title, exported in sections.items():
        lines += [f"## {title}", ""]
        for name in sorted(exported):
            lines += _entry(name, exported[name])
    lines += ["## Errors", "", "These are in `fluvial.errors`. Each has a `message`, and the next step in `hint`.", ""]
    lines += ["| error | meaning | subclasses |", "|---|---|---|"]
    kinds = [kind for kind in vars(errors).values() if inspect.isclass(kind)]
    main_kinds = [errors.FluvialError, *(kind for kind in kinds if errors.FluvialError in kind.__bases__)]
    for main in main_kinds:
        subclasses = [] if main is errors.FluvialError else [k for k in kinds if k is not main and issubclass(k, main)]
        names = ", ".join(f"`{kind.__name__}`" for kind in subclasses)
        lines.append(f"| `{main.__name__}` | {cell(_summary(main.__doc__))} | {names} |")
    return "\n".join(lines) + "\n"


def _entry(name: str, exported: Any) -> Iterator[str]:
    yield from (f"### {name}", "")
    if not (inspect.isclass(exported) or inspect.isfunction(exported)):
        yield from (f"Another name of `{exported}`.".replace("typing.", "").replace("collections.abc.", ""), "")
        return
    short_name = name.rpartition(".")[2]
    if inspect.isfunction(exported):
        yield from _signature(short_name, _definition(exported))
    elif parameters := _constructor(exported):
        yield from _code(short_name, parameters)
    yield from _docstring(exported.__doc__) if name in DESCRIBED_IN_FULL else (_summary(exported.__doc__), "")
    if inspect.isclass(exported) and exported.__module__.startswith(WITH_METHODS):
        for node in _definition(exported).body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not node.name.startswith("_"):
                yield from (f"#### {short_name}.{node.name}", "")
                yield from _signature(node.name, node)
                yield from (_summary(ast.get_docstring(node)), "")


@cache
def _module_tree(name: str) -> ast.Module:
    return ast.parse(inspect.getsource(importlib.import_module(name)))


def _definition(defined: Any) -> Any:
    """Return the source of a class or function: evaluated annotations would lose their short names."""
    nodes = reversed(_module_tree(defined.__module__).body)  # overloads precede the implementation
    return next(node for node in nodes if getattr(node, "name", "") == defined.__name__)


def _constructor(kind: type) -> list[str]:
    """Return the parameters of a class: those of its ``__init__``, also one for type checkers, or else its fields."""
    for node in ast.walk(_definition(kind)):
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            return _parameters(node)
    if not dataclasses.is_dataclass(kind):
        return []
    types = {
        node.target.id: ast.unparse(node.annotation)
        for base in reversed(kind.__mro__)
        if base.__module__.startswith("fluvial")
        for node in _definition(base).body
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
    }
    fields = [field for field in dataclasses.fields(kind) if field.init]

    def describe(field: dataclasses.Field[Any]) -> str:
        default = "" if field.default is dataclasses.MISSING else _short_repr(field.default)
        return _parameter(
            field.name, types[field.name], default if field.default_factory is dataclasses.MISSING else "..."
        )

    keywords = [describe(field) for field in fields if field.kw_only]
    return [*(describe(field) for field in fields if not field.kw_only), *(["*", *keywords] if keywords else [])]


def _short_repr(value: Any) -> str:
    if inspect.isroutine(value):  # its text has an address
        return "..."
    return f"{type(value).__name__}()" if dataclasses.is_dataclass(value) else repr(value)


def _parameters(function: ast.FunctionDef | ast.AsyncFunctionDef) -> list[str]:
    def describe(argument: ast.arg, default: ast.expr | None) -> str:
        return _parameter(argument.arg, *(ast.unparse(node) if node else "" for node in (argument.annotation, default)))

    declared = function.args
    defaults = [None] * (len(declared.args) - len(declared.defaults)) + declared.defaults
    parameters = [describe(a, d) for a, d in zip(declared.args, defaults, strict=True) if a.arg != "self"]
    if declared.vararg or declared.kwonlyargs:
        parameters.append("*" + (describe(declared.vararg, None) if declared.vararg else ""))
    parameters += [
        describe(a, d) for a, d in zip(declared.kwonlyargs, declared.kw_defaults, strict=True) if a.arg != "parsed"
    ]
    return parameters + ([f"**{describe(declared.kwarg, None)}"] if declared.kwarg else [])


def _parameter(name: str, annotation: str, default: str) -> str:
    """Return a parameter with its default. It has its type only if that lists the allowed values."""
    if annotation.startswith("Literal["):
        return f"{name}: {annotation}" + (f" = {default}" if default else "")
    return f"{name}={default}" if default else name


def _signature(name: str, function: ast.FunctionDef | ast.AsyncFunctionDef) -> list[str]:
    decorators = {ast.unparse(decorator) for decorator in function.decorator_list}
    result = ast.unparse(function.returns) if function.returns else "None"
    if "property" in decorators:
        return [f"`{name}: {result}`", ""]
    if "asynccontextmanager" in decorators:
        return _code(f"async with {name}", _parameters(function))
    prefix = "await " if isinstance(function, ast.AsyncFunctionDef) else ""
    return _code(prefix + name, _parameters(function), "" if result == "None" else f" -> {result}")


def _code(name: str, parameters: list[str], result: str = "") -> list[str]:
    call = f"{name}({', '.join(parameters)}){result}"
    if len(call) <= LINE_WIDTH:
        return [f"`{call}`", ""]
    return ["```text", *textwrap.wrap(call, LINE_WIDTH, subsequent_indent="    ", break_on_hyphens=False), "```", ""]


def _summary(docstring: str | None) -> str:
    """Return the first paragraph of a docstring as Markdown."""
    return next(_docstring(docstring or ""))


def _docstring(text: str) -> Iterator[str]:
    """Yield a docstring as Markdown, with a table for each of its sections."""
    for paragraph in inspect.cleandoc(text).replace("``", "`").split("\n\n"):
        title, _, body = paragraph.partition(":\n")
        if title not in TABLES:
            yield from (f"Returns {body.strip()}" if title == "Returns" else paragraph, "")
            continue
        yield from (f"| {TABLES[title]} | meaning |", "|---|---|")
        for item in re.split(r"\n(?=    \S)", body):
            names, _, meaning = item.strip().partition(": ")
            yield f"| {', '.join(f'`{name}`' for name in names.split(', '))} | {cell(meaning)} |"
        yield ""
