"""An alert fires in the list and at the webhook for as long as its rule is declared, however old it is, and no longer."""

import json
from datetime import UTC, datetime, timedelta

import httpx
import pytest

from fluvial.base.diagnostics import failpoints
from support.browsing import served_api
from support.commands import Commands, environment
from support.http_server import Handler, http_server
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

TABLE = "CREATE TABLE leaks (tank VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'tank', time = 't');"
LEAKING = "CREATE MATERIALIZED VIEW leaking WITH (alert = true) AS FROM leaks;"
OLD = datetime(1985, 3, 1, tzinfo=UTC)


def list_alerts(commands, *options):
    lines = commands.run("alerts", "list", "--format", "json", *options).out.splitlines()
    return sorted((alert["rule"], alert["key"], alert["state"]) for alert in map(json.loads, lines))


def test_alerts_of_a_removed_view_resolve(cluster_settings, tmp_path):
    def declare(*views):
        (tmp_path / "views.sql").write_text("\n".join([TABLE, *views]))

    states = {}

    class Webhook(Handler):
        def do_POST(self):
            alert = json.loads(self.rfile.read(int(self.headers["content-length"])))
            states.setdefault((alert["rule"], alert["key"]), {})[self.headers["idempotency-key"]] = alert["state"]
            self.send_response(200)
            self.send_header("content-length", "0")
            self.end_headers()

    with deployed_views(cluster_settings, tmp_path, TABLE + LEAKING) as views, http_server(Webhook) as url:
        commands = views.commands
        views.publish("leaks", [{"tank": "old", "t": OLD}, {"tank": "new", "t": datetime.now(UTC)}])
        views.catch_up()
        firing = [("leaking", "new", "firing"), ("leaking", "old", "firing")]
        assert list_alerts(commands) == list_alerts(commands, "--state", "firing") == firing
        assert list_alerts(commands, "--from", "-7d") == firing[:1]
        assert list_alerts(commands, "--to", (OLD + timedelta(days=100)).isoformat()) == firing[1:]
        with served_api(views.settings) as api:
            assert [one["key"] for one in httpx.get(f"{api}/v1/alerts", timeout=60).json()["alerts"]] == ["new", "old"]

        # Without its last rule, no sink writes the resolutions that the interrupted command has published.
        declare(LEAKING.replace("WITH (alert = true)", ""))
        failing = environment(views.settings, **{failpoints.VARIABLE: "apply.after-resolutions=raise"})
        assert "resolve its firing alerts (2)" in Commands(failing, tmp_path).run("apply", code=1).out
        commands.run("apply")
        assert list_alerts(commands) == [("leaking", "new", "resolved")]
        assert "No changes" in commands.run("plan").out

        declare(LEAKING)
        commands.run("apply")
        assert list_alerts(commands) == firing

        declare(LEAKING.replace("leaking", "dripping"))
        commands.run("apply", "--drop-removed", "--yes")
        assert {rule for rule, _, _ in list_alerts(commands, "--state", "firing")} == {"dripping"}

        expected = {("leaking", tank): ["firing", "resolved"] * 2 for tank in ("old", "new")}
        expected |= {("dripping", tank): ["firing"] for tank in ("old", "new")}
        with commands.started("alerts", "notify", "--url", url):
            until(lambda: {key: [*posts.values()] for key, posts in states.copy().items()} == expected, 120)
