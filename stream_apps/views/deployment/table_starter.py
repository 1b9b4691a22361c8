"""Gives the tables that a worker's checkpoint lacks a first state, before the worker restores a partition.

A missing table is taken from its table list, or else from the copies that views have of it; `first_state` makes that choice.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from fluvial.base.transport.admin import TopicShape
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.views.deployment.first_state import Component, TableSources, begin_table, load_listed_state
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.worker.first_offsets import TableLogs
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.table_starts import Snapshot, StateStarter
from fluvial.stream_apps.worker.tasks.topic_guard import require_same_shape

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class TableStarter(StateStarter):
    """Completes the snapshot of one partition. Its methods block.

    ``stage`` is not restored yet, and ``checkpoint`` is its snapshot as it was stored.
    """

    stage: PartitionStage
    checkpoint: Snapshot | None
    settings: WorkerSettings
    logs: TableLogs

    def add_listed(self, store: CheckpointStore, shape: TopicShape) -> Snapshot | None:
        """Return the checkpoint, with the tables that only the store still lists."""
        stage = self.stage
        snapshot = self.checkpoint
        for step in stage.plan.tables:
            if step.name in self._list_components(snapshot):
                continue
            if listed := load_listed_state(store, step, stage.partition, shape.id, stage.rebuilds):
                component, listed_shape = listed
                require_same_shape(stage.plan.topic, listed_shape, shape, since=f"table {step.table.name} was stored")
                snapshot = self._add_component(snapshot, step.name, component)
        return snapshot

    def add_first_states(self, snapshot: Snapshot | None) -> Snapshot | None:
        """Return a snapshot in which each table has a state, unless it begins at offset 0."""
        stage = self.stage
        settings = self.settings
        components = self._list_components(snapshot)
        live_offset = max((component["next_offset"] for component in components.values()), default=0)
        for step in stage.plan.tables:
            own_state = components.get(step.name)
            if own_state is not None and own_state["next_offset"] == live_offset:
                continue
            sources = TableSources(
                step,
                stage.partition,
                open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb),
                stage.rebuilds,
                log_start=self.logs.read_start(stage.plan.topic, stage.partition),
                load_checkpoint=lambda: self.checkpoint,
                list_schema_ids=partial(self.logs.list_schema_ids, stage.plan.topic),
                report_progress=stage.report_progress,
            )
            state = begin_table(sources, own_state)
            if state is not own_state and state["next_offset"]:
                snapshot = self._add_component(snapshot, step.name, state)
                if missing_records := state["history"]["missing_records"]:
                    place = f"{stage.plan.topic}[{stage.partition}]"
                    log.warning(
                        "table %s begins without up to %d records of %s", step.table.name, missing_records, place
                    )
        return snapshot

    def _list_components(self, snapshot: Snapshot | None) -> Mapping[str, Component]:
        return {} if snapshot is None else self.stage.rebuilds.current_components(snapshot)

    def _add_component(self, snapshot: Snapshot | None, name: str, component: Component) -> Snapshot:
        components = {**self._list_components(snapshot), name: component}
        # Without a valid revision, even an idle partition gets a checkpoint.
        return {**(snapshot or self.stage.state()), "components": components, "revision": -1}
