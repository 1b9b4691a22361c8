"""A bad import is taken back with `fluvial sql`, and no reader of the log brings it back."""

import io

import pytest

from support.commands import stop
from support.settings import configured
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

TABLE = """
CREATE TABLE readings (meter VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, power INTEGER)
WITH (key = 'meter', time = 'event_time', identity = 'meter, event_time');
"""
VIEWS = """
CREATE MATERIALIZED VIEW days AS
SELECT meter, event_time::DATE AS day, count(*) AS n, max(power) AS peak FROM readings GROUP BY ALL;
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n, max(power) AS peak FROM readings;
"""


def import_day(views: ViewDeployment, day: int, power: int, code: int = 0) -> None:
    lines = [f"m{meter},2024-03-{day:02}T{hour:02}:00:00Z,{power}" for meter in range(10) for hour in range(20)]
    path = views.commands.folder / f"{day}-{power}.csv"
    path.write_text("\n".join(["meter,event_time,power", *lines]))
    views.commands.run("import", "readings", str(path), code=code)


@pytest.mark.trial
def test_bad_import_is_replaced_and_stays_away(cluster_settings, tmp_path):
    def check(rows: int, peak: int) -> None:
        assert views.read("total").to_pylist() == [{"n": rows, "peak": peak}]
        assert sum(views.read("days")["n"].to_pylist()) == rows

    with deployed_views(cluster_settings, tmp_path, TABLE + VIEWS, is_upgraded=True) as views:
        run = views.commands.run
        topic = views.catalog.tables["readings"].topic
        archive = str(tmp_path / "archive")
        import_day(views, 1, power=5)
        import_day(views, 2, power=7_000)
        import_day(views, 2, power=8_000, code=3)  # only conflicts
        with views.commands.started("run") as services:
            until(lambda: views.read("total")["n"].to_pylist() == [400], 300)
            delete = "DELETE FROM readings WHERE event_time >= '2024-03-02'"
            printed = run("sql", "--wait", f"{delete}; {delete}")
            assert printed.out == "200 rows deleted from readings\n0 rows deleted from readings\n"
            check(200, peak=5)
            import_day(views, 2, power=7)
            until(lambda: views.read("total")["n"].to_pylist() == [400], 300)
            stop(services)

        views.catch_up()
        assert "21 rows of views are equal" in (audit := run("audit", "--recompute").out)
        assert "instead of the log" not in audit
        run("archive", topic, "--to", archive)
        views.expire([topic])
        views.add_partition([topic])
        run("apply", "--yes", "--rebuild", "readings", "--archive", archive)
        check(400, peak=7)

        # These events have moved, and lost their offsets.
        delete = "DELETE FROM readings r USING total WHERE r.power = total.peak AND meter < 'm5'"
        assert run("sql", delete).out == "100 rows deleted from readings\n"
        run("apply", "--yes", "--rebuild", "readings", "--archive", archive)
        check(300, peak=7)

        assert run("sql", "DELETE FROM readings WHERE power = 7").out == "100 rows deleted from readings\n"
        (tmp_path / "views.sql").write_text(TABLE.replace("INTEGER", "INTEGER CHECK (power > 0)") + VIEWS)
        run("apply", "--yes", "--rebuild", "readings", "--archive", archive)
        check(200, peak=5)
        assert "11 rows of views are equal" in run("audit", "--recompute").out


@pytest.mark.trial
def test_terminal_is_asked_and_saved_events_can_be_imported_again(cluster_settings, tmp_path, monkeypatch):
    def type_in(text: str) -> None:
        terminal = io.StringIO(text)
        terminal.isatty = lambda: True
        monkeypatch.setattr("sys.stdin", terminal)

    with deployed_views(cluster_settings, tmp_path, TABLE) as views:
        run = views.commands.run
        import_day(views, 1, power=5)
        run("sql", "FROM readings", "--output", "deleted.parquet")
        type_in("DELETE FROM readings;\nn\nDELETE FROM readings WHERE meter = 'm1';\ny\n")
        printed = run("sql")
        assert "Delete 200 events from readings?" in printed.err
        assert "nothing was deleted" in printed.err
        assert "20 rows deleted" in printed.out
        type_in("")
        assert "nothing was deleted" in run("sql", "DELETE FROM readings", code=1).err
        assert run("sql", "--yes", "DELETE FROM readings").out == "180 rows deleted from readings\n"

        run("import", "readings", "deleted.parquet")
        assert "n=200" in run("sql", "SELECT 'n=' || count(*) FROM readings").out


def test_deletion_is_undone_as_printed_and_the_audit_agrees(cluster_settings, tmp_path):
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, TABLE + VIEWS) as views:
        run = views.commands.run
        import_day(views, 1, power=5)
        views.catch_up()
        run("sql", "DELETE FROM readings WHERE meter = 'm1'")  # no checkpoint has it, but it stays
        way_back = run("sql", "DELETE FROM readings").err.partition(": fluvial ")[2].split()[:4]
        assert "take back the DELETE of 180 events" in run(*way_back, "--yes").out
        assert "n=180" in run("sql", "SELECT 'n=' || count(*) FROM readings").out
        assert "10 rows of views are equal" in run("audit", "--recompute").out
