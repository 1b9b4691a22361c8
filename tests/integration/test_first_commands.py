"""Three commands lead from a user's file or topic to rows, without settings for the declarations."""

import json
import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from fluvial.base.cassandra import connected
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.live_pages import follow_live_steps
from support.markdown import DOCS, Section, tutorial_views
from support.ports import PORTS
from support.programs import FLUVIAL
from support.settings import configured
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

READINGS = "Meter ID,time,power\nm1,2026-03-01 10:00:00,2.5\nm1,2026-03-01 10:30:00,4.25\n"


@pytest.fixture
def settings(cluster_settings: Settings) -> Iterator[Settings]:
    with separate_deployment(configured(cluster_settings, kafka={"partitions": 2}), "first") as separate:
        yield separate


@pytest.fixture
def commands(settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Commands:
    """Return commands whose `up` uses the servers of the tests instead of starting further ones."""
    monkeypatch.setattr(LocalCluster, "start", lambda cluster, _: cluster.directory.mkdir(exist_ok=True))
    monkeypatch.setattr(LocalCluster, "settings", settings)
    served = configured(
        settings,
        gateway={"http_url": f"http://127.0.0.1:{PORTS.pick()}", "grpc_target": f"127.0.0.1:{PORTS.pick()}"},
        api={"url": f"http://127.0.0.1:{PORTS.pick()}"},
    )
    return Commands(environment(served, PATH=f"{FLUVIAL.parent}{os.pathsep}{os.environ['PATH']}"), tmp_path)


def read_value(commands: Commands, statement: str) -> str:
    return commands.run("sql", statement, "--format=csv").out.split()[-1]


def follow_readme(heading: str, commands: Commands, settings: Settings) -> list[list[Any]]:
    """Run the commands of a section, and return the rows of its CQL statements."""
    section = Section(DOCS.parent / "README.md", heading)
    for step in follow_live_steps(section, commands.folder, commands.environment):
        step.run(commands.folder, commands.environment)
    statements = re.findall(r"^SELECT [^;]*? FROM fluvial\.[^;]*;", section.read_text(), re.M)
    with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
        return [list(session.execute(cql.replace("fluvial.", ""))) for cql in statements]


def test_readme_runs_the_shipped_applications(commands: Commands, settings: Settings) -> None:
    minutes, hashtags = follow_readme("Run sensors and a social feed", commands, settings)
    assert [row.count for row in minutes] == [6, 6, 6]
    assert [row.count for row in hashtags] == [2]
    assert "Conflict" not in commands.run("dead-letters", "list").out


def test_view_of_the_readme_moves_and_has_its_rows(commands: Commands, settings: Settings) -> None:
    results = follow_readme("Write your own view", commands, settings)
    assert [[row.typical for row in rows] for rows in results] == [[20.5], [20.5]]


def test_join_of_the_tutorial_moves_and_a_new_table_takes_events(commands: Commands) -> None:
    tutorial_views().write(commands.folder)
    commands.run("up", "views.sql")
    own_key = commands.run("keys", "add", "own", "--publish", "doors", "--show-only-key").out.strip()
    key_file = (commands.folder / "fluvial-keys.json").read_text()
    section = Section(DOCS / "getting-started.md", "See it move")
    for step in follow_live_steps(section, commands.folder, commands.environment):
        step.run(commands.folder, commands.environment)
        if "remaining" in step.line:
            check_new_table(commands, own_key)
    assert (commands.folder / "fluvial-keys.json").read_text() == key_file
    assert "readings" not in commands.run("dead-letters", "list").out


def test_printed_commands_remove_a_simulated_history(commands: Commands) -> None:
    (commands.folder / "views.sql").write_text(
        """CREATE TABLE sensors ("order" VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, n INTEGER NOT NULL CHECK (n < 0))
        WITH (key = 'order', time = 't', identity = 'order, t', retention = '1 day');
        CREATE MATERIALIZED VIEW totals AS SELECT "order", count(*) AS n FROM sensors GROUP BY ALL;"""
    )
    commands.run("up", "views.sql")
    assert "retention" in commands.run("simulate", "sensors", "--duration", "90000", code=1).err

    def simulate_and_remove(expected_advice: str, *options: str) -> None:
        simulated = commands.run("simulate", "sensors", "--events", "50", "--duplicates", "0.2", "--disorder", "5")
        assert simulated.out.startswith("50 simulated events")
        commands.run("run", "--until-caught-up")
        assert 30 < int(read_value(commands, "SELECT sum(n) FROM totals")) < 50
        removal = shlex.split(re.search(rf"fluvial ({expected_advice} .*)", simulated.err)[1])
        commands.run(*removal, *options)
        commands.run("run", "--until-caught-up")
        assert read_value(commands, "SELECT count(*) FROM totals") == "0"

    simulate_and_remove("sql")
    simulate_and_remove("storage restore", "--yes")


def check_new_table(commands: Commands, own_key: str) -> None:
    """Add a table while `fluvial run --serve` runs, and send events with its key and the user's."""
    with (commands.folder / "views.sql").open("a") as file:
        file.write("CREATE TABLE doors (door VARCHAR);")
    commands.run("up", "views.sql")
    printed_key = re.search(r"flv_\S+", (commands.folder / "run.log").read_text())[0]
    url = f"{commands.environment['FLUVIAL_GATEWAY__HTTP_URL']}/v1/topics/doors/events"

    def post(key: str) -> httpx.Response:
        return httpx.post(url, json=[{"door": "front"}], headers={"Authorization": f"Bearer {key}"}, timeout=120)

    until(lambda: post(printed_key).is_success, 300, "the gateway knows the table")
    assert post(own_key).json()["accepted"] == 1
    assert post(printed_key[:-1]).status_code == 401


def test_file_is_shown_and_follows_an_edit_and_further_events(commands: Commands, settings: Settings) -> None:
    views = commands.folder / "views.sql"
    (commands.folder / "readings.csv").write_text(READINGS)
    inferred = commands.run("infer", "readings.csv")
    views.write_text(inferred.out)
    up, import_ = (shlex.split(line)[1:] for line in inferred.err.splitlines()[-2:])
    commands.run(*up)
    assert commands.run(*import_).out.split()[-4:] == ["m1", "2026-03-01T10:00:00Z", "2", "3.375"]
    assert "sensor_minute" not in commands.run("tables").out

    views.write_text(inferred.out.replace("avg(", "max("))
    commands.run(*up)
    assert read_value(commands, "SELECT avg_power FROM readings_hour") == "4.25"

    with commands.started("run"):
        admin = KafkaAdmin.connect(settings.kafka)
        groups = (settings.worker.group, settings.sink.group)
        until(lambda: all(admin.describe_group(group).members for group in groups), 300, "the services have joined")
        commands.run(*import_[:-2], "--wait")
        assert read_value(commands, "SELECT row_count FROM readings_hour") == "4"


def test_topic_has_rows_after_up(commands: Commands, settings: Settings) -> None:
    topic = f"{settings.cassandra.keyspace}_orders"
    connection = {"bootstrap.servers": settings.kafka.brokers}
    admin = AdminClient(connection)
    admin.create_topics([NewTopic(topic, 1)])[topic].result()
    producer = Producer(connection)
    for minute in range(3):
        producer.produce(topic, json.dumps({"shop": "a", "time": f"2026-03-01T10:0{minute}:00Z", "amount": 1.5}))
    assert producer.flush(60) == 0

    (commands.folder / "views.sql").write_text(commands.run("infer", topic).out)
    commands.run("up", "views.sql")

    assert read_value(commands, f"SELECT sum(row_count) FROM {topic}_hour") == "3"
