"""Views with ``on_expiry`` on real servers: their rows, audits, edits, an erasure, and changes of the option."""

from datetime import UTC, datetime, timedelta

import pytest

from fluvial.stream_apps.views.scheduling import expiry_pacing as pacing
from support.view_deployments import deployed_views

pytestmark = pytest.mark.extended

SQL = """
CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE)
WITH (key = 'meter', time = 't', retention = '30 days');
CREATE TABLE meters (meter VARCHAR PRIMARY KEY, site VARCHAR);
CREATE MATERIALIZED VIEW site_day WITH (on_expiry = 'freeze') AS
SELECT site, t::DATE AS day, median(power) AS power FROM readings LEFT JOIN meters USING (meter) GROUP BY ALL;
CREATE MATERIALIZED VIEW middle WITH (on_expiry = 'keep') AS SELECT median(power) AS power FROM readings;
"""


def test_options_hold_through_audits_edits_and_an_erasure(cluster_settings, tmp_path, monkeypatch):
    monkeypatch.setattr(pacing, "IMPORT_PAUSE_MS", -60_000)
    now = datetime.now(UTC)
    readings = [("a", 90, 1.0), ("a", 40, 2.0), ("a", 1, 3.0), ("b", 60, 10.0), ("b", 61, 20.0)]

    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        run = views.commands.run
        declare = (tmp_path / "views.sql").write_text

        def read_sites():
            return {row["power"]: row["site"] for row in views.read("site_day").to_pylist()}

        views.publish("meters", [{"meter": "a", "site": "north"}])
        views.catch_up()
        rows = [{"meter": meter, "t": now - timedelta(days=age), "power": power} for meter, age, power in readings]
        views.publish("readings", rows)
        views.catch_up()
        views.publish("meters", [{"meter": "a", "site": "south"}])
        views.catch_up()
        sites = {1: "north", 2: "north", 3: "south", 10: None, 20: None}
        assert read_sites() == sites
        audited = run("audit", "site_day", "--recompute").out
        assert "1 rows of views are equal" in audited
        assert "are not compared: events have expired" in audited

        edited = SQL.replace("AS power FROM readings;", "AS power, count(*) AS readings FROM readings;")
        declare(edited)
        run("apply", "--rebuild", "site_day")
        views.catch_up()
        assert views.read("middle").to_pylist() == [{"power": 3, "readings": 5}]
        assert read_sites() == sites

        # Only the view still has events of this meter.
        views.expire([views.catalog.tables["readings"].topic])
        erased = run("erase", "--key", "meter=b", "--yes").out
        assert views.read("middle").to_pylist() == [{"power": 2, "readings": 3}]
        assert "totals of middle" not in erased

        declare(edited.replace("'freeze'", "'keep'"))
        planned = run("plan", code=None).out
        assert "on_expiry changes from freeze to keep" in planned
        assert "further changes of the rows whose day is before" in planned

        declare(edited.replace("WITH (on_expiry = 'keep') AS SELECT median", "AS SELECT max"))
        planned = run("plan", code=None).out
        assert "the expired events of readings that it has kept" in planned
        assert "`fluvial apply` refuses this plan" in planned
