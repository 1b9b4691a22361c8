"""Three commands lead from a user's file or topic to rows, without settings for the declarations."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from fluvial.base.cassandra import connected
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import Settings
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.markdown import File, steps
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
    return Commands(environment(settings), tmp_path)


def read_value(commands: Commands, statement: str) -> str:
    return commands.run("sql", statement, "--format=csv").out.split()[-1]


def test_readme_has_rows_after_three_commands(commands: Commands, settings: Settings) -> None:
    readme = Path(__file__).parents[2] / "README.md"
    subcommands = []
    for step in steps(readme):
        if isinstance(step, File):
            step.write(commands.folder)
        else:
            step.run(commands.folder, commands.environment)
            subcommands.append(step.line.split()[1])
    assert subcommands == ["up", "import", "sql"]

    statements = re.findall(r"^SELECT .* FROM fluvial\..*;", readme.read_text(encoding="utf-8"), re.M)
    with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
        typical = [[row.typical for row in session.execute(cql.replace("fluvial.", ""))] for cql in statements]
    assert typical == [[20.5], [20.5]]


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

    (commands.folder / "views.sql").write_text(commands.run("infer", topic, "--sql").out)
    commands.run("up", "views.sql")

    assert read_value(commands, f"SELECT sum(row_count) FROM {topic}_hour") == "3"
