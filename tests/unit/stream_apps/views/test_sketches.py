"""Views keep sketches through late events, deletions and expiry. cases/sketches.sql has further queries."""

import random
from datetime import UTC, datetime, timedelta

import pytest

import fluvial
from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import Recompute
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.testing import At, run
from fluvial.testing.memory import Deployment
from support.dataflows import list_node_stores, plan
from support.memory_workers import TimelineWorker
from support.sketches import assert_near_count, assert_near_quantile

pytestmark = pytest.mark.slow

START = datetime(2026, 6, 1, tzinfo=UTC)
TABLES = """
CREATE TABLE requests (id BIGINT NOT NULL, visitor VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, ms DOUBLE, note VARCHAR)
WITH (key = 'visitor', time = 't', identity = 'visitor, id', retention = '2 days');
CREATE TABLE banned (visitor VARCHAR PRIMARY KEY);
"""
ESTIMATES = "sketch_quantile(quantile_sketch(ms), 0.95) AS p95, sketch_count(distinct_sketch(visitor)) AS visitors"
DAYS = """
CREATE MATERIALIZED VIEW days AS
SELECT t::DATE AS day, avg(ms) AS mean, quantile_sketch(ms) AS q, distinct_sketch(visitor) AS d FROM requests GROUP BY day;
"""
MERGED = "sketch_quantile(merge_sketches(q), 0.95) AS p95, sketch_count(merge_sketches(d)) AS visitors"


def draw_requests(rng, day):
    """Some are a day late. All days have the same visitors and bins, so the sketches of all time stop growing."""
    return [
        {
            "id": 1_000 * day + number,
            "visitor": f"v{number % 100}",
            "t": START + timedelta(days=day - rng.uniform(0, 1.5)),
            "ms": [None, -3.0, 0.0, 20.0 + number % 100][number % 4],
        }
        for number in range(400)
    ]


def assert_estimates(rows, requests):
    [row] = rows
    assert_near_quantile(row["p95"], [request["ms"] for request in requests], 0.95)
    assert_near_count(row["visitors"], [request["visitor"] for request in requests])


def count_stored_rows(worker):
    operators = [one for stage in worker._stages.values() for one in stage.operators_of(ViewOperator)]
    return sum(store.count_rows() for one in operators for store in list_node_stores(one))


@pytest.mark.extended
def test_sketches_need_no_option_and_stop_growing():
    sql = f"""{TABLES} {DAYS}
    CREATE MATERIALIZED VIEW direct AS SELECT {ESTIMATES} FROM requests;
    CREATE MATERIALIZED VIEW allowed AS SELECT {ESTIMATES} FROM requests ANTI JOIN banned USING (visitor);
    """
    rng = random.Random(1)
    catalog = Catalog([Declaration.from_sql(sql)])
    assert catalog.notices == ()
    worker = TimelineWorker(Deployment(catalog), clock_ms=int(1000 * START.timestamp()))
    requests = []
    stored_rows = {}
    for day in (0, 4, 8, 14, 20):
        worker.wait_until(int(1000 * (START + timedelta(days=day)).timestamp()))
        requests += draw_requests(rng, day)
        worker.publish_events("requests", requests[-400:])
        worker.catch_up()
        stored_rows[day] = count_stored_rows(worker)
    banned = {f"v{number}" for number in range(50, 100)}
    worker.publish_events("banned", [{"visitor": visitor} for visitor in sorted(banned)])
    result = worker.run()

    assert not result.dead_letters
    assert_estimates(result.tables["direct"], requests)
    assert_estimates(result.tables["allowed"], [one for one in requests if one["visitor"] not in banned])
    assert stored_rows[20] <= 1.2 * stored_rows[4], stored_rows


def test_merge_of_all_time_keeps_expired_days():
    sql = f"{TABLES} {DAYS} CREATE MATERIALIZED VIEW merged AS SELECT {MERGED} FROM days"
    expiring = draw_requests(random.Random(1), 0)
    recent = [{"id": 9_999, "visitor": "new", "t": START + timedelta(days=4), "ms": 1.0}]
    timeline = [At(START, {"requests": expiring}), At(START + timedelta(days=4), {"requests": recent})]
    assert_estimates(run(Declaration.from_sql(sql), timeline).tables["merged"], expiring + recent)


def test_sketches_follow_updates_and_deletions():
    sql = f"""
    CREATE TABLE requests (id BIGINT PRIMARY KEY, visitor VARCHAR, ms DOUBLE, gone BOOLEAN) WITH (deleted = 'gone');
    CREATE MATERIALIZED VIEW direct AS SELECT {ESTIMATES} FROM requests;
    CREATE MATERIALIZED VIEW parts AS SELECT id % 7 AS part, quantile_sketch(ms) AS q, distinct_sketch(visitor) AS d
    FROM requests GROUP BY part;
    CREATE MATERIALIZED VIEW merged AS SELECT {MERGED} FROM parts;
    """
    rng = random.Random(2)
    rounds = [
        [
            {"id": number, "visitor": f"v{rng.randrange(900)}", "ms": rng.gauss(0, scale), "gone": rng.random() < 0.3}
            for number in range(1_000)
        ]
        for scale in (1_000, 1)
    ]
    timeline = [At(START + timedelta(hours=hour), {"requests": rows}) for hour, rows in enumerate(rounds)]
    result = run(Declaration.from_sql(sql), timeline)
    assert result.tables["merged"] == result.tables["direct"]
    assert_estimates(result.tables["direct"], [row for row in rounds[-1] if not row["gone"]])


def test_only_the_entries_of_a_sketch_are_stored_and_read_again():
    view = plan("SELECT site, quantile_sketch(power) AS q, distinct_sketch(n) AS d FROM readings GROUP BY site")
    assert [node.has_sketches for node in view.nodes if isinstance(node, Recompute) and node.stores_input] == [True]


def test_row_with_a_failing_argument_counts_in_no_aggregate():
    select = (
        "count(*) AS c, sketch_count(quantile_sketch(note::INTEGER)) AS n, sketch_count(distinct_sketch(id)) AS ids"
    )
    declaration = Declaration.from_sql(f"{TABLES} CREATE MATERIALIZED VIEW v AS SELECT {select} FROM requests")
    requests = [{"id": number, "visitor": "a", "t": START, "note": note} for number, note in enumerate(["7", "seven"])]
    result = run(declaration, At(START, {"requests": requests}))
    assert result.tables["v"] == [{"c": 1, "n": 1, "ids": 1}]
    assert {letter.event["note"] for letter in result.dead_letters} == {"seven"}


def test_estimate_can_be_compared_beside_the_clock():
    sql = f"""{TABLES}
    CREATE MATERIALIZED VIEW days AS SELECT t::DATE AS day, quantile_sketch(ms) AS q FROM requests GROUP BY day;
    CREATE MATERIALIZED VIEW v AS SELECT day FROM days WHERE day >= current_date OR sketch_quantile(q, 0.5) > 10;
    """
    requests = [{"id": day, "visitor": "a", "t": START - timedelta(days=day), "ms": 8.0 * day} for day in range(3)]
    result = run(Declaration.from_sql(sql), At(START, {"requests": requests}))
    assert sorted(START.date() - row["day"] for row in result.tables["v"]) == [timedelta(0), timedelta(days=2)]


@fluvial.function
def quantile_sketch(number: int) -> int:
    return -number


def test_declared_macros_and_functions_replace_built_in_ones():
    sql = f"""{TABLES}
    CREATE MACRO hashtags(text) AS upper(text);
    CREATE MACRO merge_sketches(a, b) AS a + b;
    CREATE MATERIALIZED VIEW own AS
    SELECT hashtags(visitor) AS a, merge_sketches(id, 1) AS b, quantile_sketch(id) AS c FROM requests;
    CREATE MATERIALIZED VIEW least AS SELECT quantile_sketch(id) AS c FROM requests LIMIT 1;
    CREATE MATERIALIZED VIEW built_in AS SELECT sketch_count(distinct_sketch(quantile_sketch(id))) AS n FROM requests;
    """
    requests = [{"id": number, "visitor": "a", "t": START} for number in (1, 2)]
    declaration = Declaration.from_sql(sql, functions=[quantile_sketch])
    tables = run(declaration, At(START, {"requests": requests})).tables
    assert sorted(tuple(row.values()) for row in tables["own"]) == [("A", 2, -1), ("A", 3, -2)]
    assert tables["least"] == [{"c": -2}]
    assert tables["built_in"] == [{"n": 2}]
