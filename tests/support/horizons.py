"""Let events expire on real servers, without waiting for a worker to decide that."""

import asyncio
from datetime import timedelta

from fluvial.base.transport.admin import count_partitions
from fluvial.base.transport.publisher import Publisher
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER
from fluvial.stream_apps.views.messages.forwarded_marks import via_router
from fluvial.stream_apps.views.messages.marks import mark_record
from support.view_deployments import ViewDeployment


def set_horizon(views: ViewDeployment, table_name: str, age: timedelta | None = None) -> None:
    """Send all tasks of a table the mark at which events of some age expire; by default, that of the declared retention."""
    catalog = read_deployed_catalog(views.settings, views.catalog)
    table = catalog.tables[table_name]
    retention_ms = table.retention_ms if age is None else age // timedelta(milliseconds=1)
    plan = catalog.plans()[table.task_topic]
    tasks = range(count_partitions(views.settings.kafka, plan.topic))
    marks = via_router(plan, [mark_record(plan, task, RETENTION_HEADER, b"%d" % retention_ms) for task in tasks])

    async def publish() -> None:
        async with Publisher(views.settings.kafka) as publisher:
            await (await publisher.publish_records(marks.topic, marks.records))

    asyncio.run(publish())
