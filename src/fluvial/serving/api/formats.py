"""Chooses the format of a response, and encodes Arrow batches in it: JSON, NDJSON, CSV or Arrow IPC.

The ``format`` parameter or the Accept header (RFC 9110) decides. The format "columns" is JSON with an array for each column, for
charts; "spreadsheet" is CSV without formulas. Whole columns are converted at once, without an object per cell.
"""

import contextlib
import io
import itertools
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Literal

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.ipc

from fluvial.base.formats.quoting import part_text
from fluvial.base.output.json_values import instants, is_number, json_cells, json_rows
from fluvial.base.output.tabular import escape_formulas, escape_names, print_unusual
from fluvial.serving.api.problems import ApiError

Format = Literal["json", "columns", "ndjson", "csv", "spreadsheet", "arrow"]
Values = Literal["native", "text"]
MEDIA_TYPES: Mapping[Format, str] = {
    "json": "application/json",
    "columns": "application/vnd.fluvial.columns+json",
    "ndjson": "application/x-ndjson",
    "csv": "text/csv; charset=utf-8",
    "spreadsheet": "text/csv; charset=utf-8",
    "arrow": "application/vnd.apache.arrow.stream",
}
STREAMS: frozenset[Format] = frozenset({"ndjson", "csv", "spreadsheet", "arrow"})
# All accepted media types, including alternative names.
_BY_TYPE: Mapping[str, Format] = {
    "application/json": "json",
    "application/vnd.fluvial.columns+json": "columns",
    "application/x-ndjson": "ndjson",
    "application/ndjson": "ndjson",
    "application/jsonl": "ndjson",
    "text/csv": "csv",
    "application/vnd.apache.arrow.stream": "arrow",
}
MAX_ACCEPT_LENGTH = 1_000

CHUNK_ROWS = 5_000
# For so few numbers, Python is faster than a call of Arrow's kernels.
SMALL_BATCH_ROWS = 200
_encode_small = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


def negotiate(named: Format | None, accept: str | None) -> Format:
    """Return the response format: the named one, otherwise the one that Accept prefers; JSON by default.

    Raises:
        ApiError: no format is acceptable.
    """
    if named is not None:
        return named
    if not accept or not accept.strip():
        return "json"
    wanted = [
        (quality, -i, kind)
        for i, (kind, quality) in enumerate(_parse_accept(accept[:MAX_ACCEPT_LENGTH]))
        if quality > 0
    ]
    refused = {kind for kind, quality in _parse_accept(accept[:MAX_ACCEPT_LENGTH]) if quality == 0}
    for _, _, kind in sorted(wanted, reverse=True):
        found = _format_for(kind, refused)
        if found is not None:
            return found
    raise ApiError(
        "not-acceptable",
        f"no format matches {accept[:100]}",
        where="Accept",
        hint=f"accept one of {', '.join(_BY_TYPE)}",
    )


def accepts_gzip(encoding: str | None) -> bool:
    """Return whether an Accept-Encoding header allows gzip."""
    kinds = dict(_parse_accept((encoding or "")[:MAX_ACCEPT_LENGTH]))
    return kinds.get("gzip", kinds.get("x-gzip", 0.0)) > 0


def _format_for(kind: str, refused: set[str]) -> Format | None:
    if kind in _BY_TYPE:
        return _BY_TYPE[kind]
    if kind in ("*/*", "application/*", "text/*"):
        for known, form in _BY_TYPE.items():
            if known not in refused and (kind == "*/*" or known.startswith(kind[:-1])):
                return form
    return None


def _parse_accept(header: str) -> Sequence[tuple[str, float]]:
    """Return the media ranges (or codings) of a header with their quality values; malformed ones have quality 0."""
    found = []
    for part in header.split(","):
        kind, *parameters = (p.strip().lower() for p in part.split(";"))
        quality = 1.0
        for p in parameters:
            name, _, value = p.partition("=")
            if name.strip() == "q":
                try:
                    quality = float(value)
                except ValueError:
                    quality = 0.0
        if kind:
            found.append((kind, quality if 0 <= quality <= 1 else 0.0))
    return found


def print_values(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Return rows whose numbers and bytes are texts. Parsers of JSON lose digits, and JSON lacks NaN and infinities."""
    return pa.record_batch(list(map(_print_column, batch.columns)), batch.schema.names)


def _print_column(column: pa.Array) -> pa.Array:
    kind = column.type
    if pa.types.is_decimal(kind):  # Arrow would print small ones with an exponent
        return pa.array([None if value is None else f"{value:f}" for value in column.to_pylist()], pa.string())
    if pa.types.is_binary(kind):
        return pa.array([None if value is None else part_text(value) for value in column.to_pylist()], pa.string())
    item = kind.value_type if pa.types.is_list(kind) else kind
    if not pa.types.is_integer(item) and not pa.types.is_floating(item):
        return column
    return column.cast(pa.list_(pa.string()) if pa.types.is_list(kind) else pa.string())


def json_columns(column: pa.Array, edges: Sequence[int]) -> list[str]:
    """Return a comma-separated JSON text for each slice of a column. ``edges`` are the row indexes that bound the slices.

    The values are for charts: times are epoch ms, and dates are text.
    """
    if pa.types.is_timestamp(column.type):
        column = column.cast(pa.timestamp("ms", column.type.tz), safe=False).cast(pa.int64())
    if len(column) <= SMALL_BATCH_ROWS and is_number(column.type) and not pa.types.is_float32(column.type):
        values = column.to_pylist()
        with contextlib.suppress(ValueError):  # a NaN or an infinity
            return [_encode_small(values[begin:end])[1:-1] for begin, end in itertools.pairwise(edges)]
    runs = pc.binary_join(pa.ListArray.from_arrays(pa.array(edges, pa.int32()), json_cells(column)), ",")
    found: list[str] = runs.to_pylist()
    return found


def join_texts(texts: pa.Array, separator: str) -> str:
    """Join the texts of an Arrow array."""
    whole = pc.binary_join(pa.ListArray.from_arrays([0, len(texts)], texts), separator)
    return str(whole[0].as_py())


def ndjson(batches: Iterator[pa.RecordBatch]) -> Iterator[bytes]:
    """Yield one line of JSON per row, in chunks of some thousand rows."""
    for batch in batches:
        for at in range(0, batch.num_rows, CHUNK_ROWS):
            yield (join_texts(json_rows(batch.slice(at, CHUNK_ROWS)), "\n") + "\n").encode()


def csv_cells(column: pa.Array) -> pa.Array:
    """Return a column for CSV: times as text, lists as JSON."""
    column = print_unusual(column)
    if pa.types.is_timestamp(column.type) or pa.types.is_date(column.type):
        return instants(column)
    if pa.types.is_list(column.type) or pa.types.is_binary(column.type):
        return pc.if_else(pc.is_valid(column), json_cells(column), None)
    return column


def spreadsheet_cells(column: pa.Array) -> pa.Array:
    """Return a column for CSV that is opened in a spreadsheet: no text is read as a formula."""
    return escape_formulas(csv_cells(column))


def csv(
    batches: Iterator[pa.RecordBatch], schema: pa.Schema, cells: Callable[[pa.Array], pa.Array] = csv_cells
) -> Iterator[bytes]:
    """Yield a header and one line per row; lists are JSON, nulls are empty."""
    header = ['"' + name.replace('"', '""') + '"' for name in schema.names]
    yield (",".join(header) + "\n").encode()
    options = pyarrow.csv.WriteOptions(include_header=False)
    for batch in batches:
        out = io.BytesIO()
        pyarrow.csv.write_csv(pa.RecordBatch.from_arrays([cells(c) for c in batch.columns], schema.names), out, options)
        yield out.getvalue()


def arrow(batches: Iterator[pa.RecordBatch], schema: pa.Schema) -> Iterator[bytes]:
    """Yield an Arrow IPC stream, about one message at a time."""
    out = io.BytesIO()
    with pyarrow.ipc.new_stream(out, schema) as stream:
        for batch in batches:
            stream.write_batch(batch)
            yield _drain(out)
    yield _drain(out)


def encode_stream(batches: Iterator[pa.RecordBatch], schema: pa.Schema, form: Format) -> Iterator[bytes]:
    """Yield rows in one of the `STREAMS`."""
    match form:
        case "csv":
            return csv(batches, schema)
        case "spreadsheet":
            escaped = pa.schema(zip(escape_names(schema.names), schema.types, strict=True))
            return csv(batches, escaped, spreadsheet_cells)
        case "arrow":
            return arrow(batches, schema)
        case _:
            return ndjson(batches)


def _drain(out: io.BytesIO) -> bytes:
    data = out.getvalue()
    out.seek(0)
    out.truncate()
    return data
