"""A column with the name of a dropped one has none of its values. Only an undo brings them back."""

import json
import re
from datetime import UTC, datetime, timedelta

import pytest

from support.horizons import set_horizon
from support.view_deployments import deployed_views

pytestmark = pytest.mark.integration

SQL = """
CREATE TABLE items (id INTEGER PRIMARY KEY{column});
CREATE TABLE sales (id INTEGER NOT NULL, sold TIMESTAMPTZ NOT NULL{column})
WITH (key = 'id', time = 'sold', retention = '40 days');
CREATE MATERIALIZED VIEW listed AS FROM items;
CREATE MATERIALIZED VIEW daily AS SELECT id, date_trunc('day', sold) AS day, count(*) AS n{total} FROM sales GROUP BY ALL;
"""


def test_values_of_a_dropped_column_only_return_by_an_undo(cluster_settings, tmp_path):
    def declare(column):
        sql = SQL.format(column=column and f", {column}", total=column and ", max(note) AS note")
        (tmp_path / "views.sql").write_text(sql)
        return sql

    def read_notes():
        query = " UNION ALL ".join(f"SELECT '{name}' AS name, id, note FROM {name}" for name in names)
        rows = list(map(json.loads, run("sql", f"{query} ORDER BY id", "--format", "json").out.splitlines()))
        return {name: [row["note"] for row in rows if row["name"] == name] for name in names}

    names = ("items", "listed", "sales", "daily")
    now = datetime.now(UTC)
    with deployed_views(cluster_settings, tmp_path, declare("note VARCHAR")) as views:
        run = views.commands.run
        views.publish("items", [{"id": 1, "note": "old"}])
        views.publish("sales", [{"id": 0, "sold": now - timedelta(days=90), "note": "old"}])
        views.publish("sales", [{"id": 1, "sold": now, "note": "old"}])
        set_horizon(views, "sales")
        views.catch_up()

        declare("")
        [snapshot] = re.findall(r"--snapshot (\S+)", run("apply", "--yes").out)
        declare("note VARCHAR DEFAULT 'none'")
        assert "not applied" in run("init").err
        views.catch_up()
        assert "column note has the name of a dropped one" in run("apply", "--yes").out
        views.publish("items", [{"id": 2, "note": "new"}])
        views.catch_up()
        expected = {"items": ["none", "new"], "listed": ["none", "new"], "sales": ["none"], "daily": [None, "none"]}
        assert read_notes() == expected

        run("apply", "--yes", "--rebuild", "items,sales")
        assert read_notes() == expected
        run("audit", "--recompute")

        declare("note VARCHAR")
        run("storage", "restore", "--snapshot", snapshot, "--yes")
        assert read_notes() == {
            "items": ["old", "new"],
            "listed": ["old", "new"],
            "sales": ["old"],
            "daily": ["old"] * 2,
        }
