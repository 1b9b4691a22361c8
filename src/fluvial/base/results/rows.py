"""Converts the rows of a view between three forms, column by column.

    values ─ store_rows ─▶ cells ─ cells_to_fields ─▶ fields
    values ◀─ restore_rows ─ cells ◀─ fields_to_cells ─ fields

Workers convert values to the fields that they publish, and readers convert cells or fields back. Values are in their
`carrier_type`, and cells in the `arrow_type` of their CQL types.

Some values do not fit into their cells: microseconds, nulls in lists, and null or very long keys. The cell is then an
approximation, and the row's column `EXACT` has the value in a JSON object. Arrow converts the usual columns, and DuckDB all
others, through `run_query`, which other modules use for small conversions too.
"""

import json
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from fluvial.base.formats.columnar.arrow import UTC_MS, KeyTextError, arrow_type
from fluvial.base.formats.columnar.arrow_columns import (
    as_array,
    column_to_arrow,
    find_valid,
    spans_from_arrow,
    spans_to_arrow,
)
from fluvial.base.formats.columnar.columns import doubles, longs, repeat_number
from fluvial.base.formats.columnar.integers import find_remainders
from fluvial.base.formats.columnar.records import I64, Column, DoubleLists, Mask, Spans, StringLists
from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.quoting import quote_text
from fluvial.base.results.expiry import write_expired_condition
from fluvial.base.results.key_cells import MAX_KEY_BYTES, write_key_cell
from fluvial.base.results.layout import (
    ALL_EXACT,
    BUCKET_DTYPES,
    EXACT,
    FIRST_MS,
    LAST_MS,
    PARTITION,
    PLACE,
    ROW_ID,
    SHARD,
    ViewLayout,
    carrier_type,
    reader_type,
)

_PLAIN_TYPES = ("BOOLEAN", "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "FLOAT", "DOUBLE")
_ALL_EXACT = pa.scalar(ALL_EXACT, pa.large_string())
_SPAN_TYPES = frozenset(kind.id for kind in (pa.string(), pa.large_string(), pa.binary()))
_threads = threading.local()


@dataclass(frozen=True, slots=True)
class _Conversion:
    """The SQL for one column. Its expressions read ``{0}``.

    Attributes:
        plain_type: a type that has all of its values.
        to_cell: computes the cell from a value of that type.
        from_cell: computes the value that a cell stands for.
    """

    plain_type: str
    to_cell: str = "{0}"
    from_cell: str = "{0}"

    @property
    def is_exact(self) -> bool:
        return self.to_cell == "{0}"


def _find_conversion(layout: ViewLayout, name: str) -> _Conversion:
    cql_type = layout.cql_types[name]
    plain_type = "VARCHAR" if arrow_type(cql_type) == pa.string() else dict(layout.columns)[name]
    to_cell = from_cell = "{0}"
    if cql_type == "timestamp":
        floor_ms = "(epoch_us({0}) - (epoch_us({0}) % 1000 + 1000) % 1000) // 1000"
        to_cell = _limit_years(floor_ms, str(FIRST_MS), str(LAST_MS))
        from_cell = "epoch_ms({0})" if plain_type == "TIMESTAMP" else "make_timestamptz({0} * 1000)"
    elif cql_type == "date":
        to_cell = _limit_years("{0}::DATE", "DATE '0001-01-01'", "DATE '9999-12-31'")
        from_cell = f"{{0}}::{plain_type}"
    elif cql_type.startswith("frozen<list"):
        to_cell = "coalesce(list_filter({0}, lambda item: item IS NOT NULL), [])"
    if name in layout.identifying_columns:
        to_cell = write_key_cell(layout, name, to_cell)
    return _Conversion(plain_type, to_cell, from_cell)


def _limit_years(cell: str, first: str, last: str) -> str:
    return f"CASE WHEN {{0}} < '0001-01-01' THEN {first} WHEN {{0}} >= '10000-01-01' THEN {last} ELSE {cell} END"


def store_rows(layout: ViewLayout, values: pa.Table, ids: I64, partition: int) -> pa.Table:
    """Return all cells of some rows, given their values, their ids and the logical partition that has computed them.

    ``values`` include `PLACE`, the rank in a top N, if the table has that column.
    """
    cells = compute_cells(layout, values, ids, partition)
    return _build_table(layout, cells).select(list(layout.cql_types))


def _build_table(layout: ViewLayout, cells: Mapping[str, Any]) -> pa.Table:
    arrays = {name: pa.array(column) if isinstance(column, np.ndarray) else column for name, column in cells.items()}
    return pa.table({name: _as_cells(array, layout.cql_types[name]) for name, array in arrays.items()})


def compute_cells(layout: ViewLayout, values: pa.Table, ids: I64, partition: int) -> dict[str, Any]:
    """Return the cells of rows by column.

    Unlike `store_rows`, it leaves large strings and NumPy's arrays as they are, which suffices for the fields of records.
    """
    cells = _store_columns(layout, values, [name for name, _ in layout.columns])
    if layout.placed_columns:
        cells[PLACE] = values[PLACE]
    if layout.time and layout.bucket and layout.bucket_column and not layout.has_own_bucket:
        starts = cells[layout.time].to_numpy(zero_copy_only=False).astype(BUCKET_DTYPES[layout.bucket])
        cells[layout.bucket_column] = starts.astype("datetime64[D]")
    if layout.shards:
        # Fibonacci hashing, because the ids of events are not random.
        hashes = (ids.view(np.uint64) * np.uint64(0x9E3779B97F4A7C15)) >> np.uint64(33)
        cells[SHARD] = find_remainders(hashes.view(np.int64), layout.shards).astype(np.int32)
    cells[PARTITION] = repeat_number(partition, len(ids), np.int32)
    cells[ROW_ID] = ids
    return cells


def store_keys(layout: ViewLayout, keys: pa.Table) -> pa.Table:
    """Return the cells of some key columns, given as values or as their texts. Other keys can have the same cells.

    Raises:
        KeyTextError: a text is no value of its column.
    """
    return store_exact_keys(layout, keys).drop_columns(EXACT)


def store_exact_keys(layout: ViewLayout, keys: pa.Table) -> pa.Table:
    """Return the cells of some key columns, and the column `EXACT`, which tells keys with the same cells apart."""
    try:
        return _build_table(layout, _store_columns(layout, keys, keys.schema.names))
    except (duckdb.ConversionException, duckdb.InvalidInputException) as error:
        reason = str(error).splitlines()[0].partition(" when casting from")[0]
        raise KeyTextError(f"{', '.join(keys.schema.names)}: {reason}", hint="correct the key") from None


def _store_columns(layout: ViewLayout, values: pa.Table, columns: Sequence[str]) -> dict[str, Any]:
    cells = {name: _store_plain_values(layout, name, as_array(values.column(name))) for name in columns}
    names = [name for name, column in cells.items() if column is None]
    if not names:
        cells[EXACT] = pa.repeat(_ALL_EXACT, len(values))
        return cells
    if all(_are_ordinary_times(layout, name, as_array(values[name])) for name in names):
        cells |= _store_microseconds(layout, values.select(names))
    else:
        converted = run_query(_write_store_query(layout, tuple(names)), values.select(names).columns)
        cells |= zip([*names, EXACT], converted, strict=True)
    return cells | {name: _as_cells(cells[name], layout.cql_types[name]) for name in names}


def _store_plain_values(layout: ViewLayout, name: str, values: pa.Array) -> pa.Array | None:
    """Return the cells of a column if each has exactly its value, as most do; None if DuckDB must convert them."""
    sql_type = dict(layout.columns)[name]
    cql_type = layout.cql_types[name]
    is_in_key = name in layout.identifying_columns
    if is_in_key and (values.null_count or _has_ambiguous_floats(values)):
        return None
    if sql_type == "VARCHAR" and pa.types.is_large_string(values.type):
        fits = not is_in_key or _are_between(spans_from_arrow(values).length, 1, MAX_KEY_BYTES)
        return values if fits else None
    if _are_ordinary_times(layout, name, values):
        return _store_milliseconds(values)
    if cql_type in ("decimal", "varint") and pa.types.is_decimal(values.type):
        # Arrow prints smaller fractions with an exponent, and DuckDB leaves out the zero of a type without whole digits.
        return _as_cells(values, cql_type) if values.type.scale <= min(6, values.type.precision - 1) else None
    if values.type != arrow_type(cql_type):
        return None
    if cql_type == "date":
        return values if _are_between(_list_numbers(values), FIRST_MS // DAY_MS, LAST_MS // DAY_MS) else None
    return values if sql_type in _PLAIN_TYPES and cql_type != "text" else None


def _store_milliseconds(times: pa.Array) -> pa.Array | None:
    """Return the cells of ordinary times; None if any has microseconds."""
    micros = _list_numbers(times)
    millis = micros // 1000
    if np.count_nonzero(1000 * millis != micros):
        return None
    # Arrow's cast takes several times as long as that division.
    return times.cast(UTC_MS) if times.null_count else pa.array(millis, UTC_MS)


def _has_ambiguous_floats(values: pa.Array) -> bool:
    """Return whether there is a NaN or a -0.0, which equal values with other bits."""
    if not pa.types.is_floating(values.type):
        return False
    numbers = values.to_numpy()
    return bool(np.any(np.isnan(numbers) | ((numbers == 0) & np.signbit(numbers))))


def _are_ordinary_times(layout: ViewLayout, name: str, values: pa.Array) -> bool:
    """Return whether values are timestamps whose cells lack at most the microseconds."""
    if layout.cql_types[name] != "timestamp" or not pa.types.is_timestamp(values.type) or values.type.unit != "us":
        return False
    lacks_key = name in layout.identifying_columns and values.null_count
    return not lacks_key and _are_between(_list_numbers(values), 1000 * FIRST_MS, 1000 * LAST_MS)


def _store_microseconds(layout: ViewLayout, times: pa.Table) -> dict[str, Any]:
    """Return the same cells as DuckDB for ordinary times. Most clocks have microseconds, and a statement costs far more."""
    cells = {}
    members = []
    for name in times.schema.names:
        micros = times[name].cast(pa.int64()).fill_null(0).to_numpy()
        cells[name] = pa.array(micros // 1000, mask=times[name].is_null().to_numpy())
        texts = pa.array(micros, pa.timestamp("us"), mask=micros % 1000 == 0).cast(pa.string())
        zone = "" if dict(layout.columns)[name] == "TIMESTAMP" else "+00"
        member = _join_texts(f'{json.dumps(name)}:"', pc.ascii_rtrim(texts, "0"), f'{zone}",')
        members.append(member.fill_null(""))
    cells[EXACT] = _join_texts("{", pc.ascii_rtrim(_join_texts(*members), ","), "}")
    return cells


def _join_texts(*texts: pa.Array | str) -> pa.Array:
    return pc.binary_join_element_wise(*texts, "")


def _list_numbers(times: pa.Array) -> I64:
    """Return the dates or timestamps that are not null, in their own unit."""
    numbers: I64 = (times.drop_null() if times.null_count else times).to_numpy(zero_copy_only=False).view(np.int64)
    return numbers


def _are_between(numbers: I64, least: int, greatest: int) -> bool:
    return not np.count_nonzero((numbers < least) | (numbers > greatest))


@cache
def _write_store_query(layout: ViewLayout, names: tuple[str, ...]) -> str:
    types = dict(layout.columns)
    values = []
    cells = []
    members = ["NULL"]
    for number, name in enumerate(names):
        conversion = _find_conversion(layout, name)
        value = f"value{number}"
        values.append(f"c{number}::{carrier_type(types[name])}::{conversion.plain_type} AS {value}")
        cells.append(f"{conversion.to_cell.format(value)} AS cell{number}")
        if not conversion.is_exact:
            member = f"{quote_text(json.dumps(name) + ':')} || coalesce(to_json({value}::VARCHAR)::VARCHAR, 'null')"
            approximation = conversion.from_cell.format(f"cell{number}")
            differs = f"{approximation} IS DISTINCT FROM {value}"
            if conversion.plain_type in ("FLOAT", "DOUBLE"):
                differs += f" OR signbit({approximation}) <> signbit({value})"
            members.append(f"CASE WHEN {differs} THEN {member} END")
    exact = f"'{{' || concat_ws(',', {', '.join(members)}) || '}}'"
    return f"FROM (FROM input SELECT {', '.join(values)}) SELECT {', '.join(cells)}, {exact}"


def restore_rows(layout: ViewLayout, cells: pa.Table) -> pa.Table:
    """Return the exact values of the view's columns that are among ``cells``, in the view's order.

    ``cells`` must have `EXACT`.
    """
    names = tuple(name for name, _ in layout.columns if name in cells.schema.names)
    if not names:
        return cells.select([])
    columns = [cells[name].cast(pa.int64()) if layout.cql_types[name] == "timestamp" else cells[name] for name in names]
    return pa.table(run_query(_write_restore_query(layout, names), [*columns, cells[EXACT]]), names=list(names))


@cache
def _write_restore_query(layout: ViewLayout, names: tuple[str, ...]) -> str:
    types = dict(layout.columns)
    values = []
    for number, name in enumerate(names):
        conversion = _find_conversion(layout, name)
        value = conversion.from_cell.format(f"c{number}")
        if not conversion.is_exact:
            exact = f"exact[{quote_text(name)}]::{conversion.plain_type}"
            value = f"CASE WHEN map_contains(exact, {quote_text(name)}) THEN {exact} ELSE {value} END"
        values.append(f"({value})::{carrier_type(types[name])}")
    members = f"nullif(c{len(names)}, '{ALL_EXACT}')::JSON::MAP(VARCHAR, VARCHAR) AS exact"
    return f"FROM (FROM input SELECT *, {members}) SELECT {', '.join(values)}"


def convert_for_readers(layout: ViewLayout, values: pa.Table) -> pa.Table:
    """Return values in their `reader_type`. Columns that the view lacks stay as they are."""
    for name, sql_type in _list_nested_enums(layout):
        if (number := values.schema.get_field_index(name)) >= 0:
            [converted] = run_query(f"FROM input SELECT c0::{sql_type}::{reader_type(sql_type)}", [values[name]])
            values = values.set_column(number, name, converted)
    return values


@cache
def _list_nested_enums(layout: ViewLayout) -> list[tuple[str, str]]:
    return [(name, kind) for name, kind in layout.columns if reader_type(kind) != carrier_type(kind)]


def cells_to_fields(layout: ViewLayout, cells: pa.Table | Mapping[str, Any]) -> dict[str, Column]:
    """Return the fields of some columns of the table, or of a result of `compute_cells`."""
    names = cells.schema.names if isinstance(cells, pa.Table) else cells
    return {layout.fields[name]: _as_field(cells[name]) for name in names}


def _as_field(column: pa.Array | pa.ChunkedArray | NDArray[Any]) -> Column:
    if isinstance(column, np.ndarray):
        return longs(column.astype(np.int64))
    cells = as_array(column)
    kind = cells.type
    if kind.id in _SPAN_TYPES:
        return spans_from_arrow(cells)
    if pa.types.is_list(kind):
        offsets = np.append(0, np.cumsum(cells.value_lengths().fill_null(0).to_numpy(), dtype=np.int64))
        if kind.value_type == pa.float64():
            return DoubleLists(offsets, cells.flatten().to_numpy().copy())
        return StringLists(offsets, spans_from_arrow(cells.flatten()))
    is_valid = find_valid(cells) if cells.null_count else None
    if pa.types.is_floating(kind):
        return doubles(cells.to_numpy(zero_copy_only=False).astype(np.float64), is_valid)
    if cells.null_count:
        cells = cells.cast(pa.int32() if kind == pa.date32() else pa.int64()).fill_null(0)
    return longs(cells.to_numpy(zero_copy_only=False).astype(np.int64), is_valid)


def fields_to_cells(layout: ViewLayout, fields: Mapping[str, Column] | pa.Table) -> pa.Table:
    """Return the cells of decoded or archived records, as far as they have the fields."""
    if isinstance(fields, pa.Table):
        arrays = dict(zip(fields.schema.names, fields.columns, strict=True))
    else:
        arrays = {
            field: spans_to_arrow(column, pa.large_binary()) if isinstance(column, Spans) else column_to_arrow(column)
            for field, column in fields.items()
        }
    return _build_table(layout, {name: arrays[field] for name, field in layout.fields.items() if field in arrays})


def _as_cells(array: Any, cql_type: str) -> Any:
    kind = arrow_type(cql_type)
    if array.type == kind and not pa.types.is_nested(kind):  # a cast also renames the items of lists
        return array
    return (array.cast(pa.int32()) if cql_type == "date" else array).cast(kind)


def find_expired(layout: ViewLayout, rows: pa.Table, now_ms: int) -> Mask:
    """Return which rows, given as values or cells, are past the view's retention."""
    if not layout.retention_ms or layout.time is None:
        return np.zeros(len(rows), np.bool_)
    query = f"FROM input SELECT {write_expired_condition(layout, 'c0', now_ms)}"
    return np.asarray(run_query(query, [rows[layout.time]])[0], np.bool_)


def print_values(values: Any) -> pa.Array:
    """Return a column of any type as DuckDB prints it."""
    return run_query("SELECT c0::VARCHAR FROM input", [values])[0].cast(pa.string()).combine_chunks()


def run_query(query: str, columns: Sequence[Any]) -> list[pa.ChunkedArray]:
    """Return the result of a query over ``input``, whose columns are ``c0``, ``c1`` and so on."""
    if not hasattr(_threads, "cursor"):
        _threads.cursor = open_shared_cursor()
    _threads.cursor.register("input", pa.table({f"c{number}": column for number, column in enumerate(columns)}))
    try:
        return list(_threads.cursor.sql(query).to_arrow_table().columns)
    finally:
        _threads.cursor.unregister("input")


def open_shared_cursor() -> Any:
    """Return a connection for small temporary objects. Opening a database takes as long as dozens of statements."""
    return _open_database().cursor()


@cache
def _open_database() -> Any:
    return connect_duckdb(setup="SET GLOBAL arrow_large_buffer_size = true")
