"""Stores the optional side of an outer join, with the first match of each key at the position `FIRST`.

`OuterJoinRunner` writes the side that may lack a row for a key, such as the right side of a left join, with `write_matches`. So
one lookup tells whether a key has any row, however many it has. The other rows are ordered by their ids. If the first match is
removed, the last of them takes its place: among events, that is the newest, which a sliding window removes last.
"""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Access
from fluvial.stream_apps.views.nodes.reach import BACKWARD
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    consolidate,
    drop_unchanged,
    is_among,
    numbers_of,
    starts_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.equality import group_equal_rows
from fluvial.stream_apps.views.storage.hashing import LAST, positions_of
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import Store

FIRST = -LAST
_NO_ROW = -1


def write_matches(store: Store, key: Sequence[str], changes: pa.Table) -> pa.Table:
    """Apply changes that have the store's columns and no null keys, and return the changes of the stored rows.

    A key without a first match gets its last added row as one. If the changes add none, a stored row moves up instead.
    """
    changes = drop_unchanged(consolidate(changes))
    if not len(changes):
        return changes
    firsts = store.read(_cover_scopes(changes, FIRST, FIRST))
    key_numbers = _number_keys(firsts, changes, key)
    key_count = len(firsts) + len(changes)
    is_added = numbers_of(changes, SIGN) == ADDED

    is_first = key_numbers < len(firsts)
    is_first[is_first] = numbers_of(changes, ID)[is_first] == numbers_of(firsts, ID)[key_numbers[is_first]]
    has_first = np.arange(key_count) < len(firsts)
    has_first[key_numbers[is_first & ~is_added]] = False
    has_first[key_numbers[is_first & is_added]] = True

    last_additions = _find_last_rows(key_numbers, np.flatnonzero(is_added), key_count)
    has_addition = last_additions != _NO_ROW
    is_first[last_additions[has_addition & ~has_first]] = True
    positions = np.where(is_first, FIRST, positions_of(changes, Access(position=ID)))
    changes = store.write(with_columns(changes, {POSITION: positions}))

    is_vacant = ~(has_first | has_addition)[: len(firsts)]
    if not is_vacant.any():
        return changes
    successors = _find_successors(store, key, take_rows(firsts, is_vacant))
    promoted = with_columns(successors, {POSITION: np.full(len(successors), FIRST)})
    moves = store.write(pa.concat_tables([with_sign(successors, REMOVED), promoted]))
    return pa.concat_tables([changes, moves])


def _find_successors(store: Store, key: Sequence[str], firsts: pa.Table) -> pa.Table:
    """Return the last row with the key of each removed first match, if there is one."""
    successors = []
    # Stored changes may cancel each other, or have another key with the same hash.
    change_count = 4
    while len(firsts):
        regions = store.shorten(_cover_scopes(firsts, FIRST + 1, LAST), change_count, BACKWARD)
        rows = store.read(regions)
        key_numbers = _number_keys(firsts, rows, key)
        last_rows = _find_last_rows(key_numbers, np.flatnonzero(key_numbers < len(firsts)), len(firsts))
        successors.append(take_rows(rows, last_rows[last_rows != _NO_ROW]))
        has_unread_rows = is_among(numbers_of(firsts, SCOPE), regions.scopes[regions.firsts > FIRST + 1])
        firsts = take_rows(firsts, (last_rows == _NO_ROW) & has_unread_rows)
        change_count *= 4
    return pa.concat_tables(successors)


def _cover_scopes(sorted_rows: pa.Table, first: int, last: int) -> Regions:
    scopes = numbers_of(sorted_rows, SCOPE)
    return Regions.of_scopes(scopes[starts_of(scopes)], first, last)


def _number_keys(firsts: pa.Table, rows: pa.Table, key: Sequence[str]) -> I64:
    """Return a number for the key of each row: the index of its first match, or without one, a greater number."""
    both = pa.concat_tables([firsts, rows])
    scopes = numbers_of(both, SCOPE)
    return group_equal_rows(both.select(key), scopes, np.zeros_like(scopes)).numbers[len(firsts) :]


def _find_last_rows(key_numbers: I64, candidates: I64, key_count: int) -> I64:
    """Return for each key the last of some row numbers that has it, or `_NO_ROW`."""
    last_rows = np.full(key_count, _NO_ROW)
    np.maximum.at(last_rows, key_numbers[candidates], candidates)
    return last_rows
