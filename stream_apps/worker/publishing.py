"""The two Kafka publishers of a worker: the main one for the output of tables and views, and a side one for checkpoints.

They are separate so that a failed checkpoint does not stop the results. A `Delivery` completes when Kafka has acknowledged the
records of one call.
"""

from collections.abc import AsyncIterator, Sequence, Set
from contextlib import asynccontextmanager

from fluvial.base.diagnostics.traces import TraceSpan
from fluvial.base.transport.app import BatchApp
from fluvial.base.transport.publisher import (
    DRAIN_SECONDS,
    LINGER_MS,
    MAX_IN_FLIGHT_RECORDS,
    Delivery,
    Publisher,
    open_publisher,
)
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.extensions import PublisherLimits
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords
from fluvial.stream_apps.worker.output import publish_output

# librdkafka sends a request per partition. With many partitions, rows wait longer, so that requests are not tiny.
LINGER_MS_PER_PARTITION = 3
MAX_LINGER_MS = 200


class Publishers:
    """The two publishers of a worker. Each opens when it is first needed, and closes with the app."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._main: Publisher | None = None
        self._side: Publisher | None = None

    async def ensure_main(self) -> Publisher:
        """Return the publisher of results."""
        if self._main is None:
            context = self._context
            # The checkpoint topic may have many partitions although there is only one task.
            partitions = max((context.partitions[topic] for topic in context.factory.plans), default=1)
            linger_ms = min(max(LINGER_MS, LINGER_MS_PER_PARTITION * partitions), MAX_LINGER_MS)
            limits = PublisherLimits(linger_ms, MAX_IN_FLIGHT_RECORDS)
            for extension in context.extensions:
                limits = extension.adjust_publisher(limits)
            # Gapless: a mark must not overtake records that failed before it.
            self._main = await self._open(open_publisher(context.kafka, gapless=True, **limits._asdict()))
        return self._main

    async def ensure_side(self) -> Publisher:
        """Return the publisher of checkpoints and the like. Its failures must not stop the publisher of results."""
        if self._side is None:
            context = self._context
            # The end of a bounded run waits for several round trips of each checkpoint.
            linger_ms = LINGER_MS if context.is_live else 1
            self._side = await self._open(open_publisher(context.kafka, linger_ms=linger_ms))
        return self._side

    async def _open(self, publisher: Publisher) -> Publisher:
        publisher.on_slow_progress = self._context.note_slow_progress
        opened: Publisher = await self._context.app.add_async_context(publisher_of(self._context.app, publisher))
        return opened

    async def publish(
        self, output: Sequence[EncodedColumns | EncodedRecords], span: TraceSpan | None = None
    ) -> list[Delivery]:
        """Hand output to the main publisher, and return its deliveries. ``span`` is the trace that the records continue."""
        return await publish_output(output, await self.ensure_main(), span)

    async def publish_and_wait(self, output: Sequence[EncodedColumns | EncodedRecords]) -> None:
        """Publish results, and return when Kafka has acknowledged them."""
        deliveries = await self.publish(output)
        if deliveries:
            (await self.ensure_main()).hurry()
        await wait_for_deliveries(deliveries)

    async def end_revision(self, unused_topics: Set[str]) -> None:
        """After a switch to other tables and views, wait for the earlier results, and forget the topics that get no more."""
        if self._main is not None:
            await self._main.flush()
            if unused_topics:
                self._main.forget_topics()


@asynccontextmanager
async def publisher_of(app: BatchApp, publisher: Publisher) -> AsyncIterator[Publisher]:
    """Run a publisher until the app ends. Records that stay unacknowledged are dropped: the next start repeats them."""
    async with publisher:
        yield publisher
        await publisher.flush_or_abandon(DRAIN_SECONDS if app.failure is None else 0)


async def wait_for_deliveries(deliveries: Sequence[Delivery]) -> None:
    """Return when Kafka has acknowledged all records; raise `PublishError` if it has not."""
    for delivery in deliveries:
        await delivery
