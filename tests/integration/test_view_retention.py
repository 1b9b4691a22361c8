"""The rows of a view expire in Cassandra, and its retention can change while services run."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

DECLARATIONS = """
CREATE TABLE orders (id INTEGER PRIMARY KEY, placed TIMESTAMPTZ, amount INTEGER);
CREATE MATERIALIZED VIEW recent WITH (time = 'placed', {option}) AS FROM orders;
CREATE MATERIALIZED VIEW total AS SELECT sum(amount) AS amount FROM recent;
"""


def make_order(number, age, amount=1):
    return {"id": number, "placed": datetime.now(UTC) - age, "amount": amount}


def test_rows_expire_and_follow_a_changed_retention(cluster_settings, tmp_path):
    def list_ids():
        return sorted(views.read("recent")["id"].to_pylist())

    def wait_for_total(amount):
        until(lambda: views.read("total")["amount"].to_pylist() == [amount], 120)

    def edit(option):
        (tmp_path / "views.sql").write_text(DECLARATIONS.format(option=option))

    def read_ttls():
        return {row[0]: row[1] for row in views.session.execute("SELECT id, TTL(amount) FROM recent")}

    old_order = make_order(1, timedelta(days=3))
    timeless_order = {"id": 3, "placed": None, "amount": 1}
    with (
        deployed_views(
            cluster_settings, tmp_path, DECLARATIONS.format(option=""), partitions=DEFAULT_PARTITIONS
        ) as views,
        views.commands.started("run"),
    ):
        far_order = make_order(4, timedelta(days=-30_000))
        views.publish("orders", [old_order, make_order(2, timedelta(hours=1)), timeless_order, far_order])
        until(lambda: list_ids() == [1, 2, 3, 4], 120)

        def count_stored_rows():
            status = json.loads(views.commands.run("status", "--format", "json", code=None).out)
            return [table["rows"] for table in status["stored_tables"]]

        until(lambda: count_stored_rows()[:1] == [4], 120)

        edit("retention = '36 hours'")
        refused = views.commands.run("apply", code=None)
        assert "retention is new: 36 h" in refused.out
        assert "(1 now), and then each row at the age of 36 h" in refused.out
        assert list_ids() == [1, 2, 3, 4]
        views.commands.run("apply", "--yes")
        assert read_ttls() == {2: pytest.approx(35 * 3_600, abs=600), 3: None, 4: None}

        views.publish("orders", [old_order | {"amount": 10}, make_order(5, timedelta(hours=36, seconds=-5))])
        wait_for_total(14)
        assert "No problems found" in views.commands.run("audit", "--recompute").out
        until(lambda: list_ids() == [2, 3, 4], 120)

        edit("retention = '1 day'")
        assert "(0 now)" in views.commands.run("plan", code=None).out
        edit("retention = '1 week'")
        assert "at the age of" not in views.commands.run("plan", code=None).out
        edit("")
        views.commands.run("apply", "--yes")
        assert read_ttls() == dict.fromkeys(range(1, 6))
        assert views.differences() == {}
