"""A running API and a running gateway follow `fluvial apply`."""

from contextlib import closing

import httpx
import pytest

from support.gateway_process import GatewayProcess
from support.ports import PORTS
from support.settings import configured
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

PAYMENTS = "CREATE TABLE payments (id BIGINT PRIMARY KEY);"
WITH_NOTE = "CREATE TABLE payments (id BIGINT PRIMARY KEY, note VARCHAR);"
REFUNDS = "CREATE TABLE refunds (id BIGINT PRIMARY KEY);"


def test_api_follows_a_view_and_a_column(cluster_settings, tmp_path):
    settings = configured(cluster_settings, api={"url": f"http://127.0.0.1:{PORTS.pick()}"})
    with (
        deployed_views(settings, tmp_path, PAYMENTS, partitions=DEFAULT_PARTITIONS) as views,
        views.serving_api() as api,
    ):
        views.publish("payments", [{"id": 1}])
        views.catch_up()
        (tmp_path / "views.sql").write_text(WITH_NOTE + "CREATE MATERIALIZED VIEW paid AS FROM payments")
        views.commands.run("apply", "--yes")

        until(lambda: api.get("/v1/query?table=paid&wait=10").is_success, 120)
        assert api.post("/v1/sql", json={"sql": "SELECT id, note FROM payments"}).json()["rows"] == [[1, None]]
        until(lambda: [one["view"] for one in api.get("/v1/status").json()["freshness"]] == ["paid"], 120)
        with api.stream("GET", "/v1/live?table=paid") as stream:
            assert stream.is_success


def test_gateway_accepts_a_column_only_when_it_is_applied(cluster_settings, tmp_path):
    def is_accepted(table, event):
        answer = httpx.post(f"{gateway.http_url}/v1/topics/{table}/events", json=[event], timeout=120)
        return answer.json().get("accepted") == 1

    with (
        deployed_views(
            configured(cluster_settings, gateway={"auth": "none"}), tmp_path, PAYMENTS, partitions=DEFAULT_PARTITIONS
        ) as views,
        closing(GatewayProcess(views.settings, tmp_path)) as gateway,
    ):
        gateway.start()
        assert is_accepted("payments", {"id": 1})
        views.catch_up()

        (tmp_path / "views.sql").write_text(WITH_NOTE + REFUNDS)
        gateway.close()
        gateway.start()
        assert "views.sql are not applied" in (tmp_path / "gateway.log").read_text()
        assert not is_accepted("payments", {"id": 2, "note": "too early"})
        assert is_accepted("payments", {"id": 3})

        views.commands.run("apply", "--yes")
        until(lambda: is_accepted("payments", {"id": 4, "note": "kept"}), 120)
        assert is_accepted("refunds", {"id": 4})
        assert gateway.ready()
        printed = views.commands.run("sql", "SELECT id, note FROM payments ORDER BY id", "--format", "csv")
        assert printed.out.split()[1:] == ["1,", "3,", '4,"kept"']

        assert not is_accepted("payments", {"id": 5, "vendor": "new"})
        lenient = WITH_NOTE.replace(";", " WITH (unknown_fields = 'ignore');")
        (tmp_path / "views.sql").write_text(lenient + REFUNDS)
        plan = views.commands.run("plan").out
        assert "unknown_fields changes from 'reject' to 'ignore'" in plan
        assert "rebuild" not in plan.lower()
        views.commands.run("apply", "--yes")
        until(lambda: is_accepted("payments", {"id": 5, "vendor": "new"}), 120)
