"""A line of line protocol in a file is a part of its row, wherever the other parts are."""

import pytest

from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE hosts (host VARCHAR PRIMARY KEY, load DOUBLE, users BIGINT);
CREATE TABLE loads (host VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, load DOUBLE) WITH (time = 't', identity = 'host, t');
CREATE MATERIALIZED VIEW totals AS SELECT host, sum(load) AS load, sum(users) AS users FROM hosts GROUP BY host;
"""
LINES = "system,host=a load=0.5 1772359200\nsystem,host=b load=2 1772359260\nsystem,host=a users=3i 1772359320\n"


def test_distant_lines_keep_the_other_columns_and_replace_no_events(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        (views.commands.folder / "points.lp").write_text(LINES)

        views.commands.run("import", "hosts", "points.lp", "--wait")

        rows = {row["host"]: (row["load"], row["users"]) for row in views.read("totals").to_pylist()}
        assert rows == {"a": (0.5, 3), "b": (2, None)}
        refusal = views.commands.run("import", "loads", "points.lp", "--replace", code=1)
        assert "only a part of an event" in refusal.err
