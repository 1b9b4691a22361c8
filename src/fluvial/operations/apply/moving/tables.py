"""Divides the stored rows of a table among the new tasks of a resize.

Rows keep their ids, which the views have stored and published. The "sources" are the previous partitions, and the "targets" the
new tasks. A resize copies in several passes, each with one `TableMove`.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_types import SOURCE_MS
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.operations.apply.moving.differences import PlacedRows, divide_rows, read_differences
from fluvial.operations.apply.moving.placing import KeyPlacement
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE
from fluvial.stream_apps.views.storage.changes import (
    consolidate,
    ends_of,
    is_among,
    measure_rows,
    numbers_of,
    starts_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.sections import Run
from fluvial.stream_apps.views.tables.change_data import TRUNCATIONS_SCOPE
from fluvial.stream_apps.views.tables.changing import ChangingTable
from fluvial.stream_apps.views.tables.events import EventTable
from fluvial.stream_apps.views.tables.history import combine_histories, find_accepted_retention
from fluvial.stream_apps.views.tables.stored import StoredTable, match_names

# So many bytes of events are divided at a time. Each time, the last run of each task is written again.
BATCH_BYTES = 64 << 20
_TASK = "__task"


class TableMove:
    """Copies one version of a table's partitions into the empty ``targets``."""

    def __init__(self, sources: Sequence[StoredTable], targets: Sequence[StoredTable], placement: KeyPlacement) -> None:
        self.sources = [table.fork() for table in sources]
        self.targets = list(targets)
        self._placement = placement
        # By task: the least id of each run of events.
        self._first_ids: list[list[int]] = [[] for _ in targets]

    def can_follow(self, previous: "TableMove") -> bool:
        """Return whether an earlier move has had the same stored columns."""
        return [table.store.schema for table in self.sources] == [table.store.schema for table in previous.sources]

    def copy_rows(self, previous: "TableMove | None") -> None:
        """Fill the targets. After an earlier move, it only copies what has changed since."""
        histories = combine_histories([table.history for table in self.sources], len(self.targets))
        if previous is not None:
            self.targets = [table.fork() for table in previous.targets]
            self._first_ids = [list(ids) for ids in previous._first_ids]
        for target, history in zip(self.targets, histories, strict=True):
            if previous is None:
                target.reset(history)
            target.history = replace(history, types=target.history.types)
        portions = self._add_tasks(self._read_changes(previous))
        if self._placement.table.primary_key:
            for changes in portions:
                self._write_versions(changes)
            return
        for changes in _collect_batches(portions):
            for task, events in divide_rows(changes.drop_columns(_TASK), numbers_of(changes, _TASK)):
                self._write_events(task, events)
        for store in (store for target in self.targets for store in target.stores.values()):
            store.purge()  # the index must not have removals

    def finish(self, next_offsets: Sequence[int], origin_offsets: Sequence[int]) -> None:
        """Let the targets continue on new logs. ``next_offsets`` are the ends of the previous ones."""
        event_base = max(table.number_at(end) for table, end in zip(self.sources, next_offsets, strict=True))
        histories = [table.history for table in self.sources]
        retention_ms = find_accepted_retention(self._placement.table.name, histories, DeploymentRecord(0))
        origin_id = max(history.origin_id for history in histories)
        deletions = tuple(span for history in histories for span in history.deletions)
        for target in self.targets:
            history = replace(target.history, retention_ms=retention_ms, deletions=deletions)
            target.history = replace(history.on_new_log(event_base, origin_offsets), origin_id=origin_id)
        if self._placement.table.has_change_data:
            self._copy_truncations()

    def _read_changes(self, previous: "TableMove | None") -> PlacedRows:
        stores = [table.store for table in self.sources]
        if previous is not None:
            return read_differences([table.store for table in previous.sources], stores)
        if self._placement.table.primary_key:
            return ((partition, rows) for partition, store in enumerate(stores) for rows in store.scan())
        runs = ([(partition, run) for run in store.runs] for partition, store in enumerate(stores))
        by_id = heapq.merge(*runs, key=lambda pair: pair[1].pages[0].first_key[-1])
        return ((partition, _open_run(run)) for partition, run in by_id)

    def _add_tasks(self, portions: PlacedRows) -> Iterator[pa.Table]:
        """Yield the rows with a further column that has their task."""
        table = self._placement.table
        for partition, portion in portions:
            rows = match_names(portion, self.targets[0].store.schema)
            if table.has_change_data:
                rows = take_rows(rows, numbers_of(rows, SCOPE) != TRUNCATIONS_SCOPE)
            if len(rows):
                self._find_split_keys(rows, partition)
                yield with_columns(rows, {_TASK: self._placement.choose_tasks(rows, partition)})

    def _find_split_keys(self, rows: pa.Table, partition: int) -> None:
        """Note primary keys that another partition has too, and events whose repetitions another one may have."""
        source = self.sources[partition]
        placement = self._placement
        key = source.declared.primary_key
        # `KeyPlacement.choose_tasks` finds those of a table whose views need its partitioner.
        needs_check = key or (source.declared.identity and not placement.needs_partitioner)
        if not needs_check or len(self.sources) == 1 or source.declared.division.is_routed or placement.has_split_keys:
            return
        if not placement.may_be_scattered(rows, partition):
            return
        if not key:
            placement.note_split_keys()
            return
        regions = Regions.of_rows(numbers_of(rows, SCOPE), numbers_of(rows, POSITION))
        fingerprints = fingerprint_rows(rows, key)
        for other in self.sources:
            if other is not source and is_among(fingerprint_rows(other.store.read(regions), key), fingerprints).any():
                placement.note_split_keys()

    def _write_versions(self, changes: pa.Table) -> None:
        for task, rows in divide_rows(changes.drop_columns(_TASK), numbers_of(changes, _TASK)):
            target = self.targets[task]
            assert isinstance(target, ChangingTable)
            target.note_keys(rows)
            target.write_versions(rows)

    def _copy_truncations(self) -> None:
        """Give all tasks the newest truncation of each source table."""
        regions = Regions.of_scopes(np.array([TRUNCATIONS_SCOPE]))
        schema = self.targets[0].store.schema
        rows = pa.concat_tables(match_names(table.store.read(regions), schema) for table in self.sources)
        rows = rows.sort_by([(ID, "ascending"), (SOURCE_MS, "ascending")])
        for target in self.targets:
            assert isinstance(target, ChangingTable)
            target.write_versions(take_rows(rows, ends_of(starts_of(numbers_of(rows, ID)))))

    def _write_events(self, task: int, changes: pa.Table) -> None:
        """Add changes to the events of a task, by rewriting the runs whose ranges of ids include them.

        Appending would not do: ids must ascend from run to run, but those of the previous partitions interleave.
        """
        target = self.targets[task]
        assert isinstance(target, EventTable)
        target.note_keys(changes)
        target.update_indexes(changes)
        store = target.store
        first_ids = self._first_ids[task]
        run_numbers = np.array(first_ids[1:], np.int64).searchsorted(numbers_of(changes, ID), "right")
        for number, own_changes in reversed(list(divide_rows(changes, run_numbers))):
            runs = store.runs[number : number + 1]
            events = consolidate(pa.concat_tables([*map(_open_run, runs), own_changes]))
            parts = _divide_by_id(events, store.count_sealed_runs(events))
            store.replace_runs(number, number + len(runs), parts)
            first_ids[number : number + 1] = map(_find_least_id, parts)


def _open_run(run: Run) -> pa.Table:
    return pa.concat_tables(page.open(page.format.names) for page in run.pages)


def _find_least_id(events: pa.Table) -> int:
    return int(numbers_of(events, ID).min())


def _divide_by_id(events: pa.Table, count: int) -> list[pa.Table]:
    """Return about so many equal parts with ascending ranges of ids; at least one if there are events."""
    ids = numbers_of(events, ID)
    bounds = np.sort(ids)[[number * len(ids) // count for number in range(1, count)]]
    return [rows for _, rows in divide_rows(events, bounds.searchsorted(ids, "right"))]


def _collect_batches(portions: Iterable[pa.Table]) -> Iterator[pa.Table]:
    batch = []
    size_bytes = 0
    for rows in portions:
        batch.append(rows)
        size_bytes += measure_rows(rows)
        if size_bytes >= BATCH_BYTES:
            yield pa.concat_tables(batch).combine_chunks()
            batch = []
            size_bytes = 0
    if batch:
        yield pa.concat_tables(batch).combine_chunks()
