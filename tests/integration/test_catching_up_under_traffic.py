"""Without running services, a bounded run and `fluvial apply` end although events keep arriving."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

from fluvial import Fluvial
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE MATERIALIZED VIEW sensors AS SELECT sensor_id, count(*) AS n FROM iot_readings GROUP BY ALL;
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM iot_readings;
"""


@pytest.mark.trial
def test_views_catch_up(cluster_settings, tmp_path):
    is_over = threading.Event()
    acknowledged = []

    async def keep_publishing(settings):
        async with Fluvial(settings=settings) as app:
            while not is_over.is_set():
                reading = {"site": "s", "metric": "m", "value": 1.0, "event_time": datetime.now(UTC)}
                readings = [reading | {"sensor_id": sensor} for sensor in "abcd"]
                await app.publish("iot.readings", readings)
                acknowledged.extend(readings)
                await asyncio.sleep(0.005)

    with (
        deployed_views(cluster_settings, tmp_path, SQL, partitions=DEFAULT_PARTITIONS) as views,
        ThreadPoolExecutor(1) as pool,
    ):
        publishing = pool.submit(asyncio.run, keep_publishing(views.settings))
        try:
            until(lambda: acknowledged or publishing.done(), 120)
            for command in (["run", "--until-caught-up"], ["apply", "--rebuild", "total,sensors"]):
                count = len(acknowledged)
                views.commands.run(*command)
                for table in ("total", "sensors"):
                    assert sum(row.n for row in views.session.execute(f"SELECT n FROM {table}")) >= count
        finally:
            is_over.set()
        publishing.result()
