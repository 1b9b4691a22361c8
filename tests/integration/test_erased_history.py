"""An erasure also removes what views and aggregates have computed from an id, and leaves the current rows right."""

import json
import random
from datetime import UTC, datetime, timedelta

import httpx
import pyarrow.parquet as pq
import pytest
from confluent_kafka import TopicPartition

from fluvial.base.transport.admin import admin_client
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints, read_topic
from fluvial.stream_apps.checkpoints.segments import segment_topic
from fluvial.stream_apps.log.bounds import read_logs
from support.browsing import served_api
from support.commands import Commands, environment
from support.settings import configured
from support.view_deployments import ViewDeployment, deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

START = datetime.now(UTC).replace(minute=0, second=0, microsecond=0) - timedelta(days=1)
TABLES = """
CREATE TABLE orders (customer VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, cents INTEGER NOT NULL, note VARCHAR)
WITH (key = 'customer', time = 'event_time');
"""
VIEWS = """
CREATE TABLE customers (customer VARCHAR PRIMARY KEY, region VARCHAR);
CREATE MATERIALIZED VIEW best AS SELECT
    arg_max(customer, cents) AS who, string_agg(customer, ' ' ORDER BY cents) AS names,
    list({'name': customer} ORDER BY cents) AS people FROM orders;
CREATE MATERIALIZED VIEW regions AS SELECT region, sum(cents) AS total FROM orders JOIN customers USING (customer) GROUP BY ALL;
CREATE MATERIALIZED VIEW loud WITH (alert = true) AS
    SELECT upper(customer) AS name, date_trunc('hour', event_time) AS hour, count(*) AS n FROM orders GROUP BY ALL;
CREATE MATERIALIZED VIEW notes AS SELECT note::INTEGER AS number FROM orders;
"""
PIPELINE = """
from fluvial import *

AGGREGATES = {"n": Count(), "richest": MaxBy("customer", "cents"), "latest": Last("customer"), "top": Top("customer", 2)}
DECLARATION = Declaration((Pipeline("orders", key=(), window=Tumbling(3_600_000), aggregates=AGGREGATES, table="hours"),))
"""
NAMES = ("best", "regions", "loud")
# The person's id, former and current region, and note.
SECRETS = ("lovelace", "marylebone", "ockham", "bernoulli")


def order(views: ViewDeployment, customer: str, minute: int, note: str = "1") -> None:
    row = {"customer": customer, "event_time": START + timedelta(minutes=minute), "cents": minute, "note": note}
    views.publish("orders", [row])


def find_secrets(answer: object) -> set[str]:
    return {secret for secret in SECRETS if secret in str(answer).lower()}


def read_stream(api: str, table: str) -> list[tuple[str, dict]]:
    events = []
    with httpx.stream(
        "GET", f"{api}/v1/live?table={table}", headers={"Last-Event-ID": "0:0,1:0"}, timeout=120
    ) as response:
        lines = response.raise_for_status().iter_lines()
        while (line := next(lines)) != "event: ping":
            if line.startswith("event: "):
                events.append((line.removeprefix("event: "), json.loads(next(lines).removeprefix("data: "))))
    return events


def read_files(views: ViewDeployment, archive: str) -> list[dict]:
    paths = sorted((views.commands.folder / archive).rglob("*.parquet"))
    return [row for path in paths for row in pq.ParquetFile(path).read().to_pylist()]


def select_rows(views: ViewDeployment, table: str, archive: str) -> str:
    commands = Commands(environment(views.settings, FLUVIAL_CASSANDRA__RESULTS_ARCHIVE=archive), views.commands.folder)
    return commands.run("sql", f"FROM {table} ORDER BY ALL", "--format", "csv").out


def expire(views: ViewDeployment, name: str) -> None:
    topic = views.settings.kafka.topic(name)
    ends = read_logs(views.settings, [topic])[topic].end_offsets
    admin = admin_client(views.settings.kafka)
    for future in admin.delete_records([TopicPartition(topic, *at) for at in enumerate(ends)]).values():
        future.result(30)


@pytest.mark.trial
def test_views_keep_only_their_current_rows(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, TABLES + VIEWS) as views, served_api(views.settings) as api:
        run = views.commands.run
        results = [f"--results={name}" for name in NAMES]
        views.publish(
            "customers", [{"customer": "lovelace", "region": "Marylebone"}, {"customer": "bob", "region": "Kent"}]
        )
        order(views, "bob", 1, "unreadable")
        order(views, "lovelace", 9, "Bernoulli")
        views.catch_up()
        run("archive", *results, "--to", "named")
        run("archive", *results, "--to", "unnamed")
        run("archive", "fluvial.regions", "fluvial.alerts", views.catalog.shuffle_topic, "--to", "raw")
        expire(views, "fluvial.best")
        views.publish(
            "customers", [{"customer": "lovelace", "region": "Ockham"}, {"customer": "bob", "region": "Fife"}]
        )
        order(views, "bob", 2)
        views.catch_up()

        def ask_commands() -> list[str]:
            questions = (("alerts", "list", "--from", START.isoformat()), ("series", "loud"), ("dead-letters", "list"))
            return [run(*question, "--format", "json").out for question in questions]

        assert all(map(find_secrets, [*ask_commands(), *(read_stream(api, name) for name in NAMES)]))
        output = run("erase", "--key", "customer=lovelace", "--archive=named", "--archive=raw", "--yes").out

        alerts, series, dead_letters = ask_commands()
        assert not find_secrets([alerts, series, dead_letters, read_files(views, "named")])
        assert ("BOB" in alerts, "BOB" in series, "unreadable" in dead_letters) == (True, True, True)
        for folder in (tmp_path / "raw").glob("topic=*"):
            assert f"{folder.name.removeprefix('topic=')} in " in output or not find_secrets(read_files(views, folder))
        streams = {name: read_stream(api, name) for name in NAMES}
        assert not find_secrets(streams)
        assert [(kind, row["names"]) for kind, row in streams["best"] if kind != "gap"] == [("row", "bob bob")]
        assert sorted((kind, row.get("region")) for kind, row in streams["regions"]) == [("gap", None), ("row", "Fife")]

        current_rows = {name: select_rows(views, name, "named") for name in NAMES}
        for archive in ("named", "unnamed", "later"):
            run("archive", *results, "--to", archive)
            for name in NAMES:
                assert select_rows(views, f"archived_{name}", archive) == current_rows[name]
        assert not find_secrets([read_files(views, "named"), read_files(views, "later")])
        run("archive", "fluvial.regions", "--to", "raw")
        run("archive", "fluvial.regions", "--to", "raw", "--verify")

        expire(views, "orders")
        (tmp_path / "views.sql").write_text(TABLES + VIEWS.partition("CREATE MATERIALIZED VIEW notes")[0])
        output = run("erase", "--key", "customer=bob", "--archive=later", "--yes").out
        assert "which is not declared" not in output  # the edit of the file has not been applied
        assert "bob" not in str([read_files(views, "later"), *(read_stream(api, name) for name in NAMES)]).lower()


@pytest.mark.trial
def test_idle_partitions_delete_their_former_checkpoints_and_segments(cluster_settings, tmp_path):
    sql = TABLES + "CREATE MATERIALIZED VIEW typical AS SELECT mode(note) AS note, mode(customer) AS who FROM orders"
    with deployed_views(configured(cluster_settings, storage={"url": None}), tmp_path, sql) as views:
        kafka = views.settings.kafka
        topic = segment_topic(kafka.topic(checkpoint_topic(views.settings.worker.group)))

        def list_stored() -> tuple[set, set]:
            pieces = {record.key: record.value for record in read_topic(kafka, topic, {0: (0, None), 1: (0, None)})}
            checkpoints = {
                (stored.place, checkpoint.manifest.next_offset)
                for stored in read_all_checkpoints(views.settings)
                for checkpoint in stored.complete()
            }
            return {key for key, value in pieces.items() if value}, checkpoints

        order(views, "lovelace", 1, random.Random(0).randbytes(200_000).hex())
        views.catch_up()
        former_segments, former_checkpoints = list_stored()
        assert former_segments
        views.commands.run("erase", "--key", "customer=lovelace", "--yes")
        segments, checkpoints = list_stored()
        assert not segments
        assert checkpoints.isdisjoint(former_checkpoints)


def test_aggregates_of_pipelines_lose_the_id(cluster_settings, tmp_path):
    (tmp_path / "hours.py").write_text(PIPELINE)
    sql = TABLES + "CREATE MATERIALIZED VIEW everything AS FROM orders"
    with deployed_views(cluster_settings, tmp_path, sql, str(tmp_path / "hours.py")) as views:
        run = views.commands.run
        for customer, minute in (("bob", 1), ("lovelace", 8), ("lovelace", 9)):
            order(views, customer, minute)
        for customer in "abcdef":
            order(views, customer, 1200)
        views.catch_up()
        run("archive", "--results=hours", "--to", "named")
        assert find_secrets(read_files(views, "named"))
        expire(views, "orders")

        run("erase", "--key", "customer=lovelace", "--archive=named", "--yes")
        run("archive", "--results=hours", "--to", "later")
        with served_api(views.settings) as api:
            live_rows = [row for _, row in read_stream(api, "hours")]
        for rows in (live_rows, read_files(views, "named"), read_files(views, "later")):
            assert not find_secrets(rows)
        for rows in (live_rows, read_files(views, "later")):
            assert (1, "bob", ["bob"]) in [(row["n"], row["richest"], row["top"]) for row in rows]
