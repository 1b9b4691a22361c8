"""Apply the functions of a pipeline, `Pipeline.where` and computed fields, to the events of a batch."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import concat_spans, spans_from_strings
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.columnar.records import I64, Column, Doubles, Longs, Mask, Spans, take
from fluvial.pipelines.declare.functions import EventFunction
from fluvial.pipelines.operators.lookup.enrichment import filter_unmatched, with_lookup_fields
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED, StageBatch
from fluvial.stream_apps.worker.operators.errors import FunctionError

# numpy's strings all take as much room as the longest one: with long ones, fewer events are handled at a time.
MOST_BYTES = 64 << 20
# By the declared type: the kinds of numpy's types that a function may return.
KINDS = {"string": "UTO", "long": "iu", "double": "fiu", "boolean": "b"}


def apply_functions(pipeline: PlannedPipeline, batch: StageBatch) -> StageBatch:
    """Return a batch with the pipeline's computed fields, and with the events that its filter drops as `FILTERED`.

    The results of the filters of its aggregates become fields too. Events that a join leaves without a key are filtered as well.

    Raises:
        PipelineError: a function fails, or returns something else than one value of its type per event.
    """
    if pipeline.join:
        return filter_unmatched(pipeline, _apply_all(pipeline, with_lookup_fields(pipeline.join, batch)))
    return _apply_all(pipeline, batch)


def _apply_all(pipeline: PlannedPipeline, batch: StageBatch) -> StageBatch:
    filters = pipeline.filters
    if pipeline.where is None and not pipeline.computed and not filters:
        return batch
    columns = dict(batch.events.columns)
    n = len(batch)
    is_event = batch.kind == EVENT
    is_selected = is_event
    if pipeline.where is not None:
        matches = _apply(pipeline, "where", "boolean", pipeline.where, columns, np.flatnonzero(is_event), n)
        assert isinstance(matches, Longs)
        is_selected = matches.valid & (matches.values != 0)
    rows = np.flatnonzero(is_selected)
    for computed in pipeline.computed:
        what = f"computed field {computed.name}"
        columns[computed.name] = _apply(pipeline, what, computed.type, computed.function, columns, rows, n)
    results: dict[EventFunction, Column] = {}
    for name, function in filters.items():
        if function not in results:
            what = f"where of aggregate {name.partition('__')[0]}"
            results[function] = _apply(pipeline, what, "boolean", function, columns, rows, n)
        columns[name] = results[function]
    is_dropped = is_event & ~is_selected
    return replace(
        batch,
        kind=np.where(is_dropped, np.uint8(FILTERED), batch.kind),
        tick=np.where(is_dropped, batch.events.longs(pipeline.event_time).values, batch.tick),
        events=replace(batch.events, columns=columns),
    )


class _Events:
    """Rows of decoded columns as `declarations.Events`; ``null`` is where a field that was read is null."""

    def __init__(self, columns: Mapping[str, Column], rows: I64) -> None:
        self._columns = columns
        self._rows = rows
        self.null = np.zeros(len(rows), np.bool_)

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, name: str) -> NDArray[Any]:
        values, null = self._read(name)
        self.null |= null
        return values

    def get(self, name: str, default: Any) -> NDArray[Any]:
        values, null = self._read(name)
        return np.where(null, default, values)

    def is_null(self, name: str) -> Mask:
        return self._read(name)[1]

    def _read(self, name: str) -> tuple[NDArray[Any], Mask]:
        if name not in self._columns:
            known = ", ".join(field for field in self._columns if "__" not in field)
            raise LookupError(f"events have no field {name!r}, only {known}")
        column = take(self._columns[name], self._rows)
        if isinstance(column, Spans):
            return _strings(column), column.length < 0
        if isinstance(column, Doubles | Longs):
            return column.values, ~column.valid
        raise TypeError(f"field {name!r} is a list, which functions cannot read")


def _strings(spans: Spans) -> NDArray[np.str_]:
    """Return strings as numpy's; each different one is decoded once."""
    interner = Interner()
    ids = interner.ids([spans])
    text, at = interner.names()
    data = text.tobytes()
    ends = at[: interner.count + 1].tolist()
    names = [data[a:b].decode(errors="replace") for a, b in pairwise(ends)]
    return np.array([*names, ""])[ids]  # the last one is for nulls, whose id is −1


def _apply(
    p: PlannedPipeline, what: str, kind: str, function: EventFunction, columns: Mapping[str, Column], rows: I64, n: int
) -> Column:
    """Return a function's results for the given rows as a column of n rows, null elsewhere."""
    parts = []
    for some in _portions(columns, rows):
        events = _Events(columns, some)
        try:
            with np.errstate(all="ignore"):
                parts.append(_column(function(events), kind, events.null))
        except Exception as e:
            code = getattr(function, "__code__", None)
            where = f" ({code.co_filename}:{code.co_firstlineno})" if code else ""
            message = f"pipeline {p.name}: {what}{where} failed: {type(e).__name__}: {e}"
            raise FunctionError(message, hint=_hint_for(e), pipeline=p.name) from e
    if kind == "string":
        strings = concat_spans([s for s in parts if isinstance(s, Spans)])
        spans = Spans(strings.buffer, np.zeros(n, np.int64), np.full(n, -1, np.int64))
        spans.start[rows] = strings.start
        spans.length[rows] = strings.length
        return spans
    numbers = [c for c in parts if isinstance(c, Doubles | Longs)]
    values: Any = np.zeros(n, np.float64 if kind == "double" else np.int64)
    valid = np.zeros(n, np.bool_)
    if numbers:
        values[rows] = np.concatenate([c.values for c in numbers])
        valid[rows] = np.concatenate([c.valid for c in numbers])
    return Doubles(values, valid) if kind == "double" else Longs(values, valid)


class _IntegerForBooleanError(Exception):
    """The cause of a `TypeError` if a condition has returned integers, as it does for a boolean field."""


def _hint_for(error: Exception) -> str:
    if "truth value of an array" in str(error):
        return "it gets whole columns: write (a) & (b), (a) | (b), ~(a) and np.where instead of and, or, not and if"
    if isinstance(error.__cause__, _IntegerForBooleanError):
        return 'compare the number; a boolean field is 0 or 1: events["name"] == 1'
    return "correct the function; a worker skips no event meanwhile"


def _portions(columns: Mapping[str, Column], rows: I64) -> Iterator[I64]:
    """Yield the rows in portions whose strings fit into `MOST_BYTES`, whichever field is read."""
    longest = max((int(c.length.max(initial=1)) for c in columns.values() if isinstance(c, Spans)), default=1)
    most = max(1, MOST_BYTES // (4 * longest))
    for first in range(0, len(rows), most):
        yield rows[first : first + most]


def _column(result: Any, kind: str, null: Mask) -> Column:
    """Return what a function returned as a column.

    Raises:
        TypeError: it is not one value of this type per event.
    """
    array = np.asarray(result)
    if array.shape != null.shape:
        raise TypeError(f"returned an array of shape {array.shape} for {len(null)} events")
    if array.dtype.kind not in KINDS[kind]:
        cause = _IntegerForBooleanError() if kind == "boolean" and array.dtype == np.int64 else None
        raise TypeError(f"returned {array.dtype}, declared is {kind}") from cause
    if kind == "string":
        spans = _spans(array)
        return Spans(spans.buffer, spans.start, np.where(null, -1, spans.length))
    if kind == "double":
        return Doubles(np.where(null, 0.0, array.astype(np.float64)), ~null)
    return Longs(np.where(null, 0, array.astype(np.int64)), ~null)


def _spans(strings: NDArray[Any]) -> Spans:
    if strings.dtype.kind == "U":
        width = strings.dtype.itemsize // 4
        characters = np.ascontiguousarray(strings).view(np.uint32)
        if characters.max(initial=0) < 128:
            start = np.arange(len(strings)) * width
            return Spans(characters.astype(np.uint8), start, np.strings.str_len(strings).astype(np.int64))
    items = strings.tolist()
    if not all(item is None or isinstance(item, str) for item in items):
        raise TypeError("returned objects that are not all strings")
    return spans_from_strings(items)
