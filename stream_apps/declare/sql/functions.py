"""The decorator ``@fluvial.function``, which lets SQL call a Python function.

Plans call a function by its stored name, ``__python_NAME_DIGEST``. The digest covers its code, so a changed function changes
the plans, and its views are rebuilt. The deployment stores only an outline of each function: its names and types.

@fluvial.function
def anomaly_score(z: float) -> float:
    return math.erf(abs(z) / math.sqrt(2))
"""

import inspect
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial, update_wrapper
from types import FunctionType
from typing import Any, NoReturn, overload

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.digest_suffixes import SUFFIX
from fluvial.stream_apps.declare.sql.definitions import Location, check_name
from fluvial.stream_apps.declare.sql.signatures import Signature, ValueType, read_signature

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_STORED_NAME = re.compile(rf"__python_(\w+?)_([0-9a-f]{{16}}(?:{SUFFIX.pattern})?)\b")


@dataclass(frozen=True, slots=True)
class FunctionOutline:
    """What a plan needs to know of a function: its names, and the SQL types of its parameters and its result."""

    name: str
    stored_name: str
    parameters: tuple[str, ...]
    result: str


class Function[**Parameters, Result]:
    """What `function` returns. Python calls it like the function itself.

    Attributes:
        name: its name in SQL.
        version: stands for what it uses apart from its own code, such as a library or a model.
    """

    def __init__(self, implementation: Callable[Parameters, Result], version: str) -> None:
        source = inspect.unwrap(implementation) if callable(implementation) else implementation
        if not isinstance(source, FunctionType):
            raise PipelineError(
                f"fluvial.function got {implementation!r:.80}, which is no Python function",
                hint='write @fluvial.function or @fluvial.function(version="…") before a def',
            )
        update_wrapper(self, implementation, updated=())
        self.implementation = implementation
        self.name = source.__name__
        self.version = version
        self.location = Location(source.__code__.co_filename, source.__code__.co_firstlineno)
        self._source = source
        if not _NAME.fullmatch(self.name):
            hint = "define it with def, and name it with ASCII letters, digits and underscores"
            self.location.refuse(f"{self.name} cannot be the name of a function in SQL", hint)
        check_name(self.name, self.location)
        if not isinstance(version, str):
            self.location.refuse(f"the version of function {self.name} is {version!r:.80}", "give a text")
        self.signature = read_signature(source, self.location)

    def __call__(self, *arguments: Parameters.args, **named: Parameters.kwargs) -> Result:
        """Call the function, without the conversions of SQL."""
        return self.implementation(*arguments, **named)

    def __repr__(self) -> str:
        return f"<fluvial.function {self.name}{self.signature}>"

    @cached_property
    def stored_name(self) -> str:
        """The name by which plans call it. It has the digest of its code, so a changed function changes these plans.

        Raises:
            PipelineError: its source cannot be read.
        """
        from fluvial.stream_apps.declare.sql.function_digests import digest_function  # loads NumPy

        digest = digest_function(self.implementation, self._source, str(self.signature), self.version)
        return f"__python_{self.name.lower()}_{digest}"

    @property
    def outline(self) -> FunctionOutline:
        """What the deployment stores of it."""
        parameters = tuple(parameter.sql for parameter in self.signature.parameters)
        return FunctionOutline(self.name, self.stored_name, parameters, self.signature.result.sql)


class MissingFunction(Function[..., Any]):
    """Stands in for a deployed function whose code this process lacks. Views that call it can be planned, but must not run."""

    def __init__(self, outline: FunctionOutline) -> None:
        self.name = outline.name
        self.stored_name = outline.stored_name
        self.location = Location()
        self.signature = Signature(
            tuple(ValueType(sql, None) for sql in outline.parameters), ValueType(outline.result, None)
        )
        self.implementation = self._refuse

    @property
    def problem(self) -> str:
        """Why it cannot be called."""
        return f"the Python files of this machine lack the deployed version of function {self.name}"

    def _refuse(self, *_: object) -> NoReturn:
        raise LookupError(self.problem)


@overload
def function[**Parameters, Result](
    implementation: Callable[Parameters, Result],
) -> Function[Parameters, Result]: ...
@overload
def function[**Parameters, Result](
    *, version: str = ""
) -> Callable[[Callable[Parameters, Result]], Function[Parameters, Result]]: ...
def function(implementation: Callable[..., Any] | None = None, *, version: str = "") -> Any:
    """Make a function callable in SQL, as ``@fluvial.function`` or ``@fluvial.function(version="2")``.

    Its result must follow from its arguments, whose annotations give the SQL types. Views that call it are rebuilt when its
    code changes, or its ``version``, which stands for its libraries and models. See docs/python.md.

    Raises:
        PipelineError: SQL cannot call a function with this name or signature.
    """
    return partial(Function, version=version) if implementation is None else Function(implementation, version)


def as_functions(given: object) -> tuple[Function[..., Any], ...]:
    """Return one function or several as a tuple without repetitions.

    This also computes their digests, before a call can change a variable that they use.

    Raises:
        PipelineError: one lacks the decorator, or two different ones have the same name.
    """
    functions: Iterable[Any] = given if isinstance(given, list | tuple) else [given]
    for declared in functions:
        if not isinstance(declared, Function):
            hint = "write @fluvial.function before its def"
            raise PipelineError(f"Declaration: functions contains {declared!r:.80}", hint=hint)
    return tuple(index_functions(functions).values())


def index_functions(functions: Iterable[Function[..., Any]]) -> dict[str, Function[..., Any]]:
    """Return functions by their names in lower case.

    Raises:
        PipelineError: two different ones have the same name.
    """
    by_name: dict[str, Function[..., Any]] = {}
    for declared in functions:
        first = by_name.setdefault(declared.name.lower(), declared)
        if first.stored_name != declared.stored_name:
            problem = f"{declared.name} is also the name of the function at {first.location}"
            declared.location.refuse(problem, "rename one")
    return by_name


def list_functions(namespace: Mapping[str, object]) -> list[Function[..., Any]]:
    """Return the functions among the variables of a module."""
    return [value for value in namespace.values() if isinstance(value, Function)]


def find_stored_names(*texts: str) -> set[str]:
    """Return the stored names of the functions that some SQL of a plan calls."""
    return {match[0] for text in texts for match in _STORED_NAME.finditer(text)}


def read_digest(stored_name: str) -> str:
    """Return the digest in the stored name of a function."""
    return _STORED_NAME.sub(r"\2", stored_name)


def restore_names(text: str) -> str:
    """Return SQL or an error message with the declared names of functions instead of their stored names."""
    return _STORED_NAME.sub(r"\1", text)
