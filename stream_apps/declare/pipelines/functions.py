"""The Python functions in pipelines: filters and computed fields, which get whole columns of events as numpy arrays."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from types import FunctionType
from typing import TYPE_CHECKING, Any, Literal, Protocol

from fluvial.base.formats.parsing.arguments import CheckedArguments, invalid_argument, require_type
from fluvial.errors import PipelineError

if TYPE_CHECKING:
    from numpy.typing import NDArray

_FIELD_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_FUNCTION_HINT = 'give a function, such as lambda events: events["value"] > 0'


class Events(Protocol):
    """The events that a function of a pipeline gets: one numpy array per field, one item per event.

    Strings are arrays of type ``U``, doubles float64, all other numbers, times and booleans int64. Where a field that the
    function reads is null, its result is null, whatever it returns there.
    """

    def __len__(self) -> int:
        """Return how many events there are."""
        ...

    def __getitem__(self, name: str) -> "NDArray[Any]":
        """Return a field."""
        ...

    def get(self, name: str, default: Any) -> "NDArray[Any]":
        """Return a field with ``default`` in place of nulls."""
        ...

    def is_null(self, name: str) -> "NDArray[Any]":
        """Return where a field is null."""
        ...


EventFunction = Callable[[Events], Any]


@dataclass(frozen=True, slots=True)
class Computed(metaclass=CheckedArguments):
    """A field that a function computes from the event's fields, and from those computed before it.

    ``type`` is its Avro type. The function returns one value per event, which depends on that event only.
    """

    name: str
    type: Literal["string", "long", "double", "boolean"]
    function: EventFunction

    def __post_init__(self) -> None:
        """Check the declaration.

        Raises:
            PipelineError: it is invalid.
        """
        check_field_name(self.name, "Computed")
        if self.type not in ("string", "long", "double", "boolean"):
            raise invalid_argument(self, "type", 'use "string", "long", "double" or "boolean"')
        require_type(self, ("function",), FunctionType, _FUNCTION_HINT)


def check_field_name(name: object, what: str) -> None:
    """Raise a `PipelineError` for an invalid name. Double underscores are reserved for the columns of the generated SQL."""
    if not isinstance(name, str) or not _FIELD_NAME.fullmatch(name) or "__" in name:
        raise PipelineError(
            f"{what}: {name!r} is no name for a field", hint="use letters, digits and single underscores"
        )


def require_function(declared: object, name: str) -> None:
    """Raise a `PipelineError` unless an attribute is None or a plain function, whose source can be read to detect changes."""
    require_type(declared, (name,), FunctionType | None, _FUNCTION_HINT)
