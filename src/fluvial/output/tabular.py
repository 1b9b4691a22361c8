"""Writes Arrow tables as aligned text, CSV, JSON lines, Parquet or an Arrow stream."""

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Literal, TypeVar, cast

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
import pyarrow.ipc

from fluvial.errors import FluvialError
from fluvial.output.text_tables import aligned_lines

Format = Literal["table", "csv", "spreadsheet", "json", "parquet", "arrow"]
BINARY: frozenset[Format] = frozenset({"parquet", "arrow"})
# Columns that are not shown on a terminal: the origin of a row, and its bucket.
PROVENANCE = frozenset({"generation", "source_partition", "source_offset", "window_end", "day", "month"})

Rows = TypeVar("Rows", bound=Any)

LISTED = 5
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
                out.write(json.dumps({k: _finite(v) for k, v in row.items()}, ensure_ascii=False).encode() + b"\n")
        case "parquet":
            import pyarrow.parquet as pq

            pq.write_table(table, out, compression="zstd")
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

            with pq.ParquetWriter(out, schema, compression="zstd") as parquet:
                yield parquet.write_table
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
    right = [pa.types.is_integer(f.type) or pa.types.is_floating(f.type) for f in table.schema]
    cells = [[_text(v) for v in column.to_pylist()] for column in shown.columns]
    lines = aligned_lines([[printable(name) for name in shown.column_names], *zip(*cells, strict=True)], right)
    return "\n".join(lines) + "\n"


def readable_columns(table: pa.Table, constant: Sequence[str]) -> pa.Table:
    """Return the columns to show on a terminal: without the requested key and the origin of the rows."""
    return table.select([c for c in table.column_names if c not in PROVENANCE and c not in constant])


def in_zone(rows: Rows, zone: str | None) -> Rows:
    """Return a table or batch whose times are the same instants, shown in a time zone. None changes nothing."""
    if zone is None:
        return rows
    types = [pa.timestamp(kind.unit, zone) if pa.types.is_timestamp(kind) else kind for kind in rows.schema.types]
    return cast(Rows, rows.cast(pa.schema(zip(rows.schema.names, types, strict=True))))


def time_texts(column: Any) -> Any:
    """Return times as RFC 3339 with the offset of their zone, if they have one; with µs only if some have any."""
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
        case list():
            shown = ", ".join(_text(v) for v in value[:LISTED])
            return f"{shown} … {len(value) - LISTED} more" if len(value) > LISTED else shown
        case str():
            value = _WHOLE_SECOND.sub(r"\1\2", value)
    return printable(str(value))


def printable(text: str) -> str:
    """Return a text that is safe on a terminal: line breaks and control characters become ``\\n`` and ``\\x1b``."""
    return _CONTROL.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def _plain(table: pa.Table) -> pa.Table:
    """Return a table with times and dates as text."""
    columns = []
    for column in table.columns:
        if pa.types.is_timestamp(column.type):
            columns.append(time_texts(column))
        elif pa.types.is_date(column.type):
            columns.append(pc.strftime(column, "%Y-%m-%d"))
        else:
            columns.append(column)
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


def _finite(value: Any) -> Any:
    """Replace NaN and infinities, which JSON does not support, by None."""
    return None if isinstance(value, float) and not math.isfinite(value) else value
