"""Makes a worker write checkpoints as soon as a short rebuild has caught up, instead of at the next regular time.

`fluvial apply` starts a rebuild by recording a revision of the deployment, and learns from checkpoints that the rebuild has
caught up. So for some seconds after such a revision, this module polls, and writes checkpoints whenever the worker has become
idle.
"""

import math

from fluvial.base.transport.commit_notes import NO_CHECKPOINT
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.tasks.checkpoint_writer import AWAITED_SHARE, CheckpointWriter

POLL_SECONDS = 0.1
# For longer rebuilds, the timers of the writer are soon enough.
SHORT_REBUILD_SECONDS = 10.0


class EarlyCheckpoints:
    """Watches a worker for a short time after a revision that begins a rebuild."""

    def __init__(self, context: WorkerContext, writer: CheckpointWriter) -> None:
        self._context = context
        self._writer = writer
        self._deadline = -math.inf
        self._poll = context.tasks.add_trigger("early-checkpoints", POLL_SECONDS, self._write_if_idle, NO_CHECKPOINT)

    def follow_revision(self, previous: DeploymentRecord) -> None:
        """Begin or end the watch, after the worker has reloaded its stages."""
        factory = self._context.factory
        rebuilds = _list_running_rebuilds(factory.deployment)
        alert_names = {view.name for plan in factory.plans.values() for view in plan.views if view.declared.alert}
        # After its last revision, `fluvial apply` hands alerts over to the rebuilt view, and waits for checkpoints again.
        is_awaited = rebuilds - _list_running_rebuilds(previous) or any(name in alert_names for name, _ in rebuilds)
        self._deadline = self._context.clients.clock() + SHORT_REBUILD_SECONDS if is_awaited else -math.inf
        self._poll.fire()

    async def _write_if_idle(self) -> None:
        context = self._context
        if context.clients.clock() >= self._deadline:
            return
        self._poll.fire()
        states = context.list_states()
        has_advanced = any(state.checkpointed != state.stage.next_offset for state in states)
        is_busy = any(state.stage.is_backlog or context.needs_refresh(state.stage) for state in states)
        if has_advanced and context.is_following and not is_busy:
            await self._writer.write_if_due(AWAITED_SHARE)


def _list_running_rebuilds(deployment: DeploymentRecord) -> set[tuple[str, int]]:
    """Return the rebuilds that workers are computing, each as its name and the amount by which the generation is raised."""
    return {(name, rebuild.raised_by) for name, rebuild in deployment.rebuilds.items() if rebuild.status == "log"}
