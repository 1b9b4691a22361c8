"""Makes sure that a table's records have reached its tasks, before a command writes marks (such as an erasure) there.

Erasures and deletions use it. A mark only reaches the records before it, so these must be routed first. All functions block, and
raise a `FluvialError` if a server does not answer.
"""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

from fluvial.base.transport.admin import KafkaAdmin, partition_counts, partitions_of
from fluvial.base.transport.deployment import APPLY_HINT, read_deployment
from fluvial.base.transport.gaps import GapPolicy
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.publisher import ProducerRecord, open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.routing.positions import count_unrouted, set_router_start

if TYPE_CHECKING:
    from fluvial.stream_apps.views.routing.router import Route

POLL_SECONDS = 0.2
# Running workers may leave a table out. A second router only causes repetitions, so waiting longer has no use.
STALL_SECONDS = 10.0


def route_acknowledged_records(settings: Settings, catalog: Catalog, name: str) -> None:
    """Return when the tasks of a table have packs of all its present records. If no router runs, do its work."""
    table = catalog.tables[name]
    if not table.division.is_routed:
        return
    admin = KafkaAdmin.connect(settings.kafka)
    places = partitions_of(partition_counts(settings.kafka, {table.topic}))
    ends = {partition: end for (_, partition), end in admin.last_stable_offsets(places).items()}
    has_workers = bool(admin.describe_group(settings.worker.group).members)
    if not _wait_for_router(settings, table, ends, STALL_SECONDS if has_workers else 0.0):
        _route_without_workers(settings, catalog, table, ends)


def _wait_for_router(settings: Settings, table: SqlTable, ends: Mapping[int, int], stall_seconds: float) -> bool:
    """Return whether the router reaches the offsets ``ends``. Give up after ``stall_seconds`` without progress."""
    deployment = read_deployment(settings)
    name = TABLE_PREFIX + table.name
    is_rebuilding = name in deployment.rebuilds and deployment.rebuilds[name].is_unfinished
    generations = [deployment.generation(name)] if is_rebuilding else None
    progress = GroupProgress(settings.kafka)
    least_lag = sum(ends.values())
    advanced_at = settings.clients.clock()
    while lag := count_unrouted(progress, settings, table, ends, generations):
        if lag < least_lag:
            least_lag = lag
            advanced_at = settings.clients.clock()
        if settings.clients.clock() - advanced_at >= stall_seconds:
            return False
        settings.clients.sleep(POLL_SECONDS)
    return True


def _route_without_workers(settings: Settings, catalog: Catalog, table: SqlTable, ends: Mapping[int, int]) -> None:
    # These load DuckDB, and are only needed while no worker runs.
    from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
    from fluvial.stream_apps.views.routing.router import Route

    with StoredTableReader(settings, catalog, table.name) as reader:
        history = reader.read_tasks()[0].table.history
    schema = catalog.schema_of(table.topic)
    with open_registry(settings.registry) as registry:
        # This fails for an edit that is not applied, whose record key might select other tasks.
        registry.schema_id(f"{table.topic}-value", schema)
        route = Route(settings, registry, table, schema, history, GapPolicy(hint=lambda _: APPLY_HINT))
        position = asyncio.run(_run_router(route, ends))
    set_router_start(settings, table, position, history.router_generation)


async def _run_router(route: "Route", ends: Mapping[int, int]) -> list[int]:
    """Run a router until it has reached the offsets ``ends``. Return its next offset in each partition."""
    from fluvial.stream_apps.views.routing.router import Router

    async def publish(records: list[ProducerRecord]) -> None:
        await (await publisher.publish_records(route.table.task_topic, records))

    def is_behind() -> bool:
        offsets = dict(enumerate(router.position))
        return any(offsets.get(partition, 0) < end for partition, end in ends.items())

    router = Router(route, publish)
    async with open_publisher(route.settings.kafka, gapless=True) as publisher:
        routing = asyncio.create_task(router.run())
        try:
            while is_behind():
                await asyncio.wait([routing], timeout=POLL_SECONDS)
                if routing.done():
                    routing.result()
        finally:
            routing.cancel()
            await asyncio.wait([routing])
    return router.position
