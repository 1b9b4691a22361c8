"""A sensor sends a few readings, the last one alarming, and fails. Its rows of all kinds, its series and its alert appear."""

import asyncio
import time

import pytest

from fluvial import AlertRule, Declaration, Max, Pipeline, Session, Threshold, Tumbling
from fluvial.base.cassandra import connected
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision.deployment import provision
from fluvial.services.together import run_together
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.deployment import READING, reading, separate_deployment
from support.settings import configured
from support.transport import eventually

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

COMMON = {"source": "iot.readings", "key": "sensor_id", "aggregates": {"peak": Max("value")}, "lateness_ms": 0}
AGES = Pipeline(window=Tumbling(10_000 * DAY_MS), early_ms=2_000, table="ages", **COMMON)
DECLARATION = Declaration(
    (
        Pipeline(window=Tumbling(2_000), early_ms=0, table="moments", **COMMON),
        Pipeline(window=Session(DAY_MS), early_ms=2_000, table="visits", **COMMON),
        Pipeline(
            AGES, key="sensor_id", window=AGES.window, aggregates={"peak": Max("peak")}, early_ms=2_000, table="rollup"
        ),
    ),
    alerts=AlertRule("hot", "moments", Threshold(above=90.0), "peak"),
)


async def test_last_reading_is_in_its_row_and_raises_its_alert(cluster_settings: Settings) -> None:
    with separate_deployment(cluster_settings, "silent") as separate:
        settings = configured(separate, kafka={"partitions": 1}, worker={"silence_seconds": 3.0, "tick_seconds": 0.2})
        catalog, topic = Catalog([DECLARATION], kafka=settings.kafka), settings.kafka.topic("iot.readings")
        provision(settings.kafka, settings.registry, settings.cassandra, settings.worker.group, catalog)
        with Registry(settings.registry) as registry:
            schema_id = registry.schema_id(f"{topic}-value", READING)
        services = asyncio.create_task(run_together(settings, catalog))
        try:
            with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:

                async def send_and_wait(sensor: str, value: float) -> None:
                    record = ProducerRecord(
                        sensor.encode(), reading(sensor, int(time.time() * 1000), value, 1, schema_id)
                    )
                    async with Publisher(settings.kafka) as publisher:
                        await (await publisher.publish_records(topic, [record]))
                    queries = [f"sensor_id, peak, final FROM {table}" for table in ("ages", "visits", "rollup")]
                    await eventually(lambda: all((sensor, value, False) in select(query) for query in queries), 120)

                def select(columns: str) -> list[tuple]:
                    assert not services.done(), services.result()
                    return [tuple(row) for row in session.execute(f"SELECT {columns}")]

                await send_and_wait("first", 20.0)  # the services are running afterwards
                await send_and_wait("failing", 99.0)
                await eventually(lambda: ("ages", "failing") in select("table_name, series FROM series_catalogue"), 120)
                await eventually(lambda: select("key, state FROM alerts") == [("failing", "firing")], 120)
        finally:
            services.cancel()
            await asyncio.wait([services])
