"""Tables are stored even if nothing reads them."""

import json

import pytest

from support.view_deployments import DEFAULT_PARTITIONS, deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

TABLES = """
CREATE TABLE visits (page VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL) WITH (key = 'page', time = 'seen', identity = 'seen');
CREATE TABLE pages (page VARCHAR PRIMARY KEY, title VARCHAR);
"""


def test_commands_work_with_only_tables(cluster_settings, tmp_path):
    visits = tmp_path / "visits.csv"
    visits.write_text("page,seen\n" + 2 * "home,2026-03-01T12:00:00Z\n" + "help,2026-03-01T12:00:01Z\n")
    with deployed_views(cluster_settings, tmp_path, TABLES, partitions=DEFAULT_PARTITIONS) as deployment:
        deployment.publish("pages", [{"page": "home", "title": title} for title in ("Old", "New")])
        deployment.commands.run("import", "visits", str(visits), "--wait")
        deployment.publish("pages", [{"page": "help"}])

        status = json.loads(deployment.commands.run("status", "--format", "json").out)

    tables = {table["name"]: (table["rows"], table["behind"]) for table in status["stored_tables"]}
    assert tables == {"visits": (2, 0), "pages": (1, 1)}
