"""`fluvial erase`, seen from outside: erase, then search every topic, table, checkpoint and archive file for the id."""

import json
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from cassandra import ReadFailure
from cassandra.query import BatchStatement, BatchType
from confluent_kafka import Producer

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from fluvial.producers.convert.privacy import pseudonym_keys
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from support.commands import Commands, environment
from support.deployment import READING
from support.messages import read_to_end
from support.servers import drop_keyspace, unique_keyspace
from support.settings import configured
from support.waiting import until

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
    """The shipped pipelines, a rollup, a total and an alert rule, with a topic prefix and a keyspace of their own."""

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
        kafka = self.settings.kafka
        logs = [
            name
            for name in self.topics()
            if not name.endswith(("checkpoints", "deployment", "erased-records", "handled"))
        ]
        self.fluvial("archive", *logs, "--to", self.folder / "raw")
        decoded = [kafka.topic(name) for name in ("iot.readings", "fluvial.posts-by-hashtag")]
        self.fluvial("archive", *decoded, "--decoded", "--to", self.folder / "decoded")
        self.archive_results()

    def archive_results(self) -> None:
        self.fluvial("archive", *(f"--results={name}" for name in ("sensor_hour", "site_day", "author_sessions")))

    def topics_with(self, text: str) -> set[str]:
        kafka, needle = self.settings.kafka, text.encode()
        names = {
            topic
            for topic in self.topics()
            if any(
                needle in (m.key() or b"") + (m.value() or b"") for m in read_to_end(kafka, topic, 1, first_offset=0)
            )
        }
        return names | ({self.checkpoints} if self.checkpoints_have(text) else set())

    @property
    def checkpoints(self) -> str:
        return self.settings.kafka.topic(f"{self.settings.worker.group}.checkpoints")

    def checkpoints_have(self, text: str) -> bool:
        """Search the decompressed checkpoints of all generations."""
        places = [StateId(topic, 0, generation) for topic in self.topics() for generation in (0, 1)]
        snapshots = CheckpointStore(self.settings.kafka, self.checkpoints, 1).load(places).values()
        arrays = [array for s in snapshots for part in s["components"].values() for array in part["arrays"].values()]
        assert arrays
        return any(text.encode() in array.tobytes() for array in arrays)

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
        worker={"group": f"{name}-worker", "declarations": str(folder / "declaration.py")},
        sink={"group": f"{name}-sink", "raw_readings": True, "retention_days": 7},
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
    """Publish two hours of both sensors with an alert, a late event, a dead letter and events under other record keys."""
    readings = [
        (sensor, sensor, START + minute * MINUTE, 99.0 if minute == 10 else value)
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
    assert d.tables_with(SENSOR) >= {"sensor_minute", "site_day", "device_day", "alerts", "sensor_readings"}
    assert {place.partition("/")[0] for place in d.archives_with(SENSOR)} == {"raw", "decoded", "results"}
    other_tables, other_archives = d.tables_with(OTHER_SENSOR), d.archives_with(OTHER_SENSOR)

    places = {}
    for option, value, stored in (("--sensor", SENSOR, SENSOR), ("--author", AUTHOR, pseudonym)):
        assert d.tables_with(stored)
        places[stored] = remaining_places(
            d.fluvial("erase", option, value, "--archive=raw", "--archive=decoded", "--yes")
        )
        assert (d.tables_with(stored), d.archives_with(stored)) == (set(), set())
        topics = d.topics_with(stored)
        assert d.checkpoints in topics
        assert topics <= places[stored].keys()
        assert places[stored][d.checkpoints].startswith("a rebuild")
        for topic in topics - {d.checkpoints}:
            assert timedelta(days=7) < date.fromisoformat(places[stored][topic]) - date.today() < timedelta(days=45)
    assert "column top of busiest_hour" in places[SENSOR]
    assert (d.tables_with(OTHER_SENSOR), d.archives_with(OTHER_SENSOR)) == (other_tables, other_archives)

    # The windows that were open publish their final rows, while all tables are restored from the topics.
    d.publish(*((OTHER_SENSOR, OTHER_SENSOR, START + days * DAY, 20.0) for days in (3, 4)))
    with connected(d.settings.cassandra, "write", keyspace=d.settings.cassandra.keyspace) as session:
        for table in other_tables | {"author_sessions"}:
            session.execute(f"TRUNCATE {table}", timeout=60)
    restoring_sink = {"group": f"{d.settings.sink.group}-restore"}
    d.fluvial("run", "--until-caught-up", sink=restoring_sink)
    d.archive_results()
    assert d.tables_with(OTHER_SENSOR) == other_tables
    assert d.topics_with(SENSOR) <= places[SENSOR].keys()
    for stored in places:
        assert (d.tables_with(stored), d.archives_with(stored)) == (set(), set())

    # As the command says: repeat it for the rollup, and reprocess for the checkpoints.
    d.fluvial("erase", "--sensor", SENSOR, "--yes")
    d.fluvial("run", "--until-caught-up", worker={"generation": 1}, sink=restoring_sink)
    for stored in places:
        assert (d.tables_with(stored), d.checkpoints_have(stored)) == (set(), False)
    assert d.checkpoints_have(OTHER_SENSOR)


@pytest.mark.extended
def test_erase_and_rebuild_read_tables_with_many_expired_rows(deployment: Deployment) -> None:
    d, now = deployment, datetime.now(UTC)
    cells = (
        "count",
        "sum",
        "mean",
        "min",
        "max",
        "first",
        "last",
        "stddev",
        "duplicates",
        "generation",
        "source_offset",
    )
    keys = {"sensor_minute": ("", ""), "site_day": ("site, ", "'south', ")}
    with connected(d.settings.cassandra, "write", keyspace=d.settings.cassandra.keyspace) as session:
        for table, (site, site_value) in keys.items():
            insert = session.prepare(
                f"INSERT INTO {table} ({site}sensor_id, metric, day, window_start, {', '.join(cells)}) "
                f"VALUES ({site_value}?, 'm', ?, ?{', 0' * len(cells)}) USING TTL ? AND TIMESTAMP 1"
            )
            expired = now - timedelta(days=9)
            for first in range(0, 10_000, 500):
                batch = BatchStatement(BatchType.UNLOGGED)
                for number in range(first, first + 500):
                    batch.add(insert, ("retired", expired.date(), expired + timedelta(milliseconds=number), 1))
                session.execute(batch, timeout=60)
            # Also a row from before the retention was shortened.
            for moment in (now, now - timedelta(days=100)):
                session.execute(insert, ("retired", moment.date(), moment, 0))

        def scans_are_aborted() -> bool:
            for table in keys:
                try:
                    list(session.execute(f"SELECT * FROM {table}"))
                except ReadFailure:
                    continue
                return False
            return True

        until(scans_are_aborted, 60, "the rows have expired")
        d.fluvial("series", "--rebuild")
        assert "retired" in d.fluvial("series", "sensor_minute", "retired")
        output = d.fluvial("erase", "--sensor", "retired", "--yes")
        assert re.findall(r"^(\w+) +rows +(\d+)$", output, re.MULTILINE) == [("sensor_minute", "2"), ("site_day", "2")]
        assert "COUNT" not in d.fluvial("erase", "--sensor", "retired", "--yes")
