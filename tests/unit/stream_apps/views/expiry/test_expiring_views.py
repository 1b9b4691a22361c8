"""Expiry changes no view, and leaves only the state that later events need."""

import random

import pytest

from fluvial.stream_apps.views.dataflow import expiry as dataflow
from support.dataflows import random_records, use_tiny_thresholds
from support.expiring import MINUTE_MS, START_MS, ExpiringCluster, declare_expiring
from support.seeds import split_seeds

HOURS = "SELECT meter, date_trunc('hour', t) AS h, count(*) AS c, sum(power) AS p FROM readings GROUP BY ALL"
LEDGER = """SELECT account, sum(units) AS units
FROM (SELECT meter AS account, -1 AS units FROM readings UNION ALL SELECT 'grid', 1 FROM readings) GROUP BY account"""
BY_METER = "OVER (PARTITION BY meter ORDER BY t"
NEARBY = "b.t BETWEEN a.t - INTERVAL 20 MINUTE AND a.t + INTERVAL 30 MINUTE"


def interpolate(aggregate, neighbours, where):
    return f"""SELECT meter, q, {aggregate} AS a FROM (SELECT *, {neighbours} FROM readings),
        unnest(range(time_bucket(INTERVAL 5 MINUTE, since), till, INTERVAL 5 MINUTE)) AS u(q) WHERE {where} GROUP BY ALL"""


BACKWARDS = f"lag(t) {BY_METER}) AS since, t AS till"
FORWARDS = f"t AS since, lead(t) {BY_METER}) AS till"
SHORT_GAPS = interpolate("sum(power / 3)", BACKWARDS, "till - since < INTERVAL 25 MINUTE")
PLAUSIBLE = f"(FROM readings QUALIFY n <= median(n) {BY_METER} ROWS BETWEEN 1 PRECEDING AND 2 FOLLOWING))"
# Each with the most rows that it stores when all events have expired. Three meters report for up to six hours.
VIEWS = [
    ("SELECT h, max(p) AS p, sum(c) AS c FROM hours GROUP BY h", 16),
    (f"SELECT meter, t, lag(n, 2) {BY_METER}) AS a, lead(n) {BY_METER}) AS b FROM readings", 24),
    ("SELECT site, (t AT TIME ZONE 'Europe/Berlin')::DATE AS d, median(power) AS m FROM readings GROUP BY ALL", 0),
    ("SELECT meter, date_trunc('month', t) AS d, median(power) AS m FROM readings GROUP BY ALL", 3),
    (
        "SELECT id, date_trunc('hour', t) AS h, avg(power) AS p FROM readings JOIN orders USING (meter) GROUP BY ALL",
        300,
    ),
    (f"SELECT a.t, b.t AS u FROM readings a JOIN readings b ON a.site = b.site AND {NEARBY}", 0),
    (f"SELECT a.t, b.n FROM readings a LEFT JOIN readings b ON a.n = b.n + 1 AND {NEARBY}", 0),
    ("SELECT a.t, b.n FROM readings a ASOF JOIN readings b ON a.meter = b.meter AND a.t > b.t", 3),
    (f"SELECT t, sum(n) {BY_METER}) AS total FROM readings", 6),
    (f"SELECT t, median(n) {BY_METER} RANGE INTERVAL 25 MINUTE PRECEDING) AS m FROM readings", 0),
    ("SELECT DISTINCT ON (meter) * FROM readings ORDER BY meter, t DESC", 6),
    ("SELECT site, median(n) AS n FROM readings WHERE t > now() - INTERVAL 40 MINUTE GROUP BY site", 0),
    ("SELECT window_end, median(n) AS n FROM hop(readings, t, INTERVAL 30 MINUTE, INTERVAL 10 MINUTE) GROUP BY 1", 0),
    ("SELECT time_bucket(INTERVAL 15 MINUTE, t) AS q, count(DISTINCT n) AS c FROM readings GROUP BY ALL", 0),
    ("SELECT * FROM hours QUALIFY row_number() OVER (PARTITION BY h ORDER BY c, meter) <= 2", 16),
    ("SELECT window_start, window_end, median(n) AS n FROM tumble(readings, t, INTERVAL 30 MINUTE) GROUP BY ALL", 0),
    ("SELECT a.t, b.n FROM readings a FULL JOIN (FROM readings WHERE n > 3) b ON a.t = b.t AND a.site = b.site", 0),
    ("SELECT c FROM hours QUALIFY row_number() OVER (PARTITION BY h ORDER BY meter) = 1", 16),
    (SHORT_GAPS, 12),
    (interpolate("median(n)", BACKWARDS, "q > till - INTERVAL 20 MINUTE"), 12),
    (interpolate("weighted_avg(power, epoch(till - q))", FORWARDS, "till <= since + INTERVAL 30 MINUTE"), 12),
    (f"SELECT meter, t, lag(n) {BY_METER}) AS a FROM {PLAUSIBLE}", 60),
    (
        f"SELECT t, lag(a, 2) {BY_METER}) AS b FROM (SELECT *, lead(n) {BY_METER}) AS a FROM {PLAUSIBLE}) WHERE a > 1",
        120,
    ),
    (f"SELECT date_trunc('hour', till) AS h, median(n) AS m FROM (SELECT n, {FORWARDS} FROM readings) GROUP BY h", 18),
]


@pytest.mark.parametrize("number", split_seeds(range(len(VIEWS)), default=2, unit=0, ci=8))
def test_view_equals_sql_over_all_events_and_drops_its_state(number, monkeypatch):
    if number % 2:
        use_tiny_thresholds(monkeypatch)
    select, remaining_rows = VIEWS[number]
    cluster = ExpiringCluster(declare_expiring(select, {"hours": HOURS} if "hours" in select else {}))
    cluster.send_four_hours(number)
    cluster.check_rows()

    cluster.run_at(10_000)
    cluster.check_rows()
    assert not any(table.store.runs for table in cluster.list_tables())
    assert cluster.count_stored_rows() <= remaining_rows


@pytest.mark.extended
@pytest.mark.parametrize(
    ("select", "expected"),
    [
        ("SELECT max(power) AS p FROM readings", [(5.0,)]),
        ("SELECT sum(power * coalesce(weight, 2)) AS p FROM readings LEFT JOIN orders USING (meter)", [(12.0,)]),
        (f"{LEDGER} HAVING account = 'a'", [("a", -2)]),
        ("SELECT meter, arg_max(power, t) AS p, count(*) AS c FROM readings GROUP BY 1", [("a", 1.0, 2)]),
        ("SELECT meter, sum(power) AS p FROM readings GROUP BY meter, date_trunc('day', t)", [("a", 6.0)]),
        ("SELECT meter, median(power) AS p FROM readings GROUP BY meter, date_trunc('day', t)", [("a", 3.0)]),
        ("SELECT DISTINCT ON (meter) meter, power FROM readings ORDER BY meter, power DESC", [("a", 5.0)]),
    ],
)
def test_erasure_keeps_the_expired_events_of_others(select, expected):
    cluster = ExpiringCluster(declare_expiring(select))
    cluster.now_ms = START_MS + MINUTE_MS
    readings = [("a", 0, "", 5.0), ("b", 1, "", 2.0), ("a", 80, "", 1.0), ("a", 81, "x", 9.0), ("b", 82, "", 8.0)]
    rows = [{"meter": key, "t": START_MS + at * MINUTE_MS, "site": site, "power": x} for key, at, site, x in readings]
    cluster.publish_events("readings", rows[:2])
    cluster.run_at(90)
    cluster.publish_events("readings", rows[2:])
    cluster.run()
    cluster.erase("site", "x")
    cluster.erase("meter", "b")
    assert [tuple(row.values()) for row in cluster.run_at(200).rows] == expected


@pytest.mark.extended
@pytest.mark.parametrize(
    ("select", "kept_steps"),
    [
        ("SELECT meter, date_trunc('day', t) AS d, median(power) AS m FROM readings GROUP BY ALL", 1),
        ("SELECT site, count(DISTINCT n) AS c, stddev(power) AS s FROM readings GROUP BY site", 2),
        (f"SELECT t, sum(n) {BY_METER}) AS total FROM readings", 1),
        (
            "SELECT site, sum(n) FILTER (t >= date_trunc('hour', now()) - INTERVAL 2 HOUR) AS n FROM readings GROUP BY 1",
            1,
        ),
        (LEDGER, 1),
        (HOURS, 1),
        (HOURS, 0),
        (SHORT_GAPS, 1),
        (f"SELECT b.t, a.n FROM readings a JOIN readings b ON a.meter = b.meter AND {NEARBY.replace('0', '')}", 0),
    ],
)
def test_rebuilt_view_equals_sql_where_it_claims_to_be_complete(select, kept_steps):
    cluster = ExpiringCluster(declare_expiring(select))
    readings = random_records(random.Random(1))["readings"]
    cluster.now_ms = START_MS + 150 * MINUTE_MS
    cluster.publish_events("readings", readings[:50])
    cluster.run_at(200)

    rebuilt, completeness = cluster.rebuild(kept_steps)
    assert completeness.is_whole or completeness.find_incomplete_rows()
    rebuilt.publish_events("readings", readings)
    rebuilt.check_rows(completeness.find_incomplete_rows())


def test_step_whose_checkpoint_has_no_frozen_state_never_claims_a_complete_one(monkeypatch):
    readings = random_records(random.Random(1))["readings"]
    with monkeypatch.context() as patches:
        patches.setattr(dataflow, "list_first_stateful_nodes", lambda _: [])
        cluster = ExpiringCluster(declare_expiring(LEDGER))
        cluster.now_ms = START_MS + 150 * MINUTE_MS
        cluster.publish_events("readings", readings[:50])
        cluster.run_at(200)
    for place in list(cluster._stages):
        cluster.restart(place)
    cluster.run_at(400)

    cluster.check_rows()
    _, completeness = cluster.rebuild(kept_steps=1)
    assert not completeness.is_whole
