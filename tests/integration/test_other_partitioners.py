"""Views equal SQL whichever partitions the producers choose, in a new deployment and after an upgrade."""

import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest
from confluent_kafka import Producer

from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.registry import open_registry
from support.horizons import set_horizon
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

SQL = """
CREATE TABLE coins (meter VARCHAR NOT NULL, number BIGINT NOT NULL, cents INTEGER) WITH (key = 'meter', identity = 'number');
CREATE TABLE meters (meter VARCHAR PRIMARY KEY, site VARCHAR);
CREATE TABLE prices (site VARCHAR PRIMARY KEY, price INTEGER, changed BIGINT NOT NULL) WITH (version = 'changed');
CREATE MATERIALIZED VIEW totals AS SELECT meter, sum(cents)::BIGINT AS cents, median(cents) AS typical FROM coins GROUP BY ALL;
CREATE MATERIALIZED VIEW sites AS
SELECT site, price, count(*) AS n FROM coins JOIN meters USING (meter) JOIN prices USING (site) GROUP BY ALL;
CREATE MATERIALIZED VIEW locations AS FROM meters;
"""
METERS = [f"m{number}" for number in range(40)]
SITES = [f"s{number}" for number in range(10)]
# None stands for fluvial's own producers. The others are librdkafka's default, that of Sarama, and any partition.
PARTITIONERS = (None, "consistent_random", "fnv1a", "random")


def publish(views: ViewDeployment, table: str, rows: list[dict], partitioner: str | None) -> None:
    if partitioner is None:
        views.publish(table, rows)
        return
    topic = views.catalog.tables[table].topic
    schema = views.catalog.schema_of(topic)
    with open_registry(views.settings.registry) as registry:
        writer = DatumWriter(schema, registry.schema_id(f"{topic}-value", schema))
    defaults = {field["name"]: field["default"] for field in schema["fields"] if "default" in field}
    options = {"partitioner": partitioner, "sticky.partitioning.linger.ms": 0}
    producer = Producer(librdkafka_config(views.settings.kafka) | options)
    for row in rows:
        producer.produce(topic, writer.write(defaults | row), next(iter(row.values())))
    assert producer.flush(60) == 0
    views.reference.add_records(table, pa.Table.from_pylist(rows))


def publish_by_turns(views: ViewDeployment, rng: random.Random) -> None:
    """Let each kind of producer send new and repeated events, and change every row."""
    for partitioner in rng.sample(PARTITIONERS, len(PARTITIONERS)):
        numbers = [rng.randrange(30) for _ in METERS]
        coins = [{"meter": one, "number": n, "cents": n * n} for one, n in zip(METERS, numbers, strict=True)]
        publish(views, "coins", coins, partitioner)
        publish(views, "meters", [{"meter": meter, "site": rng.choice(SITES)} for meter in METERS], partitioner)
        prices = [{"site": site, "price": rng.randrange(9), "changed": rng.getrandbits(40)} for site in SITES]
        publish(views, "prices", prices, partitioner)


def test_new_deployment_needs_no_partitioner(cluster_settings, tmp_path):
    rng = random.Random(1)
    with deployed_views(cluster_settings, tmp_path, SQL, partitions=4) as views:
        for _ in range(2):
            publish_by_turns(views, rng)
            views.catch_up()
            assert views.differences() == {}


def read_status(views):
    return " ".join(views.commands.run("status").out.split())  # lines are wrapped at the terminal's width


@pytest.mark.extended
def test_apply_adds_routers_and_joins_split_keys_under_traffic(cluster_settings, tmp_path):
    def keep_publishing():
        while not has_ended.wait(0.5):
            publish_by_turns(views, rng)

    rng = random.Random(2)
    has_ended = threading.Event()
    with deployed_views(cluster_settings, tmp_path, SQL, is_upgraded=True) as views:
        publish_by_turns(views, rng)
        views.catch_up()
        assert views.differences()
        assert "have several partitions, but no router: run fluvial apply" in read_status(views)

        with views.commands.started("run"), ThreadPoolExecutor(1) as pool:
            traffic = pool.submit(keep_publishing)
            try:
                for variables, code in (({failpoints.VARIABLE: "resize.after-commit=kill"}, -signal.SIGKILL), ({}, 0)):
                    with views.commands.started("apply", "--yes", **variables) as apply:
                        assert apply.wait(300) == code
            finally:
                has_ended.set()
            traffic.result()
            until(lambda: not views.differences(), 120)
        assert "No changes" in views.commands.run("plan").out
        assert "no router" not in read_status(views)


@pytest.mark.extended
def test_split_keys_with_expired_events_are_joined_before_they_move(cluster_settings, tmp_path):
    def publish_readings(age, partitioner):
        time = datetime.now(UTC).replace(microsecond=0) - age
        publish(views, "readings", [{"meter": meter, "t": time, "n": 1} for meter in METERS], partitioner)

    sql = """
    CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, n INTEGER)
    WITH (key = 'meter', time = 't', retention = '30 days');
    CREATE MATERIALIZED VIEW totals AS SELECT meter, sum(n)::BIGINT AS n FROM readings GROUP BY ALL;
    """
    with deployed_views(cluster_settings, tmp_path, sql, is_upgraded=True) as views:
        publish_readings(timedelta(days=40), None)
        views.catch_up()
        set_horizon(views, "readings")
        for partitioner in PARTITIONERS:
            publish_readings(timedelta(days=1), partitioner)
        views.catch_up()
        assert views.differences()

        assert "stored a key in several partitions" in views.commands.run("apply", "--yes").out
        assert read_deployment(views.settings).division.tasks == 2
        publish_readings(timedelta(hours=1), "random")
        views.catch_up()
        assert views.differences() == {}
