"""A table gets a retention on real servers. Its views keep their results through rebuilds, changes and an erasure."""

import io
from datetime import UTC, datetime, timedelta

import pytest

from fluvial.stream_apps.views.scheduling import expiry_pacing as pacing
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views

pytestmark = pytest.mark.extended

SQL = """
CREATE TABLE readings (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE) WITH (key = 'device', time = 't');
CREATE MATERIALIZED VIEW days AS SELECT device, t::DATE AS day, sum(power) AS power FROM readings GROUP BY ALL;
CREATE MATERIALIZED VIEW total AS SELECT sum(power) AS power FROM days;
CREATE MATERIALIZED VIEW peak AS SELECT max(power) AS peak FROM readings;
CREATE MATERIALIZED VIEW steps AS
SELECT device, t, power - lag(power) OVER (PARTITION BY device ORDER BY t) AS step FROM readings;
CREATE MATERIALIZED VIEW medians AS SELECT device, t::DATE AS day, median(power) AS middle FROM readings GROUP BY ALL;
"""
RETAINED = SQL.replace("time = 't'", "time = 't', retention = '30 days'")


@pytest.mark.trial
def test_results_outlive_their_events(cluster_settings, tmp_path, monkeypatch):
    monkeypatch.setattr(pacing, "IMPORT_PAUSE_MS", -60_000)
    now = datetime.now(UTC)

    def list_readings(*ages):
        return [
            {"device": device, "t": now - timedelta(days=age), "power": float(age)} for device in "ab" for age in ages
        ]

    with deployed_views(cluster_settings, tmp_path, SQL, partitions=DEFAULT_PARTITIONS) as views:
        run = views.commands.run
        declare = (tmp_path / "views.sql").write_text
        views.publish("readings", list_readings(1, 90, 5, 40))
        views.catch_up()

        declare(RETAINED)
        views.catch_up()  # drops nothing yet
        assert "4 stored rows" in run("plan", code=None).out
        monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
        assert "accept the losses?" in run("apply", code=None).err
        run("apply", "--yes")
        views.catch_up()
        assert "oldest=5.0" in run("sql", "SELECT 'oldest=' || max(power) FROM readings").out

        with monkeypatch.context() as refused:
            refused.setattr(views.reference, "add_records", lambda *_: None)
            views.publish("readings", list_readings(50))
        views.catch_up()
        assert "Expired" in run("dead-letters", "list").out
        assert "1 rows of views are equal" in run("audit", "total", "--recompute").out

        views.expire([views.catalog.tables["readings"].topic])
        declare(RETAINED.replace("max(power) AS peak", "min(power) AS peak"))
        assert "events that have expired" in run("apply", "--yes", code=None).err

        expiring = RETAINED.replace("AS peak FROM", "AS peak, min(power) AS least FROM")
        declare(expiring)
        assert "in column least" in run("apply", "--yes", code=1).out
        run("apply", "--yes", "--incomplete")

        expiring = expiring.replace("medians AS", "medians WITH (retention = '60 days') AS")
        expiring += "CREATE MATERIALIZED VIEW devices AS SELECT device, median(power) AS power FROM days GROUP BY ALL;"
        declare(expiring.replace("AS middle", "AS middle, count(*) AS readings"))
        assert "as they are, without readings" in run("apply", "--yes", "--rebuild", "days,total,peak,steps").out
        views.publish("readings", list_readings(20))
        views.catch_up()
        assert views.differences("days,total,steps") == {}
        assert views.read("devices")["power"].to_pylist() == [20, 20]
        medians = {(row["middle"], row["readings"]) for row in views.read("medians").to_pylist()}
        assert medians == {(40, None), (20, 1), (5, 1), (1, 1)}
        assert all(ttl for (ttl,) in views.session.execute("SELECT TTL(middle) FROM medians"))

        erased = run("erase", "--key", "device=b", "--yes").out
        assert "in the frozen rows and totals of peak" in erased
        assert views.read("peak").to_pylist() == [{"peak": 90, "least": 1}]
        for name, count in {"days": 5, "steps": 5, "medians": 4}.items():
            assert views.read(name)["device"].to_pylist() == ["a"] * count
        audited = run("audit", "medians", "--recompute").out
        assert "are not compared: events have expired" in audited
