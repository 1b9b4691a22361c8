"""Changes: Arrow tables of rows with an `ID` and a `SIGN`.

An update is the removal of the old row, with all its values, followed by the addition of the new one. So for one id, additions
and removals alternate.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.columnar.records import I64, Mask
from fluvial.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.operators.views.hashing import mix
from fluvial.stream_apps.operators.views.kernels import Keys, sort_keys

ADDED = 1
REMOVED = -1
_VARIABLE_TYPES = (pa.large_string(), pa.large_binary(), pa.string(), pa.binary())


@dataclass(frozen=True, slots=True)
class Failure:
    """A row or group that is left out, because an expression fails for it.

    Attributes:
        message: DuckDB's error.
        values: those that the expression has read, or that name the group, as texts by column.
        offset: that of the event, if the row is one.
    """

    message: str
    values: Mapping[str, str | None]
    offset: int | None = None


def numbers_of(rows: pa.Table, column: str) -> I64:
    """Return a column of integers without nulls."""
    numbers: I64 = rows[column].to_numpy()
    return numbers


def keys_of(rows: pa.Table) -> Keys:
    """Return the sort keys of rows. Those that flow between nodes have only an id."""
    ids = numbers_of(rows, ID)
    return (numbers_of(rows, SCOPE), numbers_of(rows, POSITION), ids) if SCOPE in rows.schema.names else (ids, ids, ids)


def with_columns(rows: pa.Table, columns: Mapping[str, Any]) -> pa.Table:
    """Return rows with further or replaced columns."""
    return pa.table({**dict(zip(rows.schema.names, rows.columns, strict=True)), **columns})


def with_sign(rows: pa.Table, sign: int) -> pa.Table:
    """Return rows as additions or as removals."""
    return with_columns(rows, {SIGN: np.full(len(rows), sign, np.int8)})


def take_rows(rows: pa.Table, chosen: I64 | Mask) -> pa.Table:
    """Return some rows, by their numbers or by a mask."""
    if chosen.dtype == np.bool_:
        return rows if chosen.all() else rows.filter(pa.array(chosen))
    return rows.take(pa.array(chosen))


def measure_rows(rows: pa.Table) -> int:
    """Return about how many bytes rows have. Unlike Arrow's own sizes, it follows from their values alone."""
    return sum(_measure_values(chunk) for column in rows.columns for chunk in column.chunks)


def _measure_values(values: pa.Array) -> int:
    kind = values.type
    if pa.types.is_struct(kind):
        return sum(map(_measure_values, values.flatten()))
    size = 8 * len(values)
    if pa.types.is_map(kind):
        present = values.drop_null()
        size += _measure_values(pa.ListArray.from_arrays(present.offsets, present.values).flatten())
    elif pa.types.is_nested(kind):
        size += _measure_values(values.flatten())
    elif kind in _VARIABLE_TYPES:
        size += pc.sum(pc.binary_length(values)).as_py() or 0
    return size


def starts_of(*ordered: I64) -> Mask:
    """Return which rows differ from the one before in any of some arrays."""
    is_start = np.ones(len(ordered[0]), np.bool_)
    is_start[1:] = np.logical_or.reduce([numbers[1:] != numbers[:-1] for numbers in ordered])
    return is_start


def consolidate(changes: pa.Table) -> pa.Table:
    """Return the net effect of changes in the order of their keys: −a +b −b +c becomes −a +c, and +a −a nothing."""
    changes = changes.combine_chunks()
    keys = keys_of(changes)
    order = sort_keys(keys)
    signs = numbers_of(changes, SIGN)
    if (signs == REMOVED).any():
        is_first = starts_of(*(numbers[order] for numbers in keys))
        order = order[np.where(signs[order] == REMOVED, is_first, np.roll(is_first, -1))]
    is_unchanged = len(order) == len(changes) and (order[1:] > order[:-1]).all()
    return changes if is_unchanged else take_rows(changes, order)


def number_repetitions(groups: I64, contents: I64) -> I64:
    """Number the rows of each group from 0, in the order of the hashes of their contents."""
    order = sort_keys((groups, contents, contents))
    places = np.arange(len(groups))
    numbers = np.empty_like(places)
    numbers[order] = places - np.maximum.accumulate(places * starts_of(groups[order]))
    return numbers


def find_difference(old: pa.Table, old_contents: I64, new: pa.Table, new_contents: I64) -> pa.Table:
    """Return the changes that turn old rows into new ones. Rows with equal ids and hashes of their contents stay."""
    if not len(old):
        return new
    old_codes = mix(numbers_of(old, ID), old_contents)
    new_codes = mix(numbers_of(new, ID), new_contents)
    removed = with_sign(take_rows(old, ~is_among(old_codes, new_codes)), REMOVED)
    return pa.concat_tables([removed, take_rows(new, ~is_among(new_codes, old_codes))])


def is_among(numbers: I64, others: I64) -> Mask:
    """Return which numbers are also in ``others``."""
    if not len(others):
        return np.zeros(len(numbers), np.bool_)
    ordered = np.sort(others)
    is_present: Mask = ordered[np.minimum(np.searchsorted(ordered, numbers), len(ordered) - 1)] == numbers
    return is_present
