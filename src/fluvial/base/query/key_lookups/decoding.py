"""Converts the cells of a lookup from Cassandra's encoding to plain Python values, without Arrow or DuckDB.

A `Cell` here is still in bytes. Timestamps become microseconds and dates days since the epoch, and decimals become integers in
the unit of their last digit. Where a cell only approximates its value, the row's column `EXACT` has the value in a JSON object.
"""

import json
import struct
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from uuid import UUID

import pyarrow as pa

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import EPOCH
from fluvial.base.query.cells import DATE_OFFSET, RawPage
from fluvial.base.results.layout import ALL_EXACT, ViewLayout
from fluvial.base.results.plain_keys import INTEGER_RANGES

Cell = bytes | None
# Converts cells that are not null.
Decoder = Callable[[Sequence[bytes]], Sequence[Any]]

_NUMBER_CODES = {
    "tinyint": "b",
    "smallint": "h",
    "int": "i",
    "bigint": "q",
    "float": "f",
    "double": "d",
    "boolean": "?",
    "timestamp": "q",
    "date": "I",
}
_ALL_EXACT = ALL_EXACT.encode()
_MICROSECOND = timedelta(microseconds=1)
_read_length = struct.Struct(">i").unpack_from


class UnusualValueError(Exception):
    """A lookup cannot answer, so the general reader must: only DuckDB can restore a value, or the table has changed."""


def split_cells(page: RawPage) -> list[Cell]:
    """Return the cells of a page, row after row."""
    return _split(page.body, 0, page.rows * len(page.columns))


def _split(body: bytes, at: int, count: int) -> list[Cell]:
    cells: list[Cell] = []
    for _ in range(count):
        [length] = _read_length(body, at)
        at += 4
        if length < 0:
            cells.append(None)
        else:
            cells.append(body[at : (at := at + length)])
    return cells


def join_cells(cells: Sequence[Cell]) -> bytes:
    """Return cells as a page has them."""
    return b"".join(struct.pack(">i", -1 if cell is None else len(cell)) + (cell or b"") for cell in cells)


def decode_column(decoder: Decoder, cells: Sequence[Cell]) -> list[Any]:
    """Return the values of cells that may be null.

    Raises:
        UnusualValueError: a cell is not of the decoder's type.
    """
    present = [cell for cell in cells if cell is not None]
    try:
        values = decoder(present)
    except (struct.error, ValueError) as error:
        raise UnusualValueError from error
    if len(present) == len(cells):
        return list(values)
    remaining = iter(values)
    return [None if cell is None else next(remaining) for cell in cells]


def find_decoder(layout: ViewLayout, name: str, kind: pa.DataType) -> Decoder | None:
    """Return what converts the cells of a column to values of its type; None if only DuckDB can."""
    cql_type = layout.cql_types[name]
    sql_type = layout.sql_types[name]
    if cql_type in ("timestamp", "date"):
        return partial(_decode_times, cql_type) if pa.types.is_timestamp(kind) else _decode_dates
    if cql_type in _NUMBER_CODES:
        return partial(decode_numbers, cql_type)
    if cql_type == "text" and (sql_type in ("VARCHAR", "UUID", "JSON") or _is_enum(sql_type)):
        return _decode_texts
    if sql_type in INTEGER_RANGES and sql_type != "UHUGEINT":
        return _decode_varints if cql_type == "varint" else lambda cells: list(map(int, cells))
    if cql_type == "decimal":
        return partial(_decode_decimals, struct.pack(">i", kind.scale))
    decoders: Mapping[str, Decoder] = {
        "uuid": lambda cells: [str(UUID(bytes=cell)) for cell in cells],
        "blob": list,
        "frozen<list<text>>": partial(_decode_lists, _decode_texts),
        "frozen<list<bigint>>": partial(_decode_lists, partial(decode_numbers, "bigint")),
        "frozen<list<double>>": partial(_decode_lists, partial(decode_numbers, "double")),
    }
    return decoders.get(cql_type)


def _is_enum(sql_type: str) -> bool:
    return sql_type.startswith("ENUM(") and sql_type.endswith(")")


def decode_numbers(cql_type: str, cells: Sequence[bytes]) -> Sequence[Any]:
    """Return the numbers in cells of a fixed width."""
    return struct.unpack(f">{len(cells)}{_NUMBER_CODES[cql_type]}", b"".join(cells))


def decode_epoch_ms(cql_type: str, cells: Sequence[bytes]) -> Sequence[int]:
    """Return the times of timestamps or dates."""
    if cql_type == "timestamp":
        return decode_numbers(cql_type, cells)
    return [days * DAY_MS for days in _decode_dates(cells)]


def _decode_times(cql_type: str, cells: Sequence[bytes]) -> list[int]:
    return [1000 * time_ms for time_ms in decode_epoch_ms(cql_type, cells)]


def _decode_dates(cells: Sequence[bytes]) -> list[int]:
    return [days - DATE_OFFSET for days in decode_numbers("date", cells)]


def _decode_texts(cells: Sequence[bytes]) -> list[str]:
    return list(map(bytes.decode, cells))


def _decode_varints(cells: Sequence[bytes]) -> list[int]:
    return [int.from_bytes(cell, signed=True) for cell in cells]


def _decode_decimals(scale: bytes, cells: Sequence[bytes]) -> list[int]:
    numbers = [int.from_bytes(cell[4:], signed=True) for cell in cells if cell.startswith(scale)]
    if len(numbers) < len(cells):
        raise UnusualValueError
    return numbers


def _decode_lists(decode_items: Decoder, cells: Sequence[bytes]) -> list[list[Any]]:
    return [decode_column(decode_items, _split(cell, 4, _read_length(cell)[0])) for cell in cells]


def restore_exact_values(
    layout: ViewLayout, time: str, columns: Mapping[str, list[Any]], exact_cells: Sequence[Cell]
) -> None:
    """Replace the approximate values in ``columns`` by those in each row's `EXACT` cell.

    It restores the microseconds of timestamps, and nulls in columns other than the key and ``time``.

    Raises:
        UnusualValueError: a row has any other exact value. Its key or its position may then not be what its cells suggest.
    """
    if exact_cells.count(_ALL_EXACT) == len(exact_cells):
        return
    # One call is several times as fast as one for each row.
    for row, members in enumerate(json.loads(b"[%s]" % b",".join(cell or _ALL_EXACT for cell in exact_cells))):
        for name, text in members.items():
            if name in layout.key or (text is None and name == time):
                raise UnusualValueError
            value = None if text is None else _parse_time(layout, name, text)
            if name in columns:
                columns[name][row] = value


def _parse_time(layout: ViewLayout, name: str, text: str) -> int:
    if layout.cql_types.get(name) != "timestamp":
        raise UnusualValueError
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise UnusualValueError from None
    return ((moment if moment.tzinfo else moment.replace(tzinfo=UTC)) - EPOCH) // _MICROSECOND
