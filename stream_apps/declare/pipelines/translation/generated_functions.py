"""Wraps the Python code of a pipeline as SQL functions, which its view calls with Arrow arrays.

`wrap_event_function` wraps a filter or a computed field, which gets the events as numpy arrays. `AggregateRunner` wraps the
methods of an `Aggregate` subclass. The stored name of each function has a digest of the user's code, so that a change of the code
changes the view's plan.
"""

import dataclasses
import json
import math
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.pipelines.aggregate import Aggregate
from fluvial.stream_apps.declare.pipelines.functions import EventFunction
from fluvial.stream_apps.declare.pipelines.translation.relations import SQL_TYPES, Field
from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.function_digests import digest_function
from fluvial.stream_apps.declare.sql.functions import Function
from fluvial.stream_apps.declare.sql.signatures import Signature, ValueType

# numpy's strings all take as much room as the longest one, so a function gets fewer events at a time if they have long ones.
MAX_TEXT_BYTES = 64 << 20
# By the declared type: the kinds of numpy's types that a function may return.
_NUMPY_KINDS = {"string": "UTO", "long": "iu", "double": "fiu", "boolean": "b"}
_NUMPY_TYPES = {"long": np.int64, "double": np.float64, "boolean": np.bool_}
_ARROW_TYPES = {"VARCHAR": pa.string(), "BIGINT": pa.int64(), "DOUBLE": pa.float64(), "BOOLEAN": pa.bool_()}


class GeneratedFunction(Function[..., Any]):
    """A SQL function whose ``implementation`` takes and returns whole Arrow arrays.

    ``types`` are the SQL types of its parameters, and then of its result. Its digest covers ``declared``, the user's function or
    aggregate. ``source`` is a function of the user, which gives the location for errors.
    """

    def __init__(
        self, name: str, implementation: Callable[..., pa.Array], types: tuple[str, ...], declared: Any, source: Any
    ) -> None:
        *parameters, result = (ValueType(sql, None) for sql in types)
        self.name = name
        self.implementation = implementation
        self.location = Location(source.__code__.co_filename, source.__code__.co_firstlineno)
        self.signature = Signature(tuple(parameters), result)
        self.stored_name = f"__python_{name.lower()}_{digest_function(declared, source, str(self.signature), '')}"


class _MistakeError(Exception):
    """The user's function has a mistake that does not depend on the values of the events."""


class _Events:
    """Arrays as `Events`. ``nulls`` says where a field that the function has read is null."""

    def __init__(self, arrays: Mapping[str, pa.Array]) -> None:
        self._arrays = arrays
        self.nulls = np.zeros(len(next(iter(arrays.values()))), np.bool_)
        self.read_fields: set[str] = set()

    def __len__(self) -> int:
        return len(self.nulls)

    def __getitem__(self, name: str) -> NDArray[Any]:
        self.nulls |= self.is_null(name)
        return self._read(name)

    def get(self, name: str, default: Any) -> NDArray[Any]:
        return np.where(self.is_null(name), default, self._read(name))

    def is_null(self, name: str) -> NDArray[Any]:
        if name not in self._arrays:
            raise _MistakeError(f"it reads {name!r}, but can only read {', '.join(self._arrays)}")
        self.read_fields.add(name)
        return np.asarray(self._arrays[name].is_null())

    def _read(self, name: str) -> NDArray[Any]:
        array = self._arrays[name]
        if pa.types.is_integer(array.type) or pa.types.is_floating(array.type):
            return np.asarray(array.fill_null(0))
        texts = array.fill_null("").dictionary_encode()
        return np.array(texts.dictionary.to_pylist(), np.str_)[np.asarray(texts.indices)]


def wrap_event_function(
    name: str, function: EventFunction, kind: str, fields: Mapping[str, Field]
) -> tuple[GeneratedFunction, set[str]]:
    """Return a SQL function that calls ``function`` with ``fields``, and the fields that it has read in a trial on samples.

    ``kind`` is the Avro type of the result. The function gets all fields, because which ones it reads can depend on their values.

    Raises:
        PipelineError: the trial shows a mistake.
    """
    types = (*(field.plain_type for field in fields.values()), SQL_TYPES[kind])
    generated = GeneratedFunction(name, partial(_apply, function, kind, tuple(fields)), types, function, function)
    samples = {name: pa.array([1, 2]).cast(_ARROW_TYPES[field.plain_type]) for name, field in fields.items()}
    events = _Events(samples)
    try:
        _call(function, kind, events)
    except Exception as error:  # noqa: BLE001 — other errors may be due to the sample values
        if "truth value of an array" in str(error):
            hint = "it gets whole columns: write (a) & (b), (a) | (b), ~(a) and np.where instead of and, or, not and if"
            raise PipelineError(f"{generated.location}: function {name} fails: {error}", hint=hint) from None
        if isinstance(error, _MistakeError | NameError):
            raise PipelineError(f"{generated.location}: function {name} fails: {error}", hint="correct it") from None
    return generated, events.read_fields


def _apply(function: EventFunction, kind: str, names: tuple[str, ...], *arrays: pa.Array) -> pa.Array:
    texts = (array for array in arrays if pa.types.is_string(array.type) or pa.types.is_large_string(array.type))
    longest = max((pc.max(pc.binary_length(array)).as_py() or 1 for array in texts), default=1)
    size = max(1, MAX_TEXT_BYTES // (4 * longest))
    portions = ([array.slice(start, size) for array in arrays] for start in range(0, len(arrays[0]), size))
    return pa.concat_arrays([_call(function, kind, _Events(dict(zip(names, own, strict=True)))) for own in portions])


def _call(function: EventFunction, kind: str, events: _Events) -> pa.Array:
    with np.errstate(all="ignore"):
        result = np.asarray(function(events))
    if result.shape != events.nulls.shape:
        raise _MistakeError(f"it returns an array of shape {result.shape} for {len(events)} events")
    if result.dtype.kind not in _NUMPY_KINDS[kind]:
        advice = '; compare a boolean field, which is 0 or 1: events["name"] == 1' if kind == "boolean" else ""
        raise _MistakeError(f"it returns {result.dtype} instead of {kind}{advice}")
    values = result.tolist() if kind == "string" else result.astype(_NUMPY_TYPES[kind])
    return pa.array(values, _ARROW_TYPES[SQL_TYPES[kind]], mask=events.nulls)


class AggregateRunner:
    """Runs the methods of a user's class. A state travels through SQL as JSON."""

    def __init__(self, aggregate: Aggregate) -> None:
        self._aggregate = aggregate
        self._kind = type(aggregate)
        self._self: Any = SimpleNamespace(**_list_parameters(aggregate))
        self._first_state()  # reports a mistake in `start` now

    def wrap(self, name: str, method: Callable[[Any], Any], parameter: str, result: str) -> GeneratedFunction:
        """Return `fold`, `merge` or `finish` as a function with these SQL types."""

        def implementation(array: pa.Array) -> pa.Array:
            with np.errstate(all="ignore"):
                return pa.array(list(map(method, array.to_pylist())), _ARROW_TYPES[result])

        return GeneratedFunction(name, implementation, (parameter, result), self._aggregate, self._kind.add)

    def fold(self, events: Iterable[Mapping[str, Any]] | None) -> str:
        """Return the state after some events, each with its time and its inputs."""
        state = self._first_state()
        for event in events or ():
            state.count += 1
            self._kind.add(self._self, state, *map(_as_number, event.values()))
        return _encode(state)

    def merge(self, states: Iterable[str] | None) -> str:
        """Return the state that combines the states of smaller windows."""
        state = self._first_state()
        for other in map(_decode, states or ()):
            if other.count:
                state.count += other.count
                self._kind.merge(self._self, state, other)
        return _encode(state)

    def finish(self, text: str) -> Any:
        """Return the column's value of a state."""
        state = _decode(text)
        kind = self._kind
        value = None if not state.count and kind.is_null_if_empty else kind.result(self._self, state)
        if value is None or (isinstance(value, float) and not math.isfinite(value)):
            return None if kind.is_nullable else kind.result_type()
        return kind.result_type(value) if kind.result_type in (float, int, bool) else value

    def _first_state(self) -> SimpleNamespace:
        empty: Mapping[type, Any] = {str: "", float: np.float64(0)}
        declared = {"count": np.int64(0)} | {
            name: empty.get(kind, np.int64(0)) for name, kind in self._kind.state.items()
        }
        state = SimpleNamespace(**declared)
        self._aggregate.start(state)
        for name in vars(state).keys() - declared.keys():
            self._aggregate.refuse(f"start sets {name}", hint="declare it in state")
        return state


def _as_number(value: Any) -> Any:
    """Return a Python number as a numpy number, with which a division by zero is no error. Other values stay."""
    return {float: np.float64, int: np.int64}.get(type(value), lambda same: same)(value)


def _encode(state: SimpleNamespace) -> str:
    return json.dumps(vars(state), default=np.generic.item)


def _decode(text: str) -> SimpleNamespace:
    return SimpleNamespace(**{name: _as_number(value) for name, value in json.loads(text).items()})


def _list_parameters(aggregate: Aggregate) -> dict[str, float | int]:
    """Return the attributes of ``self`` in the methods. An attribute only stays an integer if it is declared as int."""
    numbers: dict[str, float | int] = {}
    for declared in dataclasses.fields(aggregate):
        value = getattr(aggregate, declared.name)
        if isinstance(value, timedelta):
            numbers[declared.name] = value / timedelta(milliseconds=1)
        elif isinstance(value, int) and declared.type in (int, bool, "int", "bool"):
            numbers[declared.name] = int(value)
        elif value is None or isinstance(value, int | float):
            numbers[declared.name] = math.inf if value is None else float(value)
    return numbers
