"""Writes Arrow tables as aligned text, CSV, JSON lines, Parquet or an Arrow stream, for the output of commands.

The format "spreadsheet" is CSV in which texts are escaped, so that no spreadsheet runs them as formulas.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from decimal import Decimal
from pathlib import Path
from typing import Any, BinaryIO, Literal, cast

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
import pyarrow.ipc

from fluvial.base.output.text_tables import aligned_lines
from fluvial.errors import FluvialError

Format = Literal["table", "csv", "spreadsheet", "json", "parquet", "arrow"]
BINARY: frozenset[Format] = frozenset({"parquet", "arrow"})
LISTED = 5
_encode_json = json.JSONEncoder(ensure_ascii=False).encode
_PLAIN_TYPES = (pa.string(), pa.large_string(), pa.bool_(), pa.null())
_WHOLE_SECOND = re.compile(r"(T\d\d:\d\d:\d\d)\.000(Z|[+-]\d\d:\d\d|)$")
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
# Spreadsheets read a cell as a formula if it begins with one of these signs, also in full-width form.
_FORMULA = r"(^|[;\t\r\n])([\s\x00\"]*)([=+\-@＝＋－＠])"
_NUMBER = r"^[+-]?[0-9]+([.,][0-9]+)?([eE][+-]?[0-9]+)?$"


class FileError(FluvialError):
    """Data cannot be written to a file."""


def write(table: pa.Table, fmt: Format, out: BinaryIO) -> None:
    """Write a table; formats without a type for times have them as RFC 3339 text, in the zone of their column."""
    match fmt:
        case "table":
            out.write(align_columns(table).encode())
        case "csv":
            pyarrow.csv.write_csv(_flat(table), out)
        case "spreadsheet":
            pyarrow.csv.write_csv(_escape_all_formulas(_flat(table)), out)
        case "json":
            for row in _plain(table).to_pylist():
                members = ", ".join(f"{_json_text(name)}: {_json_text(value)}" for name, value in row.items())
                out.write(f"{{{members}}}\n".encode())
        case "parquet":
            import pyarrow.parquet as pq

            pq.write_table(_without_intervals(table), out, compression="zstd")
        case "arrow":
            with pyarrow.ipc.new_stream(out, table.schema) as stream:
                stream.write_table(table)


@contextmanager
def atomic_file(path: Path) -> Iterator[BinaryIO]:
    """Open a file that gets its name when it is complete, so that no partial export is mistaken for a complete one.

    Raises:
        FileError: the file cannot be written.
    """
    # Pipes and devices cannot be written under another name.
    target = path.resolve() if path.is_file() or not path.exists() else None
    partial = path if target is None else target.with_name(f"{target.name}.part")
    try:
        with partial.open("wb") as file:
            yield file
        if target is not None:
            partial.replace(target)
    except OSError as e:
        raise FileError(f"{path}: {e.strerror or e}", hint="choose a file that can be written") from None
    finally:
        if target is not None:
            with suppress(OSError):
                partial.unlink()


def write_batches(batches: Iterable[pa.RecordBatch], schema: pa.Schema, fmt: Format, out: BinaryIO) -> int:
    """Write batches of one schema as they arrive, in any format except ``table``; return the number of rows."""
    rows = 0
    with _opened(schema, fmt, out) as one:
        for batch in batches:
            one(pa.Table.from_batches([batch]))
            rows += batch.num_rows
    return rows


@contextmanager
def _opened(schema: pa.Schema, fmt: Format, out: BinaryIO) -> Iterator[Callable[[pa.Table], object]]:
    match fmt:
        case "csv":
            with pyarrow.csv.CSVWriter(out, _flat(schema.empty_table()).schema) as csv:
                yield lambda table: csv.write_table(_flat(table))
        case "spreadsheet":
            with pyarrow.csv.CSVWriter(out, _escape_all_formulas(_flat(schema.empty_table())).schema) as csv:
                yield lambda table: csv.write_table(_escape_all_formulas(_flat(table)))
        case "parquet":
            import pyarrow.parquet as pq

            with pq.ParquetWriter(out, _without_intervals(schema.empty_table()).schema, compression="zstd") as parquet:
                yield lambda table: parquet.write_table(_without_intervals(table))
        case "arrow":
            with pyarrow.ipc.new_stream(out, schema) as stream:
                yield stream.write_table
        case _:
            yield lambda table: write(table, fmt, out)


def align_columns(table: pa.Table) -> str:
    """Return a table as text in aligned columns: names, then rows; numbers have at most six significant digits.

    Lists are cut to their first five items; the other formats have all of them.
    """
    shown = _plain(table)
    right = [is_number(f.type) for f in table.schema]
    cells = [[_text(v) for v in column.to_pylist()] for column in shown.columns]
    lines = aligned_lines([[printable(name) for name in shown.column_names], *zip(*cells, strict=True)], right)
    return "\n".join(lines) + "\n"


def in_zone[Rows: Any](rows: Rows, zone: str | None) -> Rows:
    """Return a table or batch whose times are the same instants, shown in a time zone. None changes nothing."""
    if zone is None:
        return rows
    types = [pa.timestamp(kind.unit, zone) if getattr(kind, "tz", None) else kind for kind in rows.schema.types]
    return cast(Rows, rows.cast(pa.schema(zip(rows.schema.names, types, strict=True))))


def is_number(kind: pa.DataType) -> bool:
    """Return whether a type holds integers, decimals or floating-point numbers."""
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind))


def print_unusual(column: Any) -> Any:
    """Return a column of intervals, structs or the like as DuckDB prints it, and any other unchanged."""
    kind = column.type
    item = kind.value_type if pa.types.is_list(kind) else kind
    is_scalar = pa.types.is_timestamp(kind) or pa.types.is_decimal(kind) or kind in (pa.date32(), pa.binary())
    if is_scalar or pa.types.is_integer(item) or pa.types.is_floating(item) or item in _PLAIN_TYPES:
        return column
    from fluvial.base.results.rows import print_values  # loads DuckDB

    return print_values(column)


def time_texts(column: Any) -> Any:
    """Return dates and times as RFC 3339 with the offset of their zone, if they have one; with µs only if some have any."""
    numbers = column.cast(pa.int32() if column.type == pa.date32() else pa.int64())
    # DuckDB's infinities are the greatest number and its negation.
    is_infinite = pc.equal(pc.abs(numbers), (1 << (numbers.type.bit_width - 1)) - 1)
    if pc.any(is_infinite).as_py():
        infinities = pc.if_else(pc.less(numbers, 0), "-infinity", "infinity")
        return pc.if_else(is_infinite, infinities, time_texts(pc.if_else(is_infinite, None, column)))
    if column.type == pa.date32():
        return column.cast(pa.string())
    zone = column.type.tz
    if column.type.unit == "us":
        with suppress(pa.ArrowInvalid):
            column = column.cast(pa.timestamp("ms", zone))
    return pc.strftime(column, "%Y-%m-%dT%H:%M:%S" + {None: "", "UTC": "Z"}.get(zone, "%Ez"))


def escape_formulas(column: Any) -> Any:
    """Return an Arrow column whose texts are not read as formulas by spreadsheets: an apostrophe precedes possible ones.

    Where semicolons separate cells, as in German or French settings, spreadsheets also split quoted texts. So text after a
    semicolon, a tab or a line break counts as the beginning of a cell. Numbers are unchanged, including Cassandra's varint
    and decimal, which are texts in Arrow.
    """
    if not pa.types.is_string(column.type):
        return column
    safe = pc.replace_substring_regex(column, _FORMULA, r"\1\2'\3")
    safe = pc.replace_substring_regex(safe, r"^([\t\r\x00])", r"'\1")
    return pc.if_else(pc.match_substring_regex(column, _NUMBER), column, safe)


def escape_names(names: Sequence[str]) -> list[str]:
    """Return the names of columns for a spreadsheet. A PIVOT makes them from data."""
    return list(escape_formulas(pa.array(names, pa.string())).to_pylist())


def _text(value: Any) -> str:
    match value:
        case None:
            return "-"
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:.6g}"
        case Decimal():
            return f"{value:f}"
        case list():
            shown = ", ".join(_text(v) for v in value[:LISTED])
            return f"{shown} … {len(value) - LISTED} more" if len(value) > LISTED else shown
        case str():
            value = _WHOLE_SECOND.sub(r"\1\2", value)
    return printable(str(value))


def printable(text: str) -> str:
    """Return a text that is safe on a terminal: line breaks and control characters become ``\\n`` and ``\\x1b``."""
    return _CONTROL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def _plain(table: pa.Table) -> pa.Table:
    """Return a table with only numbers, booleans, texts and their lists."""
    columns = []
    for column in table.columns:
        if pa.types.is_timestamp(column.type) or column.type == pa.date32():
            columns.append(time_texts(column))
        elif column.type == pa.binary():
            columns.append(pa.array([None if blob is None else blob.hex() for blob in column.to_pylist()], pa.string()))
        else:
            columns.append(print_unusual(column))
    return pa.Table.from_arrays(columns, names=table.column_names)


def _without_intervals(table: pa.Table) -> pa.Table:
    """Return a table with its intervals as text, because Arrow cannot write them to Parquet."""
    columns = [print_unusual(c) if str(pa.month_day_nano_interval()) in str(c.type) else c for c in table.columns]
    return pa.Table.from_arrays(columns, names=table.column_names)


def _flat(table: pa.Table) -> pa.Table:
    """Return a table with times and dates as text and lists as JSON."""
    plain = _plain(table)
    columns = [
        pa.array([None if v is None else json.dumps(v, ensure_ascii=False) for v in c.to_pylist()], pa.string())
        if pa.types.is_list(c.type)
        else c
        for c in plain.columns
    ]
    return pa.Table.from_arrays(columns, names=plain.column_names)


def _escape_all_formulas(flat: pa.Table) -> pa.Table:
    return pa.Table.from_arrays([escape_formulas(c) for c in flat.columns], names=escape_names(flat.column_names))


def _json_text(value: Any) -> str:
    return f"{value:f}" if isinstance(value, Decimal) else _encode_json(_finite(value))


def _finite(value: Any) -> Any:
    """Replace NaN and infinities, which JSON does not support, by None."""
    if isinstance(value, list):
        return [_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
