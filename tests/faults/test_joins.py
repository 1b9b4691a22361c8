"""A join on real servers equals SQL: after kills, after a late payment, and after `fluvial apply` has changed its interval."""

import json
import random
import signal
import time
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Producer

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from fluvial.pipelines.oracle.comparison import TableReader
from support import joins
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.joins import HOUR, MINUTE, ORDERS, PAYMENTS, SCHEMAS, START, order, payment, random_events, table_by_sql
from support.programs import FLUVIAL
from support.settings import configured
from support.sql import differences
from support.trials.processes import Processes
from support.trials.report import SEED

pytestmark = [pytest.mark.extended, pytest.mark.faults, pytest.mark.integration]

PARTITIONS = {ORDERS.name: 2, PAYMENTS.name: 3}
PATIENCE_SECONDS = 240
DECLARATION = """
import sys
from dataclasses import replace

sys.path.append({tests!r})
from fluvial import AlertRule, Threshold
from support.joins import METHOD_HOUR, PAID, STORE_HOUR, declare

JOIN = replace(PAID, within={within_ms})
RULE = AlertRule("unpaid", "store_hour", Threshold(above=0), "unpaid", where=(("store", "west"),))
DECLARATION = declare(replace(STORE_HOUR, source=JOIN), replace(METHOD_HOUR, source=JOIN), alerts=RULE)
"""


class Shop:
    """A deployment, the events that were published to it, and its services."""

    def __init__(self, settings, folder):
        self.settings, self.folder = settings, folder
        self.commands = Commands(environment(settings), folder)
        self.processes = Processes(folder, lambda _: None)
        for service in ("worker", "sink"):
            self.processes.add(service, (FLUVIAL, service), self.commands.environment)
        self.events = {ORDERS: [], PAYMENTS: []}
        self._producer = Producer(librdkafka_config(settings.kafka))

    def declare(self, within_ms):
        tests = str(Path(joins.__file__).parents[1])
        (self.folder / "declaration.py").write_text(DECLARATION.format(tests=tests, within_ms=within_ms))

    def publish(self, orders=(), payments=(), until=None):
        with Registry(self.settings.registry) as registry:
            for topic, schema, events in zip(self.events, SCHEMAS, (orders, payments), strict=True):
                name = self.settings.kafka.topic(topic.name)
                writer = DatumWriter(schema, registry.schema_id(f"{name}-value", schema))
                for event in events:
                    self._producer.produce(name, writer.write(event), event[topic.key])
                for partition in range(PARTITIONS[topic.name]) if until else ():
                    self._producer.produce(
                        name, partition=partition, headers=[("fluvial-tick", b"%d" % (START + until))]
                    )
                self.events[topic] += events
        assert self._producer.flush(60) == 0

    def rows(self, session, table):
        return [row.columns for row in TableReader(session, self.settings.cassandra.keyspace, table).rows()]

    def differences(self, session, within_ms=joins.WITHIN_MS):
        return [
            line
            for pipeline in (joins.STORE_HOUR, joins.METHOD_HOUR)
            for line in differences(
                pipeline.key,
                [row for row in self.rows(session, pipeline.name) if row["final"]],
                table_by_sql(pipeline.name, *self.events.values(), within_ms),
            )
        ]

    def wait_for(self, read, expected):
        deadline = time.monotonic() + PATIENCE_SECONDS
        while (actual := read()) != expected and time.monotonic() < deadline and not self.processes.violations:
            self.processes.check(restart_seconds=0.0)
            time.sleep(0.25)
        assert (self.processes.violations, actual) == ([], expected), f"seed {SEED}"

    def close(self):
        self.processes.close()


@pytest.fixture
def shop(cluster_settings, tmp_path):
    with separate_deployment(cluster_settings, "joins") as settings:
        settings = configured(
            settings,
            kafka={"partitions": 2, "topic_partitions": f"{PAYMENTS.name}=3", "session_seconds": 6.0},
            worker={"shipped": False, "declarations": str(tmp_path / "declaration.py"), "checkpoint_seconds": 1.0},
        )
        with closing(Shop(settings, tmp_path)) as shop:
            shop.declare(joins.WITHIN_MS)
            shop.commands.run("init")
            yield shop


@pytest.mark.trial
def test_tables_equal_sql_after_kills_a_late_payment_and_a_change(shop):
    orders, payments = random_events(random.Random(SEED), 1_500)
    worker = shop.processes.by_name["worker"]
    with connected(shop.settings.cassandra, "read") as session:
        shop.publish([*orders[:900], order(-1, 0, store="west")], payments[:300], until=HOUR)
        shop.processes.start("worker")
        shop.processes.start("sink")
        shop.wait_for(lambda: bool(shop.rows(session, "store_hour")), True)
        shop.publish(orders[900:], payments[300:1_200])
        shop.processes.send("worker", signal.SIGKILL)
        worker.process.wait()
        shop.publish(payments=payments[1_200:], until=9 * HOUR)
        shop.processes.start("worker", "worker.between-repair-and-settle=kill")
        shop.wait_for(lambda: worker.exits, 1)
        shop.wait_for(lambda: shop.differences(session), [])

        shop.wait_for(lambda: [alert["state"] for alert in shop.rows(session, "alerts")], ["firing"])
        shop.publish(payments=[payment(-1, MINUTE, "o-1")])
        shop.wait_for(lambda: [alert["state"] for alert in shop.rows(session, "alerts")], ["withdrawn"])
        shop.wait_for(lambda: shop.differences(session), [])  # the alert says nothing about the other pipeline
        shop.processes.stop("worker")
        shop.processes.stop("sink")
        shop.commands.run("audit", "--recompute")

        shop.declare(5 * MINUTE)
        changes = json.loads(shop.commands.run("plan", "--format", "json").out)["changes"]
        assert "within 15 min, lateness 1 min to" in changes[0]["reasons"][0]
        shop.commands.run("apply")
        assert shop.differences(session, 5 * MINUTE) == []
