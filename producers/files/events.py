"""Converts a chunk of a file's rows to encoded events. The same chunk always gives the same events.

An import and its dry run share this code. `build_events` converts the cells as the import's plan says, and `EventEncoder` then
applies the privacy rules, encodes the events as Avro, and rejects those that Kafka or a worker would refuse. An invalid cell
raises no error: its row is marked in ``invalid``, with a reason that begins with ``where``, the name of the field.

Usually a line becomes one event. With ``--melt``, it becomes one reading for each measure: the column's name is the ``metric``,
and its cell the ``value``.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Any, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.sql_types import SqlType
from fluvial.base.formats.columnar.arrow_columns import column_to_arrow, mask_of, spans_from_arrow
from fluvial.base.formats.columnar.columns import concat_spans, repeat_text, spans_from_strings
from fluvial.base.formats.columnar.keys import as_key_text
from fluvial.base.formats.columnar.records import I64, Column, Doubles, Longs, Mask, Spans, is_null, take
from fluvial.producers.convert.hashtags import with_normal_hashtags
from fluvial.producers.convert.list_texts import lists_in_texts
from fluvial.producers.convert.mojibake import repair_cells
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules
from fluvial.producers.convert.sql_columns import convert_field, fill_default, mark_violations, select_nulls
from fluvial.producers.convert.time_formats import AMBIGUOUS_DATE, SPREADSHEET, interval_starts
from fluvial.producers.convert.times import DATE_HINT, TimeRules, format_time
from fluvial.producers.convert.units import without_unit
from fluvial.producers.convert.values import (
    FLAGGED_NUMBER,
    MIXED,
    NOT_A_NUMBER,
    DecimalSeparator,
    bytes_of,
    cell_texts,
    decoded_array,
    is_text,
    mixed_array,
    mixed_values,
    plain_number_texts,
    plain_numbers,
    scalar_text,
    suggest_null_option,
    suggest_number_option,
    to_doubles,
    to_texts,
    to_utf8,
)
from fluvial.producers.event_topics import EventField, sql_field
from fluvial.producers.files.import_plan import METRIC, UNIT, VALUE, ImportPlan, default_column
from fluvial.producers.files.rejections import Cause, InvalidRows, RejectedLine
from fluvial.producers.files.source_files import Chunk, MeasureColumn
from fluvial.producers.files.table_columns import remove_symbol
from fluvial.producers.files.written_cells import choose_exactness, read_cells

# Below Kafka's default limit (1 MiB per record batch), with space for key and headers.
MAX_EVENT_BYTES = 900_000
_NO_BREAK_SPACE = re.compile("\u00a0|\u202f".encode())


@dataclass(frozen=True, slots=True)
class EventRows:
    """n events; ``row`` is the row of each event in the chunk.

    ``lines`` is the number of lines read; ``empty`` of them had no measure. ``nulls`` counts null measures. ``dropped``
    has one item for each invalid measure of a line whose other measures are valid.
    """

    columns: Mapping[str, Column]
    row: I64
    rejected: Sequence[RejectedLine]
    lines: int
    empty: int
    nulls: int
    dropped: Sequence[RejectedLine] = ()
    last_valid_line: int = 0

    def __len__(self) -> int:
        return len(self.row)


def build_events(chunk: Chunk, plan: ImportPlan) -> EventRows:
    """Return the events of a chunk in the order of its lines, and those of a line in the order of the plan.

    A line with an invalid cell is rejected as a whole, except that an invalid measure only drops itself if the line has
    valid ones.
    """
    n = len(chunk)
    invalid = InvalidRows(n)
    times = replace(plan.times, series=lambda: _series(chunk, plan))
    columns: dict[str, Column] = {}
    for f in plan.fields:
        source = plan.columns.get(f.name)
        if source is not None and (f.name in plan.joined or source in chunk.columns):
            convert = _convert_cells if f.sql_default is None else _convert_cells_with_default
            with invalid.of_field(f.name):
                columns[f.name] = convert(chunk, f, plan, times, invalid)
        elif f.name in plan.hashes:
            columns[f.name] = hash_rows([chunk.columns[c] for c in plan.hashes[f.name]])
        elif not (plan.melt and f.name in (METRIC, VALUE)):
            one = plan.constants[f.name] if f.name in plan.constants else default_column(f)
            columns[f.name] = take(one, np.zeros(n, np.int64))
    for name in sorted(plan.not_empty & columns.keys()):
        column = columns[name]
        if isinstance(column, Spans):
            invalid.mark(column.length == 0, f"{name}: empty")
    measures, faults = [], []
    after_numbers = {m.metric: m.unit for m in plan.melt if m.unit}
    after_numbers |= {m.leaf(path) or "": unit for m in plan.melt for path, unit in m.leaf_units.items()}
    for m in chunk.melted:
        where, wrong = f"{VALUE} (column {m.metric})", InvalidRows(n)
        cells = m.cells
        if m.metric in after_numbers and is_text(cells.type):
            cells = without_unit(to_utf8(cells, wrong, where), after_numbers[m.metric], plan.nulls, wrong, where)
        measures.append(to_doubles(_plain(cells, plan, wrong, where), plan.nulls, wrong, where))
        faults.append(wrong)
    dropped = _sort_faults(measures, faults, invalid)
    good = invalid.good
    bad = [invalid.rejected(i, int(chunk.line[i]), chunk.raw(i)) for i in invalid.bad_rows().tolist()]
    if plan.melt:
        row, melted, nulls, empty = _melt(chunk.melted, measures, faults, good, plan.units)
        if plan.repair_text:
            melted[METRIC] = spans_from_arrow(repair_cells(column_to_arrow(melted[METRIC])))
    else:
        row, melted, nulls, empty = np.flatnonzero(good), {}, 0, 0
    if len(row) < n or plan.melt:
        columns = {name: take(c, row) for name, c in columns.items()}
    if plan.units and isinstance(given := columns.get(UNIT), Spans):
        units = melted.pop(UNIT) if plan.melt else repeat_text(plan.units[VALUE], len(row))
        columns[UNIT] = _filled(given, units)
    ordered = {f.name: melted[f.name] if f.name in melted else columns[f.name] for f in plan.fields}
    return EventRows(
        with_normal_hashtags(ordered),
        row,
        sorted([*chunk.rejected, *bad], key=lambda r: r.line),
        chunk.lines,
        empty,
        nulls,
        [wrong.rejected(i, int(chunk.line[i]), chunk.raw(i)) for i, wrong in dropped],
        int(chunk.line[good].max(initial=0)),
    )


def _convert_cells_with_default(
    chunk: Chunk, f: EventField, plan: ImportPlan, times: TimeRules, invalid: InvalidRows
) -> Column:
    """Convert cells, with the field's ``DEFAULT`` for records that lack its columns. An empty CSV cell is null, as in COPY."""
    column = _convert_cells(chunk, replace(f, nullable=True), plan, times, invalid)
    if chunk.find_absent is not None and is_null(column).any():
        column = fill_default(column, f, np.all([chunk.find_absent(name) for name in plan.columns_of(f.name)], axis=0))
    if not f.nullable:
        invalid.mark(is_null(column), f"{f.name}: missing", cause=Cause.MISSING)
    return column


def _convert_cells(chunk: Chunk, f: EventField, plan: ImportPlan, times: TimeRules, invalid: InvalidRows) -> Column:
    """Return the column of a field, converted from the file's columns that are mapped to it."""
    parts = [read_cells(chunk, name, f, plan, invalid) for name in plan.columns_of(f.name)]
    if plan.repair_text and f.kind in ("text", "texts"):
        parts = [repair_cells(part) for part in parts]
    source = ",".join(plan.columns_of(f.name))
    cells = join_times(parts, invalid, f.name) if f.kind == "time" and len(parts) > 1 else parts[0]
    written_cells = cells
    was_valid = invalid.good
    has_notation = f.is_number and (plan.decimal is not None or plan.drop_flags or f.name in plan.symbols)
    has_texts = is_text(cells.type) or cells.type == MIXED
    if f.kind == "typed" and source in chunk.originals and not (has_notation and has_texts):
        cells = chunk.originals[source](choose_exactness(f.sql_type))
        if f.sql_type is not None and f.sql_type.name == "JSON":
            cells = [_as_json(value) for value in cells]
        elif f.sql_type is not None and f.sql_type.members and plan.decimal is not None:
            cells = [_with_plain_members(value, f.sql_type, plan.decimal) for value in cells]
    elif f.kind == "text" and f.sql_type is not None:  # SQL counts spaces too
        cells = _join_texts(parts, invalid, f.name) if len(parts) > 1 else cells
    elif f.kind == "text":
        is_name = f.name == plan.key or f.name in plan.not_empty or f.name in plan.labels
        where = f.name if source == f.name else f"{f.name} (column {source})"
        parts = [to_texts(p, plan.nulls, invalid, where, f"{f.name}={source}") if _is_wrapped(p) else p for p in parts]
        parts = [_readable(part, invalid, f.name, " \t\r\n\0" if is_name else "\0") for part in parts]
        for part in parts if is_name else ():
            _mark_shortened_numbers(part, invalid, f.name)
        cells = _join_texts(parts, invalid, f.name) if len(parts) > 1 else parts[0]
    elif f.is_number:
        if f.kind == "integer":
            _mark_shortened_numbers(cells, invalid, f.name)
        cells = _plain(cells, plan, invalid, f.name)
    elif f.kind in ("texts", "numbers") and is_text(cells.type):
        cells = lists_in_texts(to_utf8(cells, invalid, f.name), source)
    column = convert_field(cells, f, times, select_nulls(plan.nulls, f, plan.table), invalid, source)
    rows = np.flatnonzero(was_valid & ~invalid.good)
    if len(rows) and (f.kind == "time" or f.sql_type is not None):
        for row, text in zip(rows.tolist(), cell_texts(written_cells.take(rows)), strict=True):
            invalid.quote(
                row, text, "" if text in plan.nulls else _suggest_option(f, text, plan.symbols.get(f.name, ""))
            )
    return column


def _suggest_option(f: EventField, text: str, symbol: str) -> str:
    """Return the option with which a field might accept a cell, or ""."""
    if f.is_number:
        return suggest_number_option(text.replace(symbol, "").strip())
    if f.kind in ("time", "text"):  # their conversions have hints of their own
        return ""
    if f.sql_type is not None and f.sql_type.name == "DATE" and re.fullmatch(r"[1-6][0-9]{4}", text):
        return f"for day numbers use --time-format {SPREADSHEET}"
    return DATE_HINT if re.match(AMBIGUOUS_DATE, text) else suggest_null_option(text)


def _as_json(value: Any) -> Any:
    """Return a value of a record for a JSON column, which takes a text for encoded JSON. A plain word is encoded here."""
    if not isinstance(value, str) or re.match(r'\s*[{\[]\s*["{\[]', value):
        return value
    try:
        json.loads(value)
    except ValueError:
        return json.dumps(value, ensure_ascii=False)
    return value


def _is_wrapped(cells: pa.Array) -> bool:
    """Whether an array can hold texts, although its type is no text."""
    return bool(cells.type == MIXED or pa.types.is_dictionary(cells.type))


def _mark_shortened_numbers(cells: pa.Array, invalid: InvalidRows, where: str) -> None:
    """Mark ids and integers such as 1.23457E+14, whose other digits a spreadsheet has lost."""
    if is_text(cells.type) and (bytes_of(cells) == ord("+")).any():
        shortened = pc.match_substring_regex(to_utf8(cells, invalid, where), r"^\d[.,]\d+E\+\d+$")
        invalid.mark(
            mask_of(shortened.fill_null(False)),
            f"{where}: a spreadsheet has shortened this number",
            "export the column as text",
        )


def _filled(texts: Spans, others: Column) -> Spans:
    """Return texts with those of ``others`` instead of null."""
    assert isinstance(others, Spans)
    n = len(texts)
    return concat_spans([texts, others]).take(np.arange(n) + np.where(texts.length < 0, n, 0))


def _series(chunk: Chunk, plan: ImportPlan) -> I64:
    """Return a number for each row, equal for rows with the same record key and metric."""
    series = np.zeros(len(chunk), np.int64)
    keys = (plan.key,) if plan.table is None else plan.table.record_key
    labels = [f.name for f in plan.fields if f.name in (*keys, METRIC) and f.kind != "time"]
    for name in (column for label in labels for column in plan.columns_of(label)):
        if name in chunk.columns:
            cells = np.array([str(cell) for cell in chunk.columns[name].to_pylist()])
            names, which = np.unique(cells, return_inverse=True)
            series = np.unique(series * len(names) + which, return_inverse=True)[1]
    # A key that no rows share, such as the number of an order, names no series.
    is_row_id = plan.table is not None and series.max(initial=0) == len(chunk) - 1
    return np.zeros_like(series) if is_row_id else series


def _readable(cells: pa.Array, invalid: InvalidRows, where: str, padding: str) -> pa.Array:
    """Return texts without outer ``padding``. In names, which have spaces as padding, no-break spaces become plain ones."""
    data = bytes_of(cells)
    has_no_break_spaces = " " in padding and data.max(initial=0) >= 128 and _NO_BREAK_SPACE.search(data.tobytes())
    if not has_no_break_spaces and not (data <= 32).any():
        return cells
    texts = to_utf8(cells, invalid, where)
    if has_no_break_spaces:
        texts = pc.replace_substring_regex(texts, r"[\x{00A0}\x{202F}]", " ")
    return pc.utf8_trim(texts, characters=padding)


def join_times(columns: Sequence[pa.Array], invalid: InvalidRows, where: str) -> pa.Array:
    """Return the parts of times with a space between them; null if one is missing. Intervals stand for their start."""
    parts = [to_texts(c, (), invalid, where, where) for c in columns]
    if len(parts) > 1:
        # Spreadsheets and databases store a date as its midnight.
        parts[0] = pc.replace_substring_regex(parts[0], r"[T ]00:00(:00(\.0*)?)?$", "")
    for i in range(1, len(parts)):
        clocks = parts[i].dictionary_encode()
        if (starts := interval_starts(clocks.dictionary.to_pylist())) is not None:
            parts[i] = pa.array(starts, pa.large_string()).take(clocks.indices)
    return pc.binary_join_element_wise(*parts, pa.scalar(" ", pa.large_string()))


def _join_texts(parts: Sequence[pa.Array], invalid: InvalidRows, where: str) -> pa.Array:
    """Return the texts of several columns with a hyphen between them; null if all are missing."""
    texts = [to_texts(part, (), invalid, where, where) for part in parts]
    joined = pc.binary_join_element_wise(*texts, pa.scalar("-", pa.large_string()), null_handling="replace")
    return pc.if_else(pc.coalesce(*texts).is_valid(), joined, pa.scalar(None, pa.large_string()))


def _plain(cells: pa.Array, plan: ImportPlan, invalid: InvalidRows, where: str) -> pa.Array:
    """Return numbers in texts without the flags and separators that the user has specified, and without their symbol."""
    if pa.types.is_dictionary(cells.type):
        cells = cells.dictionary_decode()
    if cells.type == MIXED and (plan.decimal is not None or where in plan.symbols):
        # The numbers of JSON have a point, whatever the texts among them have.
        values = mixed_values(cells)
        texts = [scalar_text(v).replace(".", plan.decimal or ".") if isinstance(v, float) else v for v in values]
        cells = decoded_array(mixed_array(texts))
    if where in plan.symbols and is_text(cells.type):
        cells = remove_symbol(to_utf8(cells, invalid, where), plan.symbols[where])
    if plan.drop_flags and (is_text(cells.type) or cells.type == MIXED):
        cells = pc.replace_substring_regex(to_texts(cells, (), invalid, where, where), FLAGGED_NUMBER, r"\1")
    if plan.decimal is None or not is_text(cells.type):
        return cells
    return plain_numbers(to_utf8(cells, invalid, where), plan.decimal, plan.nulls, invalid, where)


def _sort_faults(
    measures: Sequence[Doubles], faults: Sequence[InvalidRows], invalid: InvalidRows
) -> list[tuple[int, InvalidRows]]:
    """Mark the rows that have an invalid measure and no valid one. Return the row and faults of each other invalid measure."""
    wrong = [f for f in faults if not f.good.all()]
    if not wrong:
        return []
    some = np.logical_or.reduce([m.valid & f.good for m, f in zip(measures, faults, strict=True)])
    for f in wrong:
        for i in np.flatnonzero(~f.good & ~some).tolist():
            invalid.mark_as(i, f.row(i))
    kept = some & invalid.good
    return sorted(((i, f) for f in wrong for i in np.flatnonzero(~f.good & kept).tolist()), key=lambda pair: pair[0])


def _melt(
    melted: Sequence[MeasureColumn],
    measures: Sequence[Doubles],
    faults: Sequence[InvalidRows],
    good: Mask,
    units: Mapping[str, str],
) -> tuple[I64, dict[str, Column], int, int]:
    """Return the readings of the valid measures: their rows, their columns, and the counts of null measures and empty rows."""
    n, m = len(good), len(measures)
    sparse = np.array([measure.sparse for measure in melted], np.bool_)
    values = np.empty((n, m))
    valid = np.empty((n, m), np.bool_)
    wrong = 0
    for i, (measure, fault) in enumerate(zip(measures, faults, strict=True)):
        values[:, i], valid[:, i] = measure.values, measure.valid & fault.good
        if not sparse[i]:
            wrong += int((~fault.good & good).sum())
    valid &= good[:, None]
    row, which = np.nonzero(valid)
    names = spans_from_strings([measure.metric for measure in melted])
    columns: dict[str, Column] = {
        METRIC: names.take(which) if m else repeat_text("", 0),
        VALUE: Doubles(values[row, which], np.ones(len(row), np.bool_)),
    }
    if units:
        columns[UNIT] = spans_from_strings([units.get(measure.metric) for measure in melted]).take(which)
    nulls = int((~valid[good][:, ~sparse]).sum()) - wrong
    return row.astype(np.int64), columns, nulls, int((good & ~valid.any(axis=1)).sum())


def hash_rows(columns: Sequence[pa.Array]) -> Spans:
    """Return a hash of each row's cells: BLAKE2b with 128 bits, in hexadecimal.

    It covers the text of each cell with its length before it (−1 for null). Equal cells have equal hashes in every
    import.
    """
    texts = [[_json_bytes(v) for v in (_mixed_texts(c) if c.type == MIXED else c.to_pylist())] for c in columns]
    names = []
    for cells in zip(*texts, strict=True):
        parts = [b"-1:" if c is None else b"%d:%s" % (len(c), c) for c in cells]
        names.append(blake2b(b"".join(parts), digest_size=16).hexdigest())
    return spans_from_strings(names)


def _mixed_texts(column: pa.Array) -> list[object]:
    """Return mixed JSON as texts. Lists look the same as in a column of lists."""

    def text(value: object) -> str:
        return value if isinstance(value, str) else json.dumps(value)

    cells = mixed_values(column)
    return [None if v is None else [text(i) for i in v] if isinstance(v, list) else text(v) for v in cells]


def _json_bytes(value: object) -> bytes | None:
    if value is None or isinstance(value, bytes):
        return value
    return (value if isinstance(value, str) else str(value)).encode(errors="surrogatepass")


@dataclass(frozen=True, slots=True)
class EncodedEvents:
    """n encoded events, and the rejected lines and measures of the chunk.

    ``keys`` and ``values`` are those of the records, ``columns`` the fields of the events. ``position`` is the number
    of bytes read from the file so far. ``accepted`` has the same events before private fields are replaced.
    ``dropped`` has the invalid measures of lines that still have events.
    """

    keys: Spans
    values: Spans
    columns: Mapping[str, Column]
    rejected: Sequence[RejectedLine]
    position: int
    accepted: EventRows
    dropped: Sequence[RejectedLine] = ()

    def __len__(self) -> int:
        return len(self.keys)

    def list_left_out(self) -> list[RejectedLine]:
        """Return the rejected lines and the dropped measures, in the order of the file."""
        return sorted([*self.rejected, *self.dropped], key=lambda rejected: rejected.line)


class WorkerCheck(Protocol):
    """Predicts how the worker will handle events."""

    def rejections(self, keys: Spans, values: Spans, columns: Mapping[str, Column]) -> Sequence[tuple[int, str]]:
        """Return the rows of the events that the worker would reject, with the reasons."""
        ...


class EventEncoder:
    """Builds, encodes and checks the events of one import, chunk by chunk."""

    def __init__(
        self,
        plan: ImportPlan,
        encoder: Encoder,
        *,
        privacy: PrivacyRules = NO_PRIVACY_RULES,
        check: WorkerCheck | None = None,
    ) -> None:
        """``privacy`` has the rules for private fields. ``check`` is None if the topic is not declared."""
        self.plan = plan
        self._encoder = encoder
        self._privacy = privacy
        self._check = check

    def encode(self, chunk: Chunk) -> EncodedEvents:
        """Return the events of a chunk. If one event of a line is invalid, the whole line is rejected."""
        built = build_events(chunk, self.plan)
        columns = self._privacy.apply(built.columns, self.plan.fields)
        columns = columns if self.plan.table is None else self.plan.table.split_time(columns)
        keys = as_key_text(columns[self.plan.key]) if self.plan.table is None else self.plan.table.record_keys(columns)
        values = self._encoder.encode(columns)
        reasons = self._rejected_rows(built, keys, values, columns)
        rejected, dropped = list(built.rejected), built.dropped
        if reasons:
            rejected += [
                RejectedLine(int(chunk.line[row]), self._with_time(reason, built, row), chunk.raw(row), reason)
                for row, reason in reasons.items()
            ]
            rejected.sort(key=lambda r: r.line)
            lost = {r.line for r in rejected}
            dropped = [r for r in dropped if r.line not in lost]
            kept = np.flatnonzero(~np.isin(built.row, list(reasons)))
            keys, values = keys.take(kept), values.take(kept)
            columns = {name: take(c, kept) for name, c in columns.items()}
            built = replace(
                built, columns={name: take(c, kept) for name, c in built.columns.items()}, row=built.row[kept]
            )
        return EncodedEvents(keys, values, columns, rejected, chunk.position, built, dropped)

    def _with_time(self, reason: str, built: EventRows, row: int) -> str:
        """Add the time of a row to a reason that is about it."""
        for f in self.plan.fields:
            if (
                f.kind == "time"
                and reason.startswith(f"{f.name}:")
                and isinstance(times := built.columns[f.name], Longs)
            ):
                return f"{reason}: {format_time(int(times.values[np.searchsorted(built.row, row)]), f.per_second)}"
        return reason

    def _rejected_rows(
        self, built: EventRows, keys: Spans, values: Spans, columns: Mapping[str, Column]
    ) -> dict[int, str]:
        """Return the rows of the chunk whose events Kafka or the worker would reject, with the first reason of each."""
        large = np.flatnonzero(values.length + np.maximum(keys.length, 0) > MAX_EVENT_BYTES)
        problems = [(i, f"larger than {MAX_EVENT_BYTES} bytes when encoded") for i in large.tolist()]
        for name, is_missing in () if self.plan.table is None else self.plan.table.find_missing(columns):
            problems += [(i, f"{name}: missing") for i in np.flatnonzero(is_missing).tolist()]
        if self.plan.table is not None and self.plan.table.checks:
            invalid = InvalidRows(len(built))
            mark_violations(self.plan.table, columns, invalid)
            problems += [(i, invalid.reason(i)) for i in invalid.bad_rows().tolist()]
        if self._check is not None:
            problems += self._check.rejections(keys, values, columns)
        reasons: dict[int, str] = {}
        for i, reason in problems:
            reasons.setdefault(int(built.row[i]), reason)
        return reasons


def _with_plain_members(value: Any, sql_type: SqlType, decimal: DecimalSeparator) -> Any:
    """Apply --decimal to the numbers that a list, struct or map has as texts. Texts in another notation stay."""
    members = dict(sql_type.members)
    if isinstance(value, list) and sql_type.carrier == "array":
        return [_with_plain_members(item, sql_type.item, decimal) for item in value]
    if isinstance(value, dict):
        types = {name: members.get(name) or members.get("") for name in value}
        return value | {name: _with_plain_members(value[name], kind, decimal) for name, kind in types.items() if kind}
    if isinstance(value, str) and sql_field("", sql_type).is_number:
        [plain] = plain_number_texts([value.encode(errors="replace").decode()], (), decimal)
        return value if plain == NOT_A_NUMBER else plain
    return value
