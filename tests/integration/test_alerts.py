"""Alert delivery to the table and the webhook on real servers, with killed processes and failed requests."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.log.bounds import read_logs
from support.commands import Commands, stop
from support.http_server import Handler, http_server
from support.settings import configured
from support.view_deployments import DEFAULT_PARTITIONS, ViewDeployment, deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

DEVICES = [f"device-{number:02}" for number in range(12)]

SQL = """
CREATE TABLE readings (device VARCHAR NOT NULL, minute TIMESTAMPTZ NOT NULL, celsius DOUBLE)
WITH (key = 'device', time = 'minute');
CREATE MATERIALIZED VIEW alert_hot WITH (alert = true, rule = 'hot') AS
SELECT device, last(celsius ORDER BY minute) AS celsius FROM readings GROUP BY device HAVING last(celsius ORDER BY minute) > 30;
"""


@dataclass
class WebhookServer:
    """A webhook server. It responds with the next of ``statuses``, or with 200 if there are none left."""

    posts: list[tuple[str, dict[str, Any], int]] = field(default_factory=list)
    statuses: list[int] = field(default_factory=list)
    delay_seconds: float = 0.0
    url: str = ""

    @property
    def accepted(self) -> list[tuple[str, dict[str, Any]]]:
        return [(key, body) for key, body, status in list(self.posts) if status == 200]


@contextmanager
def webhook_server() -> Iterator[WebhookServer]:
    e = WebhookServer()

    class WebhookHandler(Handler):
        def do_POST(self) -> None:
            payload = self.rfile.read(int(self.headers["content-length"]))
            if len(payload) < int(self.headers["content-length"]):  # the client was killed
                return
            body = json.loads(payload)
            if e.delay_seconds:
                threading.Event().wait(e.delay_seconds)
            status = e.statuses.pop(0) if e.statuses else 200
            e.posts.append((self.headers["idempotency-key"], body, status))
            self.send_response(status)
            self.send_header("content-length", "0")
            self.end_headers()

    with http_server(WebhookHandler) as e.url:
        yield e


def publish(views: ViewDeployment, devices: list[str], celsius: float) -> None:
    views.publish("readings", [{"device": name, "minute": datetime.now(UTC), "celsius": celsius} for name in devices])


@pytest.mark.extended
def test_alerts_reach_table_and_webhook_despite_failures(cluster_settings: Settings, tmp_path: Path) -> None:
    cluster = configured(cluster_settings, kafka={"session_seconds": 6}, alerts={"max_delay_seconds": 1})
    with deployed_views(cluster, tmp_path, SQL, partitions=DEFAULT_PARTITIONS) as views:
        topic = views.settings.kafka.topic(ALERTS_TOPIC)
        publish(views, DEVICES, 35.0)
        with views.commands.started("worker"):  # it is killed after it has published alerts
            until(lambda: any(read_logs(views.settings, [topic])[topic].end_offsets), 300)
        views.catch_up()
        publish(views, DEVICES[:4], 20.0)
        views.catch_up()

        table = [json.loads(line) for line in views.commands.run("alerts", "list", "--format", "json").out.splitlines()]
        assert sorted((alert["rule"], alert["pipeline"], alert["key"], alert["state"]) for alert in table) == [
            ("hot", "alert_hot", name, "resolved" if name in DEVICES[:4] else "firing") for name in DEVICES
        ]
        check_webhook_deliveries(views.commands, {alert["key"]: alert["state"] for alert in table})


def check_webhook_deliveries(commands: Commands, states: dict[str, str]) -> None:
    """Check that a slow and failing webhook receives every alert, although the notifier is killed once."""
    with webhook_server() as server:
        webhook = {"FLUVIAL_ALERTS__WEBHOOK_URL": f"{server.url}/", "FLUVIAL_ALERTS__WEBHOOK_SECRET": "x"}
        server.statuses, server.delay_seconds = [500, 503, 429, 500], 0.05
        with commands.started("alerts", "notify", **webhook):
            until(lambda: bool(server.accepted), 300)
        server.delay_seconds = 0.0
        with commands.started("alerts", "notify", **webhook) as notifier:
            until(lambda: {body["key"]: body["state"] for _, body in server.accepted} == states, 300)
            stop(notifier)
        assert {body["key"] for _, body in server.accepted if body["state"] == "firing"} == states.keys()
        assert {key for key, _ in server.accepted} == {key for key, _, _ in server.posts}
