"""Views with ``now()`` equal DuckDB at the time of each epoch, and ask for an epoch when rows are due."""

import random
from contextlib import closing
from datetime import timedelta

import pytest

from fluvial import Declaration, testing
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing.view_epochs import PrefixQuery
from support.dataflows import START, assert_same_rows, declare, random_records, use_tiny_thresholds
from support.epoch_cluster import Cluster
from support.seeds import split_seeds

START_MS = int(1000 * START.timestamp())
MINUTE_MS = 60_000
LATEST = {"latest": "SELECT meter, max(t) AS seen FROM readings GROUP BY meter"}
RECENT = {"recent": "SELECT site, count(*) AS c FROM readings WHERE t > ago(INTERVAL 1 HOUR) GROUP BY site"}
VIEWS = [
    ("SELECT site, sum(n) AS n FROM readings WHERE t > now() - INTERVAL 1 HOUR GROUP BY 1 ORDER BY 2, 1 LIMIT 2", {}),
    ("SELECT meter, max(t) AS seen FROM readings GROUP BY meter HAVING seen < now() - INTERVAL 30 MINUTE", {}),
    ("SELECT id FROM orders WHERE placed BETWEEN CURRENT_TIMESTAMP - INTERVAL 50 MINUTE AND now()", {}),
    ("SELECT id FROM orders WHERE now() BETWEEN placed AND placed + INTERVAL (id * 9) MINUTE", {}),
    ("SELECT max(power) AS peak, count(*) AS c FROM readings WHERE t::DATE = current_date", {}),
    ("SELECT t FROM readings WHERE NOT (t >= date_trunc('hour', now()) AND n > 2)", {}),
    ("SELECT t FROM readings WHERE hour(t) <> hour(now()) AND epoch(t) < epoch(now())", {}),
    ("SELECT id FROM orders WHERE placed > nullif(current_date, '2026-03-28')", {}),
    (
        "SELECT id FROM orders LEFT JOIN latest USING (meter) WHERE seen IS NULL OR now() - seen > INTERVAL 1 HOUR",
        LATEST,
    ),
    ("SELECT id FROM orders o WHERE NOT EXISTS (FROM readings r WHERE r.meter = o.meter AND t > now())", {}),
    ("SELECT id, t FROM orders JOIN readings USING (meter) WHERE greatest(t, placed) > now() AND t > today()", {}),
    ("SELECT id, t FROM orders o LEFT JOIN readings r ON o.meter = r.meter AND t > now()", {}),
    ("SELECT sum(c) AS c FROM recent", RECENT),
    ("SELECT t FROM readings WHERE t - now() < INTERVAL 1 HOUR AND INTERVAL 40 MINUTE >= now() - t", {}),
]
OFFLINE = """
CREATE TABLE beats (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'device', time = 't');
CREATE MATERIALIZED VIEW v WITH (alert = true) AS
SELECT device FROM beats GROUP BY device HAVING max(t) < now() - INTERVAL 5 MINUTE;
"""


@pytest.mark.parametrize("number", split_seeds(range(len(VIEWS)), default=2, unit=0, ci=6))
def test_view_equals_sql_as_time_passes(number, monkeypatch):
    if number % 2 == 0:
        use_tiny_thresholds(monkeypatch)
    select, earlier = VIEWS[number]
    cluster = Cluster(declare(select, **earlier))
    [view] = cluster.deployment.catalog.select_views("v")
    records = random_records(random.Random(number))
    results = set()
    for step, minutes in enumerate([20, 130, 200, 330]):
        cluster.now_ms = START_MS + minutes * MINUTE_MS
        for name, rows in records.items():
            cluster.publish_events(name, rows[36 * step : 36 * step + 36])
        cluster.read_logs()
        cluster._mark_views()
        cluster.read_logs()
        for place in cluster._stages if step < 2 else ():
            cluster.restart(place)
        rows = [tuple(row.values()) for row in cluster.run().tables["v"]]
        with closing(PrefixQuery(view, cluster._logs, cluster._new_stage)) as query:
            assert query.whole_logs.clock_ms >= START_MS + minutes * MINUTE_MS
            assert_same_rows(rows, query.compute(query.whole_logs))
        results.add(repr(rows))
    assert len(results) > 1


@pytest.mark.parametrize(("milliseconds", "rows"), [(0, []), (1, [{"device": "a"}])])
def test_until_is_the_clock(milliseconds, rows):
    until = START + timedelta(minutes=5, milliseconds=milliseconds)
    result = testing.run(Declaration.from_sql(OFFLINE), [{"device": "a", "t": START}], until=until)
    assert result.rows == rows
    assert len(result.alerts) == len(rows)


def test_alert_fires_on_time_after_few_epochs_and_resolves():
    cluster = Cluster(Declaration.from_sql(OFFLINE))
    cluster.now_ms = START_MS
    cluster.publish_events("beats", [{"device": "a", "t": START}])
    seconds = 0
    while not cluster.run().alerts and seconds < 400:
        seconds += 1
        cluster.now_ms = START_MS + 1000 * seconds
    assert seconds == 301
    assert len(cluster.finished) < 15

    cluster.publish_events("beats", [{"device": "a", "t": START + timedelta(seconds=seconds)}])
    assert [alert["state"] for alert in cluster.run().alerts] == ["resolved"]


def test_backlog_makes_no_device_look_silent(monkeypatch):
    use_tiny_thresholds(monkeypatch)
    cluster = Cluster(Declaration.from_sql(OFFLINE))
    for minute in range(100):
        cluster.now_ms = START_MS + minute * MINUTE_MS
        cluster.publish_events("beats", [{"device": "a", "t": START + timedelta(minutes=minute)}])
        if minute == 0:
            cluster.run()
    cluster._mark_views()
    assert cluster.run().alerts == []
    assert not cluster.changed_views


def test_column_may_be_named_like_the_clock():
    select = 'SELECT current_date AS day FROM (SELECT t::DATE AS "current_date" FROM readings)'
    [view] = Catalog([declare(select)]).views
    assert not view.has_clock
    assert view.declared.select == select
