"""Divides the rows of a node's stores among the new tasks of a resize, without computing anything.

The "sources" are the stores of the previous partitions, and the "targets" those of the tasks. A resize copies in several passes,
each with a later version of the sources.
"""

import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.operations.apply.moving.differences import PlacedRows, divide_rows, read_differences
from fluvial.stream_apps.plan.views.nodes import ID, LOGICAL_PARTITION, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.nodes.reach import BACKWARD
from fluvial.stream_apps.views.storage.changes import has_removals, is_among, numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.sections import list_pages
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import KEY_TYPES

# Stands for a task that cannot be determined, because the rows with the key have expired or are removed.
UNKNOWN = -1
# Takes stored rows and their previous partition, and returns their tasks.
ChooseTasks = Callable[[pa.Table, int], I64]


def find_heir(partition: int, tasks: int) -> int:
    """Return the task that gets what a previous partition has of no particular key."""
    return partition % tasks


@dataclass(frozen=True, slots=True)
class StoreCopy:
    """The same rows by previous partition and by task. Neither changes any more."""

    sources: Sequence[Store]
    targets: Sequence[Store]


def copy_stores(
    sources: Sequence[Store], targets: Sequence[Store], choose: ChooseTasks, previous: StoreCopy | None
) -> StoreCopy | None:
    """Fill empty targets, and return the ``previous`` argument for the next pass, which then only copies the changes."""
    copies = [store.fork() for store in (targets if previous is None else previous.targets)]
    for copy in copies:
        if not copy.is_by_time:
            copy.expect_sorted_writes()
    unplaced_rows = 0
    for partition, changes in _read_all(sources) if previous is None else read_differences(previous.sources, sources):
        tasks = choose(changes, partition)
        if previous is not None and has_removals(changes) and UNKNOWN in tasks:
            tasks = _find_holders(copies, changes)
        is_unknown = tasks == UNKNOWN
        unplaced_rows += int(numbers_of(changes, SIGN)[is_unknown].sum())
        for task, rows in divide_rows(changes, np.where(is_unknown, find_heir(partition, len(targets)), tasks)):
            copies[task].write(_with_logical_partition(rows, copies[task], partition))
    for target, copy in zip(targets, copies, strict=True):
        target.take_runs(copy)
    # A later version may know the tasks of such rows, and would not see them among its changes.
    return previous if unplaced_rows else StoreCopy([store.fork() for store in sources], copies)


def spread_store(sources: Sequence[Store], targets: Sequence[Store], choose: ChooseTasks) -> None:
    """Copy rows to their tasks, and to every task if theirs is unknown. Such rows must never change.

    The task that gets their key again reads them, and the others never do. An earlier resize may have left such copies.
    """
    for partition, rows in _read_all(sources):
        tasks = choose(rows, partition)
        for task, target in enumerate(targets):
            if len(own_rows := take_rows(rows, np.isin(tasks, (task, UNKNOWN)))):
                new_rows = take_rows(own_rows, _find_holders([target], own_rows) == UNKNOWN)
                target.write(_with_logical_partition(new_rows, target, partition))


def _with_logical_partition(rows: pa.Table, target: Store, partition: int) -> pa.Table:
    lacks_logical_partition = LOGICAL_PARTITION in target.schema.names and LOGICAL_PARTITION not in rows.schema.names
    return with_columns(rows, {LOGICAL_PARTITION: np.full(len(rows), partition)}) if lacks_logical_partition else rows


def _read_all(sources: Sequence[Store]) -> PlacedRows:
    if not sources[0].is_by_time:
        return ((partition, rows) for partition, store in enumerate(sources) for rows in store.scan())
    # In the order in which they were written, each new file covers a short time too.
    pages = ([(partition, page) for page in list_pages(store.runs)] for partition, store in enumerate(sources))
    by_time = heapq.merge(*pages, key=lambda pair: pair[1].greatest_position)
    return ((partition, page.open(page.format.names)) for partition, page in by_time)


def _find_holders(stores: Sequence[Store], rows: pa.Table) -> I64:
    """Return the number of the store that has each row."""
    holders = np.full(len(rows), UNKNOWN)
    regions = Regions.of_rows(numbers_of(rows, SCOPE), numbers_of(rows, POSITION))
    for number, store in enumerate(stores):
        holders[is_among(numbers_of(rows, ID), numbers_of(store.read(regions, KEY_COLUMNS), ID))] = number
    return holders


def choose_by_scope(rows: pa.Table, partition: int, inputs: Sequence[tuple[Store, ChooseTasks]]) -> I64:
    """Return the tasks of rows that lack their key: those of any input rows with the same scopes."""
    scopes, first_rows, scope_numbers = np.unique(numbers_of(rows, SCOPE), return_index=True, return_inverse=True)
    positions = numbers_of(rows, POSITION)[first_rows]
    tasks = np.full(len(scopes), UNKNOWN)
    # Input at the same position is in few files, so it is tried before the whole scope is read.
    for regions in (Regions(scopes, positions, positions), Regions.of_scopes(scopes)):
        for store, choose in inputs:
            if not len(unknown := regions[tasks == UNKNOWN]):
                break
            for examples in filter(len, store.read_changes(store.shorten(unknown, 1, BACKWARD), store.schema.names)):
                tasks[scopes.searchsorted(numbers_of(examples, SCOPE))] = choose(examples, partition)
    return tasks[scope_numbers]


class TaskIndex:
    """The tasks of rows by their ids, on disk. A row of its store has the id as its scope, and the task as its position."""

    def __init__(self, workspace: Workspace, previous: "TaskIndex | None") -> None:
        self._store: Store = Store(workspace, workspace.schema_of(KEY_COLUMNS, KEY_TYPES), is_by_time=False)
        if previous is not None:
            self._store.take_runs(previous._store)

    def add_changes(self, portions: PlacedRows) -> None:
        """Note the changes of rows in their tasks."""
        for task, rows in portions:
            keys = {SCOPE: rows[ID], POSITION: np.full(len(rows), task)}
            self._store.write(with_columns(rows.select([ID, SIGN]), keys))

    def find_tasks(self, ids: I64) -> I64:
        """Return the task of each id, or `UNKNOWN`."""
        distinct_ids, numbers = np.unique(ids, return_inverse=True)
        entries = self._store.read(Regions.of_scopes(distinct_ids))
        tasks = np.full(len(distinct_ids), UNKNOWN)
        tasks[distinct_ids.searchsorted(numbers_of(entries, SCOPE))] = numbers_of(entries, POSITION)
        return tasks[numbers]
