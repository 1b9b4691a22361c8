"""Alert delivery to the table and the webhook on real servers, with killed processes and failed requests."""

import asyncio
import json
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import SCHEMA_DIR, DatumWriter, load_schema
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from support.commands import Commands, environment
from support.http_server import Handler, http_server
from support.servers import drop_keyspace, unique_keyspace
from support.waiting import until

pytestmark = pytest.mark.integration

MINUTE = 60_000
BASE = 1_700_000_000_000 // 86_400_000 * 86_400_000
DEVICES = 12
MINUTES = 20

DECLARATION_TEMPLATE = """
from dataclasses import replace
from pathlib import Path
from fluvial.pipelines.declare.alert_rules import AlertRule, RateOfChange, Silence, Threshold
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.pipelines.shipped import SENSOR_MINUTE

NAME = {name!r}
PIPELINE = replace(SENSOR_MINUTE, source=NAME + ".readings", table=replace(SENSOR_MINUTE.table, name=NAME))
DECLARATION = Declaration((PIPELINE,), Path(__file__).parent, alerts=(
    AlertRule(NAME + "-hot", NAME, Threshold(above=30.0, margin=2.0), "mean", (), "critical", 2, 2),
    AlertRule(NAME + "-jump", NAME, RateOfChange(above=8.0, per_ms=60_000), "mean", severity="info"),
    AlertRule(NAME + "-silent", NAME, Silence(5 * 60_000), where=(("sensor_id", "device-0*"),)),
))
"""


@dataclass
class Deployment:
    """A deployment with its own keyspace, groups and rules, on shared servers."""

    settings: Settings
    name: str
    commands: Commands

    def run(self, *arguments: str, code: int = 0) -> str:
        return self.commands.run(*arguments, code=code).out

    def alerts(self) -> list[dict[str, Any]]:
        out = self.run("alerts", "list", "--from", "2023-11-01", "--to", "2023-12-01", "--format", "json")
        # The topic is shared by all deployments.
        return [a for a in map(json.loads, out.splitlines()) if a["rule"].startswith(self.name)]


def readings() -> list[tuple[str, int, float]]:
    """Return the readings. Device i is hot from minute 5 to 5 + i, and device 1 is silent from minute 8 to 15."""
    events = []
    for m in range(MINUTES):
        for i in range(DEVICES):
            if i == 1 and 8 <= m < 15:
                continue
            events.append((f"device-{i:02}", BASE + m * MINUTE + i, 35.0 + i if 5 <= m < 5 + i else 20.0))
    return events


def publish(d: Deployment, events: list[tuple[str, int, float]]) -> None:
    """Publish readings, and a tick to every partition at the start of each minute."""
    topic, schema = f"{d.name}.readings", load_schema("fluvial.iot.SensorReading")
    with Registry(d.settings.registry) as registry:
        writer = DatumWriter(schema, registry.schema_id(f"{topic}-value", schema))
    partitions = partition_counts(d.settings.kafka, {topic})[topic]
    records: list[ProducerRecord] = []
    current_minute = None
    for sensor, t, value in events:
        if t // MINUTE != current_minute:
            current_minute = t // MINUTE
            tick = ((TICK_HEADER, str(current_minute * MINUTE).encode()),)
            records += [ProducerRecord(None, None, tick, partition=p) for p in range(partitions)]
        event = {
            "sensor_id": sensor,
            "metric": "temperature",
            "site": "",
            "event_time": t,
            "value": value,
            "unit": None,
        }
        records.append(ProducerRecord(sensor.encode(), writer.write(event | {"sequence": None})))

    async def send() -> None:
        async with Publisher(d.settings.kafka) as publisher:
            await (await publisher.publish_records(topic, records))

    asyncio.run(send())


@contextmanager
def deployed(settings: Settings, folder: Path) -> Iterator[Deployment]:
    """Provide a deployment with its own pipeline, topics and keyspace, and delete them afterwards."""
    name = unique_keyspace("alerts")
    overrides = {
        "FLUVIAL_CASSANDRA__KEYSPACE": name, "FLUVIAL_WORKER__GROUP": f"{name}-worker", "FLUVIAL_SINK__GROUP": f"{name}-sink",
        "FLUVIAL_ALERTS__GROUP": f"{name}-notify", "FLUVIAL_ALERTS__MAX_DELAY_SECONDS": "1",
        "FLUVIAL_WORKER__PIPELINES": name, "FLUVIAL_WORKER__DECLARATIONS": str(folder / "declared.py"),
        "FLUVIAL_WORKER__CHECKPOINT_SECONDS": "0.2", "FLUVIAL_KAFKA__SESSION_SECONDS": "6", "FLUVIAL_WORKER__SHIPPED": "false",
    }  # fmt: skip
    d = Deployment(settings, name, Commands(environment(settings, **overrides), folder))
    (folder / "declared.py").write_text(DECLARATION_TEMPLATE.format(name=d.name))
    shipped, _, _ = (
        (SCHEMA_DIR / "001_sensor_tables.cql")
        .read_text()
        .partition("-- One partition is one sensor's metric in one mon")
    )
    (folder / "001_table.cql").write_text(shipped.replace("sensor_minute", d.name))
    d.run("init", "--quiet")
    try:
        yield d
    finally:
        admin = AdminClient(librdkafka_config(settings.kafka))
        topics = [t for t in admin.list_topics(timeout=30).topics if d.name in t]
        for future in admin.delete_topics(topics).values():
            future.result(30)
        drop_keyspace(settings.cassandra, d.name)


def end_offsets(settings: Settings, topic: str) -> dict[int, int]:
    """Return the end offset of every partition."""
    consumer = Consumer({"bootstrap.servers": settings.kafka.brokers, "group.id": "reader"})
    try:
        count = partition_counts(settings.kafka, {topic})[topic]
        return {p: consumer.get_watermark_offsets(TopicPartition(topic, p), timeout=60)[1] for p in range(count)}
    finally:
        consumer.close()


@dataclass
class WebhookServer:
    """A webhook server. It responds with the next of ``statuses``, or with 200 if there are none left."""

    posts: list[tuple[str, dict[str, Any], int]] = field(default_factory=list)
    statuses: list[int] = field(default_factory=list)
    delay_seconds: float = 0.0
    url: str = ""

    @property
    def accepted(self) -> list[tuple[str, dict[str, Any]]]:
        return [(key, body) for key, body, status in list(self.posts) if status == 200]


@contextmanager
def webhook_server() -> Iterator[WebhookServer]:
    e = WebhookServer()

    class WebhookHandler(Handler):
        def do_POST(self) -> None:
            payload = self.rfile.read(int(self.headers["content-length"]))
            if len(payload) < int(self.headers["content-length"]):  # the client was killed
                return
            body = json.loads(payload)
            if e.delay_seconds:
                threading.Event().wait(e.delay_seconds)
            status = e.statuses.pop(0) if e.statuses else 200
            e.posts.append((self.headers["idempotency-key"], body, status))
            self.send_response(status)
            self.send_header("content-length", "0")
            self.end_headers()

    with http_server(WebhookHandler) as e.url:
        yield e


def expected(d: Deployment) -> set[tuple[str, str, int, str]]:
    """Return (rule, key, minute, state) of the alerts that the readings cause."""
    # The second hot minute raises the alert. The second cool minute resolves it, if its window is final.
    hot = [("hot", i, 6, "resolved" if 5 + i + 1 < MINUTES - 2 else "firing") for i in range(2, DEVICES)]
    jumps = [("jump", i, 5, "resolved") for i in range(1, DEVICES)]
    return {(f"{d.name}-{rule}", f"device-{i:02},temperature", m, state) for rule, i, m, state in (*hot, *jumps)}


def by_minute(d: Deployment, alerts: list[dict[str, Any]], *rules: str) -> set[tuple[str, str, int, str]]:
    return {
        (a["rule"], a["key"], (epoch_ms(a["window_start"]) - BASE) // MINUTE, a["state"])
        for a in alerts
        if a["rule"] in {f"{d.name}-{r}" for r in rules}
    }


def epoch_ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.extended
def test_alerts_reach_table_and_webhook_despite_failures(cluster_settings: Settings, tmp_path: Path) -> None:
    with deployed(cluster_settings, tmp_path) as d:
        table = alerts_after_killed_worker(d)
        assert by_minute(d, table, "hot", "jump") == expected(d)
        (silent,) = [a for a in table if a["rule"] == f"{d.name}-silent"]
        # The last event is in minute 7. The tick of minute 13 raises the alert, the event in minute 15 resolves it.
        assert (silent["key"], silent["state"], silent["resolved_value"]) == (
            "device-01,temperature",
            "resolved",
            480.0,
        )
        checked = [
            json.loads(x) for x in d.run("alerts", "check", "--from", "2023-11-01", "--format", "json").splitlines()
        ]
        assert [(c["alerts"], c["differences"]) for c in checked[:2]] == [(DEVICES - 2, []), (DEVICES - 1, [])]
        assert checked[2]["left_out"]
        check_webhook_deliveries(d, table)
        check_alerts_after_late_readings(d)
        check_alerts_after_a_manual_change(d)


def check_alerts_after_late_readings(d: Deployment) -> None:
    """Late readings correct their rows, and these the alerts."""
    # With these late readings, device 2 is hot for only one minute, and device 3 jumps one minute earlier.
    publish(d, [("device-02", BASE + 5 * MINUTE + 7, -300.0), ("device-03", BASE + 4 * MINUTE + 7, 60.0)])
    d.run("run", "--until-caught-up")
    out = d.run("alerts", "check", "--from", "2023-11-01", "--format", "json")
    assert [line for rule in out.splitlines() for line in json.loads(rule)["differences"]] == []
    current = by_minute(d, d.alerts(), "hot", "jump")
    assert (f"{d.name}-hot", "device-02,temperature", 6, "withdrawn") in current
    assert (f"{d.name}-jump", "device-03,temperature", 4, "resolved") in current


def check_alerts_after_a_manual_change(d: Deployment) -> None:
    """`alerts check --correct` lets the workers withdraw an alert whose row was deleted by hand."""
    alert, check = (f"{d.name}-hot", "device-04,temperature", 6), ("alerts", "check", "--from", "2023-11-01")
    with connected(d.settings.cassandra, "write", keyspace=d.name) as session:
        session.execute(
            f"DELETE FROM {d.name} WHERE sensor_id = 'device-04' AND metric = 'temperature' AND day = '2023-11-14' "
            f"AND window_start >= {BASE + 5 * MINUTE} AND window_start < {BASE + 9 * MINUTE}"
        )
    assert "device-04" in d.run(*check, code=1)
    d.run(*check, "--correct")
    d.run("run", "--until-caught-up")
    d.run(*check)
    assert (*alert, "withdrawn") in by_minute(d, d.alerts(), "hot")


def alerts_after_killed_worker(d: Deployment) -> list[dict[str, Any]]:
    """Kill a worker after it has published alerts, let another one finish, and return the alerts table."""
    events = readings()
    publish(d, events[: len(events) // 2])
    before = sum(end_offsets(d.settings, ALERTS_TOPIC).values())
    with d.commands.started("worker"):
        until(lambda: sum(end_offsets(d.settings, ALERTS_TOPIC).values()) > before, 300)
    publish(d, events[len(events) // 2 :])
    d.run("run", "--until-caught-up")
    return d.alerts()


def check_webhook_deliveries(d: Deployment, table: list[dict[str, Any]]) -> None:
    """Check that a slow and failing webhook receives every alert, although the notifier is killed once."""
    changes = {(a["rule"], a["key"], a["window_start"]): a["state"] for a in table}
    with webhook_server() as e:
        webhook = {"FLUVIAL_ALERTS__WEBHOOK_URL": f"{e.url}/", "FLUVIAL_ALERTS__WEBHOOK_SECRET": "x"}

        def delivered() -> list[dict[str, Any]]:
            return [b for _, b in e.accepted if b["rule"].startswith(d.name)]

        e.statuses, e.delay_seconds = [500, 503, 429, 500], 0.05
        with d.commands.started("alerts", "notify", **webhook):
            until(lambda: bool(delivered()), 300)
        e.delay_seconds = 0.0
        with d.commands.started("alerts", "notify", **webhook) as notifier:
            until(lambda: {(b["rule"], b["key"], b["window_start"]): b["state"] for b in delivered()} == changes, 300)
            notifier.send_signal(signal.SIGTERM)
            assert notifier.wait(120) == 0
        posted = {(b["rule"], b["key"], b["window_start"], b["state"]) for b in delivered()}
        assert {(*at, "firing") for at in changes if not at[0].endswith("jump")} <= posted
        assert {key for key, b in e.accepted if b in delivered()} == {
            key for key, b, _ in e.posts if b["rule"].startswith(d.name)
        }
