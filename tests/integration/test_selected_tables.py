"""SELECT reads stored tables through every interface, after Kafka has deleted their events."""

import asyncio
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import httpx
import pytest
from confluent_kafka import OFFSET_END, TopicPartition
from playwright.sync_api import expect

from fluvial import Fluvial
from fluvial.base.transport.admin import admin_client
from fluvial.errors import LostFileError
from fluvial.serving.sql import Database
from fluvial.stream_apps.views.deployment.table_reader import DeletedRecordsError
from support import mysql
from support.chromium import chromium
from support.ports import PORTS
from support.settings import configured
from support.view_deployments import deployed_views
from support.waiting import until

__all__ = ["chromium"]
pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
BUILDINGS = "SELECT building, count(*) AS n, max(power) AS peak FROM readings JOIN devices USING (device) GROUP BY ALL"
DECLARATIONS = f"""
CREATE TABLE readings (device VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL, power DOUBLE, note VARCHAR)
WITH (key = 'device', time = 'seen', identity = 'device, seen');
CREATE TABLE devices (device VARCHAR PRIMARY KEY, building VARCHAR);
CREATE MATERIALIZED VIEW buildings AS {BUILDINGS};
CREATE MATERIALIZED VIEW peaks AS SELECT device, max(power) AS peak FROM readings GROUP BY ALL;
"""
DEVICES = [f"d{number}" for number in range(8)]
COUNT = "SELECT count(note) AS n FROM readings"


def publish_readings(views, minutes):
    rows = [
        {"device": device, "seen": NOON + timedelta(minutes=minute), "power": float(minute), "note": f"note {minute}"}
        for minute in minutes
        for device in DEVICES
    ]
    views.publish("readings", rows)


def delete_events(views, table="readings"):
    admin = admin_client(views.settings.kafka)
    topic = views.catalog.tables[table].topic
    for answer in admin.delete_records([TopicPartition(topic, number, OFFSET_END) for number in range(2)]).values():
        answer.result()


def count_readings(database):
    return database.query(COUNT)["n"][0].as_py()


@pytest.fixture
def views(cluster_settings, tmp_path):
    settings = configured(
        cluster_settings,
        storage={"url": str(tmp_path / "files")},
        api={
            "url": f"http://127.0.0.1:{PORTS.pick()}",
            "mysql_url": f"mysql://127.0.0.1:{PORTS.pick()}",
        },
    )
    with deployed_views(settings, tmp_path, DECLARATIONS) as views:
        views.publish("devices", [{"device": device, "building": "school"} for device in DEVICES])
        publish_readings(views, range(500))
        yield views


@pytest.mark.trial
def test_a_reader_follows_log_checkpoints_and_erasures(views, tmp_path):
    with Database(views.session, views.settings, views.catalog) as database:
        assert count_readings(database) == 4_000, "before any worker has run"
        views.catch_up()
        delete_events(views)
        assert database.query(BUILDINGS).to_pylist() == database.query("FROM buildings").to_pylist()

        publish_readings(views, range(490, 510))
        views.publish("devices", [{"device": "d1", "building": "library"}])
        assert database.query("FROM devices WHERE device = 'd1'")["building"].to_pylist() == ["library"]
        newer = "SELECT power FROM readings JOIN peaks USING (device) WHERE device = 'd1' AND power > peak ORDER BY 1"
        assert database.query(newer)["power"].to_pylist() == list(range(500, 510))

        with views.commands.started("run"):
            for minute in range(510, 515):
                publish_readings(views, [minute])
                assert count_readings(database) == 8 * (minute + 1)
            views.commands.run("erase", "--key", "device=d1", "--yes")
            assert count_readings(database) == 7 * 515

        for file in (tmp_path / "files").rglob("*.parquet"):
            file.write_bytes(file.read_bytes()[:-1])
        with (
            Database(views.session, views.settings, views.catalog) as other,
            pytest.raises(LostFileError, match="parquet"),
        ):
            count_readings(other)

        publish_readings(views, [600])
        delete_events(views)
        with pytest.raises(DeletedRecordsError, match="which table readings has not stored"):
            count_readings(database)


def test_a_view_over_a_topic_is_its_own_preview_with_files_in_kafka(cluster_settings, tmp_path):
    select = "SELECT sensor_id, count(*) AS n, max(value) AS peak FROM iot_readings GROUP BY ALL"
    settings = configured(cluster_settings, storage={"url": None})
    rows = [
        {"sensor_id": device, "metric": "power", "event_time": NOON + timedelta(minutes=minute), "value": float(minute)}
        for minute in [0, *range(500)]
        for device in DEVICES
    ]
    with deployed_views(settings, tmp_path, f"CREATE MATERIALIZED VIEW peaks AS {select};") as views:
        views.publish("iot_readings", rows)
        views.catch_up()
        delete_events(views, "iot_readings")
        with Database(views.session, views.settings, views.catalog) as database:
            for source in (f"({select})", "peaks"):
                peaks = database.query(f"FROM {source} WHERE sensor_id = 'd3'")
                assert peaks.to_pylist() == [{"sensor_id": "d3", "n": 500, "peak": 499.0}]
            assert len(database.query('FROM "iot.readings"')) == 4_000


# Last, because the browser's event loop runs until the end of the module.
def test_every_interface_has_the_history_and_the_newest_rows(views, request):
    views.catch_up()
    delete_events(views)
    publish_readings(views, [0, 500])
    assert views.commands.run("sql", COUNT, "--format", "csv").out.split()[-1] == "4008"

    async def ask_library():
        async with Fluvial(settings=views.settings) as app:
            return await app.sql(COUNT)

    assert asyncio.run(ask_library()).to_pylist() == [{"n": 4_008}]

    results_key, raw_key = (
        views.commands.run("keys", "add", name, "--read", tables, "--show-only-key").out.strip()
        for name, tables in (("analysts", "all-views"), ("engineers", "table:readings"))
    )
    api = views.settings.api
    with views.commands.started("api"), httpx.Client(base_url=api.url, timeout=120) as client:

        def post(key):
            try:
                return client.post("/v1/sql", json={"sql": COUNT}, headers={"Authorization": f"Bearer {key}"})
            except httpx.ConnectError:
                return None

        assert until(lambda: post(results_key), 180).status_code == 403
        assert post(raw_key).json()["rows"] == [[4_008]]
        publish_readings(views, [501])
        with mysql.connect(urlsplit(api.mysql_url).port, raw_key) as connection:
            assert mysql.fetch(connection, COUNT) == [(4_016,)]
            assert [row[0] for row in mysql.fetch(connection, "DESCRIBE readings")] == [
                "device",
                "seen",
                "power",
                "note",
            ]
        chromium = request.getfixturevalue("chromium")  # only now, because its event loop rules out `asyncio.run`
        with chromium.new_context(extra_http_headers={"Authorization": f"Bearer {raw_key}"}) as browser:
            page = browser.new_page()
            page.goto(f"{api.url}/?view=sql")
            page.locator(".schema summary").get_by_text("readings").click()
            page.get_by_role("link", name="Show some rows").click()
            expect(page.locator(".result tbody tr")).to_have_count(100, timeout=60_000)
