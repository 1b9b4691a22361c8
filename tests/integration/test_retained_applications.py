"""Two applications with retentions, clocks and alerts run with the default settings, and equal a plain DuckDB."""

import json
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from fluvial.stream_apps.views.audit.reference import compare_rows, list_rows
from support.application_events import (
    CONTESTED_PAGE,
    EMPTY_TRUCK,
    SILENT_TRUCK,
    TIRED_TRUCK,
    UNSEEN_TRUCK,
    generate_fleet,
    generate_wikipedia,
    read_application,
)
from support.plain_applications import PlainApplication
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

# The clock in FILTER, over more than the retention.
EDIT_COUNTS = """
CREATE MATERIALIZED VIEW edit_counts AS
SELECT channel, count(*) FILTER (time > now() - INTERVAL '1 hour') AS last_hour,
       count(*) FILTER (time >= current_date) AS today, sum(delta) FILTER (time >= date_trunc('month', now())) AS growth
FROM edits GROUP BY channel;
"""
SQL = read_application("fleet") + read_application("wikipedia") + EDIT_COUNTS


def wait_for_equal_rows(views, plain):
    """Rows come and go with the clock, so each view is compared until it has been equal once."""
    differences = dict.fromkeys(view.name for view in views.catalog.views)

    def are_equal():
        for name in list(differences):
            differences[name] = compare_rows(plain.read(name), list_rows(views.read(name)))
            if not differences[name]:
                del differences[name]
        return not differences

    try:
        until(are_equal, 300)
    finally:
        print(*(f"{name}: {difference}" for name, difference in differences.items()), sep="\n")


def read_json(views, *command):
    return [json.loads(line) for line in views.commands.run(*command, "--format", "json").out.splitlines()]


def list_alerts(views, state):
    return {(alert["rule"], alert["key"]) for alert in read_json(views, "alerts", "list") if alert["state"] == state}


def test_applications_equal_duckdb_and_fire_their_alerts(cluster_settings, tmp_path):
    def publish(tables):
        for table, rows in tables.items():
            views.publish(table, rows)
            plain.insert(table, rows)

    def has_equal_trends():
        rows = read_json(views, "sql", "SELECT channel, page, place FROM trending")
        expected = {(channel, page, place) for channel, page, _, place in plain.read("trending")}
        return {tuple(row.values()) for row in rows} == expected

    with (
        closing(PlainApplication(SQL)) as plain,
        deployed_views(cluster_settings, tmp_path, SQL, partitions=DEFAULT_PARTITIONS) as views,
    ):
        now = datetime.now(UTC).replace(microsecond=0)
        # The very first rows of a view must fire too.
        fleet = generate_fleet(0, now)
        publish(fleet | generate_wikipedia(0, now))
        with views.commands.started("run"):
            wait_for_equal_rows(views, plain)
            ending = {("needs_rest", str(TIRED_TRUCK)), ("low_fuel", str(EMPTY_TRUCK)), ("silent", str(SILENT_TRUCK))}
            until(lambda: list_alerts(views, "firing") >= {*ending, ("silent", str(UNSEEN_TRUCK))}, 120)
            until(lambda: any(CONTESTED_PAGE in key for _, key in list_alerts(views, "firing")), 120)
            until(has_equal_trends, 120)
            silent = read_json(views, "sql", "SELECT truck_id FROM silent_now WHERE silent_for > INTERVAL 1 HOUR")
            assert silent == [{"truck_id": SILENT_TRUCK}]

            reading = fleet["telemetry"][0] | {"time": now + timedelta(seconds=1), "fuel_pct": 90.0}
            publish({"telemetry": [reading | {"truck_id": truck} for truck in (EMPTY_TRUCK, SILENT_TRUCK)]})
            for statement in (
                f"DELETE FROM trucks WHERE truck_id = {TIRED_TRUCK}",
                "INSERT INTO editors (editor, blocked) VALUES ('editor18', true)",
            ):
                views.commands.run("sql", statement)
                plain.execute(statement)
            wait_for_equal_rows(views, plain)
            until(lambda: list_alerts(views, "resolved") >= ending, 120)
