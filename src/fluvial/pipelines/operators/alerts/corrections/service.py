"""The worker's background task that answers the requests for corrections of alerts."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import asynccontextmanager
from itertools import islice
from typing import Protocol

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.app import BatchApp
from fluvial.base.transport.background import BackgroundTasks
from fluvial.base.transport.publisher import Publisher
from fluvial.pipelines.operators.alerts.corrections.evaluation import AlertHistory, compute_answers
from fluvial.pipelines.operators.alerts.corrections.messages import message_record
from fluvial.pipelines.operators.alerts.operator import AlertOperator
from fluvial.stream_apps.worker.stage import Branch, PartitionStage

# Requests are collected for this long between two rounds.
PAUSE_SECONDS = 1.0
# These keys of a rule and partition share one wait for the sink, and one read of the stored alerts.
KEYS_PER_JOB = 500


class AssignedPartition(Protocol):
    """A partition of the worker: its stage, the lock of that, and the tasks that wait for Kafka to acknowledge its output."""

    @property
    def stage(self) -> PartitionStage: ...
    @property
    def lock(self) -> asyncio.Lock: ...
    @property
    def unfinished(self) -> Collection[asyncio.Task[None]]: ...
    @property
    def broken(self) -> bool: ...


def alert_operators(stage: PartitionStage) -> Iterator[tuple[Branch, AlertOperator]]:
    """Yield the operators of a stage's alert rules, with their branches."""
    for branch in stage.branches:
        yield from ((branch, operator) for operator in branch.followers if isinstance(operator, AlertOperator))


def correctable_operators(stage: PartitionStage) -> Iterator[tuple[Branch, AlertOperator]]:
    """Yield the alert operators with pending keys, unless a rebuild keeps the rows out of their table."""
    for branch, operator in alert_operators(stage):
        if operator.pending_keys and not stage.rebuilds.deployment.is_held(operator.pipeline):
            yield branch, operator


class AlertCorrector:
    """Answers the pending keys of a worker's partitions. It keeps nothing: after a failure, they are still pending."""

    def __init__(
        self,
        app: BatchApp,
        tasks: BackgroundTasks,
        history: AlertHistory,
        partitions: Callable[[], Iterable[AssignedPartition]],
        publisher: Callable[[], Awaitable[Publisher]],
    ) -> None:
        self._app = app
        self._history = history
        self._partitions = partitions
        self._publisher = publisher
        self._reading = asyncio.Lock()
        self._is_open = False
        self._trigger = tasks.add_trigger("alerts", PAUSE_SECONDS, self._answer_pending, "cannot correct alerts yet")

    def wake_for(self, stage: PartitionStage) -> None:
        """Start a round if a stage has pending keys. Call it whenever the stage has changed."""
        if stage.count_open_requests():
            self._trigger.fire()

    async def _answer_pending(self) -> None:
        """Publish answers for some pending keys of each rule and partition. One that fails does not keep the others back."""
        work = [
            self._answer(partition, branch, operator)
            for partition in self._partitions()
            for branch, operator in correctable_operators(partition.stage)
        ]
        if work and not self._is_open:
            self._is_open = True
            await self._app.add_async_context(_closing(self._history))
        # Together, so that they wait for the sink at the same time.
        for error in filter(None, await asyncio.gather(*work, return_exceptions=True)):
            raise error
        for partition in self._partitions():
            self.wake_for(partition.stage)

    async def _answer(self, partition: AssignedPartition, branch: Branch, operator: AlertOperator) -> None:
        stage = partition.stage
        async with partition.lock:
            unanswered = ((slot, key) for slot, key in operator.pending_keys.items() if key.needs_answer)
            keys = dict(islice(unanswered, KEYS_PER_JOB))
            if not keys or partition.broken:
                return
            job = operator.correction_job(list(keys), branch.next_offset)
            recorded_from = [key.recorded_from for key in keys.values()]
            unfinished = set(partition.unfinished)
        # The tables must have all rows and alerts before the basis.
        if unfinished:
            await asyncio.wait(unfinished)
        if self._app.failure is not None:
            return
        await self._history.wait_until_written(job.pipeline)
        async with self._reading:  # one thread at most competes with live processing
            answers = await asyncio.to_thread(compute_answers, self._history, job)
        failpoints.hit("worker.between-alert-evaluation-and-answer")
        records = [message_record(stage.plan, stage.partition, answer) for answer in answers]
        await (await (await self._publisher()).publish_records(stage.plan.topic, records))
        for key, offset in zip(keys.values(), recorded_from, strict=True):
            key.answered_from = offset


@asynccontextmanager
async def _closing(history: AlertHistory) -> AsyncIterator[None]:
    try:
        yield
    finally:
        await asyncio.to_thread(history.close)
