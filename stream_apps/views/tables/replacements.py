"""Decides which events of a batch replace the earlier event with their identity. All functions are pure.

Only a record that asks for it does so, and only if its values differ. Otherwise it is a repetition, so a correction can be
repeated. The outcome is the same as if the records had come one by one.
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.nodes import ID
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows
from fluvial.stream_apps.views.storage.equality import find_equal_values
from fluvial.stream_apps.views.storage.hashing import as_array
from fluvial.stream_apps.views.tables.repetitions import Conflicts, find_conflicts
from fluvial.stream_apps.views.tables.sender_columns import REPLACES


@dataclass(frozen=True, slots=True)
class Replacements:
    """The ``events`` that replace others, the ``replaced`` event for each of them, and the conflicts among the other events."""

    events: pa.Table
    replaced: pa.Table
    conflicts: list[Conflicts]


def asks_to_replace(events: pa.Table) -> Mask:
    """Return which events are to replace the one with their identity."""
    if REPLACES not in events.schema.names:
        return np.zeros(len(events), np.bool_)
    return np.asarray(events[REPLACES], np.bool_)


def find_replacements(table: SqlTable, duplicates: pa.Table, originals: pa.Table) -> Replacements:
    """Decide which duplicates replace an event. A duplicate is an event whose identity is already known.

    ``originals`` has a row for each duplicate: the event that had its identity before all of these duplicates.
    """
    is_asking = asks_to_replace(duplicates)
    original_ids = numbers_of(originals, ID)
    versions = pa.concat_tables([originals, duplicates.select(originals.schema.names)])
    # After a record that asks, its identity has these values, whether it has replaced an event or repeated it.
    current = take_rows(versions, _find_predecessors(original_ids, is_asking))
    is_equal = [
        find_equal_values(as_array(duplicates[one.name]), as_array(current[one.name])) for one in table.sent_columns
    ]
    is_replacing = is_asking & ~np.all(is_equal, axis=0)
    replaced = take_rows(versions, _find_predecessors(original_ids, is_replacing)[is_replacing])
    conflicts = []
    if not table.ignores_conflicts and not is_asking.all():
        conflicts = find_conflicts(table, take_rows(duplicates, ~is_asking), take_rows(current, ~is_asking))
    return Replacements(take_rows(duplicates, is_replacing), replaced, conflicts)


def _find_predecessors(original_ids: I64, is_chosen: Mask) -> I64:
    """Return for each duplicate the last earlier chosen duplicate with the same original, or else the original itself.

    The results are rows of a table that has the originals and then the duplicates.
    """
    count = len(original_ids)
    order = np.argsort(original_ids, kind="stable")
    last_chosen = np.maximum.accumulate(np.where(is_chosen[order], np.arange(count), -1))
    earlier = np.append(-1, last_chosen[:-1])
    has_earlier = (earlier >= 0) & (original_ids[order[earlier]] == original_ids[order])
    predecessors = np.arange(count)
    predecessors[order[has_earlier]] = count + order[earlier[has_earlier]]
    return predecessors
