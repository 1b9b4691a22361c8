"""After `fluvial erase`, no route and no command returns the person's data. The web page only shows what the routes return."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import httpx
import pymysql
import pytest
import typer
from confluent_kafka import Producer

from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.connection import librdkafka_config
from fluvial.cli import build_app
from fluvial.serving.api.app import document
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.metrics_port import free_port, get
from support.settings import configured
from support.waiting import until

pytestmark = pytest.mark.integration

# All data of a sensor contain its name: its id, the unit of its readings, its owner and its dead letter.
ERASED = "lovelace"
KEPT = "babbage"
START = int(time.time() * 1000) // DAY_MS * DAY_MS - 3 * DAY_MS
RANGE = {"from": iso_from_ms(START), "to": iso_from_ms(START + 2 * DAY_MS)}
RANGE_OPTIONS = ("--from", RANGE["from"], "--to", RANGE["to"])
TABLES = ("hours", "newest")
SQL_TABLES = (*TABLES, "archived_hours", "events_readings", "readings", "owners", "series", "alerts")
DECLARATION = """
from fluvial import *

READINGS = Topic("readings", event="fluvial.iot.SensorReading", key="sensor_id")
OWNERS = Lookup("owners", key="sensor_id", fields={"owner": "string"})
HOURS = Pipeline(
    READINGS, join=OWNERS, key="sensor_id", window=Tumbling(3_600_000), table="hours",
    aggregates={"peak": Max("value"), "owner": Last("owner"), "unit": Last("unit")},
)
NEWEST = Pipeline(READINGS, key="sensor_id", window=Latest(), aggregates={"unit": Last("unit")}, table="newest")
DECLARATION = Declaration((HOURS, NEWEST), alerts=AlertRule("high", "hours", Threshold(above=0), column="peak"))
"""
ROUTES_WITHOUT_ROWS = ("/v1/tables", "/v1/status", "/v1/declaration")
# Services, and commands that write, manage servers, or read another system's topic. `plot` draws what `query` prints, and
# `storage` prints no rows, and test_erased_tables.py searches its files. tests/simulation/test_compare.py asks `compare`.
NOT_ASKED = {
    "alerts notify", "api", "apply", "archive", "compare", "compile", "copier", "demo", "down", "erase", "feed", "gateway",
    "import", "infer", "init", "keys add", "keys list", "keys revoke", "plot", "push", "run", "simulate", "sink", "up", "worker",
    "storage backup", "storage path", "storage restore", "storage snapshots", "storage verify",
}  # fmt: skip


@dataclass
class Site:
    commands: Commands
    http: httpx.Client
    mysql_port: int
    topic: str

    def process_hours(self, hours: range, *sensors: str) -> None:
        events = [
            {"sensor_id": sensor, "metric": "m", "event_time": START + hour * HOUR_MS, "value": 1, "unit": f"{sensor}s"}
            for hour in hours
            for sensor in sensors
        ]
        (self.commands.folder / "events.ndjson").write_text("".join(f"{json.dumps(event)}\n" for event in events))
        self.commands.run("import", self.topic, "events.ndjson")
        self.commands.run("run", "--until-caught-up")

    @contextmanager
    def open_stream(self, table: str, headers: dict[str, str] | None = None) -> Iterator[Iterator[str]]:
        with self.http.stream("GET", "/v1/live", params={"table": table}, headers=headers) as response:
            yield response.raise_for_status().iter_lines()

    def ask_routes(self) -> dict[tuple[str, ...], str]:
        """Return the answers by route and subject."""
        answers = {(path,): self._get(path) for path in ROUTES_WITHOUT_ROWS}
        answers["/v1/alerts",] = self._get("/v1/alerts", **RANGE)
        for table in TABLES:
            answers["/v1/series", table] = self._get("/v1/series", table=table)
            page = json.loads(self._get("/v1/query", table=table, key=[ERASED, KEPT], **RANGE))
            answers["/v1/query", table] = str(page["rows"])
            with self.open_stream(table, {"Last-Event-ID": "0:0"}) as lines:
                answers["/v1/live", table] = read_until(lines, "event: ping")
        with pymysql.connect(host="127.0.0.1", port=self.mysql_port, user="analyst") as mysql, mysql.cursor() as cursor:
            for table in SQL_TABLES:
                statement = f"SELECT * FROM {table}"
                answers["/v1/sql", table] = self.http.post("/v1/sql", json={"sql": statement}).raise_for_status().text
                cursor.execute(statement)
                answers["mysql", table] = str(cursor.fetchall())
        return answers

    def ask_commands(self, questions: list[tuple[str, ...]]) -> dict[tuple[str, ...], str]:
        """Return what commands print. Those that are asked for the erased key may fail, and repeat it on stderr."""
        answers = {}
        for name, *arguments in questions:
            printed = self.commands.run(*name.split(), *arguments, code=None)
            assert "Usage:" not in printed.err, printed.err
            answers[name, *arguments] = printed.out if ERASED in arguments else printed.out + printed.err
        return answers

    def _get(self, path: str, **parameters) -> str:
        return self.http.get(path, params=parameters).raise_for_status().text


def read_until(lines: Iterator[str], text: str) -> str:
    read = [next(lines)]
    while text not in read[-1]:
        read.append(next(lines))
    return "\n".join(read)


def list_commands(group=None, prefix=""):
    for name, command in (group or typer.main.get_command(build_app())).commands.items():
        yield from list_commands(command, f"{name} ") if hasattr(command, "commands") else [prefix + name]


def find_mentions(answers: dict[tuple[str, ...], str], sensor: str) -> set[tuple[str, ...]]:
    return {question for question, answer in answers.items() if sensor in answer}


@pytest.fixture
def site(cluster_settings, tmp_path) -> Iterator[Site]:
    (tmp_path / "declaration.py").write_text(DECLARATION)
    http_port = free_port()
    mysql_port = free_port()
    with separate_deployment(cluster_settings, "everywhere") as separate:
        settings = configured(
            separate,
            kafka={"partitions": 1},
            worker={"shipped": False, "declarations": "declaration.py", "archive": str(tmp_path / "raw")},
            cassandra={"results_archive": str(tmp_path / "results")},
            sql={"events_archive": str(tmp_path / "decoded")},
            api={"url": f"http://127.0.0.1:{http_port}", "mysql_url": f"mysql://127.0.0.1:{mysql_port}"},
        )
        commands = Commands(environment(settings), tmp_path)
        commands.run("init")
        with commands.started("api", "--auth", "none"), httpx.Client(base_url=settings.api.url, timeout=120) as http:
            site = Site(commands, http, mysql_port, settings.kafka.topic("readings"))
            producer = Producer(librdkafka_config(settings.kafka))
            for sensor in (ERASED, KEPT):
                producer.produce(site.topic, f"garbage of {sensor}", sensor)
                commands.run("sql", f"INSERT INTO owners (sensor_id, owner) VALUES ('{sensor}', '{sensor} owner')")
            assert producer.flush(60) == 0
            site.process_hours(range(4), ERASED, KEPT)
            commands.run("archive", site.topic, "--to", "raw")
            commands.run("archive", site.topic, "--decoded", "--to", "decoded")
            commands.run("archive", "--results", "hours")
            until(lambda: get(http_port, "/readyz")[0] == 200, 120, "the API is ready")
            yield site


@pytest.mark.trial
def test_no_route_and_no_command_returns_erased_data(site: Site) -> None:
    readers = [
        *(("query", table, ERASED, *RANGE_OPTIONS, "--format", "json") for table in TABLES),
        *(("series", table) for table in TABLES),
        ("sql", " UNION ALL ".join(f"SELECT t::VARCHAR FROM {table} t" for table in SQL_TABLES), "--format", "json"),
        ("alerts list", *RANGE_OPTIONS),
        ("dead-letters list", "--format", "json"),
        ("dead-letters show", site.topic, "0@0"),
    ]
    reports = [
        *((name,) for name in ("config", "doctor", "explain", "ledger", "plan", "status", "tables")),
        ("audit", "--recompute"),
        ("dead-letters redrive", site.topic, "--all", "--dry-run"),
        ("dead-letters discard", site.topic, "--all", "--reason", "test", "--dry-run"),
    ]
    assert {name for name, *_ in readers + reports} | NOT_ASKED == set(list_commands())
    before = site.ask_routes() | site.ask_commands(readers)
    assert {path for path, *_ in before} >= document()["paths"].keys()
    assert before.keys() - find_mentions(before, ERASED) == {(path,) for path in ROUTES_WITHOUT_ROWS}

    with site.open_stream("hours") as lines:
        read_until(lines, "event: ping")
        printed = site.commands.run("erase", "--sensor", ERASED, "--yes").out
        site.process_hours(range(30, 34), KEPT)
        streamed = read_until(lines, iso_from_ms(START + 34 * HOUR_MS))

    after = site.ask_routes() | site.ask_commands(readers + reports)
    assert find_mentions(after, ERASED) == set()
    # A client that was listening is told to remove the four rows.
    mentions = [event for event in streamed.split("\n\n") if ERASED in event]
    assert ["event: delete" in event for event in mentions[-4:]] == [True] * 4
    assert find_mentions(after, KEPT) >= find_mentions(before, KEPT)
    assert [question for question in reports if not after[question]] == []
    assert f"{site.topic} in {site.commands.folder / 'raw'}" in printed
