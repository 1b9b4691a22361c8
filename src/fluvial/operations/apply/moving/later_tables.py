"""Brings loaded views up to a later state of their tables, without reading the records in between.

A view that continues a snapshot needs this if it cannot replay those records. It must be settled. The later state of a table's
partition is the "target".

The views get the rows in which the two states differ, as if these had been inserted, updated or deleted. That is exact, except
for events that have both arrived and expired, or were deleted and would have expired: neither state shows these.
"""

from collections.abc import Iterable, Iterator, Mapping, Set

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.operations.apply.moving.differences import read_difference
from fluvial.operations.apply.moving.settling import Settler
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.stream_apps.views.storage.changes import ADDED, is_among, numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.tables.changing import ChangingTable
from fluvial.stream_apps.views.tables.stored import RECORD_OFFSET, RECORD_TIME, StoredTable, match_names
from fluvial.stream_apps.worker.stage import PartitionStage

# An epoch takes about so many bytes of changes, which must fit into the memory.
EPOCH_BYTES = 32 << 20
_NO_ID = np.iinfo(np.int64).max


def follow_tables(settler: Settler, targets: Mapping[tuple[str, int], StoredTable]) -> None:
    """Let the views process all differences from the ``targets``, which are keyed by topic and partition.

    No target may have an earlier horizon than the table that it follows.
    """
    for place, target in targets.items():
        if target.history.horizon_ms > _find_table(settler.stages[place]).history.horizon_ms:
            settler.expire(*place, target.history.horizon_ms)
    settler.finish_epochs()
    waiting_bytes = 0
    for place, target in targets.items():
        stage = settler.stages[place]
        for changes in filter(len, _change_table(settler, stage, target)):
            zeros = np.zeros(len(changes), np.int64)
            for runner in _list_runners(stage):
                runner.input.receive_rows(with_columns(changes, {RECORD_OFFSET: zeros, RECORD_TIME: zeros}))
            waiting_bytes += changes.nbytes
            if waiting_bytes >= EPOCH_BYTES:
                settler.finish_epochs()
                waiting_bytes = 0
    settler.finish_epochs()


def _change_table(settler: Settler, stage: PartitionStage, target: StoredTable) -> Iterator[pa.Table]:
    """Yield the changes for the views. The table of the stage keeps step with them, because some nodes read it."""
    table = _find_table(stage)
    # An edit may have converted the other columns in every row.
    views = (operator.view for operator in stage.operators_of(ViewOperator))
    read_columns = {name for view in views for name in view.fields_of(target.declared.name)}
    target = _with_old_names(target, table, read_columns)
    old = target.store.fork()  # for its columns
    old.restore(arrays_of(table.store.state()))
    unread_columns = [name for name in target.history.types if name not in read_columns]
    differences = read_difference(old, target.store, unread_columns)
    if isinstance(table, ChangingTable):
        for changes in differences:
            yield table.select_visible(table.write_versions(match_names(changes, table.store.schema)))
        return
    removed_ids, first_new_id = _summarize_events(differences)
    if not len(removed_ids) and first_new_id == _NO_ID:
        return

    def find_removed(events: pa.Table) -> Mask:
        """Views need events in the order of their ids. So after one that only the target has, all count as new."""
        ids = numbers_of(events, ID)
        return is_among(ids, removed_ids) | (ids >= first_new_id)

    if len(removals := table.erase(find_removed)):
        for runner in _list_runners(stage):
            runner.expiry.erase_frozen(None, removals)
            runner.input.receive_deletion(removals, table, 0)
        settler.finish_epochs()
    for run in target.store.runs:
        stored = pa.concat_tables(page.open() for page in run.pages).drop_columns(unread_columns)
        new_events = take_rows(stored, numbers_of(stored, ID) >= first_new_id)
        yield table.store.write(match_names(new_events, table.store.schema)).sort_by(ID)


def _with_old_names(target: StoredTable, old: StoredTable, read_columns: Set[str]) -> StoredTable:
    """Return the rows of a target with the columns of a previous table, if any that the views read are renamed."""
    new_names = {name: target.declared.new_names.get(name, name) for name in read_columns}
    if all(name == new_name for name, new_name in new_names.items()):
        return target
    copy = old.fork()
    copy.reset(old.history)
    for run in target.store.runs:
        rows = pa.concat_tables(page.open() for page in run.pages)
        columns = {name: rows[name] for name in rows.schema.names if name not in target.history.types}
        columns |= {name: rows[new_name] for name, new_name in new_names.items()}
        copy.store.write(match_names(pa.table(columns), copy.store.schema))
    return copy


def _summarize_events(differences: Iterable[pa.Table]) -> tuple[I64, int]:
    """Return the ids of the removed events, and the least id of an added one."""
    removed_ids = [np.zeros(0, np.int64)]
    first_new_id = _NO_ID
    for changes in differences:
        ids = numbers_of(changes, ID)
        is_added = numbers_of(changes, SIGN) == ADDED
        removed_ids.append(ids[~is_added])
        first_new_id = int(ids[is_added].min(initial=first_new_id))
    return np.concatenate(removed_ids), first_new_id


def _find_table(stage: PartitionStage) -> StoredTable:
    return stage.operators_of(TableOperator)[0].table


def _list_runners(stage: PartitionStage) -> list[ViewRunner]:
    return list(dict.fromkeys(runner for view in stage.operators_of(ViewOperator) for runner in view.runners))
