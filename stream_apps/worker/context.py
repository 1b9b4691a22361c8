"""The state that the components of one worker share, and the functions with which they start work on a partition.

Each assigned partition has a `PartitionState` with a stage. ``factory`` creates the stages of the present revision, ``guard``
notices recreated topics, and ``pauses`` has the partitions that are paused at a bad range.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Set
from functools import partial

from faust.types import TP

from fluvial.base.transport.app import BatchApp
from fluvial.base.transport.background import BackgroundTasks
from fluvial.base.transport.dead_letter_limit import DeadLetterLimits
from fluvial.base.transport.pauses import Pauses
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.worker.extensions import WorkerExtension
from fluvial.stream_apps.worker.metrics import WorkerMetrics
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.partition_state import PartitionState, start_task
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory
from fluvial.stream_apps.worker.tasks.cpu_budget import CpuBudget
from fluvial.stream_apps.worker.tasks.topic_guard import TopicGuard


class WorkerContext:
    """The clients of a worker, the revision that it runs, and its assigned partitions."""

    def __init__(self, app: BatchApp, kafka: KafkaSettings, factory: StageFactory, guard: TopicGuard | None) -> None:
        self.app = app
        self.kafka = kafka
        self.clients = clients = kafka.clients
        self.factory = factory
        self.guard = guard
        #: Plans and partition counts by topic. They include topics of earlier revisions, whose stages go on during a reload.
        self.plans = dict(factory.plans)
        self.partitions = dict(factory.partitions)
        self.tasks = BackgroundTasks(app, clients.clock, clients.omitted_tasks)
        settings = factory.settings
        limits = DeadLetterLimits(ratio=settings.dead_letter_ratio, run=settings.dead_letter_run, passed=factory.passed)
        self.pauses = Pauses(app, self.tasks, limits, clients.clock)
        self.metrics = WorkerMetrics()
        self.cpu_budget = CpuBudget(clients.clock, clients.process_clock)
        self.extensions: list[WorkerExtension] = []
        self.states: dict[TP, PartitionState] = {}
        #: False in a bounded run: it has no timed flushes, so that its output follows from the log alone.
        self.is_live = True
        #: Grows while long batches make progress.
        self.slow_progress = 0
        #: By the name of each view with a lag: if its last epoch has one of these times, the timer begins no further epoch.
        self.recent_times: Mapping[str, range] = {}
        #: The names of the views whose changes wait because of a lag.
        self.resting_views: Set[str] = frozenset()

    def switch_revision(self, factory: StageFactory, guard: TopicGuard | None) -> None:
        """Continue with the plans of another factory."""
        self.factory = factory
        self.guard = guard
        self.plans.update(factory.plans)
        self.partitions.update(factory.partitions)

    def list_states(self) -> list[PartitionState]:
        """Return the assigned partitions."""
        return list(self.states.values())

    @property
    def stages(self) -> dict[TP, PartitionStage]:
        """The stages of the assigned partitions."""
        return {tp: state.stage for tp, state in self.states.items()}

    def list_unpaused_states(self) -> list[PartitionState]:
        """Return the assigned partitions without a bad range. Nothing should wait for the backlog of a paused one."""
        return [state for tp, state in self.states.items() if self.pauses.find_bad_range(tp) is None]

    @property
    def is_following(self) -> bool:
        """Whether the worker reads live records, and is neither rebalancing nor stopping."""
        return self.is_live and bool(self.app.flow_control.is_active())

    def create_timer_flush(self, *, starts_epochs: bool = True) -> Flush:
        """Return a request for the marks that are due now. Without ``starts_epochs``, views only continue begun work."""
        clients = self.clients
        return Flush(FlushReason.TIMER, clients.clock(), clients.measures_costs, starts_epochs, self.recent_times)

    def needs_refresh(self, stage: PartitionStage) -> bool:
        """Return whether a stage has a view with unpublished changes that do not wait because of the view's lag."""
        branches = (branch for branch in stage.branches if branch.step.name not in self.resting_views)
        return any(branch.operator.dirty_since_ms is not None for branch in branches)

    async def visit_partitions(self, visit: Callable[[PartitionState], Awaitable[None]]) -> None:
        """Call a function with one partition after the other, as long as the worker `is_following`."""
        for state in self.list_states():
            if self.is_following:
                await asyncio.wait([self.start_visit(state, visit)])

    def start_visit(
        self, state: PartitionState, visit: Callable[[PartitionState], Awaitable[None]]
    ) -> asyncio.Task[None]:
        """Start work on a partition, for which a hand-over waits. An error stops the worker."""
        # In a task of its own: cancelling a timer must not release the lock while a thread uses the stage.
        return start_task(self.stop_on_error(partial(visit, state)), state.working)

    async def stop_on_error(self, work: Callable[[], Awaitable[None]]) -> None:
        """Do some work, and stop the worker if it fails."""
        try:
            await work()
        except Exception as e:  # noqa: BLE001 — after any error, rows would be missing or wrong
            await self.app.fail_stop(e)

    def note_slow_progress(self, topic: str) -> None:
        """Keep slow work on a topic from counting as a stall."""
        self.slow_progress += 1
        self.app.advancing_topics.add(topic)
