"""`fluvial api` with real Cassandra and Kafka: stored rows, cursors, streams and live rows."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
import pyarrow.ipc
import pytest

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.web.keys import KeyFile
from fluvial.services.api import build_api
from fluvial.serving.api.app import api_app
from fluvial.serving.api.live import LiveHub
from fluvial.serving.api.live_topics import ResultTopics
from fluvial.serving.api.reader import CassandraReader
from fluvial.settings import ApiSettings, CassandraSettings, KafkaSettings, RegistrySettings
from support.api import api_client
from support.markdown import Command, steps
from support.ports import PORTS
from support.programs import FLUVIAL
from support.running_sink import CATALOG, SCHEMA_ID, encoded, minute_columns, publish
from support.sensor_views import stored_sensor_views
from support.transport import fresh_topic

pytestmark = pytest.mark.integration

END = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
STARTS = [END - timedelta(minutes=2 * (i + 1)) for i in range(3 * 720)]
SENSORS = ("s,1", "s2")
PAGE = Path(__file__).parents[2] / "docs" / "reference" / "results.md"


@pytest.fixture(scope="module")
def tables(cassandra: CassandraSettings) -> Iterator[CassandraSettings]:
    rows = [(sensor, start, float(i)) for sensor in SENSORS for i, start in enumerate(STARTS)]
    with stored_sensor_views(cassandra, {"sensor_minute": rows}) as settings:
        yield settings


@pytest.fixture(scope="module")
def reader(tables: CassandraSettings) -> Iterator[CassandraReader]:
    with connected(tables, "read") as session:
        yield CassandraReader(session, tables.keyspace)


@pytest.fixture
def app(reader: CassandraReader) -> Iterator[Any]:
    with ThreadPoolExecutor(4) as pool:
        yield api_app(
            build_api(
                ApiSettings(auth="none"),
                reader,
                pool,
                live=None,
                status=None,
                rules=lambda: reader.alert_rules(CATALOG),
            )
        )


def query_parameters(**more: Any) -> dict[str, Any]:
    span = {"from": rfc3339(STARTS[-1]), "to": rfc3339(END)}
    return {"table": "sensor_minute", "key": ["s%2C1,temperature", "s2,temperature"]} | span | more


def rfc3339(moment: datetime) -> str:
    return moment.isoformat().replace("+00:00", "Z")


async def test_all_formats_contain_the_stored_rows(app: Any) -> None:
    expected = [(s, float(i)) for s in SENSORS for i in reversed(range(len(STARTS)))]
    async with api_client(app) as http:
        lines = (
            await http.get("/v1/query", params=query_parameters(columns="mean", format="ndjson"))
        ).text.splitlines()
        assert [(r["sensor_id"], r["mean"]) for r in map(json.loads, lines)] == expected
        arrow = (await http.get("/v1/query", params=query_parameters(columns="mean", format="arrow"))).content
        table = pyarrow.ipc.open_stream(arrow).read_all()
        assert list(zip(*(table.column(c).to_pylist() for c in ("sensor_id", "mean")), strict=True)) == expected
        columns = (await http.get("/v1/query", params=query_parameters(columns="mean", format="columns"))).json()
        assert [(s["key"][0], m) for s in columns["series"] for m in s["columns"]["mean"]] == expected
        text = (await http.get("/v1/query", params=query_parameters(format="csv"))).text.splitlines()
        assert len(text) == 1 + len(expected)
        whole = await http.get("/v1/query", params=query_parameters(to=rfc3339(STARTS[0] + timedelta(minutes=1))))
        assert [(r["sensor_id"], r["mean"]) for r in whole.json()["rows"]] == expected
        assert whole.headers["cache-control"] == "private, no-cache"


@pytest.mark.parametrize(("order", "limit"), [("oldest", 1_000), ("newest", 1_000), ("newest", 2_160)])
async def test_pages_span_time_buckets_and_keys(app: Any, order: str, limit: int) -> None:
    parameters = query_parameters(columns="mean", order=order, limit=limit, consistency="ONE")
    rows: list[Any] = []
    page_count, cursor = 0, None
    async with api_client(app) as http:
        while cursor or not page_count:
            page = (await http.get("/v1/query", params={**parameters, **({"cursor": cursor} if cursor else {})})).json()
            rows += page["rows"]
            cursor, page_count = page["next"], page_count + 1
    means = [float(i) for i in range(len(STARTS))]
    expected = means if order == "newest" else means[::-1]
    assert [(r["sensor_id"], r["mean"]) for r in rows] == [(s, m) for s in SENSORS for m in expected]
    assert page_count == -(-len(rows) // limit)


async def test_unreachable_consistency_level_is_503(app: Any) -> None:
    async with api_client(app) as http:
        response = await http.get("/v1/query", params=query_parameters(consistency="THREE"))
        assert (response.status_code, response.json()["type"]) == (503, "urn:fluvial:problem:unavailable")
        assert "at consistency THREE" in response.json()["detail"]
        assert (await http.get("/v1/query", params=query_parameters(consistency="ALL"))).status_code == 200


async def test_tables_alerts_series_and_resolution(app: Any) -> None:
    async with api_client(app) as http:
        names = [t["name"] for t in (await http.get("/v1/tables")).json()["tables"]]
        assert {"sensor_minute", "sensor_hour", "alerts"} <= set(names)
        auto = await http.get("/v1/query", params=query_parameters() | {"table": "sensor:auto", "max_points": 5_000})
        assert auto.json()["table"] == "sensor_minute"
        series = await http.get("/v1/series", params={"table": "sensor_minute"})
        assert [entry["key"][0] for entry in series.json()["series"]] == list(SENSORS)
        bounds = {"from": rfc3339(STARTS[-1]), "to": rfc3339(END)}
        assert (await http.get("/v1/alerts", params={**bounds, "rule": "hot"})).json()["alerts"] == []
        assert (await http.get("/v1/alerts", params=bounds)).json()["alerts"] == []
        assert (await http.get("/readyz")).json() == {"status": "ready"}


def test_rules_are_found_despite_many_alerts_of_another_rule(
    tables: CassandraSettings, reader: CassandraReader
) -> None:
    with connected(tables, "write", keyspace=tables.keyspace) as session:
        insert_alert = "INSERT INTO alerts (rule, day, window_start, key, state) VALUES (%s, %s, %s, 's1', 'resolved')"
        days = [END - timedelta(days=i) for i in range(1_500)]
        futures = [session.execute_async(insert_alert, ("busy", day.date(), day)) for day in days]
        futures += [session.execute_async(insert_alert, (f"old-{i}", END.date(), END)) for i in range(20)]
        for future in futures:
            future.result()
        for rule in ("busy", *(f"old-{i}" for i in range(20))):
            insert_series = (
                "INSERT INTO series (table_name, shard, series, first_seen, last_seen) VALUES ('alerts', 0, %s, %s, %s)"
            )
            session.execute(insert_series, (rule, END, END))
    assert {"busy", *(f"old-{i}" for i in range(20))} <= set(reader.alert_rules(CATALOG))


async def test_live_rows_of_a_result_topic(kafka: KafkaSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    with fresh_topic(kafka, 2) as topic:
        monkeypatch.setitem(CATALOG._schemas, topic, CATALOG.schema_of("fluvial.sensor_minute"))
        source = ResultTopics(kafka, CATALOG, StaticSchemas({SCHEMA_ID: CATALOG.schema_of(topic)}))
        source._views = {view.name: replace(view, result_topic=topic) for view in CATALOG.views}
        hub = LiveHub(
            source,
            max_subscribers=5,
            queue_rows=100,
            heartbeat_seconds=60,
        )
        start = int(END.timestamp() * 1000)
        values = encoded("fluvial.sensor_minute", minute_columns([("a,b", start, 1.5, 0, 1), ("c", start, 2.5, 0, 2)]))
        async with hub.subscribe("sensor_minute", ["a%2Cb,temperature"], None) as events:
            assert (await anext(events)).kind == "ping"
            await asyncio.to_thread(publish, kafka, topic, [values[0], None, values[1], values[0]], 1)
            async with asyncio.timeout(120):
                first, second = await anext(events), await anext(events)
        row = json.loads(first.data)
        assert (row["sensor_id"], row["mean"], row["final"]) == ("a,b", 1.5, True)
        assert row["window_start"] == rfc3339(END)
        assert (first.id, second.id) == ("0:0,1:1", "0:0,1:4")
        async with hub.subscribe("sensor_minute", (), {0: 0, 1: 1}) as events:
            async with asyncio.timeout(120):
                means = [json.loads((await anext(events)).data)["mean"] for _ in range(2)]
        assert means == [2.5, 1.5]
        async with hub.subscribe("sensor_minute", (), None) as events:
            await asyncio.to_thread(publish, kafka, topic, [values[0]] * 1_000, 0)  # ten times its queue
            async with asyncio.timeout(120):
                ids = [event.id for _ in range(1_001) if (event := await anext(events)).kind == "row"]
        assert ids == [f"0:{offset},1:4" for offset in range(1, 1_001)]


class ApiProcess:
    """A running `fluvial api`."""

    def __init__(self, environment: dict[str, str], folder: Path, **more: str) -> None:
        self.url = f"http://127.0.0.1:{PORTS.pick()}"
        self.process = subprocess.Popen(
            [FLUVIAL, "api"], env=environment | {"FLUVIAL_API__URL": self.url} | more, cwd=folder,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip

    def __enter__(self) -> "ApiProcess":
        assert self.process.stdout is not None
        assert any(line == f"Serving {self.url}\n" for line in iter(self.process.stdout.readline, ""))
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait(30)
        assert self.process.stdout is not None
        self.process.stdout.close()


@pytest.fixture
def environment(tables: CassandraSettings, kafka: KafkaSettings, registry: RegistrySettings) -> dict[str, str]:
    return {k: v for k, v in os.environ.items() if not k.startswith("FLUVIAL_")} | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "FLUVIAL_KAFKA__BROKERS": kafka.brokers, "FLUVIAL_REGISTRY__URL": registry.url,
        "FLUVIAL_CASSANDRA__CONTACT_POINTS": tables.contact_points, "FLUVIAL_CASSANDRA__PORT": str(tables.port),
        "FLUVIAL_CASSANDRA__KEYSPACE": tables.keyspace, "FLUVIAL_WORKER__SHIPPED": "iot",
    }  # fmt: skip


@pytest.mark.extended
def test_api_with_keys_shuts_down_on_sigterm(environment: dict[str, str], tmp_path: Path) -> None:
    path = tmp_path / "keys.json"
    key = KeyFile(path).add("analysts", (), tables=("sensor_minute",))
    with ApiProcess(environment, tmp_path, FLUVIAL_API__KEYS_FILE=str(path)) as api:
        url = f"{api.url}/v1/query"
        assert httpx.get(url, params=query_parameters(), timeout=30).status_code == 401
        headers = {"Authorization": f"Bearer {key}"}
        response = httpx.get(url, params=query_parameters(limit=5), headers=headers, timeout=30)
        assert len(response.json()["rows"]) == 5
        head = httpx.head(url, params=query_parameters(limit=5), headers=headers, timeout=30)
        assert (head.status_code, head.headers["content-type"]) == (200, response.headers["content-type"])
        assert head.content == b""
        with httpx.stream("GET", url, params=query_parameters(format="csv"), headers=headers, timeout=30) as stream:
            api.process.send_signal(signal.SIGTERM)
            assert sum(1 for _ in stream.iter_lines()) == 1 + 2 * len(STARTS)
        assert api.process.wait(120) == 0
        assert api.process.stdout is not None
        assert key.split("_", 2)[2] not in api.process.stdout.read()


@pytest.mark.skipif(shutil.which("curl") is None, reason="the commands use curl")
def test_commands_in_the_docs(environment: dict[str, str], tmp_path: Path) -> None:
    key = KeyFile(tmp_path / "fluvial-keys.json").add("analysts", (), tables=("all-views",))
    with ApiProcess(environment, tmp_path, FLUVIAL_API__AUTH="none") as api:
        commands = [step for step in steps(PAGE) if isinstance(step, Command) and step.line.startswith("curl")]
        assert commands
        for command in commands:
            command.run(tmp_path, environment | {"API": api.url, "KEY": key})
        KeyFile(tmp_path / "fluvial-keys.json").revoke("analysts")
        revoked = httpx.get(f"{api.url}/v1/tables", headers={"Authorization": f"Bearer {key}"}, timeout=60)
        assert revoked.status_code == 401
        text = httpx.get(f"{api.url}/metrics", timeout=60).text
        for sample in (
            'fluvial_ready{service="api"} 1.0',
            'fluvial_server_up{server="cassandra"} 1.0',
            "fluvial_loop_delay",
        ):
            assert sample in text
        samples = [line.rpartition(" ")[0] for line in text.splitlines() if not line.startswith("#")]
        assert len(samples) == len(set(samples)), "Prometheus rejects duplicate samples"
        assert httpx.get(f"{api.url}/v1/status", timeout=60).json()["servers"][0]["ok"]
