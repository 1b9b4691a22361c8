"""`fluvial run --processes` on real servers."""

import re

import httpx
import pytest

from fluvial.base.transport.admin import KafkaAdmin
from support.commands import stop
from support.metrics_port import free_port
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]
SQL = """
CREATE TABLE orders (id BIGINT PRIMARY KEY, city VARCHAR NOT NULL, amount INTEGER NOT NULL);
CREATE MATERIALIZED VIEW sales AS SELECT city, sum(amount)::BIGINT AS total FROM orders GROUP BY city;
"""


def publish_orders(views, numbers):
    views.publish("orders", [{"id": number, "city": f"city {number % 7}", "amount": number} for number in numbers])


def is_ready(url):
    try:
        return httpx.get(f"{url}/readyz", timeout=30).is_success
    except httpx.TransportError:
        return False


def test_processes_share_the_views_and_stop_together(cluster_settings, tmp_path):
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    with deployed_views(cluster_settings, tmp_path, SQL, partitions=DEFAULT_PARTITIONS, parallelism=2) as views:
        admin = KafkaAdmin.connect(views.settings.kafka)
        result_topic = views.catalog.views[0].result_topic
        assert admin.find_partition_counts([result_topic]) == {result_topic: 2}
        publish_orders(views, range(200))
        output = views.commands.run("run", "--until-caught-up", "--processes=2")
        assert "continuing in one process" not in output.err
        assert views.differences() == {}

        views.add_partition([result_topic])
        with views.commands.started("run", "--processes=2", f"--http-port={port}") as service:
            until(lambda: is_ready(url), 300)
            publish_orders(views, range(200, 400))
            until(lambda: not views.differences(), 180)
            metrics = httpx.get(f"{url}/metrics", timeout=30).text
            assert set(re.findall(r'fluvial_worker_records_total\{.*process="(\d)"', metrics)) == {"0", "1"}
            stop(service)
        assert not admin.describe_group(views.settings.worker.group).members
