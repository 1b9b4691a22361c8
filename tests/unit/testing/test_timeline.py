"""`fluvial.testing.run` with a timeline."""

import runpy
from datetime import UTC, date, datetime

import pyarrow as pa
import pytest

from fluvial import Count, Declaration, Pipeline, Tumbling
from fluvial.errors import PipelineError, SchemaError
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.testing import At, run
from support.markdown import DOCS, find_file

pytestmark = pytest.mark.slow
TABLES = """
CREATE TABLE sales (shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, items INT)
WITH (key = 'shop', time = 'sold', retention = '7 days');
CREATE TABLE shops (shop VARCHAR PRIMARY KEY, town VARCHAR);
"""
TOTAL = "CREATE MATERIALIZED VIEW total AS SELECT sum(items)::INT AS items FROM sales;"
HOURS = Pipeline(READINGS, key="sensor_id", window=Tumbling(3_600_000), aggregates={"count": Count()}, table="hours")


def declare(views=TOTAL):
    return Declaration.from_sql(TABLES + views)


def sell(day, items=1, shop="a"):
    return {"shop": shop, "sold": datetime(2026, 6, day, 12, tzinfo=UTC), "items": items}


def test_example_of_the_guide_passes(tmp_path, monkeypatch):
    find_file(DOCS / "tables.md", "retention.sql").write(tmp_path)
    find_file(DOCS / "reference" / "retention.md", "test_retention.py").write(tmp_path)
    monkeypatch.chdir(tmp_path)
    runpy.run_path("test_retention.py")["test_old_days_stay_and_take_no_more_readings"]()


def test_example_of_a_changing_table_passes(tmp_path, monkeypatch):
    find_file(DOCS / "tables.md", "posts.sql").write(tmp_path)
    find_file(DOCS / "reference" / "retention.md", "test_posts.py").write(tmp_path)
    monkeypatch.chdir(tmp_path)
    runpy.run_path("test_posts.py")["test_posts_can_be_deleted_until_they_expire"]()


def test_expired_events_stay_in_totals_and_follow_a_joined_table():
    declaration = declare(
        """CREATE MATERIALIZED VIEW towns AS
        SELECT town, sum(items)::INT AS items FROM sales JOIN shops USING (shop) GROUP BY town"""
    )
    too_late = [sell(2, 100, shop) for shop in "abcdef"]
    timeline = [
        At("2026-06-01T12:00:00Z", {"sales": [sell(1)], "shops": [{"shop": "a", "town": "Ulm"}]}),
        At("2026-06-20T12:00:00Z", {"sales": pa.Table.from_pylist([sell(14, 2), *too_late, sell(25, 4)])}),
        At("2026-08-01", {"shops": [{"shop": "a", "town": "Bonn"}, {"shop": "a", "town": "Kiel"}]}),
    ]
    result = run(declaration, iter(timeline))
    assert result.rows == [{"town": "Kiel", "items": 7}]
    assert [(letter.error_type, letter.event) for letter in result.dead_letters] == [
        ("Expired", sale) for sale in too_late
    ]


def test_first_import_counts_in_full():
    timeline = [At("2027-01-01", [sell(1)]), At("2027-01-01T01:00:00Z", [sell(2)]), At("2027-01-03", [sell(3)])]
    result = run(declare(), timeline, topic="sales")
    assert result.rows == [{"items": 2}]
    assert [letter.event for letter in result.dead_letters] == [sell(3)]


@pytest.mark.parametrize(("last_moments", "until"), [([At("2026-06-24")], None), ([], "2026-06-24")])
def test_clock_removes_rows_by_the_retention_of_a_view_and_by_its_condition(last_moments, until):
    declaration = declare(
        """CREATE MATERIALIZED VIEW days WITH (retention = '10 days') AS
        SELECT shop, sold::DATE AS day, sum(items) AS items FROM sales GROUP BY ALL;
        CREATE MATERIALIZED VIEW months AS
        SELECT date_trunc('month', day) AS month, sum(items)::INT AS items FROM days GROUP BY ALL;
        CREATE MATERIALIZED VIEW recent AS SELECT items FROM sales WHERE sold > now() - INTERVAL 5 DAY;"""
    )
    timeline = [At(sell(day)["sold"], {"sales": [sell(day, day)]}) for day in (1, 12, 17, 20)]
    tables = run(declaration, timeline + last_moments, until=until).tables
    assert [row["day"] for row in tables["days"]] == [date(2026, 6, 17), date(2026, 6, 20)]
    assert [row["items"] for row in tables["months"]] == [50]
    assert tables["recent"] == [{"items": 20}]


def test_until_makes_windows_final_after_a_timeline():
    reading = {"sensor_id": "a", "site": "", "metric": "m", "value": 1.0}
    timeline = [At(time, [reading | {"event_time": time}]) for time in ("2026-06-01T10:00:00Z", "2026-06-01T10:30:00Z")]
    assert [(row["count"], row["final"]) for row in run(HOURS, timeline).rows] == [(2, False)]
    assert [(row["count"], row["final"]) for row in run(HOURS, timeline, until="2026-06-02").rows] == [(2, True)]


@pytest.mark.parametrize(
    ("timeline", "until", "message"),
    [
        ([At("2026-06-02"), At("2026-06-01")], None, "item 1 of the timeline goes back from 2026-06-02"),
        ([At("2026-06-02"), sell(1)], None, "item 1 of the timeline is a dict, not an At"),
        ([At({"sales": []}, "2026-06-02")], None, "item 0 of the timeline has a dict that is no time"),
        (At("2026-06-02"), "2026-06-01", "until is 2026-06-01.*, but the timeline ends at 2026-06-02"),
    ],
)
def test_invalid_timeline_is_refused(timeline, until, message):
    with pytest.raises(PipelineError, match=message):
        run(declare(), timeline, until=until)


def test_invalid_event_is_reported_with_its_moment():
    with pytest.raises(SchemaError, match=r"at 2026-06-02.*event 0"):
        run(declare(), [At("2026-06-01"), At("2026-06-02", {"sales": [{"items": 1}]})])
