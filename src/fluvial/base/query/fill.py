"""Gap filling: a row for every window of a range, also for those without events.

A view with regular times, such as one row for each key and hour, has no row for a window without events. That is a "gap" here.
`FillingReader` reads the stored rows, and generates the missing ones. The catalogue of series limits its search for the
neighbours of a gap. A filled row depends only on the stored rows next to its gap, never on the range of the query. So the last
row before the range and the first one after it count too.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, get_args

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow import UTC_MS
from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.base.formats.parsing.timestamps import datetime_from_ms, iso_from_ms, ms_from_datetime, parse_duration_ms
from fluvial.base.query.pages import Page
from fluvial.base.query.plan import ALL_TIME, Position, Query, QueryError, QueryTable, TimeRange, key_text
from fluvial.base.query.reader import schema_of
from fluvial.base.query.time_steps import StepWindows, parse_step
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.results.layout import CATALOGUED_MS

Method = Literal["null", "zero", "previous", "linear"]
METHODS: tuple[Method, ...] = get_args(Method)
FILLED = "filled"

# At most this many windows are filled at a time.
PAGE_WINDOWS = 5_000
# This many windows next to a range are read with it, because most gaps are short.
MARGIN_WINDOWS = 16
# Longer gaps are searched in steps of this length, which one query can read.
SEARCH_MS = 3_000 * 86_400_000
_MIN_MS, _MAX_MS = ms_from_datetime(ALL_TIME.begin), ms_from_datetime(ALL_TIME.end)

# Returns for the text form of a key the range of times (epoch ms) in which it has rows.
SeenRange = Callable[[str], tuple[int, int]]


class IrregularRowsError(QueryError):
    """A key has several rows in one window, or a row whose time is not the start of a window."""


@dataclass(frozen=True, slots=True)
class Fill:
    """How gaps are filled.

    Attributes:
        method: ``null``; ``zero`` for numbers; the values of the ``previous`` row; or numbers on a ``linear`` way from the
            previous row to the next one.
        window: the windows of the table.
        max_age_ms: the greatest distance from the start of the previous row: to the start of the filled row for ``previous``, to
            the start of the next row for ``linear``. Beyond it, values are null.
    """

    method: Method
    window: StepWindows
    max_age_ms: int | None = None

    @property
    def has_window_end(self) -> bool:
        """Whether the column ``window_end`` follows from the windows."""
        return bool(self.window.step.window_ms)


def parse_fill(table: QueryTable, method: str, max_age: str | None, step: str | None = None) -> Fill:
    """Check the options of gap filling against a view.

    ``step`` is the distance between its times, instead of the one that follows from its query.

    Raises:
        QueryError, TimeFormatError: they do not fit.
    """
    if method not in METHODS:
        raise QueryError(f"{method[:40]!r} is not a way to fill gaps", hint=f"use {', '.join(METHODS)}")
    window = _find_windows(_require_view(table), step)
    if max_age is not None and method not in ("previous", "linear"):
        raise QueryError(f"a greatest age has no effect on the method {method}", hint="use previous or linear")
    return Fill(method, window, None if max_age is None else parse_duration_ms(max_age))


def _require_view(table: QueryTable) -> ViewQueryTable:
    if not isinstance(table, ViewQueryTable):
        raise QueryError(f"{table.name} has no gaps to fill, because it is no view", hint="name a view")
    return table


def _find_windows(table: ViewQueryTable, step_text: str | None) -> StepWindows:
    if not table.time:
        raise table.refuse_time("it has no gaps to fill")
    step = table.hints.step if step_text is None else parse_step(step_text, table.hints.step)
    if step is None:
        raise QueryError(
            f"gaps of {table.name} cannot be filled: the step between its values of {table.time} is unknown",
            hint="give one: step := '1h' in fill_gaps, --step 1h, or step=1h over HTTP",
        )
    if dict(table.layout.columns)[table.time] == "DATE" and step.length_ms % DAY_MS:
        raise QueryError(f"{table.time} of {table.name} is a date, so its step must be whole days", hint="use 1d")
    return StepWindows(step)


def filled_table(table: QueryTable) -> ViewQueryTable:
    """Return a view as `FillingReader` has it: with a column that marks the filled rows.

    Raises:
        QueryError: it is no view, or has a column of that name.
    """
    if any(name.lower() == FILLED for name, _ in table.columns):
        raise QueryError(f"gaps of {table.name} cannot be filled: it has a column {FILLED}", hint="rename the column")
    return replace(_require_view(table), columns=(*table.columns, (FILLED, "boolean")), filled_column=FILLED)


def seen_in_catalogue(list_series: Callable[[str], pa.Table]) -> SeenRange:
    """Return a `SeenRange` that asks the catalogue. ``list_series`` returns its first key with a prefix, and that key's hours."""

    def seen_range(key: str) -> tuple[int, int]:
        for entry in list_series(key).to_pylist():
            if key_text(entry["key"]) == key and entry["first_seen"] and entry["last_seen"]:
                return ms_from_datetime(entry["first_seen"]), ms_from_datetime(entry["last_seen"]) + HOUR_MS
        return 0, 0

    return seen_range


class FillingReader:
    """Reads queries of a `filled_table`. ``read_pages`` reads the stored rows; ``seen_range`` limits the search in long gaps."""

    def __init__(self, fill: Fill, read_pages: Callable[[Query], Iterator[Page]], seen_range: SeenRange) -> None:
        self._fill = fill
        self._read_pages = read_pages
        self._seen_range = seen_range

    def pages(self, query: Query) -> Iterator[Page]:
        """Yield the rows of a query, in its order and within its limit.

        Raises:
            QueryError: Cassandra does not answer.
            IrregularRowsError: a key of a view has several rows with one time, or a time between two steps.
        """
        left = query.limit or None
        for numbers, starts in self._pieces(query):
            if left is not None:
                numbers = numbers[: -(-left // len(starts))]
            batch = pa.concat_batches(list(self._fill_keys(query, numbers, starts))).slice(0, left)
            runs = tuple((number, min((i + 1) * len(starts), len(batch))) for i, number in enumerate(numbers))
            last_start = (starts if query.order == "oldest" else starts[::-1])[(len(batch) - 1) % len(starts)]
            yield Page(batch, Position(numbers[-1], (datetime_from_ms(last_start),)), runs)
            if left is not None and not (left := left - len(batch)):
                return

    def _pieces(self, query: Query) -> Iterator[tuple[range, I64]]:
        """Yield for each page the indexes of its keys in the query, and the ascending starts of its windows."""
        begin, end = ms_from_datetime(query.range.begin), ms_from_datetime(query.range.end)
        first = 0
        if query.after is not None:
            first, time = query.after.key + 1, ms_from_datetime(query.after.row[0])
            rest = (time + 1, end) if query.order == "oldest" else (begin, time)
            yield from ((range(first - 1, first), starts) for starts in self._starts(*rest, query.order))
        together = max(1, PAGE_WINDOWS * self._fill.window.step_ms // (end - begin))
        for number in range(first, len(query.keys), together):
            numbers = range(number, min(number + together, len(query.keys)))
            yield from ((numbers, starts) for starts in self._starts(begin, end, query.order))

    def _starts(self, begin: int, end: int, order: str) -> Iterator[I64]:
        window = self._fill.window
        edges = range(begin, end, PAGE_WINDOWS * window.step_ms)
        for edge in edges if order == "oldest" else reversed(edges):
            stop = min(edge + edges.step, end)
            starts = np.unique(window.next_start(np.arange(edge, stop, window.step_ms)))
            if len(starts := starts[starts < stop]):
                yield starts

    def _fill_keys(self, query: Query, numbers: range, starts: I64) -> Iterator[pa.RecordBatch]:
        table, method = query.table, self._fill.method
        generated = {FILLED, *(["window_end"] if self._fill.has_window_end else [])}
        columns = tuple(dict.fromkeys([table.time, *(name for name in query.columns if name not in generated)]))
        margin = MARGIN_WINDOWS * self._fill.window.step_ms
        begin = max(int(starts[0]) - (margin if method in ("previous", "linear") else 0), _MIN_MS + 1)
        # Up to the next window, so that no row of a view lies unseen between two pieces.
        following = int(self._fill.window.next_start(starts[-1:] + 1)[0])
        end = max(min(following, ms_from_datetime(query.range.end)), int(starts[-1]) + 1)
        end = min(end + (margin if method == "linear" else 0), _MAX_MS - 1)
        stored = Query(table, query.keys[numbers.start : numbers.stop], _span(begin, end), columns, "oldest")
        batches: list[list[pa.RecordBatch]] = [[] for _ in numbers]
        for page in self._read_pages(stored):
            first = 0
            for number, after in page.runs:
                batches[number].append(page.batch.slice(first, after - first))
                first = after
        for key, of_key in zip(stored.keys, batches, strict=True):
            rows = self._with_neighbours(replace(stored, keys=(key,)), of_key, starts)
            batch = self._fill_series(query, key, rows, starts)
            yield batch if query.order == "oldest" else batch.take(np.arange(len(batch))[::-1])

    def _with_neighbours(self, stored: Query, batches: Sequence[pa.RecordBatch], starts: I64) -> pa.Table:
        """Return the rows of one key, and the nearest earlier and later rows if its gaps need them."""
        fill, schema = self._fill, schema_of(stored)
        times = _times(pa.Table.from_batches(batches, schema), stored.table.time)
        needs_previous = fill.method in ("previous", "linear") and not (times <= starts[0]).any()
        needs_next = fill.method == "linear" and not (times >= starts[-1]).any()
        if needs_previous or needs_next:
            first, after = CATALOGUED_MS.start, CATALOGUED_MS.stop
            if stored.table.bucket:
                first, after = self._seen_range(key_text(stored.table.normalize_keys(stored.keys)[0]))
            age = _MAX_MS - _MIN_MS if fill.max_age_ms is None else fill.max_age_ms
            if needs_previous:
                earlier = max(first, int(starts[0]) - age), min(after, ms_from_datetime(stored.range.begin))
                batches = [*self._nearest(replace(stored, order="newest"), *earlier), *batches]
            if needs_next:
                later = max(first, ms_from_datetime(stored.range.end)), min(after, int(starts[-1]) + age + 1)
                batches = [*batches, *self._nearest(stored, *later)]
        return pa.Table.from_batches(batches, schema)

    def _nearest(self, query: Query, begin: int, end: int) -> list[pa.RecordBatch]:
        """Return the first row of a range in the order of a query, if there is one."""
        edges = range(begin, end, SEARCH_MS if query.table.bucket else _MAX_MS - _MIN_MS)
        for edge in edges if query.order == "oldest" else reversed(edges):
            for page in self._read_pages(replace(query, range=_span(edge, min(edge + edges.step, end)), limit=1)):
                return [page.batch]
        return []

    def _fill_series(self, query: Query, key: tuple[Any, ...], rows: pa.Table, starts: I64) -> pa.RecordBatch:
        fill, table = self._fill, _require_view(query.table)
        self._check_regular(table, key, rows)
        # Two rows of nulls stand for missing neighbours, so that every window has a previous and a next row.
        times = np.concatenate([[2 * _MIN_MS], _times(rows, table.time), [2 * _MAX_MS]])
        previous = np.searchsorted(times, starts, side="right") - 1
        is_gap = times[previous] != starts
        distance = (times[previous + 1] if fill.method == "linear" else starts) - times[previous]
        is_recent = np.full(len(starts), True) if fill.max_age_ms is None else distance <= fill.max_age_ms
        share = (starts - times[previous]) / (times[previous + 1] - times[previous])

        def take(name: str, positions: I64, where: Any) -> pa.Array:
            exists = where & (positions > 0) & (positions <= len(rows))
            return rows[name].combine_chunks().take(pa.array(positions - 1, mask=~exists))

        def values(field: pa.Field) -> pa.Array:
            stored = take(field.name, previous, ~is_gap)
            is_decimal = pa.types.is_decimal(field.type)
            is_number = pa.types.is_floating(field.type) or pa.types.is_integer(field.type) or is_decimal
            if field.name == "final" and pa.types.is_boolean(field.type):  # a gap can still get its events
                return pc.if_else(is_gap, False, stored)
            if fill.method == "previous":
                return take(field.name, previous, ~is_gap | is_recent)
            if fill.method == "zero" and is_number:
                return pc.if_else(is_gap, pa.scalar(0, field.type), stored)
            if fill.method == "linear" and is_number:
                low, high = (take(field.name, previous + i, is_recent).cast(pa.float64(), safe=False) for i in (0, 1))
                between = pc.add(low, pc.multiply(pc.subtract(high, low), share))
                if not pa.types.is_floating(field.type):
                    between = pc.round(between, field.type.scale if is_decimal else 0)
                return pc.if_else(is_gap, between.cast(field.type, safe=False), stored)
            return stored

        schema = schema_of(query)
        bounds = {table.time: starts}
        if fill.has_window_end:
            bounds["window_end"] = fill.window.end_of(starts)
        columns = {FILLED: pa.array(is_gap)}
        for name in bounds.keys() & schema.names:
            columns[name] = pa.array(bounds[name], UTC_MS).cast(schema.field(name).type)
        for (name, _), part in zip(table.key, table.restore_key(key), strict=True):
            columns[name] = pa.repeat(rows[name][0] if len(rows) and name in rows.schema.names else part, len(starts))
        return pa.RecordBatch.from_arrays(
            [columns[f.name] if f.name in columns else values(f) for f in schema], schema=schema
        )

    def _check_regular(self, table: QueryTable, key: tuple[Any, ...], rows: pa.Table) -> None:
        """Refuse rows that filling would drop."""
        times = _times(rows, table.time)
        problem = f"gaps of {table.name} cannot be filled: {f'the key {key_text(key)}' if key else 'it'} has"
        has_microseconds = rows[table.time].cast(pa.timestamp("us")).cast(pa.int64()).to_numpy() != times * 1000
        if len(irregular := times[has_microseconds | (self._fill.window.next_start(times) != times)]):
            raise IrregularRowsError(
                f"{problem} a row at {iso_from_ms(int(irregular[0]))}, between two steps",
                hint="give a step that fits all rows, or round the time in the view with time_bucket",
            )
        if len(repeated := times[1:][np.diff(times) == 0]):
            raise IrregularRowsError(
                f"{problem} several rows at {iso_from_ms(int(repeated[0]))}",
                hint="declare the view WITH (key = '…'), naming all columns that tell its series apart",
            )


def _span(begin: int, end: int) -> TimeRange:
    return TimeRange(datetime_from_ms(begin), datetime_from_ms(end))


def _times(rows: pa.Table, column: str) -> I64:
    times: I64 = rows[column].to_numpy().astype("datetime64[ms]").view(np.int64)
    return times
