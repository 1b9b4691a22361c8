"""Publish the encoded output of stages."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from fluvial.diagnostics.traces import TraceSpan
from fluvial.stream_apps.operators.protocol import EncodedColumns, EncodedRecords
from fluvial.transport.app import BatchApp
from fluvial.transport.publisher import DRAIN_SECONDS, Delivery, Publisher, publish_traced


async def publish_output(
    output: Sequence[EncodedColumns | EncodedRecords], publisher: Publisher, span: TraceSpan | None = None
) -> list[Delivery]:
    """Publish records; the returned deliveries complete when Kafka has acknowledged them. ``span`` goes into a header."""
    deliveries = []
    for part in output:
        if isinstance(part, EncodedColumns):
            deliveries += await publish_traced(publisher, part.topic, part.keys, part.values, span)
        else:
            deliveries.append(await publisher.publish_records(part.topic, part.records))
    return deliveries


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
