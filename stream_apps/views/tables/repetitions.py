"""Compares events with earlier ones that have the same identity or retry id. All functions are pure.

An event with equal values is a *repetition*, and is dropped. One with other values is a *conflict*. Only `replacements` change
a stored event, so the table refuses a conflict, which is then kept as a dead letter.
"""

from collections import defaultdict
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import ID
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows
from fluvial.stream_apps.views.storage.equality import find_equal_values
from fluvial.stream_apps.views.storage.hashing import as_array, find_valid, fingerprint_rows
from fluvial.stream_apps.views.storage.pairs import PairIndex
from fluvial.stream_apps.views.tables.sender_columns import RETRY_ID, find_unstated


@dataclass(frozen=True, slots=True)
class Conflicts:
    """The ids of the events that a table has refused for the same reason."""

    ids: I64
    reason: str


def find_conflicts(table: SqlTable, events: pa.Table, originals: pa.Table) -> list[Conflicts]:
    """Return the events that state other values than their originals. Both have the same number of rows."""
    is_unstated = find_unstated(events, table)
    names = list(is_unstated)
    differs = np.column_stack(
        [~find_equal_values(as_array(events[name]), as_array(originals[name])) & ~is_unstated[name] for name in names]
    )
    rows = np.flatnonzero(differs.any(axis=1))
    if not len(rows):
        return []
    has_value = np.column_stack([find_valid(as_array(originals[name])) for name in names])
    is_part = np.any(list(is_unstated.values()), axis=0) & ~(differs & has_value).any(axis=1)
    ids_by_reason = defaultdict[str, list[int]](list)
    for row, event_id in zip(rows.tolist(), numbers_of(events, ID)[rows].tolist(), strict=True):
        explain = _explain_late_part if is_part[row] else _explain_other_values
        different_names = ", ".join(names[number] for number in np.flatnonzero(differs[row]))
        ids_by_reason[explain(table, different_names)].append(event_id)
    return [Conflicts(np.array(ids), reason) for reason, ids in ids_by_reason.items()]


def _explain_other_values(table: SqlTable, names: str) -> str:
    return (
        f"a stored event has the same identity ({', '.join(table.identity_columns)}), but other values in {names}. "
        "To replace that event, use `fluvial import --replace`, or DELETE it and redrive this record. "
        "If both are right, extend the identity; if either will do, set on_conflict = 'ignore'"
    )


def _explain_late_part(table: SqlTable, names: str) -> str:
    key = ", ".join(table.identity_columns or filter(None, (table.key, table.time)))
    return (
        f"it adds {names} to an event that is stored already, and events never change. "
        f"To unite parts that arrive in separate requests, declare PRIMARY KEY ({key})"
    )


@dataclass(frozen=True, slots=True)
class Retries:
    """Which events of a batch are new by their retry ids.

    Attributes:
        original_ids: for each event that is not new, the id of the earlier event that it repeats or conflicts with.
    """

    is_new: Mask
    original_ids: I64
    conflicts: list[Conflicts]


def find_retries(table: SqlTable, events: pa.Table, stored: pa.Table) -> Retries:
    """Compare events with the ``stored`` ones that have any of their retry ids, and with each other.

    A retry id only says where to look. A point of line protocol has one for its series and time, which other points may share.
    So an event is new unless it repeats an earlier event, or has all of that event's values and further ones, which is a
    conflict.
    """
    is_new = np.ones(len(events), np.bool_)
    both = pa.concat_tables([stored, events.select(stored.schema.names)])
    retry_ids = as_array(both[RETRY_ID])
    has_id = find_valid(retry_ids)
    groups = PairIndex(retry_ids.fill_null(0).to_numpy(), np.where(has_id, -1, np.arange(len(both))))
    is_shared = np.bincount(groups.numbers)[groups.numbers] > 1
    if not is_shared[len(stored) :].any():
        return Retries(is_new, np.zeros(0, np.int64), [])
    candidates = take_rows(both, is_shared)
    event_rows = np.flatnonzero(is_shared[len(stored) :])
    first_event = len(candidates) - len(event_rows)
    is_stated = ~np.column_stack(list(find_unstated(take_rows(events, event_rows), table).values()))
    originals, is_conflict = _choose_originals(table, candidates, groups.numbers[is_shared], is_stated)
    has_original = originals != first_event + np.arange(len(event_rows))
    is_new[event_rows[has_original]] = False
    conflicting = take_rows(events, event_rows[is_conflict])
    conflicts = find_conflicts(table, conflicting, take_rows(candidates, originals[is_conflict]))
    return Retries(is_new, numbers_of(candidates, ID)[originals[has_original]], conflicts)


def _choose_originals(table: SqlTable, rows: pa.Table, groups: I64, is_stated: Mask) -> tuple[I64, Mask]:
    """Return for each event the index of the row that it repeats or extends, or else its own, and whether it extends that row.

    The events are the last of ``rows``. ``is_stated`` has a row for each event, and a column for each sent column of the table.
    """
    names = [column.name for column in table.sent_columns]
    values = np.column_stack([fingerprint_rows(rows, [name]) for name in names])
    is_null = ~np.column_stack([find_valid(as_array(rows[name])) for name in names])
    first_event = len(rows) - len(is_stated)
    index = PairIndex(groups, groups)
    originals = index.first_rows[index.numbers[first_event:]]
    is_conflict = np.zeros(len(originals), np.bool_)
    # Nearly all repeat the first row of their group, and need no loop.
    is_undecided = ((values[first_event:] != values[originals]) & is_stated).any(axis=1)
    members = defaultdict[int, list[int]](list)
    for row in np.flatnonzero(np.isin(groups[:first_event], groups[first_event:][is_undecided])).tolist():
        members[groups[row]].append(row)
    for event in np.flatnonzero(is_undecided).tolist():
        row = first_event + event
        earlier_rows = members.setdefault(groups[row], [originals[event]])
        is_equal = values[earlier_rows] == values[row]
        if (is_repeated := (is_equal | ~is_stated[event]).all(axis=1)).any():
            originals[event] = earlier_rows[is_repeated.argmax()]
        elif (is_extended := (is_equal | is_null[earlier_rows]).all(axis=1)).any():
            originals[event] = earlier_rows[is_extended.argmax()]
            is_conflict[event] = True
        else:
            originals[event] = row
            earlier_rows.append(row)
    return originals, is_conflict
