"""Counts, sums, extremes and variances with the meaning that they have in DuckDB, by numpy's compiled loops.

The runners of totals and merges use these functions to aggregate without DuckDB. To "fold" rows is to add them to the partial
results of their groups. `fold_groups` finds the group of each change, and calls `fold_partial` for each column of results.
"""

from collections.abc import Mapping, Sequence, Set

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import F64, I64
from fluvial.stream_apps.plan.views.nodes import POSITION, SCOPE, SIGN, Partial
from fluvial.stream_apps.views.storage.changes import concat_rows, numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import as_array, as_integers, find_valid

_INT64 = np.iinfo(np.int64)
# The function and its neutral value. In SQL, NaN is greater than all numbers: fmin avoids it, and maximum prefers it.
_OF_DOUBLES = {"sum": (np.add, 0.0), "min": (np.fmin, np.nan), "max": (np.maximum, -np.inf)}
_OF_INTEGERS = {"min": (np.minimum, _INT64.max), "max": (np.maximum, _INT64.min)}
_LOW_BITS = (1 << 32) - 1
# NumPy converts these to the same doubles as DuckDB.
_PLAIN_NUMBERS = ("TINYINT", "SMALLINT", "INTEGER", "BIGINT", "FLOAT", "DOUBLE")


def fold_groups(
    key: Sequence[str], partials: Mapping[str, Partial], previous: pa.Table, changes: pa.Table
) -> tuple[pa.Table, I64]:
    """Add changes to the partial results of their groups.

    Return the previous groups followed by the new groups, with their updated results, and the index of each change's group.
    """
    keys = concat_rows([rows.select([SCOPE, POSITION, *key]) for rows in (previous, changes)])
    index = group_equal_rows(keys.select(key), numbers_of(keys, SCOPE), numbers_of(keys, POSITION))
    new_groups = len(index.first_rows) - len(previous)
    group_of_change = index.numbers[len(previous) :]
    signs = numbers_of(changes, SIGN).astype(np.int64)
    columns = {}
    for column, partial in partials.items():
        results = as_array(previous[column])
        if new_groups:
            results = pa.concat_arrays([results, pa.nulls(new_groups, results.type)])
        columns[column] = fold_partial(partial, results, changes, group_of_change, signs)
    groups = take_rows(keys, index.first_rows) if new_groups else previous.select(keys.schema.names)
    return with_columns(groups, columns), group_of_change


def fold_partial(partial: Partial, previous: pa.Array, rows: pa.Table, groups: I64, signs: I64 | int = 1) -> pa.Array:
    """Return the result of each group after further rows, which are taken in their order.

    ``previous`` has the result of each group so far, or null. ``groups`` has an index into it for each row. Only counts and exact
    sums can take rows with the sign −1.
    """
    # The constant of count(*) is no column.
    values = as_array(rows[partial.argument]) if partial.argument in rows.schema.names else pa.array(groups)
    weights = signs
    if values.null_count:
        weights = weights * find_valid(values)
    if partial.condition is not None:
        weights = weights * np.asarray(as_array(rows[partial.condition]).fill_null(False))
    # Sums of counts have 64 bits. All other sums of integers have 128 bits.
    if partial.function == "count" or (partial.function == "sum" and previous.type == pa.int64()):
        counts = as_integers(previous) * (find_valid(previous) if previous.null_count else 1)
        np.add.at(counts, groups, weights if partial.function == "count" else weights * _read_words(values)[:, 0])
        return pa.array(counts)
    if isinstance(weights, np.ndarray) and not weights.all():
        counted = np.flatnonzero(weights)
        return _fold_values(partial.function, previous, groups[counted], values.take(counted), weights[counted])
    return _fold_values(partial.function, previous, groups, values, weights)


def can_fold_spread(variance: Partial, columns: Set[str], types: Mapping[str, str]) -> bool:
    """Return whether `fold_spread` can compute a variance from some columns."""
    has_flag = variance.condition is None or (variance.condition in columns and types[variance.condition] == "BOOLEAN")
    return has_flag and variance.argument in columns and types[variance.argument] in _PLAIN_NUMBERS


def fold_spread(variance: Partial, previous: Sequence[pa.Array], rows: pa.Table, groups: I64) -> list[pa.Array] | None:
    """Add rows to the partial results of a variance, and return the new centre, deviations and squares of each group.

    The deviations and squares sum up the distances from the centre, as in `MergeablePlanner`. ``previous`` has the count of each
    group, followed by these three arrays. The result is None unless all its values are finite.
    """
    numbers = as_array(rows[variance.argument])
    is_counted = find_valid(numbers)
    if variance.condition is not None:
        is_counted = is_counted & np.asarray(as_array(rows[variance.condition]).fill_null(False))
    if not is_counted.all():
        numbers, groups = numbers.filter(is_counted), groups[is_counted]
    values = np.asarray(numbers).astype(np.float64, copy=False)
    had_values = find_valid(previous[1])
    counts, centres, deviations, squares = (np.where(had_values, np.asarray(one), 0.0) for one in previous)

    def add_up(terms: F64) -> F64:
        return np.bincount(groups, terms, len(counts)).astype(np.float64, copy=False)

    new_counts = np.bincount(groups, minlength=len(counts)) + counts
    is_null = new_counts == 0
    least, greatest = np.where(had_values, centres, np.inf), np.where(had_values, centres, -np.inf)
    with np.errstate(all="ignore"):
        np.minimum.at(least, groups, values)
        np.maximum.at(greatest, groups, values)
        means = (add_up(values) + counts * centres) / new_counts
        new_centres = np.where(is_null, 0.0, np.minimum(np.maximum(means, least), greatest))
        distances = values - new_centres[groups]
        shifts = np.where(had_values, centres - new_centres, 0.0)
        new_deviations = add_up(distances) + (deviations + counts * shifts)
        new_squares = add_up(distances * distances) + (squares + shifts * (2 * deviations + counts * shifts))
    results = (new_centres, new_deviations, new_squares)
    if not all(np.isfinite(one).all() for one in results):
        return None
    return [pa.array(one, mask=is_null if is_null.any() else None) for one in results]


def _fold_values(function: str, previous: pa.Array, groups: I64, values: pa.Array, signs: I64 | int) -> pa.Array:
    """Add values without nulls to the sum, minimum or maximum of their groups. A group that never had a value stays null."""
    had_values = find_valid(previous)
    has_values = had_values.copy()
    has_values[groups] = True
    if pa.types.is_floating(previous.type):
        combine, neutral = _OF_DOUBLES[function]
        results = np.where(had_values, np.asarray(previous), neutral)
        with np.errstate(all="ignore"):
            combine.at(results, groups, np.asarray(values).astype(results.dtype, copy=False))
    elif function == "sum":
        results = _add_exactly(_read_words(previous) * had_values[:, None], groups, _read_words(values), signs)
    else:
        combine, neutral = _OF_INTEGERS[function]
        results = np.where(had_values, _read_words(previous)[:, 0], neutral)
        combine.at(results, groups, _read_words(values)[:, 0])
        width = previous.type.byte_width
        results = np.column_stack([results, results >> 63]) if width > 8 else results.astype(f"<i{width}")
    validity = pa.py_buffer(np.packbits(has_values, bitorder="little"))
    return pa.Array.from_buffers(previous.type, len(previous), [validity, pa.py_buffer(results.ravel())])


def _read_words(values: pa.Array) -> I64:
    """Return integers or times as int64[values, 1], and the digits of decimals as int64[values, 2], the low word first."""
    width = values.type.byte_width
    words = max(width // 8, 1)
    content = values.buffers()[1] or b""
    numbers = np.frombuffer(content, f"<i{width // words}", words * len(values), width * values.offset)
    return numbers.astype(np.int64, copy=False).reshape(-1, words)


def _add_exactly(sums: I64, groups: I64, words: I64, signs: I64 | int) -> I64:
    """Add terms to sums of 128 bits. Their low words are added in halves, which cannot overflow below 2³¹ terms."""
    terms = words[:, 0]
    high = sums[:, 1].copy()
    if words.shape[1] > 1:  # the low word counts as signed
        np.add.at(high, groups, signs * (words[:, 1] - (terms >> 63)))
    low = sums[:, 0] & _LOW_BITS
    middle = (sums[:, 0] >> 32) & _LOW_BITS
    np.add.at(low, groups, signs * (terms & _LOW_BITS))
    np.add.at(middle, groups, signs * (terms >> 32))
    middle += low >> 32
    return np.column_stack([(middle << 32) | (low & _LOW_BITS), high + (middle >> 32)])
