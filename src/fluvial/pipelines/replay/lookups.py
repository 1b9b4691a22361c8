"""The lookups of a replay, which joins every event with all versions that exist (R103)."""

import asyncio

from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.transport.publisher import open_publisher
from fluvial.pipelines.lookups.loading import load_lookups
from fluvial.pipelines.operators.lookup.enrichment import Enrichment, mark_record
from fluvial.pipelines.replay.plan import ReplayPlan
from fluvial.settings import KafkaSettings


async def load_enrichment(kafka: KafkaSettings, schemas: SchemaSource, plan: ReplayPlan) -> Enrichment:
    """Return the enrichment of a replay. Call it after the ends of its partitions are fixed: it must know what their marks name.

    Raises:
        ProvisioningError, TransportError: a topic is missing, or a server does not answer.
    """
    lookups = await asyncio.to_thread(load_lookups, kafka, schemas, [plan.pipeline])
    return lookups.newest_enrichment(plan.pipeline)


async def mark_positions(kafka: KafkaSettings, plan: ReplayPlan, enrichment: Enrichment) -> None:
    """Mark the positions of a replay, so that workers know which keys its rows have when further versions change them.

    Raises:
        PublishError: Kafka does not acknowledge the marks.
    """
    marks = [
        mark_record(plan.topic, partition, table, position)
        for table, position in zip(enrichment.tables, enrichment.positions, strict=True)
        for partition in plan.stretches
    ]
    if marks:
        async with open_publisher(kafka) as publisher:
            await (await publisher.publish_records(plan.topic.topic, marks))
