"""The alerts of a view reach history, API and webhook once, also through a rebuild and an erasure."""

import json
from datetime import UTC, datetime, timedelta

import httpx
import pytest

from support.browsing import served_api
from support.http_server import Handler, http_server
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE tanks (tank VARCHAR PRIMARY KEY, level INT);
CREATE TABLE leaks (tank VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'tank', time = 't');
CREATE MATERIALIZED VIEW low WITH (alert = true, value = 'level') AS SELECT tank AS name, level FROM tanks WHERE level IN (1, 2);
CREATE MATERIALIZED VIEW leaking WITH (alert = true, severity = 'info') AS FROM leaks;
"""
STEADY = [f"steady,{number}" for number in range(6)]


def list_alerts(views, rule):
    lines = views.commands.run("alerts", "list", "--format", "json").out.splitlines()
    return sorted((alert["key"], alert["state"]) for alert in map(json.loads, lines) if alert["rule"] == rule)


def test_receivers_learn_each_change_once(cluster_settings, tmp_path):
    posts = {}
    rows = {}

    class Webhook(Handler):
        def do_POST(self):
            alert = json.loads(self.rfile.read(int(self.headers["content-length"])))
            posts[self.headers["idempotency-key"]] = (alert["key"], alert["state"])
            rows[alert["key"], alert["state"]] = alert["row"]
            self.send_response(200)
            self.send_header("content-length", "0")
            self.end_headers()

    now = datetime.now(UTC)
    steady = [(tank.replace(",", "%2C"), "firing") for tank in STEADY]
    with (
        deployed_views(cluster_settings, tmp_path, SQL, partitions=DEFAULT_PARTITIONS) as views,
        http_server(Webhook) as url,
    ):
        levels = {"dropped": 1, "erased": 2, "filled": 2, "added": 3} | dict.fromkeys(STEADY, 2)
        views.publish("tanks", [{"tank": tank, "level": level} for tank, level in levels.items()])
        views.publish("leaks", [{"tank": "rusty", "t": now - timedelta(hours=hours)} for hours in (2, 3)])
        views.catch_up()
        assert views.differences() == {}

        (tmp_path / "views.sql").write_text(SQL.replace("(1, 2)", "(2, 3)").replace("'info'", "'critical'"))
        views.commands.run("apply", "--yes")
        assert {("added", "firing"), ("dropped", "resolved")} < set(list_alerts(views, "low"))
        assert list_alerts(views, "leaking") == [("rusty", "firing"), ("rusty", "suppressed")]

        ended = [(tank, state) for tank in ("dropped", "filled") for state in ("firing", "resolved")]
        expected = [*steady, *ended, ("added", "firing"), ("erased", "firing"), ("rusty", "firing")]
        with views.commands.started("alerts", "notify", "--url", url), views.commands.started("run"):
            views.publish("tanks", [{"tank": "filled", "level": 9}])
            until(lambda: ("filled", "resolved") in posts.copy().values() and len(posts) >= len(expected), 120)
            assert sorted(posts.values()) == sorted(expected)
            assert rows["dropped", "firing"] == {"name": "dropped", "level": 1}
            assert rows["added", "firing"] == {"name": "added", "level": 3}
            assert rows["filled", "resolved"] is None
            views.commands.run("erase", "--key", "tank=erased", "--yes")

        history = [("added", "firing"), ("dropped", "resolved"), ("filled", "resolved"), *steady]
        assert list_alerts(views, "low") == history
        assert "records in Kafka" not in views.commands.run("erase", "--key", "tank=erased", "--dry-run").out
        with served_api(views.settings) as api:
            span = {"from": now.isoformat(), "to": (now + timedelta(hours=1)).isoformat()}
            alerts = httpx.get(f"{api}/v1/alerts", params=span, timeout=60).json()["alerts"]
        assert sorted((alert["key"], alert["state"]) for alert in alerts) == history
        assert {alert["bound"] for alert in alerts} == {None}
