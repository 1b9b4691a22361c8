"""The scopes, positions and ids of rows, computed from Arrow values. Nodes and tables store them, so they must never change."""

from collections.abc import Iterable, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import as_array as as_array
from fluvial.base.formats.columnar.arrow_columns import find_valid as find_valid
from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.columns import read_only, repeat_number
from fluvial.base.formats.columnar.hashing import hash_spans
from fluvial.base.formats.columnar.records import F64, I64, U8, Spans
from fluvial.base.formats.durations import DAY_US
from fluvial.stream_apps.plan.views.nodes import ID, Access
from fluvial.stream_apps.views.storage.kernels import mix_into, mix_strings_into

# Positions are between −LAST and LAST, so that adding any distance fits an int64.
LAST = 1 << 61
_NULL_HASH = 0x2F6B7C1D5A3E9481
# The ids of the most common types.
_INTEGER_TYPES = frozenset(kind.id for kind in (pa.int32(), pa.int64(), pa.date32(), pa.timestamp("us")))
_WORD_TYPES = frozenset(kind.id for kind in (pa.int64(), pa.timestamp("us")))
_LARGE_STRING_TYPES = frozenset(kind.id for kind in (pa.large_string(), pa.large_binary()))
_STRING_TYPES = _LARGE_STRING_TYPES | {pa.string().id, pa.binary().id}


def mix(hashes: I64, values: I64 | int) -> I64:
    """Return hashes that also cover further values."""
    values = values if isinstance(values, np.ndarray) else repeat_number(values, len(hashes), np.int64)
    mixed = hashes.astype(np.int64)
    mix_into(mixed, read_only(values.astype(np.int64, copy=False)))
    return mixed


def hash_rows(rows: pa.Table, columns: Iterable[str], seed: int = 0) -> I64:
    """Return a hash of each row's values in some columns; without columns, the seed. Null equals null."""
    return _hash_columns(rows, columns, seed, zero=0.0)


def hash_contents(rows: pa.Table, columns: Iterable[str]) -> I64:
    """Return a hash of each row's values, for finding changed rows. Unlike `hash_rows`, it tells −0.0 from 0.0."""
    return _hash_columns(rows, columns, 0, zero=-0.0)


def fingerprint_rows(rows: pa.Table, columns: Sequence[str]) -> I64:
    """Return a second hash of keys. Unlike another seed alone, it tells null from the integer that stands for null."""
    hashes = hash_rows(rows, columns, seed=1)
    for number, column in enumerate(columns):
        if rows[column].null_count:
            hashes = np.where(find_valid(as_array(rows[column])), hashes, mix(hashes, number))
    return hashes


def _hash_columns(rows: pa.Table, columns: Iterable[str], seed: int, zero: float) -> I64:
    hashes = repeat_number(seed, len(rows), np.int64)
    for column in columns if len(rows) else ():
        values = as_array(rows.column(column))
        type_id = None if values.null_count else values.type.id
        if type_id in _WORD_TYPES:
            mix_into(hashes, _view_words(values, len(hashes)))
        elif type_id in _LARGE_STRING_TYPES:
            mix_strings_into(hashes, *view_texts(values), seed)
        else:
            mix_into(hashes, read_only(_hash_values(values, seed, zero)))
    return hashes


def view_texts(values: pa.Array) -> tuple[U8, I64]:
    """Return the bytes and the offsets of at least one large string, as read-only arrays."""
    text = np.frombuffer(memoryview(values.buffers()[2] or b"").toreadonly(), np.uint8)
    return text, _view_words(values, len(values) + 1)


def _view_words(values: pa.Array, count: int) -> I64:
    """Return the values of 64 bits, or the offsets of large strings, as a read-only array."""
    return np.frombuffer(memoryview(values.buffers()[1]).toreadonly(), np.int64, count, 8 * values.offset)


def scopes_of(rows: pa.Table, access: Access) -> I64:
    """Return a hash of each row's scope.

    If the access has a leading column, the result ascends with that column. If the scope also has other columns, that holds
    within each range of 2³² leading values.
    """
    if access.leading is None:
        return hash_rows(rows, access.scope)
    ids = _hash_values(as_array(rows[access.leading]), 0, 0.0)
    if len(access.scope) == 1:
        return ids
    scopes: I64 = mix(ids >> 32, 0) + (ids << 32) + (hash_rows(rows, access.scope) & 0xFFFFFFFF)
    return scopes


def positions_of(rows: pa.Table, access: Access) -> I64:
    """Return the position of each row: a number that never descends in the order of the access. Times become microseconds."""
    if access.position is None:
        return np.zeros(len(rows), np.int64)
    values = as_array(rows[access.position])
    if pa.types.is_date32(values.type):
        positions = np.minimum(np.maximum(as_integers(values), -(LAST // DAY_US)), LAST // DAY_US) * DAY_US
    elif pa.types.is_timestamp(values.type):
        positions = as_integers(values)
    else:
        if pa.types.is_decimal(values.type):  # through text, whose rounding keeps the order
            values = values.cast(pa.string())
        bits = as_double_bits(values)
        positions = np.where(bits < 0, bits ^ np.iinfo(np.int64).max, bits) >> 2
    positions = np.minimum(np.maximum(positions, 1 - LAST), LAST - 1)
    if access.spread:
        shifts = hash_rows(rows, [ID]) % access.spread
        positions = np.minimum(positions + shifts, LAST - 1)
    if access.is_descending:
        positions = -positions
    return _with_nulls(values, positions, -LAST if access.has_nulls_first else LAST)


def as_integers(values: pa.Array) -> I64:
    """Return signed integers, dates or times, without a copy if they have 64 bits. A null may have any value."""
    width = values.type.byte_width
    numbers = np.frombuffer(values.buffers()[1] or b"", f"<i{width}", len(values), values.offset * width)
    return numbers.astype(np.int64, copy=False)


def as_double_bits(values: pa.Array, zero: float = 0.0) -> I64:
    """Return the bits of numbers as doubles, with ``zero`` in the place of −0.0."""
    if not pa.types.is_float64(values.type):
        values = values.cast(pa.float64(), safe=False)
    # In SQL, −0.0 equals 0.0, and all NaN are equal and greater than infinity.
    doubles: F64 = values.to_numpy(zero_copy_only=False) + zero
    doubles[np.isnan(doubles)] = np.nan
    return doubles.view(np.int64)


def _with_nulls(values: pa.Array, numbers: I64, of_null: int) -> I64:
    return np.where(find_valid(values), numbers, of_null) if values.null_count else numbers


def _hash_values(values: pa.Array, seed: int, zero: float) -> I64:
    kind = values.type
    if not len(values):
        return np.zeros(0, np.int64)
    if kind.id in _INTEGER_TYPES:
        hashes = as_integers(values)
    elif kind.id in _STRING_TYPES:
        hashes = hash_spans(spans_from_arrow(values), seed).view(np.int64)
    elif pa.types.is_floating(kind):
        hashes = as_double_bits(values, zero)
    elif pa.types.is_struct(kind):
        hashes = np.zeros(len(values), np.int64)
        for member in values.flatten():
            hashes = mix(hashes, _hash_values(member, seed, zero))
    elif pa.types.is_map(kind):
        hashes = _hash_lists(pa.ListArray.from_arrays(values.offsets, values.values), seed, zero)
    elif pa.types.is_nested(kind):
        hashes = _hash_lists(values, seed, zero)
    elif pa.types.is_boolean(kind):
        hashes = as_integers(values.cast(pa.int8()))
    elif kind.byte_width <= 8:
        hashes = as_integers(values)
    else:
        starts = (values.offset + np.arange(len(values))) * kind.byte_width
        spans = Spans(np.frombuffer(values.buffers()[1], np.uint8), starts, np.full(len(values), kind.byte_width))
        hashes = hash_spans(spans, seed).view(np.int64)
    return _with_nulls(values, hashes, _NULL_HASH)


def _hash_lists(lists: pa.Array, seed: int, zero: float) -> I64:
    lengths = pc.list_value_length(lists).fill_null(0).to_numpy().astype(np.int64)
    ends = np.cumsum(lengths)
    places = np.arange(ends[-1]) - np.repeat(ends - lengths, lengths)
    sums = np.append(0, np.cumsum(mix(places, _hash_values(lists.flatten(), seed, zero))))
    return mix(lengths, sums[ends] - sums[ends - lengths])
