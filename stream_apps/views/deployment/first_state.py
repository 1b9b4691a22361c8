"""Gives a partition of a table its first state, in workers and in commands alike. The first of these that exists is used:

1. The table's own state: from a checkpoint, or from the list of its files in the store if the checkpoints are lost.
2. The log, if it is whole or `fluvial apply` has recorded where to begin.
3. The private copies that views have stored (see `views.upgrade`), for the records before the log.
4. The log from the table's recorded first offset. If Kafka has deleted that too, the table is overtaken like any other step.

Retention may overtake a new table while it reads the log. The views still have their forks then, which count as copies.

A "private copy" has the rows of a table that a view of an earlier release has stored for itself. A step is "overtaken" if Kafka
has deleted records that it has not read. When copies are merged, the "base" is the best one.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from fluvial.base.transport.admin import TopicShape
from fluvial.stream_apps.checkpoints.snapshots import part_of
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.plan.digests import SELECT_OF
from fluvial.stream_apps.plan.views.step import TableStep, describe_options
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.history import Period, TableHistory
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.views.upgrade.merged_copies import CopyMerger, TableCopy
from fluvial.stream_apps.views.upgrade.missing_records import count_missing_records
from fluvial.stream_apps.views.upgrade.private_copies import COPY, CopiedRows
from fluvial.stream_apps.worker.operators.protocol import Arrays, ignore_progress
from fluvial.stream_apps.worker.rebuilds import StageRebuilds
from fluvial.stream_apps.worker.shared_state import SHARES, SOURCE

log = logging.getLogger(__name__)
Component = Mapping[str, Any]

# With other values of these options, a copy may lack rows that the table would have.
_ROW_OPTIONS = ("time", "identity", "primary key", "version")


@dataclass(frozen=True, slots=True)
class TableSources:
    """Everything from which one partition of a table can get its first state.

    Attributes:
        log_start: the first offset that Kafka has.
        load_checkpoint: returns the partition's newest snapshot, also with the views that are replaced or not declared.
        list_schema_ids: returns the ids of the topic's registered schemas.
        report_progress: is called often, and may end the work with an exception.
    """

    step: TableStep
    partition: int
    workspace: Workspace
    rebuilds: StageRebuilds
    log_start: int
    load_checkpoint: Callable[[], Mapping[str, Any] | None]
    list_schema_ids: Callable[[], tuple[int, ...] | None]
    report_progress: Callable[[], None] = ignore_progress

    def open_table(self) -> StoredTable:
        """Return the partition without rows."""
        return open_table(self.step.table, self.workspace, self.partition)


def load_listed_state(
    store: CheckpointStore, step: TableStep, partition: int, topic_id: str, rebuilds: StageRebuilds
) -> tuple[Component, TopicShape] | None:
    """Return the state that the store lists and the log to which it belongs, unless `fluvial apply` has replaced it. Blocking.

    Raises:
        StorageError: the store does not answer, or the list is damaged.
    """
    listed = store.load_listed_table(step.table.name, partition, topic_id)
    if listed is None:
        return None
    generation = rebuilds.generation(step.name)
    if listed.component["generation"] < generation and rebuilds.deployment.raised_by(step.name):
        return None
    # Raising `worker.generation` computes results again, but a table is not a result.
    component = {**listed.component, "generation": max(generation, listed.component["generation"])}
    return component, TopicShape(listed.topic_id, listed.partitions)


def begin_table(sources: TableSources, own_state: Component | None = None) -> Component:
    """Return the component of a checkpoint from which a table continues. Blocking.

    Raises:
        CheckpointError: a column is stored with a type that cannot be widened to the declared one.
    """
    step = sources.step
    if own_state is not None and (
        own_state["next_offset"] >= sources.log_start or own_state["fingerprint"] != step.digest
    ):
        return own_state
    copies = []
    if sources.log_start and not sources.rebuilds.deployment.raised_by(step.name):
        copies = sorted(_find_copies(sources), key=lambda copy: _rank_as_base(copy, sources.log_start))
    if own_state is not None:
        own = _open_fork(sources, own_state["arrays"], own_state["next_offset"])
        can_continue = (
            copies and copies[0].next_offset >= sources.log_start and copies[0].missing_records <= own.missing_records
        )
        return _merge_copies(sources, [*copies, own]) if can_continue else own_state
    if copies:
        return _merge_copies(sources, copies)
    first_offset = sources.rebuilds.first_offset(step.name)
    table = sources.open_table()
    table.history = table.history.with_missing(first_offset)
    return _as_component(sources, table, first_offset)


def _rank_as_base(copy: TableCopy, log_start: int) -> tuple[int, ...]:
    """Return a sort key that puts the best copy first. After the same records, fewer rows mean more applied erasures."""
    gap = max(log_start - copy.next_offset, 0)
    return gap, copy.missing_records, -copy.next_offset, copy.rows.summary.rows, not copy.rows.has_ids, -len(copy.types)


def _merge_copies(sources: TableSources, copies: Sequence[TableCopy]) -> Component:
    base, *others = copies
    log.info("%s[%d]: storing the table from the copies of its views", sources.step.table.topic, sources.partition)
    merger = CopyMerger(base, others)
    if base.fork is not None and merger.types == base.types:
        base.fork.history = replace(base.fork.history, missing_records=base.missing_records)
        return _as_component(sources, base.fork, base.next_offset)
    # The log has all columns, so it is preferred.
    next_offset = min(sources.log_start, base.next_offset) if _can_read_again(base) else base.next_offset
    schema_ids = sources.list_schema_ids()
    table = sources.open_table()
    table.reset(TableHistory(merger.types, (Period(tuple(merger.types)),), base.missing_records))
    base.rows.add_to(table, merger.read(next_offset))
    periods = tuple(Period(columns, schema_ids, newest_ms) for columns, newest_ms in merger.newest_times.items())
    table.history = replace(table.history, periods=periods)
    return _as_component(sources, table, next_offset)


def _can_read_again(base: TableCopy) -> bool:
    """Return whether the table gets the rows of a copy if it takes the newer ones from the log."""
    table = base.rows.table
    if base.fork is not None or table.has_change_data:
        return False
    if base.rows.has_ids:
        return True
    # A nested row may end behind the start of the log, so its events must be recognized as repetitions.
    parts = [{part} if isinstance(part, str) else set(part) for part in table.identity]
    return bool(parts) and all(names.difference(base.rows.summary.columns_with_nulls) for names in parts)


def _find_copies(sources: TableSources) -> Iterator[TableCopy]:
    snapshot = sources.load_checkpoint() or {}
    table = sources.step.table
    options = describe_options(table)
    option_names = [f"{option} of {table.name}" for option in _ROW_OPTIONS]
    for view, description in snapshot.get("declared", {}).items():
        component = snapshot["components"].get(view)
        if SELECT_OF + view not in description or component is None or SHARES in component:
            continue
        if any(description.get(name) != options.get(name) for name in option_names):
            continue
        if fork_arrays := part_of(SOURCE, component["arrays"]):
            copy = _open_fork(sources, fork_arrays, component["next_offset"])
        else:
            copy = _open_copy(sources, component, description)
        if copy.fork is None or any(period.schema_ids is None for period in copy.fork.history.periods):
            counts = {"skipped": snapshot.get("skipped", 0), **component}
            missing_records = count_missing_records(
                view, counts, copy.rows, sources.rebuilds.deployment, sources.partition
            )
            copy = replace(copy, missing_records=min(missing_records, sources.log_start))
        yield copy


def _open_copy(sources: TableSources, component: Component, description: Mapping[str, str]) -> TableCopy:
    table = sources.step.table
    if arrays := part_of(COPY, component["arrays"]):
        rows = CopiedRows.open(arrays, table, sources.workspace)
        types = {name: description[f"input {table.name}.{name}"] for name in rows.columns}
    else:
        rows = CopiedRows(table, sources.open_table().store, sources.workspace)
        types = {}
    return TableCopy(replace(rows, report_progress=sources.report_progress), types, component["next_offset"], 0)


def _open_fork(sources: TableSources, arrays: Arrays, next_offset: int) -> TableCopy:
    fork = sources.open_table()
    fork.restore(arrays)
    history = fork.history
    types = {
        name: history.types[name] for name in history.types if all(name in period.columns for period in history.periods)
    }
    rows = CopiedRows(fork.declared, fork.store, sources.workspace, sources.report_progress)
    return TableCopy(rows, types, next_offset, history.missing_records, fork)


def _as_component(sources: TableSources, table: StoredTable, next_offset: int) -> Component:
    name = sources.step.name
    return {
        "fingerprint": sources.step.digest,
        "generation": sources.rebuilds.generation(name),
        "next_offset": next_offset,
        "records": max(next_offset - table.history.missing_records, 0),
        "dead_lettered": 0,
        "skipped": 0,
        "owner": name,
        "head": name,
        "arrays": table.state(),
        "history": table.history.to_json(),
    }
