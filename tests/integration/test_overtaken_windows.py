"""A meter uploads readings of a day whose total is already final, and stays silent."""

import time
from collections.abc import Iterable

import pytest

from fluvial import Calendar, Declaration, Pipeline, Sum, Tumbling
from fluvial.base.cassandra import connected
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision.deployment import provision
from fluvial.services.together import run_until_caught_up
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.deployment import READING, reading, separate_deployment
from support.settings import configured

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

HOURS = Pipeline(
    "iot.readings", key="sensor_id", window=Tumbling(HOUR_MS), aggregates={"kwh": Sum("value")}, table="hours"
)
DAYS = Pipeline(HOURS, key=(), window=Calendar("day", "UTC"), aggregates={"kwh": Sum("kwh")}, table="days")


@pytest.mark.extended
async def test_final_day_gets_the_last_hour_of_the_upload(cluster_settings: Settings) -> None:
    with separate_deployment(cluster_settings, "overtaken") as separate:
        settings = configured(separate, kafka={"partitions": 1})
        catalog = Catalog([Declaration(DAYS)], kafka=settings.kafka)
        topic = settings.kafka.topic("iot.readings")
        start = (int(time.time() * 1000) // DAY_MS - 4) * DAY_MS
        provision(settings.kafka, settings.registry, settings.cassandra, settings.worker.group, catalog)
        with Registry(settings.registry) as registry:
            schema_id = registry.schema_id(f"{topic}-value", READING)

        async def send(meter: str, half_hours: Iterable[int]) -> None:
            values = [reading(meter, start + n * HOUR_MS // 2, 1.0, n, schema_id) for n in half_hours]
            async with Publisher(settings.kafka) as publisher:
                await (await publisher.publish_records(topic, [ProducerRecord(meter.encode(), v) for v in values]))

        async def compute_first_day() -> tuple[float, bool]:
            assert await run_until_caught_up(settings, catalog)
            with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
                return min(session.execute("SELECT window_start, kwh, final FROM days"))[1:]

        await send("gone", range(20))
        await send("steady", range(96))
        assert await compute_first_day() == (68, True)

        await send("gone", range(20, 24))
        assert await compute_first_day() == (72, True)
