"""The interface of aggregates, for the built-in ones and for those of users (docs/reference/pipelines.md)."""

import dataclasses
import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from numbers import Number
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from fluvial.base.formats.parsing.arguments import CheckedArguments, require_type
from fluvial.errors import PipelineError


class FieldValue:
    """A type of inputs, state and results: a value of the field, number or text, that is only stored and returned."""


class FieldHash:
    """A type of inputs: the XXH64 hash of a number or text, as a signed integer."""


class FieldPresence:
    """A type of inputs: the field must not be null, and its value is not passed."""


@dataclass(frozen=True, slots=True)
class FieldType:
    """The type of a field or column: how it is computed with (float, int, str or list), and its Avro type without null."""

    kind: type
    avro: Any


_INPUT_TYPES = (float, int, str, FieldValue, FieldHash, FieldPresence)
_STATE_TYPES = (float, int, str, FieldValue)
_AVRO_TYPES: Mapping[type, str] = {float: "double", int: "long", bool: "boolean", str: "string"}
# The kinds of fields that an input accepts, and how messages call them.
_ACCEPTED: Mapping[type, tuple[tuple[type, ...], str]] = {
    float: ((float, int), "a number"),
    int: ((int,), "an integer"),
    str: ((str,), "a string"),
}
_NUMERIC_ANNOTATIONS = (float, int, timedelta, "float", "int", "timedelta")
_ANY_SCALAR = ((float, int, str), "a number or a string")


@dataclass(frozen=True)
class Aggregate(metaclass=CheckedArguments):
    """One column of a pipeline's rows, computed from the events of a window in the order of their offsets.

    That is the order of arrival. If the result depends on the order of event times, derive from `OrderedAggregate`.

    A subclass declares ``state`` and defines ``add`` and ``result``, in the Python that numba compiles:

    - ``start(self, state)`` sets the fields that do not start at 0.
    - ``add(self, state, time, value, ...)`` gets the event time in epoch ms and one value per input. Events in which an
      input is null are skipped. ``state.count`` is the number of added events, including this one.
    - ``result(self, state)`` returns the column's value, or None. It must not change the state.
    - ``merge(self, state, other)`` is optional: it adds the state of a smaller window, in a rollup over a column of the
      same class. ``state.count`` already includes ``other.count``.

    In ``add``, ``merge`` and ``result``, ``self`` has only the numeric attributes: durations in milliseconds, and None
    as infinity. Aggregates without a filter that inherit the same ``add`` and read the same fields share one state.

    Attributes:
        field: the field that it reads.
        where: returns which events count for this aggregate.
        merges_states: set by the planner: ``field`` is a column of an upstream pipeline, whose states are merged.
        inputs: the attributes that name fields, and the type in which ``add`` gets each.
        state: the names and types of what is kept for each window.
        result_type: float, int, bool, str or `FieldValue`.
        is_null_if_empty: whether the column is null, without a call of ``result``, if no event was added.
        is_nullable: whether the column can be null at all.
    """

    field: str
    _: KW_ONLY
    where: Callable[[Any], Any] | None = None
    merges_states: bool = dataclasses.field(default=False, repr=False)

    inputs: ClassVar[Mapping[str, type]] = {"field": float}
    state: ClassVar[Mapping[str, type]] = {}
    result_type: ClassVar[type] = float
    is_null_if_empty: ClassVar[bool] = True
    is_nullable: ClassVar[bool] = True
    _extra_arguments: ClassVar[tuple[str, ...]] = ()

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
        self._check_class()
        for attribute in self.inputs:
            name = getattr(self, attribute)
            if not isinstance(name, str) and not (name is None and self.inputs[attribute] is FieldPresence):
                self.refuse(f"{attribute} is {name!r}, but must be the name of a field")
        if self.where is not None and not callable(self.where):
            self.refuse(f'where is {self.where!r}, but must be a function, such as lambda events: events["value"] > 0')
        require_type(self, ("merges_states",), bool, "remove it: the planner sets it")
        if not self.is_built_in:  # these check their numbers together with their ranges
            numbers = tuple(f.name for f in dataclasses.fields(self) if f.type in _NUMERIC_ANNOTATIONS)
            require_type(self, numbers, Number | timedelta | None, "give a number, or a timedelta for a duration")

    def _refuse_operator(self, other: object) -> NoReturn:
        self.refuse(
            "aggregates cannot be combined or compared with operators",
            hint="give each a column, and calculate with these in `fluvial sql`, or in a Computed field of a rollup",
        )

    __add__ = __sub__ = __mul__ = __truediv__ = __floordiv__ = _refuse_operator
    __radd__ = __rsub__ = __rmul__ = __rtruediv__ = __rfloordiv__ = _refuse_operator
    __lt__ = __le__ = __gt__ = __ge__ = _refuse_operator

    @property
    def is_built_in(self) -> bool:
        """Whether its class is one of fluvial's."""
        return is_built_in_class(type(self))

    def refuse(self, problem: str, hint: str = "correct its declaration") -> NoReturn:
        """Raise a `PipelineError` about this aggregate."""
        raise PipelineError(f"{type(self).__name__}: {problem}", hint=hint)

    def input_fields(self) -> list[tuple[str, type]]:
        """Return the fields that it reads, each with the type of its input."""
        fields = [(getattr(self, attribute), kind) for attribute, kind in self.inputs.items()]
        return [(name, kind) for name, kind in fields if name is not None]

    def parts(self) -> tuple["Aggregate", ...]:
        """Return itself, and the aggregates that it contains."""
        return (self,)

    def parameters(self) -> dict[str, float | int]:
        """Return the attributes of ``self`` in compiled methods. Only those that are declared as int stay integers."""
        numbers: dict[str, float | int] = {}
        for declared in dataclasses.fields(self):
            value = getattr(self, declared.name)
            if declared.name in (*self.inputs, "where", "merges_states"):
                continue
            if isinstance(value, timedelta):
                numbers[declared.name] = value / timedelta(milliseconds=1)
            elif isinstance(value, int) and declared.type in (int, bool, "int", "bool"):
                numbers[declared.name] = int(value)
            elif value is None or isinstance(value, int | float):
                numbers[declared.name] = math.inf if value is None else float(value)
        return numbers

    def first_state(self) -> dict[str, Any]:
        """Return the state of a window without events.

        Raises:
            PipelineError: ``start`` sets a field that is not declared, or is not a number.
        """
        state = SimpleNamespace(count=0, **dict.fromkeys(self.state, 0))
        self.start(state)
        for name, value in vars(state).items():
            if value != 0 and self.state.get(name) not in (float, int):
                self.refuse(f"start sets {name}", hint="it can only set the fields of state that are float or int")
        return vars(state)

    def column_names(self, name: str) -> tuple[str, ...]:
        """Return the names of its columns, if it is called ``name``."""
        return (name,)

    def column_types(self, name: str, fields: Mapping[str, FieldType]) -> dict[str, Any]:
        """Return the Avro type of each of its columns, if it is called ``name`` and its events have these fields.

        Raises:
            PipelineError: a field is missing or has the wrong type.
        """
        for field, input_type in self.input_fields():
            if field not in fields:
                declared = ", ".join(name for name in fields if "__" not in name)  # the others are the planner's
                self.refuse(f"there is no field {field!r}", hint=f"use one of {declared}")
            accepted, description = _ACCEPTED.get(input_type, _ANY_SCALAR)
            if fields[field].kind not in accepted:
                # Functions cannot read lists.
                remedy = f'add explode="{field}" to read its items' if fields[field].kind is list else "compute one"
                self.refuse(f"field {field} is not {description}", hint=f"choose another field, or {remedy}")
        avro = fields[self.field].avro if self.result_type is FieldValue else _AVRO_TYPES[self.result_type]
        return {name: ["null", avro] if self.is_nullable else avro}

    def _check_class(self) -> None:
        hint = "see docs/reference/pipelines.md"
        known = {declared.name for declared in dataclasses.fields(self)}
        for name, annotation in inspect.get_annotations(type(self)).items():
            if name not in known and name not in dir(Aggregate) and "ClassVar" not in str(annotation) and name != "_":
                self.refuse(f"{name} is not an argument", hint="decorate the class with @dataclass(frozen=True)")
        require_type(self, ("inputs",), Mapping, 'map arguments to types, such as {"field": float}')
        for name, kind in self.inputs.items():
            if name not in known or kind not in _INPUT_TYPES:
                self.refuse(f"input {name} must be an argument, of type float, int, str or FieldValue", hint)
            if kind is FieldValue and name != "field":
                self.refuse(f"input {name} has the type FieldValue, which only field can have", hint)
        if not isinstance(self.state, Mapping):
            self.refuse('state must map names to types, such as {"total": float}', hint)
        for name, kind in self.state.items():
            if name == "count":
                self.refuse("state.count is kept automatically", hint="remove it from state")
            if kind not in _STATE_TYPES or not str(name).isidentifier():
                self.refuse(f"state field {name!r} needs a name and the type float, int, str or FieldValue", hint)
        if self.result_type not in (*_AVRO_TYPES, FieldValue):
            self.refuse("result_type must be float, int, bool, str or FieldValue", hint)
        if FieldValue in (self.result_type, *self.state.values()) and self.inputs.get("field") is not FieldValue:
            self.refuse('the type FieldValue needs inputs = {"field": FieldValue}', hint)
        if hasattr(self, "merge") and {str, FieldValue} & set(self.state.values()):
            self.refuse("only states of float and int can be merged", hint="remove merge")
        self._check_names()
        self._check_methods()

    def _check_names(self) -> None:
        if "view" in (*self.state, *self.parameters()):
            self.refuse(
                "no state field or numeric argument can be named view, which numba takes for a method of arrays",
                hint="rename it, for example to views",
            )

    def _check_methods(self) -> None:
        for method in ("add", "result"):
            if not callable(getattr(self, method, None)):
                self.refuse(f"the method {method} is missing", hint="see docs/reference/pipelines.md")
        arguments = ["state", *self._extra_arguments, "time"]
        arguments += [name for name, kind in self.inputs.items() if kind is not FieldPresence]
        if len(inspect.signature(self.add).parameters) != len(arguments):
            self.refuse("add has the wrong number of arguments", hint=f"define add(self, {', '.join(arguments)})")


@dataclass(frozen=True)
class OrderedAggregate(Aggregate):
    """An aggregate of one numeric field that gets a key's events in the order of event time, then of offsets.

    The state passes through all of the key's earlier events, so it can hold the reading before the window. Then follow
    ``open``, ``add`` for each event of the window, ``close`` and ``result``. ``state.count`` counts from ``open``.

    Attributes:
        series_fields: the fields in the pipeline's key or in filters that never interrupt a series of readings. The planner
            warns about others, such as a tariff. It changes no result.
    """

    series_fields: str | tuple[str, ...] = dataclasses.field(
        default=(), kw_only=True, repr=False, metadata={"fingerprint": False}
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        names: object = (self.series_fields,) if isinstance(self.series_fields, str) else self.series_fields
        if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
            self.refuse(f"series_fields is {self.series_fields!r}, but must be the name of a field, or several")
        object.__setattr__(self, "series_fields", tuple(names))

    def open(self, state: Any, start: int) -> None:
        """Reset what belongs to one window, which begins at ``start`` (epoch ms)."""

    def close(self, state: Any, end: int) -> None:
        """Complete a window that ends at ``end`` (epoch ms)."""

    def has_long_memory(self) -> bool:
        """Return whether a row may depend on more than the one reading before its window.

        If not, the repair of a late reading ends at the key's next reading, and needs no stored states.
        """
        return True

    def _check_methods(self) -> None:
        super()._check_methods()
        if hasattr(self, "merge"):
            self.refuse(
                "an ordered aggregate has no merge", hint="remove it; a rollup can use Sum or Max of its column"
            )
        if self.inputs != Aggregate.inputs or str in self.state.values():
            self.refuse(
                "an ordered aggregate reads one number, as a float, and keeps numbers",
                hint="encode its inputs in one Computed number, or use lag() in `fluvial sql` "
                "(docs/reference/pipelines.md#events-in-order). Aggregate is no substitute: "
                "it gets events in the order of their arrival",
            )


@dataclass(frozen=True)
class SketchAggregate(Aggregate):
    """An aggregate whose state also has entries: 64-bit integers under keys that are not negative.

    - It has one input. ``locate(self, value)`` returns the integer that ``add`` gets instead of the value. In a loop of its
      own, the processor computes it for several events at once.
    - ``add(self, state, entries, time, located)`` and ``merge(self, state, entries, other, other_entries)`` get entries
      with `entry_of`: at most `NEW_ENTRIES` new ones for an event, or for each of the other's entries.
    - ``other_entries``, and the entries of ``result(self, state, entries)``, are arrays of ``key`` and ``value``, sorted
      by key.
    """

    _extra_arguments = ("entries",)

    def locate(self, value: Any) -> int:
        """Return where a value belongs in the sketch."""
        return int(value)


NEW_ENTRIES = 9


def entry_of(entries: Any, key: int) -> Any:
    """Return the entry of a key; a new one has the ``value`` 0. It is valid until the next call.

    In compiled methods, the engine replaces this function.
    """
    return entries.setdefault(key, SimpleNamespace(key=key, value=0))


def is_built_in_class(kind: type) -> bool:
    """Return whether a class is defined in this package, wherever that is."""
    package = Aggregate.__module__.rpartition(".")[0]
    return kind.__module__.startswith(f"{package}.")
