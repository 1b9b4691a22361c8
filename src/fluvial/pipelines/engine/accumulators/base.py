"""What all accumulators have in common: their inputs, the records of their state, and their result columns."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import repeat_text
from fluvial.base.formats.columnar.hashing import Interner, hash_spans
from fluvial.base.formats.columnar.record_arrays import Table, mapped
from fluvial.base.formats.columnar.records import I64, Column, Doubles, Longs, Mask, Spans
from fluvial.errors import PipelineError
from fluvial.pipelines.aggregates.base import (
    Aggregate,
    FieldHash,
    FieldPresence,
    FieldValue,
    SketchAggregate,
)
from fluvial.pipelines.aggregates.named import state_column
from fluvial.pipelines.engine.accumulators.methods import (
    MethodKernel,
    method_kernel,
    names_used_by,
    template_name,
)
from fluvial.pipelines.engine.layout import enlarged, grown
from fluvial.pipelines.engine.regions import ranges
from fluvial.pipelines.engine.tape import Tape
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, load_table, store_table
from fluvial.stream_apps.declare.windows import Window

# What a `FieldValue` is, as checkpoints have it. It is unknown before the first batch.
UNKNOWN_VALUE, DOUBLE_VALUE, LONG_VALUE, TEXT_VALUE = range(4)
_VALUE_KINDS: Mapping[type, int] = {Doubles: DOUBLE_VALUE, Longs: LONG_VALUE, Spans: TEXT_VALUE}
# The methods that change a state, besides ``add`` or ``merge``.
_STATE_METHODS = ("start", "open", "locate", "close")


@dataclass(slots=True)
class Context:
    """What the accumulators of one pipeline and partition share.

    Attributes:
        pipeline: its name, for messages.
        filters: the column with the results of each ``where`` function.
        overlap_ms: by how much a window overlaps the next one.
        exported: the aggregates whose states are columns too, for rollups.
        texts: the ids of all texts in states. 0 is the empty one, so that an empty state is valid.
    """

    pipeline: str
    filters: Mapping[Callable[[Any], Any], str]
    overlap_ms: int
    exported: frozenset[str] = frozenset()
    texts: Interner = field(default_factory=Interner)


@dataclass(frozen=True, slots=True)
class Inputs:
    """The events of a batch for one accumulator: which of them count, and one array of 64-bit values per input."""

    valid: Mask
    values: tuple[NDArray[Any], ...]


@dataclass(frozen=True, slots=True)
class Extent:
    """How many slots of windows, and how many keys, can have a state."""

    slots: int
    keys: int


class Accumulator(ABC):
    """The state of one or more aggregates in all open windows of a partition."""

    @abstractmethod
    def input_types(self) -> dict[str, type]:
        """Return a name for each of `Inputs.values`, and its type: float, int, or str for the id of a text."""

    @abstractmethod
    def read(self, columns: Mapping[str, Column], is_event: Mask) -> Inputs:
        """Return its inputs from the fields of a batch."""

    @abstractmethod
    def no_inputs(self) -> Inputs:
        """Return the inputs of a batch without events."""

    @abstractmethod
    def run(self, tape: Tape, inputs: Inputs) -> dict[str, Column]:
        """Apply the steps of a tape, and return its columns of the tape's rows."""

    def settle(self, keys: I64, window: Window, partition_time: int, disorder_ms: int) -> None:  # noqa: B027
        """Drop what only events of these keys would need that R64 makes late. Most accumulators keep nothing of the kind."""

    @abstractmethod
    def state(self, buffer: SnapshotBuffer, extent: Extent) -> State:
        """Return a copy of the state."""

    @abstractmethod
    def state_bytes(self, extent: Extent) -> int:
        """Return the approximate size of `state`; may be called while a tape is applied."""

    @abstractmethod
    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore the arrays that `state` returned."""

    @abstractmethod
    def text_ids(self) -> list[I64]:
        """Return the ids of all texts in its state."""

    @abstractmethod
    def renumber_texts(self, new_ids: I64) -> None:
        """Replace the id i of each text by ``new_ids[i]``."""


def state_key(aggregate: Aggregate) -> Any:
    """Return something that is equal for aggregates without a filter that can share a state."""
    kind = type(aggregate)
    methods = (adding_method(aggregate), *(getattr(kind, name, None) for name in _STATE_METHODS))
    state = tuple(aggregate.state.items()), tuple(aggregate.first_state().items())
    parameters = _used_parameters(aggregate, *(method for method in methods if method))
    return methods, state, tuple(aggregate.input_fields()), tuple(parameters.items())


def adding_method(aggregate: Aggregate) -> Any:
    """Return the function that adds an event to the state."""
    return type(aggregate).merge if aggregate.merges_states else type(aggregate).add


result_of = template_name


def _results(parameters, states, is_null_if_empty, values, valid):
    for row in range(len(states)):
        if states[row].count > 0 or not is_null_if_empty:
            value = result_of(parameters[0], states[row])
            if value is not None:
                values[row] = value
                valid[row] = True


class RecordAccumulator(Accumulator):
    """An accumulator that keeps a record with the declared fields for each window or key."""

    results_template: Any = staticmethod(_results)

    def __init__(self, aggregates: Mapping[str, Aggregate], context: Context) -> None:
        self.aggregates, self.context = aggregates, context
        self.name, self.aggregate = next(iter(aggregates.items()))
        types = {"count": int, **self.aggregate.state}
        self.blank = _record(tuple((name, kind is float) for name, kind in types.items()), self.aggregate.first_state())
        self.states = self._new_states(0)
        self.value_kind = UNKNOWN_VALUE
        self._fields = self.aggregate.input_fields()
        methods = (getattr(type(self.aggregate), name, None) for name in _STATE_METHODS)
        self.parameters = _parameters(self.aggregate, adding_method(self.aggregate), *filter(None, methods))
        self._labels = {
            name: f"pipeline {context.pipeline}: aggregate {name} ({type(one).__name__})"
            for name, one in aggregates.items()
        }
        self._results = {
            name: (self.kernel(self.results_template, result_of=type(one).result), _parameters(one, type(one).result))
            for name, one in aggregates.items()
        }

    def kernel(self, template: Any, **methods: Any) -> MethodKernel:
        """Return a template in which the given names stand for methods."""
        return method_kernel(template, isinstance(self.aggregate, SketchAggregate), **methods)

    def label(self, name: str) -> str:
        """Return how messages call one of its aggregates."""
        return self._labels[name]

    def input_types(self) -> dict[str, type]:
        types = {name: self._type_of(kind) for name, kind in self.aggregate.inputs.items() if kind is not FieldPresence}
        return {} if self.aggregate.merges_states else types

    def read(self, columns: Mapping[str, Column], is_event: Mask) -> Inputs:
        aggregate = self.aggregate
        valid = selected(aggregate, columns, is_event, self.context)
        if aggregate.merges_states:
            return self._read_states(columns[state_column(aggregate.field)], valid)
        fields = self._fields
        for name, _ in fields:
            valid = valid & present(columns[name])
        values = (self._convert(name, kind, columns[name], valid) for name, kind in fields if kind is not FieldPresence)
        # Read-only and strided arrays would need kernels of their own.
        return Inputs(valid, tuple(array if array.flags.carray else array.copy() for array in values))

    def no_inputs(self) -> Inputs:
        valid = np.empty(0, np.bool_)
        if self.aggregate.merges_states:
            return self._read_states(repeat_text(None, 0), valid)
        types = self.input_types().values()
        return Inputs(valid, tuple(np.empty(0, np.float64 if kind is float else np.int64) for kind in types))

    def reserve(self, count: int) -> None:
        """Provide so many states."""
        self.states = grown(self.states, count, self._new_states)

    def columns(self, emitted: Table, *more: Any) -> dict[str, Column]:
        """Return the results of emitted states. ``more`` are further arguments of `results_template`."""
        columns: dict[str, Column] = {}
        shape = len(self.aggregates), len(emitted)
        words, masks = np.zeros(shape, np.int64), np.zeros(shape, np.bool_)
        for (name, aggregate), numbers, doubles, valid in zip(
            self.aggregates.items(), words, words.view(np.float64), masks, strict=True
        ):
            kernel, parameters = self._results[name]
            is_double = aggregate.result_type is float
            if shape[1]:
                values = doubles if is_double else numbers
                kernel.run(self._labels[name], parameters, emitted, aggregate.is_null_if_empty, values, valid, *more)
            if is_double and not aggregate.is_built_in:
                # A division by zero must not make the whole row invalid for a rollup.
                valid &= np.isfinite(doubles)
                doubles[~valid] = 0.0
            columns[name] = Doubles(doubles, valid) if is_double else self._column(name, numbers, valid)
        return columns

    def exported_states(self, words: I64, sizes: I64, counts: I64) -> dict[str, Column]:
        """Return the state columns of its exported aggregates, from rows of ``sizes`` words; null without events."""
        spans = Spans(words.view(np.uint8), 8 * (np.cumsum(sizes) - sizes), np.where(counts > 0, 8 * sizes, -1))
        return {state_column(name): spans for name in self.aggregates if name in self.context.exported}

    @property
    def is_exported(self) -> bool:
        """Whether a rollup needs its states."""
        return not self.context.exported.isdisjoint(self.aggregates)

    def owners(self, extent: Extent) -> int:
        """Return how many states can be in use."""
        return extent.slots

    def state(self, buffer: SnapshotBuffer, extent: Extent) -> State:
        self.reserve(self.owners(extent))
        states = store_table("states", self.states[: self.owners(extent)], buffer)
        return {**states, "value_kind": np.array([self.value_kind], np.int64)}

    def state_bytes(self, extent: Extent) -> int:
        return self.owners(extent) * self.blank.itemsize

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        states = load_table(state, "states", self._new_states)
        self.states = enlarged(states, len(states), self._new_states)
        self.value_kind = int(state["value_kind"][0])

    def text_ids(self) -> list[I64]:
        return [self.states[name] for name, kind in self.aggregate.state.items() if self._type_of(kind) is str]

    def renumber_texts(self, new_ids: I64) -> None:
        for ids in self.text_ids():
            ids[:] = new_ids[ids]

    def _new_states(self, n: int) -> Table:
        states = mapped(n, self.blank.dtype)
        if any(self.blank.tobytes()):  # otherwise unused states take no memory
            states[:] = self.blank
        return states

    def _type_of(self, kind: type) -> type:
        if kind is FieldValue:
            return str if self.value_kind == TEXT_VALUE else int
        return int if kind is FieldHash else kind

    def _convert(self, name: str, kind: type, column: Column, valid: Mask) -> NDArray[Any]:
        if kind is FieldValue:
            self._note_value_kind(name, column)
        if isinstance(column, Spans) and kind is FieldHash:
            return hash_spans(column).view(np.int64)
        if isinstance(column, Spans) and kind in (str, FieldValue):
            return intern(column, valid, self.context.texts)
        if isinstance(column, Doubles | Longs) and kind is float:
            return column.values.astype(np.float64, copy=False)
        if isinstance(column, Doubles | Longs) and kind is FieldHash:
            words = column.values + 0  # −0.0 is 0.0
            spans = Spans(words.view(np.uint8), 8 * np.arange(len(words)), np.full(len(words), 8))
            return hash_spans(spans).view(np.int64)
        if (isinstance(column, Longs) and kind is int) or (isinstance(column, Doubles | Longs) and kind is FieldValue):
            return column.values.view(np.int64)
        raise PipelineError(f"{self.label(self.name)}: field {name} has the wrong type", hint="see its schema")

    def _note_value_kind(self, name: str, column: Column) -> None:
        kind = _VALUE_KINDS.get(type(column), UNKNOWN_VALUE)
        if self.value_kind not in (UNKNOWN_VALUE, kind):
            raise PipelineError(
                f"{self.label(self.name)}: the type of field {name} has changed since the checkpoint",
                hint="run `fluvial plan`, then `fluvial apply --rebuild PIPELINE`",
            )
        self.value_kind = kind

    def _read_states(self, column: Column, valid: Mask) -> Inputs:
        """Return (states, first entry, number of entries, words of all entries) of upstream rows."""
        if not isinstance(column, Spans):
            raise PipelineError(f"{self.label(self.name)}: its upstream has no states", hint="run fluvial init")
        valid = valid & present(column)
        start, entry_bytes = column.start[valid], column.length[valid] - self.blank.itemsize
        has_entries = isinstance(self.aggregate, SketchAggregate)
        if ((entry_bytes < 0) | (entry_bytes % 16 if has_entries else entry_bytes).astype(np.bool_)).any():
            raise PipelineError(
                f"{self.label(self.name)}: a row of its upstream has the state of another aggregate",
                hint="run `fluvial apply --rebuild PIPELINE`, so that its upstream copies the rows again",
            )
        states, counts = np.zeros(len(valid), self.blank.dtype), np.zeros(len(valid), np.int64)
        states[valid] = column.buffer[ranges(start, np.full(len(start), self.blank.itemsize))].view(self.blank.dtype)
        counts[valid] = entry_bytes // 16
        entries = column.buffer[ranges(start + self.blank.itemsize, entry_bytes)].view(np.int64)
        return Inputs(valid, (states, np.cumsum(counts) - counts, counts, entries))

    def _column(self, name: str, values: NDArray[Any], valid: Mask) -> Column:
        result_type = self.aggregates[name].result_type
        if result_type is FieldValue and self.value_kind == DOUBLE_VALUE:
            return Doubles(values.view(np.float64), valid)
        if self._type_of(result_type) is not str:
            return Longs(values, valid)
        if ((values < 0) | (values >= self.context.texts.count)).any():
            raise PipelineError(f"{self.label(name)}: its result is not a text", hint="return a str field of its state")
        texts = texts_of(values, self.context.texts)
        return Spans(texts.buffer, texts.start, np.where(valid, texts.length, -1))


def selected(aggregate: Aggregate, columns: Mapping[str, Column], is_event: Mask, context: Context) -> Mask:
    """Return which events pass the filter of an aggregate."""
    if aggregate.where is None:
        return is_event
    passes = columns[context.filters[aggregate.where]]
    assert isinstance(passes, Longs)
    mask: Mask = is_event & passes.valid & (passes.values != 0)
    return mask


def present(column: Column) -> Mask:
    """Return where a column is not null."""
    if isinstance(column, Spans):
        return column.length >= 0
    return column.valid if isinstance(column, Doubles | Longs) else np.ones(len(column), np.bool_)


def intern(column: Spans, valid: Mask, texts: Interner) -> I64:
    """Return the ids of the valid texts of a column, and 0 for the others."""
    return np.maximum(texts.ids([Spans(column.buffer, column.start, np.where(valid, column.length, -1))]), 0)


def texts_of(ids: I64, texts: Interner) -> Spans:
    """Return texts in a buffer of their own, so that rows that are kept do not keep all other texts."""
    spans = texts.column(0, ids)
    return Spans(spans.buffer[ranges(spans.start, spans.length)], np.cumsum(spans.length) - spans.length, spans.length)


@cache
def _find_used_names(*methods: Any) -> frozenset[str]:
    """Like their kernels, methods are read once per process. Each repair creates accumulators."""
    return frozenset(names_used_by(*methods))


def _used_parameters(aggregate: Aggregate, *methods: Any) -> dict[str, float | int]:
    names = _find_used_names(*methods)
    return {name: value for name, value in aggregate.parameters().items() if name in names}


def _parameters(aggregate: Aggregate, *methods: Any) -> Table:
    """Return ``self`` of compiled methods. Its values are not compiled in, so other values need no other kernel."""
    values = _used_parameters(aggregate, *methods) or {"_": 0}
    return _record(tuple((name, isinstance(value, float)) for name, value in values.items()), values)


def _record(types: tuple[tuple[str, bool], ...], values: Mapping[str, Any]) -> Table:
    return np.array([tuple(values[name] for name, _ in types)], _record_type(types))


@cache
def _record_type(types: tuple[tuple[str, bool], ...]) -> np.dtype[Any]:
    """Return the type of records with fields (name, whether it is a double). numba knows types faster by identity."""
    return np.dtype([(name, "<f8" if is_double else "<i8") for name, is_double in types], align=True)
