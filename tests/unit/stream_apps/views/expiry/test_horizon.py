"""When the horizon of a table moves, what it refuses, and what it means for local times."""

from datetime import UTC, datetime

import pytest

from fluvial import Declaration, testing
from fluvial.base.formats.durations import DAY_MS
from fluvial.cli.explain_views import describe_view, format_view
from fluvial.errors import PipelineError
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.expiry.bounds import find_least_value, find_next_value
from fluvial.stream_apps.worker.isolation.suspended import Pause
from support.dataflows import INSTANT
from support.expiring import START_MS, ExpiringCluster

SQL = """
CREATE TABLE payments (id INT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (time = 't', identity = 'id', retention = '30 days');
CREATE MATERIALIZED VIEW v AS SELECT count(*) AS payments FROM payments;
"""


def pay(cluster, today, days_by_id):
    cluster.now_ms = START_MS + int(today * DAY_MS)
    cluster.publish_events("payments", [{"id": key, "t": START_MS + day * DAY_MS} for key, day in days_by_id.items()])
    return cluster.run()


def count_rows(cluster, store):
    return sum(table.stores[store].count_rows() for table in cluster.list_tables("payments"))


def test_unsorted_import_counts_in_full_and_later_old_events_are_dead_letters():
    cluster = ExpiringCluster(Declaration.from_sql(SQL))
    pay(cluster, 0, {1: 0, 2: -400, 3: 9_000})
    pay(cluster, 0.9, {4: -900, 5: -1})
    assert pay(cluster, 1.8, {6: -50, 2: -400}).rows == [{"payments": 5}]
    assert count_rows(cluster, "rows") == 5

    pay(cluster, 3, {})
    assert count_rows(cluster, "rows") == count_rows(cluster, "identities") == 2
    result = pay(cluster, 3.01, {2: -400, 1: 0, 7: -20})
    assert result.rows == [{"payments": 6}]
    assert [(one.event["id"], one.error_type) for one in result.dead_letters] == [(3, "AheadOfTime"), (2, "Expired")]


def test_wrong_clock_does_not_prolong_the_import_for_ever():
    cluster = ExpiringCluster(Declaration.from_sql(SQL.split(";")[0]))
    for day in range(9):
        result = pay(cluster, day * 1.001, {day: -9_000})
    assert [letter.event["id"] for letter in result.dead_letters] == [8]


@pytest.mark.parametrize(("paused_on", "moved_partitions"), [(0, 0), (2, 1)])
def test_horizon_waits_for_a_paused_view(paused_on, moved_partitions, caplog):
    cluster = ExpiringCluster(Declaration.from_sql(SQL))
    pay(cluster, 0, {1: 0})
    pay(cluster, paused_on, {})
    tables = cluster.list_tables("payments")[:2]
    horizon_ms = tables[0].history.horizon_ms
    view = cluster._stages["payments", 0].branches[-1]
    view.pause = Pause("a file is lost", 1_000, 1)
    pay(cluster, 40, {})
    assert sum(table.history.horizon_ms > horizon_ms for table in tables) == moved_partitions
    assert "payments[0]: no events expire until" in caplog.text

    view.pause = None
    assert pay(cluster, 41, {}).rows == [{"payments": 1}]
    assert count_rows(cluster, "rows") == 0


def test_events_of_a_test_are_a_first_import():
    events = [{"id": 1, "t": "2026-01-01T00:00:00Z"}, {"id": 2, "t": "2020-01-01T00:00:00Z"}]
    assert testing.run(Declaration.from_sql(SQL), events, until="2027-01-01T00:00:00Z").rows == [{"payments": 2}]


@pytest.mark.parametrize(
    ("expression", "horizon", "least", "following"),
    [
        ("date_trunc('month', t)", "2026-02-28T23:00", "2026-02-01", "2026-03-01"),
        ("date_trunc('month', t)", "2026-03-01", "2026-03-01", "2026-03-01"),
        ("timezone('Asia/Tokyo', t)::DATE", "2026-03-01T16:00", "2026-03-02", "2026-03-03"),
        # The hour from 02:00 comes twice.
        ("timezone('Europe/Berlin', t)", "2026-10-25T00:40", "2026-10-25T02:00", "2026-10-25T02:40"),
        (
            "date_trunc('hour', timezone('Europe/Berlin', t))",
            "2026-10-25T01:00",
            "2026-10-25T02:00",
            "2026-10-25T03:00",
        ),
    ],
)
def test_bounds_follow_calendars_and_zones(expression, horizon, least, following):
    def parse(text):
        return 1_000_000 * int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp())

    assert find_least_value(expression, "t", INSTANT, parse(horizon)) == parse(least)
    assert find_next_value(expression, "t", INSTANT, parse(horizon)) == parse(following)


def test_explain_says_what_is_kept():
    [view] = Catalog([Declaration.from_sql(SQL)]).views
    text = "\n".join(format_view(describe_view(view, WorkerSettings())))
    assert "payments keeps its events for 30 d" in text
    assert "step 2 keeps its results of expired events, for ever" in text


@pytest.mark.parametrize(
    ("time", "options", "problem"),
    [
        ("TIMESTAMPTZ NOT NULL", "", "rows without a time cannot expire"),
        ("DATE NOT NULL", ", time = 't'", "rows cannot expire by a DATE"),
        ("TIMESTAMPTZ", ", time = 't'", "a row without t would never expire"),
        (
            "TIMESTAMPTZ NOT NULL",
            ", time = 't', external = 'shop'",
            "an external table with a primary key has no retention",
        ),
    ],
)
def test_changing_table_needs_a_time_of_its_own_for_a_retention(time, options, problem):
    with pytest.raises(PipelineError, match=problem):
        Declaration.from_sql(f"CREATE TABLE users (id INT PRIMARY KEY, t {time}) WITH (retention = '1 day'{options});")
