"""The guide's sketches pass through Cassandra, and follow an erasure and a DELETE."""

import json
import random
import re
from datetime import UTC, datetime, timedelta

import pytest

from support.markdown import DOCS, find_file
from support.sketches import assert_near_count, assert_near_quantile
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

PAGE = DOCS / "views.md"
BY_VISITOR = """
CREATE TABLE clicks (visitor VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, ms DOUBLE)
WITH (key = 'visitor', time = 'event_time');
CREATE MATERIALIZED VIEW click_day AS
SELECT event_time::DATE AS day, quantile_sketch(ms) AS q, distinct_sketch(visitor) AS d FROM clicks GROUP BY day;
CREATE MATERIALIZED VIEW all_clicks AS
SELECT sketch_quantile(merge_sketches(q), 1) AS slowest, sketch_count(merge_sketches(d)) AS visitors FROM click_day;
"""


def test_sketches_are_stored_merged_and_corrected(cluster_settings, tmp_path):
    rng = random.Random(1)
    now = datetime.now(UTC)
    requests = [
        {
            "service": "shop",
            "event_time": now - timedelta(days=rng.uniform(0, 5)),
            "visitor": f"v{rng.randrange(2_000)}",
            "ms": rng.lognormvariate(3, 1),
        }
        for _ in range(3_000)
    ]
    clicks = [
        {"visitor": visitor, "event_time": now - timedelta(days=day), "ms": ms}
        for day in range(3)
        for visitor, ms in (("stays", 10.0), ("deleted", 100.0), ("erased", 1_000.0))
    ]
    [statement] = re.findall(r'fluvial sql "(SELECT sketch_quantile.*?)"', PAGE.read_text(encoding="utf-8"), re.S)
    with deployed_views(cluster_settings, tmp_path, find_file(PAGE, "requests.sql").text + BY_VISITOR) as views:
        views.publish("requests", requests)
        views.publish("clicks", clicks)
        views.catch_up()
        assert views.differences() == {}
        row = json.loads(views.commands.run("sql", statement.replace("\\\n", ""), "--format", "json").out)
        assert_near_quantile(row["p95"], [request["ms"] for request in requests], 0.95)
        assert_near_count(row["visitors"], [request["visitor"] for request in requests])

        views.commands.run("erase", "--key", "visitor=erased", "--yes")
        views.commands.run("sql", "--accept-data-loss", "DELETE FROM clicks WHERE visitor = 'deleted'")
        views.catch_up()
        assert views.read("all_clicks").to_pylist() == [{"slowest": pytest.approx(10, rel=0.01), "visitors": 1}]
        views.commands.run("audit", "--recompute")
