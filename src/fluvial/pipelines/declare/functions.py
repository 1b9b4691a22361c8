"""Declarations of filters and computed fields: functions of whole columns."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Protocol

from fluvial.base.formats.parsing.arguments import CheckedArguments
from fluvial.errors import PipelineError

if TYPE_CHECKING:
    from numpy.typing import NDArray

FIELD_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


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
        hint = "correct its declaration"
        if not isinstance(self.name, str) or not FIELD_NAME.fullmatch(self.name):
            raise PipelineError(f"{self.name!r} is no name for a field", hint=hint)
        if self.type not in ("string", "long", "double", "boolean"):
            raise PipelineError(
                f"computed field {self.name} has type {self.type!r}; known are string, long, double and boolean",
                hint=hint,
            )
        if not callable(self.function):
            raise PipelineError(f"computed field {self.name}: {self.function!r} is not a function", hint=hint)
