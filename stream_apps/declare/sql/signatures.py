"""Reads the SQL types of a Python function from its annotations, so that ``@fluvial.function`` can declare it to DuckDB."""

import inspect
import sys
import typing
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import FunctionType, NoneType, UnionType
from typing import Annotated, Any, NoReturn, get_args, get_origin

from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.declare.sql.definitions import Location

_SQL_TYPES: dict[Any, str] = {
    bool: "BOOLEAN",
    int: "BIGINT",
    float: "DOUBLE",
    str: "VARCHAR",
    bytes: "BLOB",
    date: "DATE",
    time: "TIME",
    datetime: "TIMESTAMPTZ",
    timedelta: "INTERVAL",
}
_TYPE_HINT = (
    f"use {', '.join(kind.__name__ for kind in _SQL_TYPES)}, or a list[…], dict[…, …] or TypedDict of these; "
    'or name the SQL type, as in Annotated[Decimal, "DECIMAL(12,2)"] or Annotated[pa.Array, "DOUBLE"]'
)


@dataclass(frozen=True, slots=True)
class ValueType:
    """The type of a parameter or result.

    Attributes:
        sql: as the user has written it, or as it follows from the class.
        python: the class of a value; None for an Arrow array of such values.
        is_optional: whether the annotation includes None.
    """

    sql: str
    python: type | None
    is_optional: bool = False

    def __str__(self) -> str:
        if self.python is None:
            return f"array of {self.sql}"
        return f"{self.sql} or NULL" if self.is_optional else self.sql


@dataclass(frozen=True, slots=True)
class Signature:
    """The types of a function. Its text is part of the function's digest."""

    parameters: tuple[ValueType, ...]
    result: ValueType

    def __str__(self) -> str:
        return f"({', '.join(map(str, self.parameters))}) -> {self.result}"

    @property
    def takes_arrays(self) -> bool:
        """Whether the function is called with batches of rows."""
        return self.result.python is None


def read_signature(function: FunctionType, location: Location) -> Signature:
    """Return the types of a function.

    Raises:
        PipelineError: SQL cannot call it.
    """

    def refuse(problem: str, hint: str) -> NoReturn:
        location.refuse(f"function {function.__name__} {problem}", hint)

    def read_type(name: str, what: str) -> ValueType:
        if name not in annotations:
            refuse(f"has no annotation for {what}", _TYPE_HINT)
        try:
            return _read_annotation(annotations[name])
        except TypeError, NameError, RecursionError:
            refuse(f"has no SQL type for {what}, which is {inspect.formatannotation(annotations[name])}", _TYPE_HINT)

    if function.__code__.co_flags & (inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        refuse("is asynchronous or a generator", "return the value; for several rows, return a list and unnest it")
    try:
        annotations = typing.get_type_hints(function, include_extras=True)
    except (NameError, AttributeError, TypeError, SyntaxError) as error:
        refuse(f"has an annotation that cannot be evaluated: {error}", "define or import the type before the function")
    parameters = inspect.signature(function).parameters.values()
    if not parameters:
        refuse("has no parameters", "write a constant into the SQL; the result must follow from the arguments")
    for parameter in parameters:
        if parameter.kind > parameter.POSITIONAL_OR_KEYWORD or parameter.default is not parameter.empty:
            hint = "SQL passes a fixed number of arguments by position; CREATE MACRO can supply defaults"
            refuse(f"has the parameter {parameter.replace(annotation=parameter.empty)}", hint)
    signature = Signature(
        tuple(read_type(parameter.name, parameter.name) for parameter in parameters), read_type("return", "its result")
    )
    if any((parameter.python is None) != signature.takes_arrays for parameter in signature.parameters):
        refuse("mixes Arrow arrays and single values", "annotate all parameters and the result as arrays, or none")
    if not signature.takes_arrays:
        # Python's integers have no limit, so a function accepts integers of any size, such as sums.
        widened = (
            ValueType("HUGEINT", int, one.is_optional) if one.sql == "BIGINT" else one for one in signature.parameters
        )
        return Signature(tuple(widened), signature.result)
    return signature


def _read_annotation(annotation: Any) -> ValueType:
    """Raises a `TypeError` if there is no such type in SQL."""
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin in (typing.Union, UnionType) and len(arguments) == 2 and NoneType in arguments:
        [present] = (_read_annotation(argument) for argument in arguments if argument is not NoneType)
        return ValueType(present.sql, present.python, is_optional=True)
    if origin is Annotated:
        names = [argument for argument in arguments[1:] if isinstance(argument, str)]
        return _name_type(arguments[0], names[0]) if names else _read_annotation(arguments[0])
    if origin is list and len(arguments) == 1:
        return ValueType(f"{_read_annotation(arguments[0]).sql}[]", list)
    if origin is dict and len(arguments) == 2:
        return ValueType(f"MAP({', '.join(_read_annotation(argument).sql for argument in arguments)})", dict)
    if typing.is_typeddict(annotation):
        members = typing.get_type_hints(annotation, include_extras=True).items()
        listed = ", ".join(f"{quote_name(name)} {_read_annotation(member).sql}" for name, member in members)
        return ValueType(f"STRUCT({listed})", dict)
    if annotation not in _SQL_TYPES:
        raise TypeError(annotation)
    return ValueType(_SQL_TYPES[annotation], annotation)


def _name_type(annotation: Any, sql_type: str) -> ValueType:
    """Return the type of ``Annotated[annotation, sql_type]``."""
    alternatives = get_args(annotation) if get_origin(annotation) in (typing.Union, UnionType) else (annotation,)
    classes = [get_origin(one) or one for one in alternatives if one is not NoneType]
    if len(classes) != 1 or not isinstance(kind := classes[0], type):
        raise TypeError(annotation)
    arrow = sys.modules.get("pyarrow")  # an annotation can only be one of its classes if it is imported
    if arrow is not None and issubclass(kind, arrow.Array):
        return ValueType(sql_type, None)
    if typing.is_typeddict(kind):
        kind = dict
    if kind not in (*_SQL_TYPES, Decimal, list, dict):
        raise TypeError(annotation)
    return ValueType(sql_type, kind, is_optional=NoneType in alternatives)
