"""Views through worker, sink and Cassandra."""

from datetime import UTC, datetime, timedelta

import pytest

from support.view_deployments import deployed_views

pytestmark = pytest.mark.integration

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
SALES = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, item VARCHAR, pieces BIGINT)
WITH (key = 'shop', time = 'event_time', identity = 'shop, event_time');
"""
BEST_ITEMS = """
CREATE MATERIALIZED VIEW best AS
SELECT item, event_time::DATE AS month, count(*), sum(pieces) * 0.05 AS generation FROM sales GROUP BY ALL
ORDER BY generation DESC LIMIT 2;
"""


def sale(shop: str, second: int, item: str | None, pieces: int) -> dict:
    return {"shop": shop, "event_time": NOON + timedelta(seconds=second), "item": item, "pieces": pieces}


def test_a_view_follows_its_select_through_repartitions_and_a_restart(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, SALES + BEST_ITEMS) as views:
        views.publish("sales", [sale("a", 5, None, 7), sale("b", 5, "tea", 4), sale("d", 5, "", 3)] * 2)
        views.catch_up()
        assert views.differences() == {}

        views.publish("sales", [sale("a", 1, "", 2), sale("d", 1, None, 1)])
        views.catch_up()
        assert views.differences() == {}
        assert set(views.read("best")["item"].to_pylist()) == {None, ""}
