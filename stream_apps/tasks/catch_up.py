"""Read the log for pipelines that were added to a running deployment, while the worker's consumer stays with the live ones."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Set
from contextlib import asynccontextmanager

from faust.types import TP

from fluvial.columnar.records import RecordColumns
from fluvial.errors import CheckpointError, TransportError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.stage import PartitionStage
from fluvial.transport.app import BatchApp
from fluvial.transport.fetch import FetchedBatch
from fluvial.transport.messages import columns_of
from fluvial.transport.reading import LogReader

log = logging.getLogger(__name__)

# A live batch of the same partition waits for at most one batch of this size.
FETCH_BYTES = 512 << 10
POLL_SECONDS = 0.5
WAITING_SECONDS = 0.05
RETRY_SECONDS = 2.0


class CatchUpReader:
    """Passes the records of stages that are catching up to ``process``, one batch at a time, in the background."""

    def __init__(
        self,
        app: BatchApp,
        kafka: KafkaSettings,
        process: Callable[[FetchedBatch], Awaitable[None]],
        waiting: Callable[[], Set[TP]] = frozenset,
    ) -> None:
        """``waiting`` returns the partitions that should not be read for now."""
        self._waiting = waiting
        self._app = app
        self._kafka = kafka
        self._process = process
        self._task: asyncio.Task[None] | None = None
        self._stops_with_app = False

    async def start(self, stages: Mapping[TP, PartitionStage]) -> None:
        """Read for these stages instead of the earlier ones, until none of them is behind."""
        await self.stop()
        if behind := {tp: stage for tp, stage in stages.items() if stage.is_catching_up}:
            if not self._stops_with_app:
                self._stops_with_app = True
                await self._app.add_async_context(self._stop_on_exit())
            self._task = asyncio.create_task(self._run(behind))

    async def stop(self) -> None:
        """Stop reading. A batch that is being processed is finished independently."""
        if self._task is not None:
            task = self._task
            self._task = None
            task.cancel()
            await asyncio.wait([task])

    @asynccontextmanager
    async def _stop_on_exit(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            await self.stop()

    async def _run(self, stages: dict[TP, PartitionStage]) -> None:
        while stages and self._app.failure is None:
            try:
                async with LogReader(self._kafka, {tp.topic for tp in stages}, partition_bytes=FETCH_BYTES) as reader:
                    await self._read(reader, stages)
            except TransportError as e:
                log.warning("new pipelines cannot catch up: %s; retrying in %.0f s", e, RETRY_SECONDS)
                await asyncio.sleep(RETRY_SECONDS)
            except Exception as e:  # noqa: BLE001 — after any other error, the pipelines would stay behind silently
                await asyncio.shield(self._app.fail_stop(e))  # stopping the app cancels this task

    async def _read(self, reader: LogReader, stages: dict[TP, PartitionStage]) -> None:
        """Read until all stages have caught up, removing each that has."""
        starts = {}
        for (topic, partition), (first, end) in (await reader.bounds(stages)).items():
            tp = TP(topic, partition)
            required = stages[tp].required_offset
            if required is not None and required < first:
                raise CheckpointError(
                    f"retention has deleted {topic}[{partition}]@{required} before a new pipeline has read it",
                    hint="restart the worker: it then names the missing records and the choices",
                )
            if stages[tp].next_offset < first:  # a new pipeline starts with the first record that the log has
                await self._process(_empty_batch(tp, first, end))
            if stages[tp].is_catching_up:
                starts[topic, partition] = stages[tp].next_offset
            else:
                del stages[tp]
        reader.start(starts)
        while stages and self._app.failure is None:
            if not (readable := stages.keys() - self._waiting()):
                await asyncio.sleep(WAITING_SECONDS)
                continue
            seconds = POLL_SECONDS if len(readable) == len(stages) else WAITING_SECONDS
            for batch in await reader.fetch(seconds, readable):
                tp = TP(batch.topic, batch.partition)
                if tp not in stages:  # fetched before its partition had caught up
                    continue
                await self._process(batch)
                if not stages[tp].is_catching_up:
                    log.info("%s[%d]: all pipelines have caught up", *tp)
                    reader.stop(tp)
                    del stages[tp]


def _empty_batch(tp: TP, next_offset: int, log_end: int) -> FetchedBatch:
    def columns() -> RecordColumns:
        return columns_of(tp.topic, tp.partition, [], next_offset)

    return FetchedBatch(tp.topic, tp.partition, 0, next_offset, 0, columns, log_end=log_end)
