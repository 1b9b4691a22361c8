"""The base class of aggregates, whether they are built in or written by users (docs/pipelines.md)."""

import dataclasses
import inspect
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from numbers import Number
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from fluvial.base.formats.parsing.arguments import CheckedArguments, require_type
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.pipelines.functions import require_function


class FieldValue:
    """A type of inputs, state and results: a value of the field, number or text, that is only stored and returned."""


_STATE_TYPES = (float, int, str, FieldValue)
_NUMERIC_ANNOTATIONS = (float, int, timedelta, "float", "int", "timedelta")
_GUIDE = "see docs/reference/pipelines.md#write-your-own"


@dataclass(frozen=True)
class Aggregate(metaclass=CheckedArguments):
    """One column of a pipeline's rows, computed from the events of a window in the order of their times.

    A subclass declares ``state`` and defines ``add`` and ``result``:

    - ``start(self, state)`` sets the fields that do not start at 0.
    - ``add(self, state, time, value, ...)`` gets the event time in epoch ms and one value per input. Events in which an
      input is null are skipped. ``state.count`` is the number of added events, including this one.
    - ``result(self, state)`` returns the column's value, or None.
    - ``merge(self, state, other)`` is optional: it adds the state of a smaller window, in a rollup over a column of the
      same class. ``state.count`` already includes ``other.count``.

    In ``add``, ``merge`` and ``result``, ``self`` has only the numeric attributes: durations in milliseconds, and None
    as infinity.

    Attributes:
        field: the field that it reads.
        where: returns which events count for this aggregate.
        inputs: the attributes that name fields, and the type in which ``add`` gets each.
        state: the names and types of what is kept for each window.
        result_type: float, int, bool, str or `FieldValue`.
        is_null_if_empty: whether the column is null, without a call of ``result``, if no event was added.
        is_nullable: whether the column can be null at all.
    """

    field: str
    _: KW_ONLY
    where: Callable[[Any], Any] | None = None

    inputs: ClassVar[Mapping[str, type]] = {"field": float}
    state: ClassVar[Mapping[str, type]] = {}
    result_type: ClassVar[type] = float
    is_null_if_empty: ClassVar[bool] = True
    is_nullable: ClassVar[bool] = True

    if TYPE_CHECKING:  # their arguments depend on the subclass

        def add(self, *arguments: Any, **named: Any) -> None: ...
        def merge(self, *arguments: Any, **named: Any) -> None: ...
        def result(self, *arguments: Any, **named: Any) -> Any: ...

    def start(self, state: Any) -> None:
        """Set the fields of a new state that do not start at 0."""

    def __post_init__(self) -> None:
        """Check the class and the arguments.

        Raises:
            PipelineError: one of them is invalid.
        """
        if not self.is_built_in:
            self._check_class()
            self._check_methods()
        require_type(self, tuple(self.inputs), str, "give the name of a field")
        require_function(self, "where")

    def _refuse_operator(self, other: object) -> NoReturn:
        self.refuse(
            "aggregates cannot be combined or compared with operators",
            hint="give each a column, and calculate with these in a view that reads the pipeline",
        )

    __add__ = __sub__ = __mul__ = __truediv__ = __floordiv__ = _refuse_operator
    __radd__ = __rsub__ = __rmul__ = __rtruediv__ = __rfloordiv__ = _refuse_operator
    __lt__ = __le__ = __gt__ = __ge__ = _refuse_operator

    @property
    def is_built_in(self) -> bool:
        """Whether its class is one of fluvial's, which are SQL and have no methods to call."""
        return type(self).__module__ == f"{__name__}s"

    def refuse(self, problem: str, hint: str = "correct its declaration") -> NoReturn:
        """Raise a `PipelineError` about this aggregate."""
        raise PipelineError(f"{type(self).__name__}: {problem}", hint=hint)

    def list_input_fields(self) -> list[tuple[str, type]]:
        """Return the fields that it reads, each with the type of its input."""
        return [(getattr(self, attribute), kind) for attribute, kind in self.inputs.items()]

    def list_parts(self) -> tuple[Aggregate, ...]:
        """Return itself, and the aggregates that it contains."""
        return (self,)

    def _check_class(self) -> None:
        known = {declared.name for declared in dataclasses.fields(self)}
        for name, annotation in inspect.get_annotations(type(self)).items():
            if name not in known and name not in dir(Aggregate) and "ClassVar" not in str(annotation) and name != "_":
                self.refuse(f"{name} is not an argument", hint="decorate the class with @dataclass(frozen=True)")
        numbers = tuple(one.name for one in dataclasses.fields(self) if one.type in _NUMERIC_ANNOTATIONS)
        require_type(self, numbers, Number | timedelta | None, "give a number, or a timedelta for a duration")
        require_type(self, ("inputs",), Mapping, 'map arguments to types, such as {"field": float}')
        require_type(self, ("state",), Mapping, 'map names to types, such as {"total": float}')
        for name, kind in self.inputs.items():
            if name not in known or kind not in _STATE_TYPES:
                self.refuse(f"input {name} must be an argument, of type float, int, str or FieldValue", _GUIDE)
        for name, kind in self.state.items():
            if name == "count":
                self.refuse("state.count is kept automatically", hint="remove it from state")
            if kind not in _STATE_TYPES or not str(name).isidentifier():
                self.refuse(f"state field {name!r} needs a name and the type float, int, str or FieldValue", _GUIDE)
        if self.result_type not in (*_STATE_TYPES, bool):
            self.refuse("result_type must be float, int, bool, str or FieldValue", _GUIDE)
        if self.result_type is FieldValue and self.inputs.get("field") is not FieldValue:
            self.refuse('the type FieldValue needs inputs = {"field": FieldValue}', _GUIDE)

    def _check_methods(self) -> None:
        for method in ("add", "result"):
            if not callable(getattr(self, method, None)):
                self.refuse(f"the method {method} is missing", f"derive from Aggregate, and {_GUIDE}")
        arguments = ["state", "time", *self.inputs]
        if len(inspect.signature(self.add).parameters) != len(arguments):
            self.refuse("add has the wrong number of arguments", hint=f"define add(self, {', '.join(arguments)})")
