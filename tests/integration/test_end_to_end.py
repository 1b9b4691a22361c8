"""The shipped applications on real servers: from simulated events, through Kafka and the workers, to plain CQL."""

import json
import signal
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime

import duckdb
import pyarrow as pa
import pytest

from fluvial.base.cassandra import connected
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.groups import GroupProgress
from fluvial.settings import Settings
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.kafka_oracle import partitions_of, read_partition, registry
from support.oracle_tables import plain
from support.programs import FLUVIAL
from support.settings import configured
from support.waiting import until

pytestmark = [pytest.mark.extended, pytest.mark.integration]

# The events cross the end of a month, and so of every kind of bucket.
SIMULATION = ("--start", "2026-02-28T23:15:00Z", "--duration", "5400", "--disorder", "200", "--duplicates", "0.1")
STATISTICS = """
count(*) AS count, sum(value) AS sum, avg(value) AS mean, min(value) AS min, max(value) AS max, stddev_pop(value) AS stddev,
arg_min(value, (event_time, sequence)) AS first, arg_max(value, (event_time, sequence)) AS last
"""
USES = "(SELECT *, unnest(list_distinct(hashtags)) AS hashtag FROM posts)"


def select_windows(source: str, key: str, size_ms: int, aggregates: str) -> str:
    start = f"event_time // {size_ms} * {size_ms}"
    columns = f"{key}, {start} AS window_start, {start} + {size_ms} AS window_end, true AS final, {aggregates}"
    return f"SELECT {columns} FROM {source} GROUP BY ALL"


# By view: its documented partition key, and its rows in other words than those of the application. Times are epoch ms.
RESULTS = {
    "sensor_minute": ("sensor_id, metric, day", select_windows("readings", "sensor_id, metric", 60_000, STATISTICS)),
    "sensor_hour": ("sensor_id, metric, month", select_windows("readings", "sensor_id, metric", 3_600_000, STATISTICS)),
    "site_day": ("site, day", select_windows("readings", "site, sensor_id, metric", 86_400_000, STATISTICS)),
    "sensor_latest": (
        "sensor_id, metric",
        "SELECT sensor_id, metric, max(event_time) AS window_start, arg_max(value, event_time) AS value "
        "FROM readings GROUP BY ALL",
    ),
    "network_minute": ("network, day", select_windows("posts", "network", 60_000, "count(*) AS count")),
    "hashtag_minute": ("network, hashtag, day", select_windows(USES, "network, hashtag", 60_000, "count(*) AS count")),
    "hashtag_authors": (
        "network, hashtag, month",
        select_windows(USES, "network, hashtag", 3_600_000, "count(*) AS posts, count(DISTINCT author_id) AS authors"),
    ),
    "trending_hour": ("network, month", select_windows(USES, "network", 3_600_000, "count(*) AS sum")),
    "author_sessions": (
        "author_id, month",
        """
        WITH gaps AS (
            SELECT *, event_time - lag(event_time) OVER (PARTITION BY author_id ORDER BY event_time) AS gap FROM posts
        ), sessions AS (
            SELECT *, count(*) FILTER (gap > 1800000) OVER (PARTITION BY author_id ORDER BY event_time) AS session FROM gaps
        )
        SELECT author_id, min(event_time) AS window_start, count(*) AS count FROM sessions GROUP BY author_id, session
        """,
    ),
}


@dataclass(frozen=True)
class Deployment:
    """The shipped applications, with their own topics, keyspace and consumer groups."""

    settings: Settings
    commands: Commands

    def read_events(self, topic: str) -> list[dict]:
        """Return the events in a topic, with their repetitions."""
        brokers, name = self.settings.kafka.brokers, self.settings.kafka.topic(topic)
        schemas = registry(self.settings.registry.url)
        partitions = (read_partition(brokers, schemas, name, number) for number in partitions_of(brokers, name))
        return [record.event for records in partitions for record in records if record.event]

    def interrupt_worker(self, topic: str, stop_signal: int, program, *arguments: str) -> None:
        """Run a worker until it has committed some of a topic's records."""
        progress = GroupProgress(self.settings.kafka)
        task_topic = read_deployment(self.settings).division.name_task_topic(self.settings.kafka.topic(topic))

        def has_committed() -> bool:
            positions = progress.positions(self.settings.worker.group, [task_topic])
            return any(position.committed > 0 for position in positions)

        with self.commands.started(*arguments, program=program) as worker:
            until(lambda: has_committed() or worker.poll() is not None, 180, "the worker commits offsets")
            assert worker.poll() is None
            worker.send_signal(stop_signal)
            assert worker.wait(120) == (0 if stop_signal == signal.SIGTERM else -stop_signal)


@pytest.fixture(scope="module")
def deployment(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    # The successor of a killed worker need not wait for its session to time out.
    worker = {"checkpoint_seconds": 0.5, "shipped": True, "instance_id": "only"}
    with separate_deployment(configured(cluster_settings, kafka={"partitions": 2}, worker=worker), "e2e") as settings:
        deployment = Deployment(settings, Commands(environment(settings), tmp_path_factory.mktemp("e2e")))
        deployment.commands.run("init")
        yield deployment


@pytest.fixture(scope="module")
def events(deployment: Deployment) -> Iterator[duckdb.DuckDBPyConnection]:
    """Let a stopped, a killed and a last worker process all events. Provide the ``readings`` and ``posts`` that must count."""
    run = deployment.commands.run
    run("simulate", "sensors", "--keys", "3", *SIMULATION)
    readings = deployment.read_events("iot.readings")
    faust = ("-A", "fluvial.stream_apps", "worker", "-l", "warn", "--without-web")
    deployment.interrupt_worker("iot.readings", signal.SIGTERM, FLUVIAL.with_name("faust"), *faust)
    run("simulate", "posts", "--keys", "30", *SIMULATION)
    posts = deployment.read_events("social.posts")
    deployment.interrupt_worker("social.posts", signal.SIGKILL, FLUVIAL, "worker")

    deleted = [{name: post[name] for name in ("post_id", "author_id", "network", "event_time")} for post in posts[::7]]
    (deployment.commands.folder / "deleted.ndjson").write_text("".join(f"{json.dumps(post)}\n" for post in deleted))
    run("import", "social.deletions", "deleted.ndjson")
    run("run", "--until-caught-up")

    with closing(duckdb.connect()) as database:
        for name, rows in {"sent_readings": readings, "sent_posts": posts, "deleted": deleted}.items():
            database.from_arrow(pa.Table.from_pylist(rows)).create(name)
        database.execute("CREATE TABLE readings AS SELECT DISTINCT * FROM sent_readings")
        database.execute("CREATE TABLE posts AS SELECT DISTINCT * FROM sent_posts ANTI JOIN deleted USING (post_id)")
        assert 0 < database.table("readings").shape[0] < len(readings)
        yield database


def find_partition(row: dict, key: list[str]) -> tuple:
    day = datetime.fromtimestamp(row["window_start"] / 1000, UTC).date()
    cells = row | {"day": day, "month": day.replace(day=1)}
    return tuple(cells[name] for name in key)


@pytest.mark.parametrize("view", RESULTS)
def test_plain_cql_returns_the_rows_of_sql(
    deployment: Deployment, events: duckdb.DuckDBPyConnection, view: str
) -> None:
    key = RESULTS[view][0].split(", ")
    expected = events.sql(RESULTS[view][1]).to_arrow_table().to_pylist()
    names = list(expected[0])
    cassandra = deployment.settings.cassandra
    with connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
        select = session.prepare(
            f"SELECT {', '.join(names)} FROM {view} WHERE {' AND '.join(f'{one} = ?' for one in key)}"
        )
        partitions = [list(session.execute(select, cells)) for cells in {find_partition(row, key) for row in expected}]
        [(count,)] = session.execute(f"SELECT count(*) FROM {view}")

    assert count == len(expected)
    for rows in partitions:
        starts = [row.window_start for row in rows]
        assert starts == sorted(starts, reverse=True)
    stored = sorted(tuple(map(plain, row)) for rows in partitions for row in rows)
    for row, wanted in zip(stored, sorted(tuple(row.values()) for row in expected), strict=True):
        assert row == tuple(pytest.approx(one, rel=1e-9, abs=1e-9) if isinstance(one, float) else one for one in wanted)


@pytest.mark.usefixtures("events")
def test_all_views_equal_their_own_text(deployment: Deployment) -> None:
    assert "No problems found" in deployment.commands.run("audit", "--recompute").out


def test_query_returns_results(deployment: Deployment, events: duckdb.DuckDBPyConnection) -> None:
    [key] = events.sql("SELECT sensor_id, metric FROM readings ORDER BY ALL LIMIT 1").fetchall()
    span = ("--from", "2026-02-28", "--to", "2026-03-02", "--format", "json")
    rows = map(json.loads, deployment.commands.run("query", "sensor_hour", *key, *span).out.splitlines())
    assert [row["final"] for row in rows] == [True, True]
