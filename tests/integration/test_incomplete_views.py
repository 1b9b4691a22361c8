"""Views over incomplete input need consent, and are reported until a complete rebuild."""

import asyncio
import json
import re
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime

import pytest
from confluent_kafka import TopicPartition

from fluvial import Fluvial
from fluvial.base.cassandra.names import SINK_PROGRESS_TABLE
from fluvial.base.transport.admin import KafkaAdmin, admin_client
from fluvial.cli.status_view import format_details
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.monitoring.incomplete import find_incomplete_views
from fluvial.deployment.monitoring.observer import DeploymentObserver
from fluvial.deployment.provision.topics import delete_topics
from fluvial.errors import StaleViewError
from fluvial.serving.freshness import wait_for_views
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from support.commands import stop
from support.other_systems import source_topic
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

SQL = """
CREATE TABLE sales (buyer VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL) WITH (key = 'buyer', time = 'event_time');
CREATE MATERIALIZED VIEW counts AS SELECT buyer, count(*) AS n FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW buyers AS SELECT DISTINCT buyer FROM sales;
"""
TOTAL = "CREATE MATERIALIZED VIEW total AS SELECT sum(n)::INTEGER AS n FROM counts;"
SALES = [{"buyer": buyer, "event_time": datetime(2024, 3, 30, tzinfo=UTC)} for buyer in "abcdef"]


@pytest.fixture
def views(cluster_settings, tmp_path) -> Iterator[ViewDeployment]:
    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        views.publish("sales", SALES)
        views.catch_up()
        yield views


def expire(views: ViewDeployment, topic: str) -> None:
    ends = read_logs(views.settings, [topic])[topic].end_offsets
    admin = admin_client(views.settings.kafka)
    for deletion in admin.delete_records([TopicPartition(topic, *end) for end in enumerate(ends)]).values():
        deletion.result(30)


def declare(views: ViewDeployment, sql: str) -> None:
    (views.commands.folder / "views.sql").write_text(sql)


def list_incomplete(views: ViewDeployment) -> set[str]:
    catalog = read_deployed_catalog(views.settings, load_catalog(views.settings))
    return {one.view for one in find_incomplete_views(views.settings, catalog.views)}


@pytest.mark.extended
def test_a_view_over_deleted_records_is_audited_and_added(views):
    run = views.commands.run
    views.expire([views.settings.kafka.topic("sales")])
    views.publish("sales", SALES)
    views.catch_up()
    # The remaining records alone would give other counts.
    output = run("audit", "--recompute").out
    assert "12 rows of views are equal" in output
    assert "compared with the stored rows of sales" in output
    assert "rows of views were not compared" in run("audit").out
    assert list_incomplete(views) == set()
    run("init")

    declare(views, SQL + TOTAL)
    assert "not applied" in run("init").err
    run("apply")
    assert views.read("total").to_pylist() == [{"n": 12}]
    assert list_incomplete(views) == set()


@pytest.mark.extended
def test_rows_that_kafka_has_deleted_before_the_first_sink_are_written_again(views):
    topic = views.catalog.results["counts"].result_topic
    KafkaAdmin.connect(views.settings.kafka).delete_groups([views.settings.sink.group])
    views.session.execute("TRUNCATE counts", timeout=60)
    views.session.execute(f"TRUNCATE {SINK_PROGRESS_TABLE}", timeout=60)
    views.expire([topic])
    run = views.commands.run

    assert "offsets were deleted unread" in run("run", "--until-caught-up", code=1).err
    with pytest.raises(StaleViewError, match="the sink, whose next records Kafka has deleted"):
        wait_for_views(views.settings, views.catalog, ["counts"], 2)
    assert "view counts is incomplete" in run("status").out
    assert f"of {topic} that sinks had not written" in run("plan").out

    run("apply", "--yes")
    assert views.differences() == {}
    assert list_incomplete(views) == set()


@pytest.mark.trial
def test_a_new_view_is_reported_from_the_consent_until_a_complete_rebuild(views):
    run = views.commands.run
    views.publish("sales", SALES)
    run("archive", "sales", "--to", "archive")
    views.expire([views.settings.kafka.topic("sales")])
    declare(views, SQL + TOTAL)

    async def provision() -> None:
        async with Fluvial(settings=views.settings) as app:
            await app.provision()

    with pytest.raises(ChangeError, match="view total has no state"):
        asyncio.run(provision())
    assert "`fluvial apply --incomplete`" in run("apply", "--yes", code=1).err

    assert "total is computed, but incomplete" in run("apply", "--incomplete", "--yes").out
    assert views.read("total").to_pylist() == [{"n": 6}]
    run("init")
    for command in (["status", "--all"], ["doctor"]):
        assert "view total is incomplete: it lacks up to" in run(*command).out
    assert "total" in [one["view"] for one in json.loads(run("status", "--format", "json").out)["incomplete_views"]]
    assert "total: incomplete, because" in run("audit", code=2).out
    with closing(DeploymentObserver(views.settings, load_catalog(views.settings))) as observer:
        until(lambda: re.search(r"\ntotal +incomplete", format_details(observer.observe())), 60)

    run("apply", "--archive", "archive", "--no-wait", "--yes")
    assert list_incomplete(views) == {"counts", "buyers", "total"}
    assert "total is up to date" in run("apply").out
    assert views.read("total").to_pylist() == [{"n": 12}]
    assert "1 rows of views are equal" in run("audit", "total", "--recompute").out


@pytest.mark.extended
def test_a_gap_of_a_worker_is_reported_for_each_view_until_its_rebuild(views):
    views.publish("sales", SALES)
    views.commands.run("archive", "sales", "--to", "archive")
    views.expire([views.settings.kafka.topic("sales")])
    views.catch_up("--from-available", "all")
    assert list_incomplete(views) == {"counts", "buyers"}
    views.commands.run("apply", "--rebuild", "counts", "--archive", "archive")
    assert views.differences() == {}
    assert list_incomplete(views) == set()


@pytest.mark.trial
def test_a_gap_is_declared_repaired_by_a_confirmed_rebuild_of_its_table(views):
    run = views.commands.run
    views.publish("sales", SALES)
    views.expire([views.settings.kafka.topic("sales")])
    assert "NEEDS" in run("apply", "--rebuild", "sales", "--yes", code=1).out  # nobody has accepted the gap
    views.catch_up("--from-available", "all")
    assert "--rebuild table:NAME" in run("audit", code=2).out
    assert "--rebuild table:NAME" in run("apply", "--rebuild", "counts", "--yes", code=1).out
    assert "Table sales lacks" in run("plan", "--rebuild", "sales", "--incomplete").out

    views.publish("sales", SALES)
    assert "the warning that it lacks up to" in run("apply", "--rebuild", "sales", code=None).out
    assert list_incomplete(views) == {"counts", "buyers"}
    run("apply", "--rebuild", "sales", "--yes")
    assert list_incomplete(views) == set()
    assert "12 rows of views are equal" in run("audit", "--recompute").out
    declare(views, SQL + TOTAL)
    assert "lack" not in run("apply", "--rebuild", "counts").out
    assert views.read("total").to_pylist() == [{"n": 12}]


@pytest.mark.trial
def test_a_gap_of_a_sink_is_reported_until_a_rebuild(views):
    topic = views.settings.kafka.topic("fluvial.counts")
    written_log = read_logs(views.settings, [topic])
    views.publish("sales", SALES)
    with views.commands.started("worker") as worker:
        until(lambda: read_logs(views.settings, [topic]) != written_log, 120)
        stop(worker)
    expire(views, topic)
    views.catch_up("--from-available", "all")
    assert list_incomplete(views) == {"counts"}
    views.commands.run("apply", "--rebuild", "counts")
    assert views.differences() == {}
    assert list_incomplete(views) == set()


@pytest.mark.trial
def test_a_lost_log_is_remembered_although_the_new_one_begins_at_zero(views):
    run = views.commands.run
    kafka = views.settings.kafka
    delete_topics(admin_client(kafka), [kafka.topic("sales"), views.catalog.tables["sales"].task_topic])
    run("init")
    assert run("audit", "--recompute", code=1).out.count("UNDECIDED") == 2
    # With its checkpoints, the table would keep its rows.
    delete_topics(admin_client(kafka), [kafka.topic(f"{views.settings.worker.group}.checkpoints")])
    run("init")
    run("apply", "--incomplete", "--yes")
    assert list_incomplete(views) == {"counts", "buyers"}
    for sql in (SQL + TOTAL, SQL.replace("count(*)", "2 * count(*)")):
        declare(views, sql)
        assert "--incomplete" in run("apply", "--yes", code=1).err

    views.publish("sales", SALES)
    assert "the warning that it lacks" in run("apply", "--rebuild", "counts", "--yes").out
    assert list_incomplete(views) == {"buyers"}

    declare(views, SQL + TOTAL)
    assert "NEEDS" not in run("plan", "--rebuild", "sales").out
    # After that declaration, a new view must not inherit the loss from a removed one.
    without_buyers = SQL.partition("CREATE MATERIALIZED VIEW buyers")[0]
    declare(views, without_buyers)
    run("apply", "--rebuild", "sales", "--yes")
    declare(views, without_buyers + TOTAL)
    assert "NEEDS" not in run("plan").out


@pytest.mark.trial
def test_a_gap_of_a_copier_is_reported_and_stops_new_views(cluster_settings, tmp_path):
    with source_topic(cluster_settings.kafka, 1) as source:
        sql = SQL.replace("WITH (", f"WITH (external = '{source.name}', format = 'json', ")
        with deployed_views(cluster_settings, tmp_path, sql) as views:
            views.catch_up()
            producer = source.producer()
            producer.produce(source.name, json.dumps(SALES[0], default=datetime.isoformat))
            assert producer.flush(60) == 0
            expire(views, source.name)
            assert "`fluvial plan`" in views.commands.run("run", "--until-caught-up", code=1).err
            assert "before they were copied" in views.commands.run("apply", "--yes", code=1).out
            views.commands.run("apply", "--incomplete", "--yes")
            views.catch_up()
            assert list_incomplete(views) == {"counts", "buyers"}
            declare(views, sql + TOTAL)
            assert "that a copier has skipped" in views.commands.run("apply", "--yes", code=1).out

            producer.produce(source.name, json.dumps(SALES[0], default=datetime.isoformat))
            assert producer.flush(60) == 0
            declare(views, sql)
            views.commands.run("apply", "--rebuild", "table:sales", "--yes")
            assert list_incomplete(views) == set()
            assert views.read("counts").to_pylist() == [{"buyer": "a", "n": 1}]


@pytest.mark.trial
def test_a_wait_ends_when_a_worker_has_skipped_to_the_end_of_the_log(views):
    rows_before_gap = len(views.read("counts"))
    views.publish("sales", SALES)
    views.expire([views.settings.kafka.topic("sales")])
    with views.commands.started("run", "--from-available", "all"):
        printed = views.commands.run(
            "sql", "SELECT count(*) FROM counts", "--wait", "--timeout", "180", "--format", "csv"
        )
    assert printed.out.split()[1:] == [str(rows_before_gap)]
