"""A deployment that begins with routers, on real servers."""

import asyncio
import io
import random
from datetime import timedelta
from pathlib import Path

import fastavro
import numpy as np
import pytest

from fluvial import Declaration, Fluvial
from fluvial.base.formats.division import PACK_SCHEMA, Division
from fluvial.base.formats.packs import ENTRY, KEY, RECORD_BATCH
from fluvial.base.transport.admin import count_partitions
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.base.transport.ranges import read_range
from fluvial.deployment.provision.divisions import choose_first_division, settle_division
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.views.deployment.other_groups import list_unmarked_groups
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.rooms import NOON, ROOM_MINUTE, SCHEMA
from support.settings import configured
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

SQL = """
CREATE TABLE customers (customer VARCHAR PRIMARY KEY, city VARCHAR NOT NULL);
CREATE TABLE orders (customer VARCHAR NOT NULL, amount INTEGER NOT NULL, note VARCHAR) WITH (key = 'customer');
CREATE MATERIALIZED VIEW spent AS SELECT customer, sum(amount)::BIGINT AS total FROM orders GROUP BY customer;
CREATE MATERIALIZED VIEW sales AS
SELECT city, sum(amount)::BIGINT AS total FROM orders JOIN customers USING (customer) GROUP BY city;
"""


def publish(views: ViewDeployment, rng: random.Random) -> None:
    names = [f"c{number}" for number in range(30)]
    views.publish("customers", [{"customer": name, "city": rng.choice("ABCD")} for name in names])
    views.publish("orders", [{"customer": rng.choice(names), "amount": amount, "note": ""} for amount in range(200)])


@pytest.mark.extended
def test_tasks_do_not_depend_on_partitions(cluster_settings: Settings, tmp_path: Path) -> None:
    rng = random.Random(1)
    with deployed_views(cluster_settings, tmp_path, SQL, parallelism=4) as views:
        assert read_deployment(views.settings).division == Division(1, 4)
        publish(views, rng)
        views.publish("orders", [{"customer": "c1", "amount": 7, "note": rng.randbytes(440_000).hex()}])
        views.catch_up()
        assert views.differences() == {}

        with views.commands.started("run"):
            publish(views, rng)
            until(lambda: not views.differences(), 120)
            views.add_partition([table.topic for table in views.catalog.tables.values()])
            publish(views, rng)
            until(lambda: not views.differences(), 120)
        views.commands.run("init")


@pytest.mark.extended
def test_first_apply_begins_with_the_parallelism(cluster_settings: Settings, tmp_path: Path) -> None:
    (tmp_path / "views.sql").write_text(SQL)
    worker = {"declarations": str(tmp_path / "views.sql"), "shipped": False, "parallelism": 3}
    with separate_deployment(configured(cluster_settings, kafka={"partitions": 2}, worker=worker), "views") as settings:
        catalog = load_catalog(settings)
        as_partitioned = configured(settings, worker={"parallelism": 2})
        assert choose_first_division(as_partitioned, catalog, DeploymentRecord()) == Division(1, 2)

        Commands(environment(settings), tmp_path).run("apply", "--yes", "--no-wait")

        assert read_deployment(settings).division == Division(1, 3)
        assert count_partitions(settings.kafka, settings.kafka.topic("orders.fluvial-tasks.1")) == 3
        assert settle_division(as_partitioned, catalog).division == Division(1, 3)
        other_group = configured(settings, worker={"group": f"{settings.worker.group}-other"})
        assert choose_first_division(other_group, catalog, DeploymentRecord()) == Division(2, 3)


@pytest.mark.extended
def test_many_partitions_begin_with_one_task_and_their_batches_stay_whole(
    cluster_settings: Settings, tmp_path: Path
) -> None:
    rng = random.Random(2)
    with deployed_views(cluster_settings, tmp_path, SQL, partitions=5) as views:
        assert read_deployment(views.settings).division == Division(1, 1)
        publish(views, rng)
        orders = [
            {"customer": f"c{number % 30}", "amount": number, "note": f"{rng.random()}"} for number in range(20_000)
        ]
        views.publish("orders", orders)
        views.catch_up()
        assert views.differences() == {}

        topic = views.settings.kafka.topic("orders.fluvial-tasks.1")
        [end] = read_logs(views.settings, [topic])[topic].end_offsets
        packs = [record for _, record in read_range(views.settings.kafka, topic, {0: (0, end)}) if record.value]
        entries = (fastavro.schemaless_reader(io.BytesIO(pack.value[5:]), PACK_SCHEMA)["entries"] for pack in packs)
        assert any(RECORD_BATCH in np.frombuffer(one, ENTRY)["lengths"][:, KEY] for one in entries)


@pytest.mark.trial
async def test_program_shares_a_routed_topic_with_another_group(cluster_settings: Settings) -> None:
    view = "CREATE MATERIALIZED VIEW {} AS SELECT count(*) AS n FROM rooms WHERE event_time < now();"
    declarations = [
        Declaration(ROOM_MINUTE, schemas=SCHEMA),
        Declaration.from_sql(view.format("seen") + view.format("seen_by_others")),
    ]
    worker = {"parallelism": 3, "pipelines": "room_minute,seen"}
    readings = [{"room": f"r{n % 5}", "event_time": NOON + timedelta(seconds=n), "celsius": n} for n in range(50)]

    async def count(app: Fluvial, table: str, wait: float | None = None) -> int:
        return (await app.sql(f"SELECT sum(n)::BIGINT AS n FROM {table}", wait=wait))["n"][0].as_py()

    async def repeat_readings(app: Fluvial) -> None:
        while True:
            await app.publish("rooms", readings[:1])
            await asyncio.sleep(0.05)

    with separate_deployment(configured(cluster_settings, kafka={"partitions": 2}, worker=worker), "views") as first:
        other_worker = {"group": f"{first.worker.group}2", "parallelism": None, "pipelines": "seen_by_others"}
        second = configured(first, worker=other_worker, sink={"group": f"{first.sink.group}2"})
        async with Fluvial(declarations, first) as app, Fluvial(declarations, second) as other_app:
            await app.provision()
            await other_app.provision()
            await app.publish("rooms", readings[:30])
            traffic = asyncio.create_task(repeat_readings(app))
            try:
                await asyncio.wait_for(app.catch_up(), 180)
            finally:
                traffic.cancel()
                await asyncio.wait([traffic])
            assert [await count(app, "seen"), await count(app, "room_minute")] == [30, 30]

            async with app.running():
                await app.publish("rooms", readings[30:])
                assert await count(app, "seen", wait=120) == 50
            await other_app.catch_up()
            assert await count(other_app, "seen_by_others") == 50

        assert [read_deployment(one).division.tasks for one in (first, second)] == [3, 2]
        assert list_unmarked_groups(first, first.kafka.topic("rooms")) == [second.worker.group]
        assert list_unmarked_groups(second, first.kafka.topic("rooms")) == [first.worker.group]
