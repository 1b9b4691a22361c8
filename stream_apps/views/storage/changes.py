"""Changes: Arrow tables of rows with an `ID` and a `SIGN`.

An update is the removal of the old row, with all its values, followed by the addition of the new one. So for one id, additions
and removals alternate.

The functions here read, select, measure and combine such tables for stores and nodes. The "key" of a stored row is its scope,
position and id.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.columns import repeat_number
from fluvial.base.formats.columnar.flat_rows import flatten_table
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.gathering import gather_rows
from fluvial.stream_apps.views.storage.hashing import hash_contents
from fluvial.stream_apps.views.storage.kernels import Keys, are_keys_ascending, sort_keys, sort_net_changes
from fluvial.stream_apps.views.storage.pairs import ABSENT, PairIndex

ADDED = 1
REMOVED = -1
_ARROW_TYPES = {np.dtype(kind): pa.from_numpy_dtype(kind) for kind in (np.int8, np.int64, np.float64)}
_ARRAY_CLASSES = (pa.Array, pa.ChunkedArray)
_TAKE = pc.get_function("take")
_FEW_ROWS = 512
MANY_ROWS = 8_192
_UNCHECKED = pc.TakeOptions(boundscheck=False)
_VARIABLE_TYPES = (pa.large_string(), pa.large_binary(), pa.string(), pa.binary())


@dataclass(frozen=True, slots=True)
class Failure:
    """A row or group that is left out, because an expression fails for it, or because it exceeds a limit.

    Attributes:
        message: DuckDB's error.
        values: the values that the expression has read, or that name the group, as texts by column.
        offset: the offset of the event, if the row is an event.
        table_row_id: the id of the row, if it is a row of the table.
        is_oversized: whether it exceeds a limit.
    """

    message: str
    values: Mapping[str, str | None]
    offset: int | None = None
    table_row_id: int | None = None
    is_oversized: bool = False


def numbers_of(rows: pa.Table, column: str) -> I64:
    """Return a column of integers without nulls."""
    numbers: I64 = rows.column(column).to_numpy()
    return numbers


def flags_of(rows: pa.Table, column: str) -> Mask:
    """Return a boolean column, with false for null."""
    flags = rows[column]
    is_set: Mask = (flags.fill_null(False) if flags.null_count else flags).to_numpy()
    return is_set


def keys_of(rows: pa.Table) -> Keys:
    """Return the scopes, positions and ids of rows. Rows that flow between nodes have only an id, which serves as all three."""
    ids = numbers_of(rows, ID)
    if rows.schema.get_field_index(SCOPE) < 0:
        return ids, ids, ids
    return numbers_of(rows, SCOPE), numbers_of(rows, POSITION), ids


def with_columns(rows: pa.Table, columns: Mapping[str, Any]) -> pa.Table:
    """Return rows with further or replaced columns."""
    if not rows.num_columns:  # Arrow does not always keep the length of such a table
        return pa.table(columns)
    for name, values in columns.items():
        column = values if isinstance(values, _ARRAY_CLASSES) else _to_arrow(values)
        number = rows.schema.get_field_index(name)
        rows = rows.append_column(name, column) if number < 0 else rows.set_column(number, name, column)
    return rows


def _to_arrow(values: Any) -> pa.Array:
    """Convert values to an Arrow array. The most common NumPy types are wrapped directly, which is faster than ``pa.array``."""
    kind = _ARROW_TYPES.get(values.dtype) if isinstance(values, np.ndarray) else None
    if kind is None:
        return pa.array(values)
    return pa.Array.from_buffers(kind, len(values), [None, pa.py_buffer(np.ascontiguousarray(values))], 0)


def with_sign(rows: pa.Table, sign: int) -> pa.Table:
    """Return rows as additions or as removals."""
    return with_columns(rows, {SIGN: repeat_number(sign, len(rows), np.int8)})


def take_rows(rows: pa.Table, chosen: I64 | Mask) -> pa.Table:
    """Return some rows, by their numbers or by a mask."""
    if chosen.dtype == np.bool_:
        if np.count_nonzero(chosen) == len(rows):
            return rows
        if len(rows) > _FEW_ROWS:
            return pc.call_function("filter", [rows, pa.array(chosen)])
        [chosen] = chosen.nonzero()
    numbers = chosen.astype(np.int64, copy=False)
    count = len(numbers)
    if count == len(rows) and is_ascending(numbers):
        return rows.combine_chunks()
    if count and len(rows) <= _FEW_ROWS and isinstance(rows, pa.Table) and (flat := flatten_table(rows)):
        return flat.take_table(np.array(numbers))
    if count > _FEW_ROWS and len(rows) and rows.num_columns and _is_worth_gathering(rows, count):
        return gather_rows(rows, numbers)
    # Arrow checks the bounds for each column, which takes longer than copying many numbers.
    is_inside = count > _FEW_ROWS and numbers.view(np.uint64).max() < len(rows)
    return _TAKE.call([rows, _to_arrow(numbers)], _UNCHECKED if is_inside else None)


def _is_worth_gathering(rows: pa.Table | pa.RecordBatch, count: int) -> bool:
    if not isinstance(rows, pa.Table):
        return False
    return count >= MANY_ROWS or (len(rows) >= MANY_ROWS and rows.column(0).num_chunks > 1)


def is_ascending(numbers: I64) -> bool:
    """Return whether each number is greater than the one before."""
    if len(numbers) > MANY_ROWS and not is_ascending(numbers[:_FEW_ROWS]):
        return False
    return not np.count_nonzero(numbers[1:] <= numbers[:-1])


def concat_rows(parts: Sequence[pa.Table]) -> pa.Table:
    """Concatenate tables. If only one has rows, return that table itself, so that its columns can be read without a copy."""
    filled = [part for part in parts if len(part)]
    if len(filled) == 1 and (filled[0] is parts[0] or filled[0].schema.equals(parts[0].schema, check_metadata=True)):
        return filled[0]
    return pa.concat_tables(parts)


def split_rows(rows: pa.Table) -> list[pa.Table]:
    """Return up to four consecutive parts of several rows."""
    size = -(-len(rows) // 4)
    return [rows.slice(first, size) for first in range(0, len(rows), size)]


def measure_each_row(rows: pa.Table) -> I64:
    """Return the size of each row, as `measure_rows` counts it."""
    sizes = repeat_number(8 * rows.num_columns, len(rows), np.int64)
    for number in find_variable_columns(rows.schema) if len(rows) else ():
        sizes += np.concatenate([_measure_each_value(chunk) for chunk in rows.column(number).chunks]) - 8
    return sizes


def _measure_each_value(values: pa.Array) -> I64:
    if (offsets := _read_offsets(values)) is not None:
        return 8 + offsets[1:] - offsets[:-1]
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


def find_variable_columns(schema: pa.Schema) -> list[int]:
    """Return the numbers of the columns whose values differ in size."""
    return [
        number
        for number, kind in enumerate(schema.types)
        if not (pa.types.is_primitive(kind) or pa.types.is_decimal(kind))
    ]


def measure_rows(rows: pa.Table, variable_columns: Sequence[int] | None = None) -> int:
    """Return the approximate size of rows in bytes. Unlike Arrow's own sizes, the result depends only on their values."""
    if variable_columns is None:
        variable_columns = find_variable_columns(rows.schema)
    size = 8 * len(rows) * int(rows.num_columns - len(variable_columns))
    for number in variable_columns:
        size += sum(map(_measure_values, rows.column(number).chunks))
    return size


def _read_offsets(values: pa.Array) -> I64 | None:
    """Return the offsets of an array of large strings without nulls, or None for any other array."""
    if not pa.types.is_large_string(values.type) or not len(values) or values.null_count:
        return None
    return np.frombuffer(values.buffers()[1], np.int64, len(values) + 1, 8 * values.offset)


def _measure_values(values: pa.Array) -> int:
    if (offsets := _read_offsets(values)) is not None:
        return 8 * len(values) + int(offsets[-1] - offsets[0])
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
    """Return a mask of the rows that begin a group: the first row, and each that differs from its predecessor in any array."""
    is_start = np.zeros(len(ordered[0]), np.bool_)
    is_start[:1] = True
    for numbers in ordered:
        is_start[1:] |= numbers[1:] != numbers[:-1]
    return is_start


def ends_of(is_start: Mask) -> Mask:
    """Return which rows are the last of their groups, given which are the first."""
    return np.concatenate((is_start[1:], is_start[:1]))


def consolidate(changes: pa.Table) -> pa.Table:
    """Return the net effect of changes in the order of their keys: −a +b −b +c becomes −a +c, and +a −a nothing."""
    # Runs of a store are gathered from where they are. Changes without scopes are mostly sorted already.
    if len(changes) < MANY_ROWS or SCOPE not in changes.schema.names:
        changes = changes.combine_chunks()
    keys = keys_of(changes)
    if are_keys_ascending(keys):  # as they are for new events and for a sorted backlog
        return changes.combine_chunks()
    return take_rows(changes, sort_net_changes(keys, numbers_of(changes, SIGN) == REMOVED))


def has_removals(changes: pa.Table) -> bool:
    """Return whether any change is a removal."""
    return bool(np.count_nonzero(numbers_of(changes, SIGN) == REMOVED))


def chain_changes(batches: Sequence[pa.Table]) -> pa.Table:
    """Return the net effect of successive batches, in each of which an id has at most a removal and then an addition."""
    batches = [batch for batch in batches if len(batch)] or batches[:1]
    if len(batches) == 1:
        return batches[0]
    changes = pa.concat_tables(batches)
    return consolidate(changes) if any(map(has_removals, batches[1:])) else changes


def drop_unchanged(changes: pa.Table) -> pa.Table:
    """Return changes without the updates that replace a row with an equal one."""
    if not has_removals(changes):
        return changes
    compared = [name for name in changes.schema.names if name not in (ID, SIGN)]
    return filter_versions(changes, compared, lambda versions: np.bincount(versions)[versions] == 1)


def filter_versions(changes: pa.Table, compared: Sequence[str], choose: Callable[[I64], Mask]) -> pa.Table:
    """Return the changes that ``choose`` selects.

    ``choose`` gets the version of each change, and returns a mask. The version is the index of the first change that has the same
    id and the same values in the ``compared`` columns.
    """
    if flat := flatten_table(changes):
        [rows] = choose(flat.find_first_equal([ID, *compared])).nonzero()
        is_unchanged = len(rows) == len(changes) and changes.column(0).num_chunks == 1
        return changes if is_unchanged else flat.take_table(rows)
    changes = changes.combine_chunks()
    return take_rows(changes, choose(find_versions(changes, compared)))


def find_versions(changes: pa.Table, compared: Sequence[str]) -> I64:
    """Return the version of each change: the index of the first change with the same id and equal ``compared`` columns."""
    ids = numbers_of(changes, ID)
    id_numbers = PairIndex(ids, ids).numbers
    # In a backlog, most rows are new.
    [repeated] = (np.bincount(id_numbers)[id_numbers] > 1).nonzero()
    values = take_rows(changes.select([ID, *(name for name in compared if name != ID)]), repeated)
    index = group_equal_rows(values.select(compared), hash_contents(values, compared), ids[repeated])
    versions = np.arange(len(changes))
    versions[repeated] = repeated[index.first_rows[index.numbers]]
    return versions


def are_distinct(numbers: I64) -> bool:
    """Return whether no number occurs twice."""
    return len(PairIndex(numbers, numbers).first_rows) == len(numbers)


def number_repetitions(groups: I64, contents: I64) -> I64:
    """Number the rows of each group from 0, in the order of the hashes of their contents."""
    if are_distinct(groups):
        return np.zeros_like(groups)
    order = sort_keys((groups, contents, contents))
    places = np.arange(len(groups))
    numbers = np.empty_like(places)
    numbers[order] = places - np.maximum.accumulate(places * starts_of(groups[order]))
    return numbers


def find_changed(versions: I64, old_rows: int) -> Mask:
    """Return a mask of the rows whose version occurs only among the first ``old_rows`` rows, or only among the later rows.

    ``versions`` is a result of `find_versions`.
    """
    is_new = np.zeros(len(versions), np.bool_)
    is_new[versions[old_rows:]] = True
    is_changed: Mask = (versions < old_rows) != is_new[versions]
    return is_changed


def is_among(numbers: I64, others: I64) -> Mask:
    """Return which numbers are also in ``others``."""
    if not len(numbers) or not len(others):
        return np.zeros(len(numbers), np.bool_)
    is_present: Mask = PairIndex(others, np.zeros_like(others)).find(numbers, np.zeros_like(numbers)) != ABSENT
    return is_present


def is_among_sorted(numbers: I64, ascending: I64) -> Mask:
    """Return which numbers are also in ``ascending``, which must not be empty. A binary search saves building a hash table."""
    is_present: Mask = ascending.take(ascending.searchsorted(numbers), mode="clip") == numbers
    return is_present


def compile_changes() -> None:
    """Compile the kernels that only updates and large batches need."""
    changes = pa.table({ID: [0], "text": pa.array(["x"], pa.large_string())})
    drop_unchanged(with_sign(changes, REMOVED))
    gather_rows(consolidate(changes), sort_keys(keys_of(changes)))
    is_among(numbers_of(changes, ID), numbers_of(changes, ID))
