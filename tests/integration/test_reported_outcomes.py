"""Commands do not report success for rows that a table refuses or ignores, nor for records that were deleted unread."""

import asyncio
import json
from datetime import UTC, datetime, timedelta

import pytest

from fluvial.base.transport.groups import GroupProgress, Patience
from fluvial.base.transport.messages import write_records
from fluvial.errors import StaleViewError
from fluvial.serving.freshness import wait_for_views
from fluvial.stream_apps.views.deployment.marking import route_acknowledged_records
from support.horizons import set_horizon
from support.view_deployments import deployed_views

pytestmark = pytest.mark.integration

NOW = datetime.now(UTC)
OLD = NOW - timedelta(days=60)
VIEWS = """
CREATE TABLE readings (meter VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL)
WITH (key = 'meter', time = 'seen', identity = 'meter, seen', retention = '30 days');
CREATE TABLE items (id INTEGER PRIMARY KEY, revision INTEGER NOT NULL) WITH (version = 'revision');
CREATE MATERIALIZED VIEW counts AS SELECT meter, count(*) AS n FROM readings GROUP BY meter;
CREATE MATERIALIZED VIEW revisions AS SELECT revision, count(*) AS n FROM items GROUP BY revision;
"""


@pytest.fixture(scope="module")
def views(cluster_settings, tmp_path_factory):
    with deployed_views(cluster_settings, tmp_path_factory.mktemp("outcomes"), VIEWS) as views:
        yield views


def import_readings(views, times, *options, code=0):
    lines = [f"m{number},{time.isoformat()}" for time in times for number in range(5)]
    (views.commands.folder / "readings.csv").write_text("\n".join(["meter,seen", *lines, ""]))
    return views.commands.run("import", "readings", "readings.csv", *options, code=code).out


@pytest.mark.extended
def test_expired_events_are_rejected(views):
    assert "5 events, 0 lines rejected" in import_readings(views, [OLD])
    set_horizon(views, "readings")
    route_acknowledged_records(views.settings, views.catalog, "readings")
    assert "5 × seen: expired" in import_readings(views, [OLD], "--wait", code=1)
    assert "5 events, 5 lines rejected" in import_readings(views, [OLD, NOW], "--wait", code=3)
    assert views.read("counts")["n"].to_pylist() == [2] * 5
    assert (views.commands.folder / "readings.csv.rejected.ndjson").read_text().count("expired") == 5

    views.expire([views.catalog.tables["readings"].topic])  # only the checkpoints have the horizon now
    assert "seen: expired" in import_readings(views, [OLD], "--dry-run", code=1)
    insert = "INSERT INTO readings VALUES ('m1', '{}');"
    printed = views.commands.run("sql", insert.format(NOW) + insert.format(OLD), code=1)
    assert printed.out == "0 rows inserted into readings\n"
    assert "the same identity" in printed.err
    assert "row 1: seen: expired" in printed.err


def test_versions_below_those_of_deleted_rows_are_reported(views):
    script = """
        INSERT INTO items SELECT range, 3 FROM range(8);
        DELETE FROM items WHERE id < 8;
        INSERT INTO items SELECT range, range FROM range(8);
        SELECT count(*) AS n FROM items WHERE id < 8"""
    printed = views.commands.run("sql", script, "--format", "json")
    assert "8 rows deleted from items\n5 rows inserted into items\n" in printed.err
    assert "3 rows ignored by items (row 1, row 2, row 3)" in printed.err
    assert json.loads(printed.out) == {"n": 5}


@pytest.mark.trial
def test_no_wait_ends_well_if_all_unread_records_are_deleted(views):
    def assert_gap_is_reported(service):
        assert "deleted unread" in run("run", "--until-caught-up", code=1).err
        with pytest.raises(StaleViewError, match=f"waits for .*{service}"):
            wait_for_views(settings, views.catalog, ["revisions"], 0.5)

    run = views.commands.run
    settings = views.settings
    views.publish("items", [{"id": number, "revision": 1} for number in range(100, 110)])
    views.catch_up()

    result_topic = views.catalog.results["revisions"].result_topic
    write_records(settings.kafka, result_topic, {"unread": b"row"}, partition=0)
    views.expire([result_topic])
    waiting = GroupProgress(settings.kafka).wait_for_sink(
        settings.sink.group, [result_topic], Patience(total_seconds=0)
    )
    assert [position.lag for position in asyncio.run(waiting)] == [1]
    assert_gap_is_reported("sink")
    views.catch_up("--from-available", "all")

    views.publish("items", [{"id": 100, "revision": 2}])
    views.expire([views.catalog.tables["items"].topic])
    assert_gap_is_reported("router")
    views.catch_up("--from-available", "all")
