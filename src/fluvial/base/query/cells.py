"""Decodes the rows that Cassandra sends into Arrow columns, for all readers of result tables.

The driver would create a Python object for each cell. So `execute_raw` sends a SELECT whose pages stay unparsed, and `decoded`
converts these pages. In a page, each cell is an int32 length, which is negative for null, and that many bytes. One kernel parses
numbers, times, dates, booleans, texts and blobs. Most lists of numbers and decimals are converted with NumPy, and all else by the
driver.

Routing, retries, paging and timeouts are the driver's own. tests/contract/test_query_internals.py verifies what this relies on.
"""

# mypy: disable-error-code="untyped-decorator,no-untyped-def"

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from importlib import import_module
from typing import Any
from uuid import UUID

import numpy as np
import pyarrow as pa
from cassandra.cluster import EXEC_PROFILE_DEFAULT
from cassandra.cqltypes import Int32Type, UTF8Type
from cassandra.protocol import ProtocolHandler, ResultMessage, read_int
from numpy.typing import NDArray

from fluvial.base.formats.columnar.arrow import LazyKernel, arrow_array, arrow_type, spans_to_binary
from fluvial.base.formats.columnar.decimals import DECIMAL_BYTES, decimal_words
from fluvial.base.formats.columnar.records import I64, U8, Mask, Spans
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.query.plan import QueryError

# Bytes per cell.
_WIDTHS = {
    "bigint": 8,
    "counter": 8,
    "timestamp": 8,
    "double": 8,
    "int": 4,
    "date": 4,
    "float": 4,
    "smallint": 2,
    "tinyint": 1,
    "boolean": 1,
}
_TEXTS = frozenset({"text", "varchar", "ascii", "blob"})
_NUMBER_LISTS = ("frozen<list<bigint>>", "frozen<list<double>>")
_TEXT_PARSERS: dict[str, Callable[[str], Any]] = {"uuid": UUID, "varint": int, "decimal": Decimal}
# A date is days since the epoch plus 2**31; read as a signed int32 it is off by as much.
DATE_OFFSET = 1 << 31
_MAX_SQL_SCALE = 38
# Beyond it, Arrow prints small numbers with an exponent.
_MAX_SCALE_WITHOUT_EXPONENT = 6
# The scale precedes the digits.
_SCALE_BYTES = {"decimal": 4, "varint": 0}


@dataclass(frozen=True, slots=True)
class RawPage:
    """A page of rows: for each row and column, an int32 length and that many bytes.

    ``columns`` are (name, the driver's type); ``version`` is the protocol's.
    """

    columns: tuple[tuple[str, Any], ...]
    rows: int
    body: bytes
    version: int

    def split_rows(self) -> Iterator[list[bytes | None]]:
        """Yield the cells of each row."""
        at = 0
        for _ in range(self.rows):
            cells = []
            for _ in self.columns:
                start = at + 4
                length = int.from_bytes(self.body[at:start], signed=True)
                at = start + max(length, 0)
                cells.append(self.body[start:at] if length >= 0 else None)
            yield cells

    def decode_rows(self) -> Iterator[tuple[Any, ...]]:
        """Yield each row with the driver's values. `decoded` is much faster for whole columns."""
        decoders = [driver_type.from_binary for _, driver_type in self.columns]
        for cells in self.split_rows():
            yield tuple(decode(cell, self.version) for decode, cell in zip(decoders, cells, strict=True))


def decoded(pages: Sequence[RawPage], columns: Sequence[tuple[str, str]]) -> list[pa.Array]:
    """Decode the rows of some pages of one statement into an array per column; ``columns`` are (name, CQL type).

    An empty value of a type that cannot be empty (``blobAsInt(0x)``) becomes null, as in the driver.

    Raises:
        QueryError: the pages have other columns, or do not contain rows of these types.
    """
    rows = sum(p.rows for p in pages)
    kinds = [kind for _, kind in columns]
    for page in pages:
        _require_same(page, columns)
    widths = np.array([_WIDTHS.get(kind, 0) for kind in kinds], np.int64)
    slots = np.where(widths > 0, np.cumsum(widths > 0), np.cumsum(widths == 0)) - 1
    fixed = np.zeros((int((widths > 0).sum()), rows), np.int64)
    valid = np.zeros(fixed.shape, np.bool_)
    spans = np.zeros((2, int((widths == 0).sum()), rows), np.int64)
    body = np.frombuffer(pages[0].body if len(pages) == 1 else b"".join(p.body for p in pages), np.uint8)
    if rows and _split_cells(body, rows, widths, slots, fixed, valid, spans[0], spans[1]) != len(body):
        names = ", ".join(f"{name} {kind}" for name, kind in columns)
        raise QueryError(f"Cassandra's response does not contain rows of {names}", hint="report this as a bug")
    arrays = []
    for i, kind in enumerate(kinds):
        slot = int(slots[i])
        if widths[i]:
            arrays.append(_fixed(kind, fixed[slot], valid[slot]))
        else:
            arrays.append(_decode_spans(kind, Spans(body, spans[0, slot], spans[1, slot]), pages[0], i))
    return arrays


def time_bound(time_ms: int, cql_type: str) -> int:
    """Return the least timestamp or date that is not before a time, as a number that the driver sends unchanged."""
    return -(-time_ms // DAY_MS) + DATE_OFFSET if cql_type == "date" else time_ms


def to_driver(cell: Any, cql_type: str) -> Any:
    """Return a cell as a parameter of a statement. Arrow has some types as text, which the driver does not accept."""
    parse = _TEXT_PARSERS.get(cql_type)
    return parse(cell) if parse and isinstance(cell, str) else cell


def load() -> None:
    """Load the compiled loops, so that the first query does not wait for them."""
    import_module("fluvial.base.compiling")
    page = RawPage((("n", Int32Type), ("t", UTF8Type)), 1, b"\0\0\0\4\0\0\0\1\0\0\0\1t", 5)
    decoded([page], [("n", "int"), ("t", "text")])


def _require_same(page: RawPage, columns: Sequence[tuple[str, str]]) -> None:
    actual = [(name, kind.cql_parameterized_type()) for name, kind in page.columns]
    if [name for name, _ in actual] != [name for name, _ in columns] or any(
        is_fixed and a != b
        for (_, a), (_, b) in zip(actual, columns, strict=True)
        for is_fixed in [a in _WIDTHS or b in _WIDTHS]
    ):
        raise QueryError(f"the table has changed: it has {actual}, not {list(columns)}", hint="retry in a new session")


def _fixed(kind: str, values: I64, valid: Mask) -> pa.Array:
    """Return the Arrow array of a type with a fixed width. ``values`` has the bits of each cell as a signed integer."""
    n = len(values)
    nulls = n - int(valid.sum())
    data: NDArray[Any]
    match kind:
        case "int" | "smallint" | "tinyint":
            data = values.astype(arrow_type(kind).to_pandas_dtype())
        case "date":
            data = (values ^ -DATE_OFFSET).astype(np.int32)
        case "float":
            data = values.astype(np.int32)
        case "boolean":
            data = np.packbits(values != 0, bitorder="little")
        case _:
            data = values
    bitmap = pa.py_buffer(np.packbits(valid, bitorder="little")) if nulls else None
    return pa.Array.from_buffers(arrow_type(kind), n, [bitmap, pa.py_buffer(np.ascontiguousarray(data))], nulls)


def _decode_spans(kind: str, cells: Spans, page: RawPage, column: int) -> pa.Array:
    if kind in _TEXTS:
        return spans_to_binary(cells, arrow_type(kind))
    if kind in _NUMBER_LISTS and (lists := _decode_number_lists(kind, cells)) is not None:
        return lists
    texts = _print_numbers(cells, _SCALE_BYTES[kind]) if kind in _SCALE_BYTES else None
    return _decode_by_driver(kind, cells, page, column) if texts is None else texts


def _decode_number_lists(kind: str, cells: Spans) -> pa.Array | None:
    """Return lists of 64-bit numbers, such as sketches; None if one has an empty cell or item.

    A cell has the count of its items in 4 bytes. Each item has its length in 4 bytes, and then its value.
    """
    item_type = np.dtype([("length", ">i4"), ("value", ">i8")])
    is_null = cells.length < 0
    counts, remainders = np.divmod(np.where(is_null, 0, cells.length - 4), item_type.itemsize)
    if remainders.any():
        return None
    parts = (
        cells.buffer[start + 4 : start + 4 + count * item_type.itemsize]
        for start, count in zip(cells.start.tolist(), counts.tolist(), strict=True)
    )
    items = np.frombuffer(b"".join(parts), item_type)
    if (items["length"] != 8).any():
        return None
    list_type = arrow_type(kind)
    values = pa.array(items["value"].astype(np.int64)).view(list_type.value_type)
    offsets = pa.array(np.append(0, np.cumsum(counts)), pa.int32())
    return pa.ListArray.from_arrays(offsets, values, list_type, mask=pa.array(is_null))


def _print_numbers(cells: Spans, scale_bytes: int) -> pa.Array | None:
    """Return the texts of decimals or varints; None unless they have one small scale and fit into Arrow's decimal."""
    is_valid = cells.length >= 0
    lengths = cells.length[is_valid] - scale_bytes
    if not len(lengths) or lengths.min() < 1 or lengths.max() >= DECIMAL_BYTES:
        return None
    scales = decimal_words(Spans(cells.buffer, cells.start[is_valid], np.full(len(lengths), scale_bytes)))[:, 0]
    scale = int(scales[0])
    if (scales != scale).any() or not 0 <= scale <= _MAX_SCALE_WITHOUT_EXPONENT:
        return None
    words = decimal_words(Spans(cells.buffer, cells.start + scale_bytes, cells.length - scale_bytes))
    buffers = [pa.py_buffer(np.packbits(is_valid, bitorder="little")), pa.py_buffer(words)]
    return pa.Array.from_buffers(pa.decimal128(_MAX_SQL_SCALE, scale), len(cells), buffers).cast(pa.string())


def _decode_by_driver(kind: str, cells: Spans, page: RawPage, column: int) -> pa.Array:
    type_ = page.columns[column][1]
    values = []
    for i, n in enumerate(cells.length.tolist()):
        raw = None if n < 0 else bytes(cells.buffer[cells.start[i] : cells.start[i] + n])
        values.append(type_.from_binary(raw, page.version))
    return arrow_array(list(map(_print_decimal, values)) if kind == "decimal" else values, kind)


def _print_decimal(number: Decimal | None) -> str | None:
    """Python prints small numbers with an exponent, which DuckDB cannot cast to a type without whole digits."""
    if number is None:
        return None
    return f"{number:f}" if -_MAX_SQL_SCALE <= number.adjusted() < 0 else str(number)


@LazyKernel
def _split_cells(body: U8, rows, widths, slots, fixed, valid, start, length):
    """Distribute the cells of all rows to their columns. Return the end of the last row.

    The result is −1 if a cell has a wrong length or exceeds the body. ``widths`` has the bytes of each column's cells, or 0 if
    they vary. Cells of a fixed width go into ``fixed`` as integers, and are marked in ``valid``. The others get a span in
    ``start`` and ``length``. These four arrays are [columns, rows], and ``slots`` has each column's index in its pair of them.
    """
    at = 0
    for i in range(rows):
        for c in range(len(widths)):
            if at + 4 > len(body):
                return -1
            n = (body[at] ^ 128) - 128  # the first byte has the sign
            n = ((n << 8 | body[at + 1]) << 8 | body[at + 2]) << 8 | body[at + 3]
            at += 4
            if at + n > len(body):
                return -1
            width, slot = widths[c], slots[c]
            if width == 0:
                start[slot, i] = at
                length[slot, i] = n if n >= 0 else -1
            elif n == width:
                value = (body[at] ^ 128) - 128
                for b in range(1, n):
                    value = value << 8 | body[at + b]
                fixed[slot, i] = value
                valid[slot, i] = True
            elif n > 0:
                return -1
            if n > 0:
                at += n
    return at


class RawResultMessage(ResultMessage):  # type: ignore[misc]
    """A result whose rows are not decoded: ``parsed_rows`` is a list of one `RawPage`."""

    def recv_results_rows(
        self, f: Any, protocol_version: int, user_type_map: Any, result_metadata: Any, column_encryption_policy: Any
    ) -> None:
        """Read everything before the rows; see the driver's ``ResultMessage``."""
        self.recv_results_metadata(f, user_type_map)
        columns = self.column_metadata or result_metadata
        rows = read_int(f)
        self.column_names = [c[2] for c in columns]
        self.column_types = [c[3] for c in columns]
        named = tuple(zip(self.column_names, self.column_types, strict=True))
        self.parsed_rows = [RawPage(named, rows, f.read(), protocol_version)]


class RawProtocol(ProtocolHandler):  # type: ignore[misc]
    """The driver's protocol handler, but rows are not decoded."""

    message_types_by_opcode = {  # noqa: RUF012 — the driver's own has no annotation either
        **ProtocolHandler.message_types_by_opcode,
        ResultMessage.opcode: RawResultMessage,
    }


def execute_raw(session: Any, statement: Any) -> Any:
    """Send a bound SELECT like ``session.execute_async``; the future's result has one `RawPage` per page."""
    timeout = session.get_execution_profile(EXEC_PROFILE_DEFAULT).request_timeout
    future = session._create_response_future(statement, None, False, None, timeout)
    future._protocol_handler = RawProtocol
    future.row_factory = _unparsed
    future.send_request()
    return future


def _unparsed(_names: Any, rows: Any) -> Any:
    return rows
