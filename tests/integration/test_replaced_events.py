"""`fluvial import --replace` on real servers: its consent, its undo, and the readers of its log."""

import csv
import re

import pytest

from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.trial]

COLUMNS = "(meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, litres BIGINT) WITH (time = 't', identity = 'meter, t');"
SQL = f"""
CREATE TABLE readings {COLUMNS}
CREATE TABLE replayed {COLUMNS}
CREATE MATERIALIZED VIEW hours AS
SELECT meter, date_trunc('hour', t) AS hour, max(litres) AS litres FROM readings GROUP BY ALL;
"""


def import_litres(views, litres, *options, code=0):
    lines = [f"{meter},2026-03-01T10:00:00Z,{value}\n" for meter, value in litres.items()]
    (views.commands.folder / "rows.csv").write_text("".join(["meter,t,litres\n", *lines]))
    return views.commands.run("import", "readings", "rows.csv", *options, code=code)


def read_litres(views):
    return {row["meter"]: row["litres"] for row in views.read("hours").to_pylist()}


def select_litres(views, table):
    lines = views.commands.run("sql", f"SELECT meter, litres FROM {table}", "--format", "csv").out.splitlines()
    return {meter: int(litres) for meter, litres in csv.reader(lines[1:])}


@pytest.mark.parametrize("parallelism", [None, 2], ids=["unrouted", "routed"])
def test_corrections_last_until_they_are_taken_back(cluster_settings, tmp_path, parallelism):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, SQL, partitions=parallelism, parallelism=parallelism) as views:
        run = views.commands.run
        import_litres(views, {"a": 900, "b": 2, "c": 900}, "--wait")
        corrected = {"a": 1, "b": 2, "c": 3, "d": 4}
        assert "--replace" in import_litres(views, corrected | {"a": 5}, code=3).out

        printed = import_litres(views, corrected, "--replace", "--wait")

        assert "2 of the events replace one in readings" in printed.out
        assert read_litres(views) == corrected
        run("audit", "hours", "--recompute")
        run("sql", "DELETE FROM readings WHERE meter = 'c'")
        run("archive", "readings", "--to", "archive")
        run("import", "replayed", f"archive/topic={views.catalog.tables['readings'].topic}")
        assert select_litres(views, "replayed") == select_litres(views, "readings") == {"a": 1, "b": 2, "d": 4}

        run(*re.search(r"fluvial (storage restore --snapshot \S+)", printed.err)[1].split(), "--yes")
        assert read_litres(views) == {"a": 900, "b": 2, "d": 4}


def test_replacing_without_an_undo_needs_consent(cluster_settings, tmp_path):
    with deployed_views(configured(cluster_settings, storage={"url": ""}), tmp_path, SQL, partitions=None) as views:
        import_litres(views, {"a": 900})
        assert "--accept-data-loss" in import_litres(views, {"a": 1}, "--replace", code=1).err
        assert select_litres(views, "readings") == {"a": 900}
        for replaced in (1, 0):
            printed = import_litres(views, {"a": 1}, "--replace", "--accept-data-loss")
            assert f"{replaced} of the events replace" in printed.out
        assert select_litres(views, "readings") == {"a": 1}
