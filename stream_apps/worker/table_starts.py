"""The interface through which a worker gets the states of the tables that a partition's checkpoint lacks.

Such a table may be new, or its checkpoint may be lost while the storage still has its files and a table list. The code of tables
implements the interface. The plan names that class as text, so the worker need not import it.
"""

from collections.abc import Mapping
from pkgutil import resolve_name
from typing import Any, Protocol

from fluvial.base.transport.admin import TopicShape
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.worker.first_offsets import TableLogs
from fluvial.stream_apps.worker.stage import PartitionStage

Snapshot = Mapping[str, Any]


class StateStarter(Protocol):
    """Completes the checkpoint of a stage that is not restored yet. Blocking."""

    def add_listed(self, store: CheckpointStore, shape: TopicShape) -> Snapshot | None:
        """Return the checkpoint, with its missing tables added from their table lists. ``shape`` is that of the topic now."""

    def add_first_states(self, snapshot: Snapshot | None) -> Snapshot | None:
        """Return a snapshot in which each table has a state, unless it begins at offset 0."""


def build_table_starter(
    stage: PartitionStage, checkpoint: Snapshot | None, settings: WorkerSettings, logs: TableLogs
) -> StateStarter | None:
    """Return the starter that the tables of a stage name, if it has any. Its package is imported only then."""
    tables = stage.plan.tables
    return resolve_name(tables[0].starter)(stage, checkpoint, settings, logs) if tables else None
