"""The CPU time of a router alone, on a real broker: ``python tests/bench/routing.py [PARTITIONS] [EVENTS]``.

It uses the servers of the present settings, and prints µs for each reading of ``buildings.sql``, for all threads of the process.
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from buildings_input import BuildingsInput

from fluvial.base.formats.division import Division
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision.topics import ensure_topics, topic_specs
from fluvial.library.publishing import EventPublisher
from fluvial.services.memory import reuse_batch_memory
from fluvial.settings import Settings, load_settings
from fluvial.settings.loading import settings_from
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.views.routing.merging import Merged
from fluvial.stream_apps.views.routing.packing import Packer
from fluvial.stream_apps.views.routing.reading import MergeReader
from support.deployment import separate_deployment
from support.settings import configured

START_US = 1_700_000_000_000_000
EVENTS_PER_CALL = 50_000


async def publish_readings(settings: Settings, catalog: Catalog, events: int) -> None:
    """Fill the table's topic."""
    publisher = EventPublisher(settings_from(settings), lambda: catalog)
    for first in range(0, events, EVENTS_PER_CALL):
        readings = BuildingsInput().draw_readings(range(first, min(first + EVENTS_PER_CALL, events)), START_US)
        await publisher.publish(catalog.tables["readings"].topic, readings)
    await publisher.close()


async def read_rounds(settings: Settings, topic: str, log: Log, packer: Packer | None) -> AsyncIterator[Merged]:
    """Yield the records of a topic; with a packer, also stand-ins for whole batches."""
    reader = MergeReader(settings.kafka, topic, log.first_offsets, lambda records: records)
    if packer is not None:
        reader.parse = packer.parse
    reader.merge.set_ends(log.end_offsets)
    async with reader.log:
        while reader.merge or reader.merge.count_unfetched():
            await reader.fill()
            reader.merge.set_ends(log.end_offsets)
            yield reader.merge.take()


async def measure_copy(settings: Settings, catalog: Catalog, registry: Registry, method: str) -> float:
    """Return the CPU µs for each record."""
    table = catalog.tables["readings"]
    log = read_logs(settings, [table.topic])[table.topic]
    packer = Packer(table, catalog.schema_of(table.topic), registry, log.first_offsets)
    async with Publisher(settings.kafka, gapless=True) as publisher:
        started = time.process_time()
        async for merged in read_rounds(settings, table.topic, log, packer if method == "whole batches" else None):
            if method in ("packs", "whole batches"):
                await (await publisher.publish_records(table.task_topic, packer.pack_merged(merged)))
            elif method == "single records":  # even without their origins, and without decoding their keys
                await (await publisher.publish(table.task_topic, merged.records.key, merged.records.value))
        return 1e6 * (time.process_time() - started) / sum(log.end_offsets)


def main(servers: Settings, partitions: int = 16, events: int = 500_000) -> None:
    """Print the best of three runs of each method."""
    reuse_batch_memory()
    worker = {"declarations": str(BuildingsInput.declarations), "shipped": False}
    servers = configured(servers, kafka={"partitions": partitions}, worker=worker)
    with separate_deployment(servers, "routing") as settings, Registry(settings.registry) as registry:
        loaded = load_catalog(settings)
        topic = loaded.tables["readings"].topic
        registry.register(f"{topic}-value", loaded.schema_of(topic))
        catalogs = [loaded.with_division(Division(tasks, tasks)) for tasks in (1, 8)]
        for catalog in catalogs:
            specs = topic_specs(catalog, settings.kafka, settings.worker.group)
            names = (topic, catalog.tables["readings"].task_topic)
            ensure_topics(admin_client(settings.kafka), [spec for spec in specs if spec.name in names])
        asyncio.run(publish_readings(settings, loaded, events))
        for catalog in catalogs:
            for method in ("only reading", "whole batches", "packs", "single records"):
                micros = min(asyncio.run(measure_copy(settings, catalog, registry, method)) for _ in range(3))
                print(f"{catalog.division.tasks} tasks, {method}: {micros:.2f}")


if __name__ == "__main__":
    main(load_settings(), *map(int, sys.argv[1:]))
