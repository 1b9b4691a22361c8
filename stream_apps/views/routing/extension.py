"""Runs the router of each table in the worker that has one particular task of it, and commits its position.

A router's "position" is the offsets of the table's topic up to which it has copied the records. In division 0, there are no
routers.
"""

import asyncio
import copy
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from faust.types import TP

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.transport.admin import KafkaRequestError
from fluvial.base.transport.gaps import GAP_HINT, AcceptedGaps, GapPolicy, MissingOffsetsError
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.base.transport.reading import is_topic_denied
from fluvial.base.transport.registry import Registry
from fluvial.errors import CorruptRecordBatchError, ProvisioningError, PublishError, TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.extensions import WorkerExtension
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords
from fluvial.stream_apps.worker.partition_state import PartitionState, start_task
from fluvial.stream_apps.worker.tasks.topic_guard import MISSING_SECONDS

if TYPE_CHECKING:
    from fluvial.stream_apps.views.routing.router import Router

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
WARNING_SECONDS = 30.0
# Even an idle router finishes a round every few seconds.
STALLED_SECONDS = 60.0
# An unchanged position is committed again: a router that has lost its task may have set it back, and Kafka expires old commits.
RECOMMIT_SECONDS = 5.0


class _PartitionLostError(Exception):
    """Ends a router whose worker no longer has its task."""


@dataclass(slots=True)
class _Running:
    """A router, the task that it belongs to, and the plan from which it was made."""

    router: "Router"
    state: PartitionState
    plan: TopicPlan
    tasks: list[asyncio.Task[None]]
    group: CommittedOffsets | None = None
    committed: Sequence[int] = ()
    has_lost_task: bool = False


class Routers(WorkerExtension):
    """The routers of one worker. It has none in division 0."""

    def __init__(self, worker: Worker, settings: Settings, registry: Registry, gaps: AcceptedGaps | None) -> None:
        self._context = worker.context
        self._publishers = worker.publishers
        self._settings = settings
        self._registry = registry
        # An accepted gap is used up when it is skipped, and the worker's consumer needs its own copy of the accepted gaps.
        self._accepted_gaps = copy.deepcopy(gaps) or AcceptedGaps()
        self._running: dict[PartitionState, _Running] = {}
        self._deliveries: set[asyncio.Task[None]] = set()
        self._is_registered = False

    async def on_assigned(self) -> None:
        context = self._context
        states = [state for state in context.list_states() if self._runs_router(state)]
        for state, running in list(self._running.items()):
            if running.has_lost_task or state not in states or running.plan is not state.stage.plan:
                await self._stop(running)
        if states and not self._is_registered:
            self._is_registered = True
            await context.app.add_async_context(self._stopping())
        for state in states:
            if state not in self._running:
                self._start(state)

    def _runs_router(self, state: PartitionState) -> bool:
        plan = state.stage.plan
        is_current = plan.is_routed and self._context.factory.plans.get(plan.topic) is not None
        return is_current and state.stage.partition == plan.tables[0].table.division.choose_router_task(plan.topic)

    def on_barriers(self) -> None:
        for running in self._running.values():
            running.router.is_urgent.set()

    def list_open_transactions(self) -> dict[PartitionId, int]:
        routers = self._list_routers().values()
        return {place: offset for router in routers for place, offset in router.open_transactions.items()}

    def collect_metrics(self) -> Iterable[MetricFamily]:
        routers = {(topic,): router for topic, router in self._list_routers().items()}
        yield MetricFamily(metrics.ROUTER_LAG, {topic: router.unrouted for topic, router in routers.items()})
        yield MetricFamily(metrics.ROUTER_TIME, {topic: router.round_ended_at for topic, router in routers.items()})

    def not_ready_reason(self) -> str | None:
        for topic, router in self._list_routers().items():
            if (seconds := self._context.clients.wall_clock() - router.round_ended_at) > STALLED_SECONDS:
                return f"the router of {topic} has made no progress for {seconds:.0f} s; see the log"
        return None

    def _list_routers(self) -> dict[str, "Router"]:
        return {one.plan.origin_topic: one.router for one in list(self._running.values()) if not one.has_lost_task}

    def list_positions(self) -> dict[TP, int]:
        """Return the positions of its routers, by their groups and the partitions.

        A router that is starting counts as behind: its commits may be of another generation, or before deleted records.
        """
        return {
            TP(router_group(self._settings, running.router.route.table), partition): offset
            for running in self._running.values()
            for partition, offset in enumerate(running.router.position or [-1])
        }

    def _start(self, state: PartitionState) -> None:
        # These load DuckDB and Arrow.
        from fluvial.stream_apps.views.routing.router import Route, Router
        from fluvial.stream_apps.views.runtime.table_operator import TableOperator

        plan = state.stage.plan
        [operator] = state.stage.operators_of(TableOperator)
        table = plan.tables[0].table
        schema = self._context.factory.decoders[plan.topic].reader_schema
        readers = [step.name for step in plan.steps]
        gaps = GapPolicy(self._accepted_gaps, hint=lambda _: GAP_HINT, readers=lambda _: readers)
        route = Route(self._settings, self._registry, table, schema, operator.table.history, gaps)
        router = Router(route, partial(self._publish, state))
        router.has_spare_time = self._context.cpu_budget.has_spare_time
        running = self._running[state] = _Running(router, state, plan, [])
        for work in (router.run, partial(self._commit_regularly, running)):
            running.tasks.append(asyncio.create_task(self._context.stop_on_error(partial(self._retry, running, work))))

    async def _retry(self, running: _Running, work: Callable[[], Awaitable[None]]) -> None:
        """Repeat work while servers are unavailable. Other errors stop the worker."""
        clock = self._context.clients.clock
        missing_since = failed_at = warned_at = -math.inf
        while not running.has_lost_task:
            try:
                with suppress(_PartitionLostError):
                    await _report_stray_cancellation(work())
            except (TransportError, RegistryUnavailableError, ProvisioningError) as error:
                # A broker that is starting may not know the topic yet.
                if not isinstance(error, ProvisioningError) or clock() - failed_at > MISSING_SECONDS:
                    missing_since = clock()
                failed_at = clock()
                if _is_permanent(error) or failed_at - missing_since > MISSING_SECONDS:
                    raise
                if failed_at - warned_at >= WARNING_SECONDS:
                    warned_at = failed_at
                    log.warning("the router of %s keeps trying: %s", running.plan.origin_topic, error)
                await asyncio.sleep(RETRY_SECONDS)

    def _require_task(self, state: PartitionState) -> None:
        if self._context.states.get(state.tp) is not state or state.is_revoked or self._context.app.failure is not None:
            if state in self._running:  # at once, because the task may be back before the router has ended
                self._running[state].has_lost_task = True
            raise _PartitionLostError

    async def _publish(self, state: PartitionState, records: list[ProducerRecord]) -> None:
        self._require_task(state)
        topic = state.tp.topic
        is_live = state in self._running and not self._running[state].router.unrouted
        packs = [record for record in records if is_live and record.value is not None]
        tasks = {pack.partition for pack in packs if pack.partition is not None}
        marks = [
            mark for extension in self._context.extensions for mark in extension.list_marks_for_packs(topic, tasks)
        ]
        publishing = self._publishers.publish_and_wait([EncodedRecords(topic, [*records, *marks])])
        # A cancelled delivery would count as a failure of the worker's publisher.
        await asyncio.shield(start_task(publishing, self._deliveries))

    async def _commit_regularly(self, running: _Running) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(RECOMMIT_SECONDS):
                    await running.router.has_advanced.wait()
            running.router.has_advanced.clear()
            self._require_task(running.state)
            await self._commit(running)

    async def _commit(self, running: _Running) -> None:
        route = running.router.route
        if position := running.router.position:
            if running.group is None:  # only now, so that it gets the pooled client of the router's start
                running.group = CommittedOffsets(self._settings.kafka, router_group(self._settings, route.table))
            await asyncio.to_thread(running.group.write, route.table.topic, position, route.history.router_generation)
            running.committed = position

    async def _stop(self, running: _Running) -> None:
        if self._running.pop(running.state, None) is None:  # a reload and the end of the worker may coincide
            return
        running.has_lost_task = True
        for task in running.tasks:
            task.cancel()
        await asyncio.wait(running.tasks)
        if running.router.position != running.committed and self._context.app.failure is None:
            with suppress(TransportError):  # the next router repeats more
                await self._commit(running)

    @asynccontextmanager
    async def _stopping(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            for running in list(self._running.values()):
                await self._stop(running)


async def _report_stray_cancellation(work: Awaitable[None]) -> None:
    """Raise `TransportError` if a client cancels a request of its own. The router would end unnoticed otherwise."""
    try:
        await work
    except asyncio.CancelledError as error:
        if (task := asyncio.current_task()) is None or task.cancelling():
            raise
        raise TransportError("a request was cancelled", hint="check Kafka with `fluvial status`") from error


def _is_permanent(error: Exception) -> bool:
    is_denied = is_topic_denied(error) or (isinstance(error, KafkaRequestError) and error.is_denied)
    return is_denied or isinstance(error, MissingOffsetsError | PublishError | CorruptRecordBatchError)
