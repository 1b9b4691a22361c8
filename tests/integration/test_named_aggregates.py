"""Named aggregates on real servers: null and text columns reach the table, and every command can use them."""

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow.dataset
import pytest

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.services.api import build_api
from fluvial.serving.api.app import api_app
from fluvial.serving.api.reader import CassandraReader
from fluvial.settings import ApiSettings, Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.api import api_client
from support.commands import Commands, environment
from support.deployment import READING
from support.servers import drop_keyspace, unique_keyspace
from support.settings import configured

pytestmark = pytest.mark.integration

MINUTE = 60_000
NOON = 1_709_294_400_000
RANGE = ("--from", "2024-03-01T12:00", "--to", "2024-03-01T13:00")
DECLARATION = """
from fluvial import *

class Spread(Aggregate):
    state = {"low": float, "high": float}

    def add(self, state, time, value):
        state.low = value if state.count == 1 else min(state.low, value)
        state.high = value if state.count == 1 else max(state.high, value)

    def result(self, state):
        return state.high - state.low

def is_warm(events):
    return events["metric"] == "temperature"

MINUTES = Pipeline(
    source=Topic("meters", event="fluvial.iot.SensorReading", key="sensor_id"),
    key="sensor_id",
    window=Tumbling(60_000),
    lateness_ms=0,
    aggregates={
        "used": Increase("value", where=lambda events: events["metric"] == "energy"),
        "mean": Mean("value", where=is_warm),
        "p95": Quantile("value", 0.95, where=is_warm),
        "max": Max("sequence"),
        "spread": Spread("value", where=is_warm),
        "unit": Last("unit"),
        "warmest_at": MaxBy("event_time", by="value", where=is_warm),
        "metrics": Top("metric", 1),
    },
    table="meter_minute",
)
HOURS = Pipeline(
    source=MINUTES, key="sensor_id", window=Tumbling(3_600_000), aggregates={"mean": Mean("mean")}, table="meter_hour"
)
DECLARATION = Declaration((MINUTES, HOURS), alerts=AlertRule("cold", "meter_minute", Threshold(below=15), column="mean"))
"""
# Sensor, metric, seconds after noon, value, unit. The last one is late.
READINGS = [
    *((sensor, "energy", 10 + 60 * minute, 100.0 + 5 * minute, None) for minute in range(3) for sensor in "ab"),
    ("a", "temperature", 140, 20.0, "°C"),
    ("a", "temperature", 150, 23.0, None),
    ("a", "temperature", 190, 11.0, "°C"),
    ("a", "energy", 50, 104.0, None),
]


@dataclass(frozen=True)
class Deployment:
    settings: Settings
    commands: Commands

    def rows(self, table: str, sensor: str, *columns: str) -> list[tuple[Any, ...]]:
        out = self.commands.run("query", table, sensor, *RANGE, "--order", "oldest", "--format", "json").out
        return [tuple(row[name] for name in columns) for row in map(json.loads, out.splitlines())]


@pytest.fixture(scope="module")
def deployment(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    name, folder = unique_keyspace("named")[:30], tmp_path_factory.mktemp("named")
    (folder / "declared.py").write_text(DECLARATION)
    settings = configured(
        cluster_settings,
        kafka={"topic_prefix": f"{name}.", "partitions": 2},
        cassandra={"keyspace": name},
        worker={
            "group": f"{name}.worker",
            "declarations": str(folder / "declared.py"),
            "shipped": False,
        },
        sink={"group": f"{name}.sink"},
    )
    commands, topic = Commands(environment(settings), folder), f"{name}.meters"
    commands.run("init")
    with Registry(settings.registry) as registry:
        writer = DatumWriter(READING, registry.schema_id(f"{topic}-value", READING))
    records = []
    for sequence, (sensor, metric, second, value, unit) in enumerate(READINGS):
        event = {"sensor_id": sensor, "metric": metric, "site": "", "value": value, "unit": unit, "sequence": sequence}
        records.append(ProducerRecord(sensor.encode(), writer.write(event | {"event_time": NOON + 1000 * second})))
    tick = ((TICK_HEADER, b"%d" % (NOON + 120 * MINUTE)),)
    records += [ProducerRecord(sensor, None, tick) for sensor in (b"a", b"b")]
    records += [ProducerRecord(None, None, tick, partition=partition) for partition in range(2)]

    async def publish() -> None:
        async with Publisher(settings.kafka) as publisher:
            await (await publisher.publish_records(topic, records))

    asyncio.run(publish())
    commands.run("run", "--until-caught-up")
    yield Deployment(settings, commands)
    drop_keyspace(settings.cassandra, name)


def test_tables_have_nulls_texts_and_merged_means(deployment: Deployment) -> None:
    assert deployment.rows("meter_minute", "a", "used", "mean", "spread", "unit", "metrics") == [
        (4.0, None, None, None, ["energy"]),
        (1.0, None, None, None, ["energy"]),
        (5.0, 21.5, 3.0, "°C", ["temperature"]),
        (None, 11.0, 0.0, "°C", ["temperature"]),
    ]
    # The column max is of another field, so it does not limit the quantile.
    [*_, (p95, warmest_at)] = deployment.rows("meter_minute", "a", "p95", "warmest_at")
    assert (p95, warmest_at[:19]) == (pytest.approx(11, rel=0.01), "2024-03-01T12:03:10")
    assert deployment.rows("meter_hour", "a", "mean") + deployment.rows("meter_hour", "b", "mean") == [(18.0,), (None,)]
    for options in ((), ("--format", "csv"), ("--plot",), ("--plot", "--columns", "used")):
        assert deployment.commands.run("query", "meter_minute", "a", *RANGE, *options).out
    deployment.commands.run("audit", "--recompute")


async def test_api_returns_nulls_and_texts(deployment: Deployment) -> None:
    cassandra, catalog = deployment.settings.cassandra, load_catalog(deployment.settings)
    with connected(cassandra, "read") as session, ThreadPoolExecutor(2) as pool:
        reader = CassandraReader(session, cassandra.keyspace)
        api = build_api(
            ApiSettings(auth="none"), reader, pool, live=None, pipeline=None, rules=lambda: reader.alert_rules(catalog)
        )
        span = {"from": "2024-03-01T12:00:00Z", "to": "2024-03-01T13:00:00Z"}
        async with api_client(api_app(api)) as http:
            response = await http.get("/v1/query", params={"table": "meter_minute", "key": "a", **span})
    rows = response.json()["rows"]
    assert [(row["mean"], row["unit"]) for row in rows] == [(None, None), (None, None), (21.5, "°C"), (11.0, "°C")]


def test_alert_rule_ignores_rows_without_a_value(deployment: Deployment) -> None:
    out = deployment.commands.run("alerts", "list", *RANGE, "--format", "json").out
    assert [(alert["key"], alert["value"]) for alert in map(json.loads, out.splitlines())] == [("a", 11.0)]
    deployment.commands.run("alerts", "check", *RANGE)


def test_archive_of_results_has_nulls_and_texts(deployment: Deployment, tmp_path: Path) -> None:
    deployment.commands.run("archive", "--results", "meter_minute", "--to", str(tmp_path))
    rows = pyarrow.dataset.dataset(list(map(str, tmp_path.rglob("*.parquet")))).to_table().to_pylist()
    # The archive has all versions of a repaired row.
    rows.sort(key=lambda row: (row["window_start"], row["source_offset"]))
    own = {row["window_start"]: row for row in rows if row["sensor_id"] == "a"}.values()
    assert [(row["mean"], row["unit"]) for row in own] == [(None, None), (None, None), (21.5, "°C"), (11.0, "°C")]


@pytest.mark.extended
def test_replay_continues_from_a_late_reading_before_its_range(deployment: Deployment) -> None:
    cassandra = deployment.settings.cassandra
    with connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
        row = f"sensor_id = 'a' AND day = '2024-03-01' AND window_start = {NOON + MINUTE}"
        session.execute(f"UPDATE meter_minute USING TIMESTAMP 1000 SET used = 5 WHERE {row}")  # as before its repair
    second_minute = ("--from", "2024-03-01T12:01", "--to", "2024-03-01T12:04")
    deployment.commands.run("replay", "meter_minute", *second_minute, "--into", "fixed")
    assert "1  rows differ" in deployment.commands.run("compare", "meter_minute", "fixed", "--drop", code=1).out

    deployment.commands.run("replay", "meter_minute", *RANGE, code=3)  # no sink is running
    deployment.commands.run("run", "--until-caught-up")

    assert deployment.rows("meter_minute", "a", "used") == [(4.0,), (1.0,), (5.0,), (None,)]
    deployment.commands.run("audit", "--recompute")


def test_erasure_removes_the_rows_of_a_key(deployment: Deployment) -> None:
    deployment.commands.run("erase", "--sensor", "b", "--yes")
    assert deployment.rows("meter_minute", "b", "used") == []
    assert len(deployment.rows("meter_minute", "a", "used")) == 4
