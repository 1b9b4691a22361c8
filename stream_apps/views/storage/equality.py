"""Groups rows by equal values, for nodes and tables. Hashes only find the candidates: rarely, different keys have one hash."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.views.storage.hashing import as_array, as_double_bits, find_valid, mix, view_texts
from fluvial.stream_apps.views.storage.kernels import repeats_texts
from fluvial.stream_apps.views.storage.pairs import PairIndex


def group_equal_rows(rows: pa.Table, hashes: I64, positions: I64) -> PairIndex:
    """Number the rows that agree in hash, position and all columns, as ``GROUP BY`` compares them."""
    index = PairIndex(hashes, positions)
    while rows.num_columns and len(index.first_rows) < len(hashes):
        is_different = _differ_from_first(rows, index)
        if not np.count_nonzero(is_different):
            break
        index = PairIndex(index.numbers, is_different.astype(np.int64))
    return index


def make_distinct(ids: I64) -> I64:
    """Return ids in which each repetition of an earlier one is replaced."""
    while len((index := PairIndex(ids, ids)).first_rows) < len(ids):
        is_first = index.first_rows[index.numbers] == np.arange(len(ids))
        ids = np.where(is_first, ids, mix(ids, 1))
    return ids


def _differ_from_first(rows: pa.Table, index: PairIndex) -> Mask:
    first_rows = index.first_rows[index.numbers]
    is_different = np.zeros(len(first_rows), np.bool_)
    unchecked = [number for number, column in enumerate(rows.columns) if not _repeats(column, first_rows)]
    if not unchecked:
        return is_different
    rows = rows.select(unchecked)
    compared: slice | I64 = slice(None)
    own = rows
    if 2 * len(index.first_rows) > len(first_rows):  # most rows would be compared with themselves
        compared = np.flatnonzero(first_rows != np.arange(len(first_rows)))
        own = rows.take(compared)
    for values, others in zip(own.columns, rows.take(first_rows[compared]).columns, strict=True):
        if not values.equals(others):
            is_different[compared] |= ~find_equal_values(as_array(values), as_array(others))
    return is_different


def _repeats(column: pa.ChunkedArray, first_rows: I64) -> bool:
    """Return whether a column has only texts, and each equals the text in its group's first row. This check copies nothing."""
    if column.null_count or not pa.types.is_large_string(column.type):
        return False
    return bool(repeats_texts(*view_texts(as_array(column)), first_rows))


def find_equal_values(left: pa.Array, right: pa.Array) -> Mask:
    """Return where two arrays agree. Null equals null, and NaN equals NaN."""
    is_valid = find_valid(left)
    is_equal: Mask = is_valid == find_valid(right)
    has_values = is_equal & is_valid
    if has_values.any():
        is_equal[has_values] = _are_values_equal(left.filter(has_values), right.filter(has_values))
    return is_equal


def _are_values_equal(left: pa.Array, right: pa.Array) -> Mask:
    kind = left.type
    if pa.types.is_floating(kind):
        return np.asarray(as_double_bits(left) == as_double_bits(right))
    if pa.types.is_struct(kind):
        return np.asarray(np.all(list(map(find_equal_values, left.flatten(), right.flatten(), strict=True)), axis=0))
    if pa.types.is_map(kind):
        return _are_lists_equal(*(pa.ListArray.from_arrays(maps.offsets, maps.values) for maps in (left, right)))
    if pa.types.is_nested(kind):
        return _are_lists_equal(left, right)
    if pa.types.is_interval(kind):
        left, right = (intervals.view(pa.binary(kind.byte_width)) for intervals in (left, right))
    return np.asarray(pc.equal(left, right))


def _are_lists_equal(left: pa.Array, right: pa.Array) -> Mask:
    lengths = pc.list_value_length(left).to_numpy()
    is_equal: Mask = lengths == pc.list_value_length(right).to_numpy()
    list_of_item = np.repeat(np.flatnonzero(is_equal), lengths[is_equal])
    is_item_equal = find_equal_values(left.filter(is_equal).flatten(), right.filter(is_equal).flatten())
    is_equal[list_of_item[~is_item_equal]] = False
    return is_equal
