"""Writes a checkpoint before the first rows of a view that a worker starts without `fluvial apply`.

Only checkpoints say which declaration has written the rows of a view's Cassandra table. Without a checkpoint, `fluvial plan` must
propose a rebuild.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Any

from fluvial.errors import FluvialError
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.tasks.checkpoint_writer import CheckpointWriter

log = logging.getLogger(__name__)


def list_new_steps(stage: PartitionStage, snapshot: Mapping[str, Any] | None) -> frozenset[str]:
    """Return the views that begin in a restored stage without `fluvial apply`, which would have recorded them."""
    known_names = {*(snapshot["components"] if snapshot else ()), *(table.name for table in stage.plan.tables)}
    rebuilds = stage.rebuilds.deployment.rebuilds
    return frozenset(
        branch.step.name
        for branch in stage.branches
        if branch.step.name not in known_names and branch.step.name not in rebuilds
    )


class FirstCheckpoints:
    """Records new views in a checkpoint. One in any partition suffices, so a worker with many does not wait for each."""

    def __init__(self, writer: CheckpointWriter) -> None:
        self._writer = writer
        self._lock = asyncio.Lock()
        self._recorded_steps: set[str] = set()

    async def record_new_steps(self, state: PartitionState) -> None:
        """Write a checkpoint of a partition, unless one was already attempted for all of its new views.

        Call this right before the partition's first batch, and not sooner: only then is the log known to have no gap.
        """
        async with self._lock:
            if not state.new_steps <= self._recorded_steps:
                state.checkpointed = -1
                try:
                    await self._writer.write_each([state])
                except FluvialError as error:  # the rows are right without it, and the next regular one reports it
                    log.info("%s begins without a checkpoint: %s", self._writer.id_of(state.tp), error)
                self._recorded_steps |= state.new_steps
        state.new_steps = frozenset()
