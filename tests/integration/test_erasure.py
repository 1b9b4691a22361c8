"""`fluvial erase`, seen from outside: erase, then search every topic, table and file for the id."""

import json
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from confluent_kafka import Producer

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from fluvial.producers.convert.privacy import pseudonym_keys
from fluvial.settings import Settings
from support.commands import Commands, environment
from support.deployment import READING
from support.messages import read_to_end
from support.servers import drop_keyspace, unique_keyspace
from support.settings import configured

pytestmark = pytest.mark.integration

SENSOR, OTHER_SENSOR, AUTHOR = "secret-sensor", "other-sensor", "secret-author"
MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
START = int(time.time() * 1000) // DAY * DAY - 5 * DAY
DECLARATION = """
from fluvial import AlertRule, Declaration, Pipeline, Threshold, Tumbling

HOURS = Pipeline(source="iot.readings", key="sensor_id", window=Tumbling(3_600_000), table="device_hour")
DAYS = Pipeline(source=HOURS, key="sensor_id", window=Tumbling(86_400_000), table="device_day")
TOTAL = Pipeline(
    source="iot.readings", key=(), window=Tumbling(3_600_000), value="value", top="sensor_id", top_k=1, aggregates=("top",),
    table="busiest_hour",
)
DECLARATION = Declaration((DAYS, TOTAL), alerts=AlertRule("hot", "sensor_minute", Threshold(above=50), column="max"))
"""


@dataclass
class Deployment:
    """The shipped applications, a rollup, a total and an alert rule, with a topic prefix and a keyspace of their own."""

    settings: Settings
    folder: Path

    def fluvial(self, *arguments: str | Path, **sections: dict[str, object]) -> str:
        """Run a command, with some settings changed, and return its stdout."""
        commands = Commands(environment(configured(self.settings, **sections)), self.folder)
        return commands.run(*map(str, arguments)).out

    def topics(self) -> list[str]:
        names = admin_client(self.settings.kafka).list_topics(timeout=30).topics
        return sorted(name for name in names if name.startswith(self.settings.kafka.topic_prefix))

    def publish(self, *readings: tuple[str | None, str, int, float] | tuple[str, bytes]) -> None:
        """Publish (record key, sensor, time, value), or (record key, bytes)."""
        topic = self.settings.kafka.topic("iot.readings")
        with Registry(self.settings.registry) as registry:
            writer = DatumWriter(READING, registry.schema_id(f"{topic}-value", READING))
        producer = Producer(librdkafka_config(self.settings.kafka))
        for key, *content in readings:
            fields = dict(zip(("sensor_id", "event_time", "value"), content, strict=False))
            fields |= {"metric": "t", "site": "north", "unit": None, "sequence": None}
            producer.produce(topic, content[0] if len(content) == 1 else writer.write(fields), key)
        assert producer.flush(60) == 0

    def archive(self) -> None:
        """Continue archives of raw records, decoded events and results."""
        logs = [self.settings.kafka.topic(name) for name in ("iot.readings", "social.posts", "social.deletions")]
        self.fluvial("archive", *logs, "--to", self.folder / "raw")
        self.fluvial("archive", *logs, "--decoded", "--to", self.folder / "decoded")
        self.archive_results()

    def archive_results(self) -> None:
        self.fluvial("archive", *(f"--results={name}" for name in ("sensor_hour", "site_day", "author_sessions")))

    def topics_with(self, text: str) -> set[str]:
        kafka, needle = self.settings.kafka, text.encode()
        return {
            topic
            for topic in self.topics()
            if any(
                needle in (m.key() or b"") + (m.value() or b"") for m in read_to_end(kafka, topic, 1, first_offset=0)
            )
        }

    def tables_with(self, text: str) -> set[str]:
        keyspace = self.settings.cassandra.keyspace
        with connected(self.settings.cassandra, "read", keyspace=keyspace) as session:
            tables = session.cluster.metadata.keyspaces[keyspace].tables
            return {name for name in tables if text in repr(list(session.execute(f"SELECT * FROM {name}")))}

    def archives_with(self, text: str) -> set[str]:
        paths = [
            path for path in self.folder.rglob("*.parquet") if text in repr(pq.ParquetFile(path).read().to_pylist())
        ]
        return {"/".join(path.relative_to(self.folder).parts[:2]) for path in paths}


@pytest.fixture(scope="module")
def deployment(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    name, folder = unique_keyspace("erase"), tmp_path_factory.mktemp("erase")
    (folder / "declaration.py").write_text(DECLARATION)
    settings = configured(
        cluster_settings,
        kafka={"topic_prefix": f"{name}.", "partitions": 1},
        cassandra={"keyspace": name, "results_archive": str(folder / "results")},
        worker={"group": f"{name}-worker", "declarations": str(folder / "declaration.py"), "shipped": True},
        sink={"group": f"{name}-sink"},
        storage={"url": str(folder / "storage")},
        gateway={"pseudonym_keys": folder / "pseudonyms.keys"},
    )
    deployment = Deployment(settings, folder)
    deployment.fluvial("init")
    yield deployment
    drop_keyspace(settings.cassandra, name)
    admin = admin_client(settings.kafka)
    for future in admin.delete_topics(deployment.topics()).values():
        future.exception(120)


def publish_history(d: Deployment) -> None:
    """Publish two hours of both sensors with an alert, a late event, a dead letter and events under other record keys.

    Both authors have three posts, and delete the first.
    """
    readings = [
        (sensor, sensor, START + minute * MINUTE, 99.0 if minute == 120 else value)
        for minute in range(0, 130, 10)
        for sensor, value in ((SENSOR, 1.0), (OTHER_SENSOR, 20.0))
    ]
    late, foreign_keys = (SENSOR, SENSOR, START + 1, 1.0), [(key, SENSOR, START + 2 * HOUR, 2.0) for key in (None, "x")]
    d.publish(*readings, late, (SENSOR, b"garbage"), *foreign_keys)
    posts = [
        {
            "post_id": f"{number}-{hour}",
            "author_id": author,
            "network": "n",
            "event_time": START + hour * HOUR,
            "text": "#a",
        }
        | {"hashtags": ["a"]}
        for hour in range(3)
        for number, author in enumerate((AUTHOR, "other-author"))
    ]
    (d.folder / "posts.ndjson").write_text("".join(json.dumps(post) + "\n" for post in posts))
    d.fluvial("import", "social.posts", "posts.ndjson")
    deletions = [{name: post[name] for name in ("post_id", "author_id", "network", "event_time")} for post in posts[:2]]
    (d.folder / "deletions.ndjson").write_text("".join(json.dumps(deletion) + "\n" for deletion in deletions))
    d.fluvial("import", "social.deletions", "deletions.ndjson")


def remaining_places(output: str) -> dict[str, str]:
    rows = output.partition("UNTIL\n")[2].partition("\n\n")[0].splitlines()
    return dict(re.split(r" {2,}", row.strip(), maxsplit=1) for row in rows)


@pytest.mark.extended
def test_id_only_remains_where_the_command_says(deployment: Deployment) -> None:
    d = deployment
    publish_history(d)
    d.fluvial("run", "--until-caught-up")
    d.archive()
    pseudonym = pseudonym_keys(d.settings.gateway.pseudonym_keys)[-1].pseudonym(AUTHOR.encode()).decode()
    assert d.tables_with(SENSOR) >= {"sensor_minute", "sensor_latest", "site_day", "device_day", "alerts"}
    assert "author_sessions" in d.tables_with(pseudonym)
    assert d.archives_with(pseudonym) >= {f"raw/topic={d.settings.kafka.topic('social.deletions')}"}
    other_tables = d.tables_with(OTHER_SENSOR) - {"busiest_hour"}
    other_archives = d.archives_with(OTHER_SENSOR)
    with connected(d.settings.cassandra, "write", keyspace=d.settings.cassandra.keyspace) as session:
        session.execute("CREATE TABLE sensor_readings (sensor_id text PRIMARY KEY)", timeout=60)  # as 0.6 has left it

    for option, value, stored in (("--sensor", SENSOR, SENSOR), ("--author", AUTHOR, pseudonym)):
        assert {place.partition("/")[0] for place in d.archives_with(stored)} == {
            "raw",
            "decoded",
            "results",
            "storage",
        }
        places = remaining_places(d.fluvial("erase", option, value, "--archive=raw", "--archive=decoded", "--yes"))
        assert (d.tables_with(stored), d.archives_with(stored)) == (set(), set())
        assert d.topics_with(stored) <= places.keys()
        assert ("Cassandra table sensor_readings, which no view writes" in places) == (option == "--sensor")

    assert d.tables_with(OTHER_SENSOR) >= other_tables
    assert d.archives_with(OTHER_SENSOR) >= other_archives
    counts = "SELECT (SELECT count(*) FROM social_posts), (SELECT count(*) FROM social_deletions), sum(count) FROM hashtag_minute"
    assert d.fluvial("sql", counts, "--format", "csv").splitlines()[1] == "3,1,2"
    assert "No problems found" in d.fluvial("audit", "sensor_hour", "hashtag_authors", "busiest_hour", "--recompute")
