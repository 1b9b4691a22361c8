"""`fluvial apply` keeps the rows of tables whose events Kafka has deleted, whatever happens to topics and declarations."""

import asyncio
import json
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.admin import admin_client, partition_counts
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.deployment.provision.topics import delete_topics
from fluvial.library.events import encode_table_rows
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from support.commands import Commands, environment
from support.other_systems import source_topic
from support.view_deployments import ViewDeployment, deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
SQL = """
CREATE TABLE sales (buyer VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, pieces INTEGER)
WITH (key = 'buyer', time = 'event_time', identity = 'buyer, event_time');
CREATE TABLE buyers (buyer VARCHAR PRIMARY KEY, city VARCHAR);
CREATE MATERIALIZED VIEW counts AS SELECT buyer, count(*) AS n FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW cities AS SELECT city, count(*) AS n FROM buyers GROUP BY ALL;
"""
TOTAL = "CREATE MATERIALIZED VIEW total AS SELECT sum(pieces)::INTEGER AS n FROM sales;"
BUYERS = "abcdefg"


@dataclass
class Shop:
    views: ViewDeployment
    sales: int = 0

    def sell(self, count: int = 14) -> None:
        numbers = range(self.sales, self.sales + count)
        self.sales += count
        self.views.publish(
            "sales", [{"buyer": BUYERS[n % 7], "event_time": NOON + timedelta(seconds=n), "pieces": 1} for n in numbers]
        )
        self.views.publish("buyers", [{"buyer": buyer, "city": str(self.sales)} for buyer in BUYERS])

    def declare(self, sql: str) -> None:
        (self.views.commands.folder / "views.sql").write_text(sql)

    def run(self, command: str, code: int = 0, **variables: str) -> str:
        commands = Commands(environment(self.views.settings, **variables), self.views.commands.folder)
        output = commands.run(*command.split(), code=code)
        return output.out + output.err

    @property
    def topics(self) -> list[str]:
        return [self.views.settings.kafka.topic(name) for name in ("sales", "buyers")]

    def expire(self, *other_topics: str) -> None:
        self.views.expire([*self.topics, *other_topics])

    def read_total(self) -> int:
        return self.views.read("total")["n"][0].as_py()

    def list_checkpointed_topics(self) -> set[str]:
        return {stored.place.topic for stored in read_all_checkpoints(self.views.settings) if stored.keys}


@pytest.fixture
def shop(cluster_settings, tmp_path, request) -> Iterator[Shop]:
    with deployed_views(
        cluster_settings, tmp_path, SQL, is_upgraded=getattr(request, "param", "") == "unrouted"
    ) as views:
        shop = Shop(views)
        shop.sell(14_000)  # enough for files
        views.catch_up()
        shop.expire()
        yield shop


@pytest.mark.trial
@pytest.mark.parametrize("shop", ["unrouted"], indirect=True)  # routers would just read the added partitions
def test_rows_follow_their_keys_into_added_partitions_and_outlive_their_topics(shop):
    shop.sell()
    shop.views.add_partition(shop.topics)
    shop.sell()
    shop.run("apply", 1, **{failpoints.VARIABLE: "resize.after-seals=raise"})
    shop.sell()
    shop.run("apply")
    assert shop.views.differences() == {}

    delete_topics(admin_client(shop.views.settings.kafka), shop.topics)
    shop.run("apply --yes")
    assert shop.views.differences() == {}
    shop.sell()
    shop.declare(SQL + TOTAL)
    assert "not applied" in shop.run("init")
    shop.run("apply")
    assert shop.read_total() == shop.sales
    assert shop.views.differences() == {}
    assert "No changes" in shop.run("plan")
    assert not any("@" in topic for topic in shop.list_checkpointed_topics())


@pytest.mark.trial
@pytest.mark.parametrize("first_command", ["plan", "init"])
def test_topics_keep_their_partitions_without_the_setting_even_if_they_are_lost(shop, first_command):
    environment = dict(shop.views.commands.environment)
    del environment["FLUVIAL_KAFKA__PARTITIONS"]
    environment["FLUVIAL_KAFKA__TOPIC_PARTITIONS"] = "*.checkpoints=2, *.dead-letter=2"
    commands = Commands(environment, shop.views.commands.folder)
    commands.run("init")
    assert "No changes" in commands.run("plan").out

    delete_topics(admin_client(shop.views.settings.kafka), shop.topics)
    commands.run(first_command)
    commands.run("apply", "--yes")
    assert partition_counts(shop.views.settings.kafka, set(shop.topics)) == dict.fromkeys(shop.topics, 2)
    shop.sell()
    commands.run("run", "--until-caught-up")
    assert shop.views.differences() == {}


@pytest.mark.trial
def test_lost_checkpoints_are_replaced_from_the_files(shop):
    settings = shop.views.settings
    shop.declare(SQL + TOTAL)
    shop.run("apply")
    delete_checkpoints(settings, [shop.views.catalog.tables["sales"].task_topic])
    shop.sell()
    assert "total cannot continue" in shop.run("run --until-caught-up", 1)
    delete_topics(admin_client(settings.kafka), [settings.kafka.topic(checkpoint_topic(settings.worker.group))])
    shop.run("apply")
    assert shop.read_total() == shop.sales
    assert shop.views.differences() == {}


@pytest.mark.trial
def test_a_table_keeps_its_rows_until_it_is_dropped(shop):
    without_sales = "CREATE TABLE buyers (buyer VARCHAR PRIMARY KEY, city VARCHAR);"
    raised = {"FLUVIAL_WORKER__GENERATION": "1"}
    shop.sell()
    shop.declare(without_sales)
    assert "Its rows stay" in shop.run("apply")
    assert "would discard the state of table:sales" in shop.run("apply", 1, **raised)

    shop.declare(SQL.replace("'buyer, event_time'", "'buyer, event_time, pieces'") + TOTAL)
    assert "identity changes" in shop.run("apply --yes", **raised)
    assert shop.read_total() == shop.sales
    assert shop.views.read("cities")["n"].to_pylist() == [len(BUYERS)]

    storage = Path(shop.views.settings.storage.url)
    files = f"{shop.views.settings.kafka.topic(shop.views.settings.worker.group)}/*/tables/sales/**/*.parquet"
    assert list(storage.glob(files))
    shop.declare(without_sales)
    assert "No snapshot can undo" in shop.run(
        "apply --drop-removed --yes", FLUVIAL_STORAGE__SNAPSHOT_DAYS="0", **raised
    )
    assert shop.topics[0] not in shop.list_checkpointed_topics()
    assert not list(storage.glob(files))


def test_a_column_that_workers_have_not_stored_is_read_again(cluster_settings, tmp_path):
    """A producer with a subject of its own sends a field before the table declares it."""

    async def publish(topic, records):
        async with Publisher(views.settings.kafka) as publisher:
            await (await publisher.publish(topic, records.keys, records.values))

    with deployed_views(cluster_settings, tmp_path, SQL.replace(", pieces INTEGER", "")) as views:
        shop = Shop(views)
        topic, schema = views.catalog.tables["sales"].topic, table_schema(views.catalog.tables["sales"])
        schema = {**schema, "fields": [*schema["fields"], {"name": "pieces", "type": ["null", "int"], "default": None}]}
        with Registry(views.settings.registry) as registry:
            schema_id = registry.register(f"{topic}-of-the-till", schema)
        sales = [{"buyer": buyer, "event_time": NOON, "pieces": 2} for buyer in BUYERS]
        asyncio.run(publish(topic, encode_table_rows(sales, schema, schema_id)))
        views.catch_up()

        shop.declare(SQL + TOTAL)

        assert "older values of sales.pieces" in shop.run("apply")
        assert shop.read_total() == 2 * len(BUYERS)


@pytest.mark.trial
def test_a_dropped_column_returns_under_another_name(shop):
    shop.sell()
    shop.declare(SQL.replace(", pieces INTEGER", ""))
    shop.run("apply --yes")
    shop.views.catch_up()
    renamed = (SQL + TOTAL).replace("pieces", "units")
    shop.declare(renamed.replace("WITH (key", "WITH (renamed_from = {'units': 'pieces'}, key"))
    shop.run("apply")
    assert shop.read_total() == shop.sales


def test_a_shorter_primary_key_keeps_the_stored_rows(cluster_settings, tmp_path):
    sql = """
    CREATE TABLE buyers (buyer VARCHAR NOT NULL, city VARCHAR NOT NULL, PRIMARY KEY (buyer, city));
    CREATE MATERIALIZED VIEW cities AS SELECT city, count(*) AS n FROM buyers GROUP BY ALL;"""
    with deployed_views(cluster_settings, tmp_path, sql) as views:
        views.publish("buyers", [{"buyer": buyer, "city": "Ulm"} for buyer in BUYERS])
        views.catch_up()
        views.expire([views.catalog.tables["buyers"].topic])
        (tmp_path / "views.sql").write_text(sql.replace("KEY (buyer, city)", "KEY (buyer)"))
        views.commands.run("apply", "--yes")
        views.publish("buyers", [{"buyer": buyer, "city": "Graz"} for buyer in "abcde"])
        views.catch_up()
        assert {row["city"]: row["n"] for row in views.read("cities").to_pylist()} == {"Ulm": 2, "Graz": 5}


@pytest.mark.trial
def test_a_new_copy_keeps_the_rows_that_its_source_has_lost(cluster_settings, tmp_path):
    with source_topic(cluster_settings.kafka, 1) as source:
        sql = SQL.replace("WITH (", f"WITH (external = '{source.name}', format = 'json', ")
        producer = source.producer()
        with deployed_views(cluster_settings, tmp_path, sql) as views:
            shop = Shop(views)
            for day in (1, 2):
                shop.expire(source.name)
                producer.produce(source.name, json.dumps({"buyer": "a", "event_time": f"2024-03-0{day}T12:00:00Z"}))
                assert producer.flush(60) == 0
                views.catch_up()
            shop.run("apply --rebuild sales --yes")
            assert views.read("counts").to_pylist() == [{"buyer": "a", "n": 2}]
