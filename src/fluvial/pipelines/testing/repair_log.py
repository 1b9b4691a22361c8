"""The simulated Kafka as the log that a worker's repairs read."""

import asyncio
from collections.abc import AsyncGenerator

from fluvial.base.transport.fetch import FetchedBatch, batch_of
from fluvial.base.transport.messages import columns_of
from fluvial.errors import TransportError
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.repair.slices import Offsets, Surroundings
from fluvial.testing.app import FetchConditions
from fluvial.testing.kafka import SimulatedKafka


class SimulatedRepairLog:
    """Implements `RepairLog`. Requests take time, and fail as often as deliveries."""

    def __init__(self, kafka: SimulatedKafka, fetching: FetchConditions) -> None:
        self._kafka = kafka
        self._fetching = fetching

    async def surroundings(self, pipeline: PlannedPipeline, partition: int) -> Surroundings:
        """Return the whole partition as available."""
        await self._request()
        return Surroundings([self._kafka.bounds(pipeline.source, partition)])

    async def seek(self, topic: str, partition: int, timestamp_ms: int) -> int:
        """Return the offset of the first record that is not older than a timestamp."""
        await self._request()
        log = self._kafka.topics[topic][partition]
        return next((record.offset for record in log.records if record.timestamp >= timestamp_ms), log.end)

    async def read(self, topic: str, partition: int, offsets: Offsets) -> AsyncGenerator[FetchedBatch]:
        """Yield the records of a range."""
        offset, end = offsets
        while offset < end:
            await self._request()
            records, next_offset = self._kafka.fetch(topic, partition, offset, 4 * self._fetching.max_records)
            yield batch_of(columns_of(topic, partition, records, next_offset), offset)
            offset = next_offset

    async def close(self) -> None:
        """Do nothing: there is no connection."""

    async def _request(self) -> None:
        kafka = self._kafka
        await asyncio.sleep(max(kafka.stalled_until - kafka.loop.time(), 0.0) + kafka.latency())
        if kafka.rng.random() < kafka.conditions.delivery_lost:
            raise TransportError("Kafka does not answer", hint="this is a simulated fault")
