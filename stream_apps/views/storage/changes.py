"""Changes: Arrow tables of rows with an `ID` and a `SIGN`.

An update is the removal of the old row, with all its values, followed by the addition of the new one. So for one id, additions
and removals alternate.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.formats.columnar.records import I64, Mask
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage.hashing import hash_contents, mix
from fluvial.stream_apps.views.storage.kernels import Keys, sort_keys
from fluvial.stream_apps.views.storage.pairs import ABSENT, PairIndex

ADDED = 1
REMOVED = -1
_VARIABLE_TYPES = (pa.large_string(), pa.large_binary(), pa.string(), pa.binary())


@dataclass(frozen=True, slots=True)
class Failure:
    """A row or group that is left out, because an expression fails for it, or because it exceeds a limit.

    Attributes:
        message: DuckDB's error.
        values: those that the expression has read, or that name the group, as texts by column.
        offset: that of the event, if the row is one.
        table_row_id: its id, if it is a row of the table.
        is_oversized: whether it exceeds a limit.
    """

    message: str
    values: Mapping[str, str | None]
    offset: int | None = None
    table_row_id: int | None = None
    is_oversized: bool = False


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
    if len(chosen) == len(rows) and (chosen[1:] > chosen[:-1]).all():
        return rows.combine_chunks()
    return rows.take(pa.array(chosen))


def split_rows(rows: pa.Table) -> list[pa.Table]:
    """Return up to four consecutive parts of several rows."""
    size = -(-len(rows) // 4)
    return [rows.slice(first, size) for first in range(0, len(rows), size)]


def measure_each_row(rows: pa.Table) -> I64:
    """Return the size of each row, as `measure_rows` counts it."""
    sizes = np.full(len(rows), 8 * rows.num_columns, np.int64)
    for column in rows.columns:
        if len(rows) and not pa.types.is_primitive(column.type):
            sizes += np.concatenate([_measure_each_value(chunk) for chunk in column.chunks]) - 8
    return sizes


def _measure_each_value(values: pa.Array) -> I64:
    kind = values.type
    sizes = np.full(len(values), 8, np.int64)
    if pa.types.is_struct(kind):
        return sum(map(_measure_each_value, values.flatten()), np.zeros_like(sizes))
    if pa.types.is_map(kind):
        present = values.drop_null()
        entries = pa.ListArray.from_arrays(present.offsets, present.values)
        sizes[np.asarray(values.is_valid())] = _measure_each_value(entries)
    elif pa.types.is_nested(kind):
        ends = np.cumsum(pc.list_value_length(values).fill_null(0).to_numpy())
        bytes_before_item = np.append(0, np.cumsum(_measure_each_value(values.flatten())))
        sizes += np.diff(bytes_before_item[ends], prepend=0)
    elif kind in _VARIABLE_TYPES:
        sizes += pc.binary_length(values).fill_null(0).to_numpy()
    return sizes


def measure_rows(rows: pa.Table) -> int:
    """Return about how many bytes rows have. Unlike Arrow's own sizes, it follows from their values alone."""
    variable = [column for column in rows.columns if not pa.types.is_primitive(column.type)]
    fixed_bytes = 8 * len(rows) * int(rows.num_columns - len(variable))
    return fixed_bytes + sum(_measure_values(chunk) for column in variable for chunk in column.chunks)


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
    elif kind == pa.large_string() and len(values) and not values.null_count:
        offsets = np.frombuffer(values.buffers()[1], np.int64, len(values) + 1, 8 * values.offset)
        size += int(offsets[-1] - offsets[0])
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


def has_removals(changes: pa.Table) -> bool:
    """Return whether any change is a removal."""
    return bool((numbers_of(changes, SIGN) == REMOVED).any())


def chain_changes(batches: Sequence[pa.Table]) -> pa.Table:
    """Return the net effect of successive batches, in each of which an id has at most a removal and then an addition."""
    batches = [batch for batch in batches if len(batch)] or batches[:1]
    changes = pa.concat_tables(batches)
    return consolidate(changes) if any(map(has_removals, batches[1:])) else changes


def drop_unchanged(changes: pa.Table) -> pa.Table:
    """Return changes without the updates that replace a row with an equal one."""
    if not has_removals(changes):
        return changes
    contents = hash_contents(changes, [name for name in changes.schema.names if name != SIGN])
    versions = PairIndex(contents, numbers_of(changes, ID)).numbers
    return take_rows(changes, np.bincount(versions)[versions] == 1)


def number_repetitions(groups: I64, contents: I64) -> I64:
    """Number the rows of each group from 0, in the order of the hashes of their contents."""
    if len(PairIndex(groups, np.zeros_like(groups)).first_rows) == len(groups):
        return np.zeros_like(groups)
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
    is_present: Mask = PairIndex(others, np.zeros_like(others)).find(numbers, np.zeros_like(numbers)) != ABSENT
    return is_present
