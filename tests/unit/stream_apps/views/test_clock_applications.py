"""Everyday views with ``now()`` equal DuckDB while their rows come and go."""

from contextlib import closing
from datetime import timedelta

import pytest

from fluvial import Declaration
from fluvial.testing.view_epochs import PrefixQuery
from support.dataflows import START, assert_same_rows
from support.epoch_cluster import Cluster

pytestmark = pytest.mark.extended

SILENT_SENSORS = """
CREATE TABLE frames (sensor VARCHAR NOT NULL, counter BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL)
WITH (key = 'sensor', time = 't', identity = 'sensor, counter, t');
CREATE MATERIALIZED VIEW v AS
SELECT sensor, max(t) AS heard FROM frames GROUP BY sensor HAVING max(t) < now() - INTERVAL '30 minutes';
"""
DAILY_SPENDING = """
CREATE TABLE charges (id VARCHAR NOT NULL, account VARCHAR NOT NULL, euros DECIMAL(12, 2), t TIMESTAMPTZ NOT NULL)
WITH (key = 'account', time = 't', identity = 'id');
CREATE MATERIALIZED VIEW v AS
SELECT account, count(*) AS charges, sum(euros) AS euros FROM charges WHERE t > now() - INTERVAL '24 hours' GROUP BY account;
"""
HOT_TOPICS = r"""
CREATE TABLE posts (id BIGINT PRIMARY KEY, member VARCHAR NOT NULL, message TEXT, t TIMESTAMPTZ NOT NULL);
CREATE TABLE muted (member VARCHAR PRIMARY KEY);
CREATE TABLE phrases (phrase VARCHAR PRIMARY KEY);
CREATE MATERIALIZED VIEW shown AS
FROM posts WHERE member NOT IN (FROM muted) AND NOT EXISTS (FROM phrases WHERE message ILIKE '%' || phrase || '%');
CREATE MATERIALIZED VIEW topics AS SELECT id, t, unnest(regexp_extract_all(lower(message), '#\w+')) AS topic FROM shown;
CREATE MATERIALIZED VIEW v AS
SELECT topic, count(*) AS posts FROM topics WHERE t > now() - INTERVAL '1 hour'
GROUP BY topic ORDER BY posts DESC, topic LIMIT 10;
"""
TIMES = [(number, START - timedelta(minutes=number)) for number in range(90)]
RECORDS = {
    "frames": [{"sensor": f"s{number // 9}", "counter": number, "t": t} for number, t in TIMES],
    "charges": [{"id": str(number), "account": f"a{number % 7}", "euros": number, "t": t} for number, t in TIMES],
    "posts": [
        {"id": number, "member": f"m{number % 5}", "message": f"#T{number % 17} #u{number // 8}", "t": t}
        for number, t in TIMES
    ],
    "muted": [{"member": "m1"}],
    "phrases": [{"phrase": "t3"}],
}


@pytest.mark.parametrize("sql", [SILENT_SENSORS, DAILY_SPENDING, HOT_TOPICS], ids=["sensors", "spending", "topics"])
def test_application_equals_sql_without_further_events(sql):
    cluster = Cluster(Declaration.from_sql(sql))
    [view] = cluster.deployment.catalog.select_views("v")
    start_ms = cluster.now_ms = int(1000 * START.timestamp())
    for table in view.tables:
        cluster.publish_events(table, RECORDS[table])
    results = set()
    for minutes in (1, 20, 23 * 60, 25 * 60):
        cluster.now_ms = start_ms + 60_000 * minutes
        rows = [tuple(row.values()) for row in cluster.run().tables["v"]]
        with closing(PrefixQuery(view, cluster._logs, cluster._new_stage)) as query:
            assert_same_rows(rows, query.compute(query.whole_logs))
        results.add(repr(rows))
    assert len(results) == 3
