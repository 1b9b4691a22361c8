"""Let events expire on real servers, without waiting for a worker to decide that."""

import asyncio

from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER
from fluvial.stream_apps.views.messages.marks import mark_record
from fluvial.transport.admin import partition_counts
from fluvial.transport.publisher import Publisher
from support.view_deployments import ViewDeployment


def set_horizon(views: ViewDeployment, table_name: str) -> None:
    """Write an expiry mark with the declared retention into all partitions of a table."""
    table = views.catalog.tables[table_name]
    plan = views.catalog.plans()[table.topic]
    partitions = range(partition_counts(views.settings.kafka, {table.topic})[table.topic])
    marks = [mark_record(plan, partition, RETENTION_HEADER, b"%d" % table.retention_ms) for partition in partitions]

    async def publish() -> None:
        async with Publisher(views.settings.kafka) as publisher:
            await (await publisher.publish_records(table.topic, marks))

    asyncio.run(publish())
