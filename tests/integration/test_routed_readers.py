"""The commands that read, follow and erase tables, while routers divide their keys."""

from contextlib import closing

import pytest

from fluvial.operations.monitoring.doctor import examine
from fluvial.operations.monitoring.pipeline import PipelineObserver
from fluvial.operations.stores.losses import find_losses
from fluvial.run.following import require_stored
from fluvial.serving.freshness import FreshnessObserver
from fluvial.transport.messages import write_records
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, amount VARCHAR) WITH (key = 'customer', identity = 'id');
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM orders;
"""
AMOUNTS = "CREATE MATERIALIZED VIEW amounts AS SELECT id, amount::INTEGER AS cents FROM orders;"


def publish_orders(views: ViewDeployment, ids: range, amount: str = "1") -> None:
    views.publish("orders", [{"id": number, "customer": f"c{number % 10}", "amount": amount} for number in ids])


def count_orders(views: ViewDeployment, condition: str = "true") -> int:
    printed = views.commands.run("sql", f"SELECT count(*) FROM orders WHERE {condition}", "--format", "csv")
    return int(printed.out.split()[-1])


def test_commands_reach_routed_and_unrouted_records(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, SQL + AMOUNTS, parallelism=3) as views:
        run = views.commands.run
        settings = views.settings
        topic = views.catalog.tables["orders"].topic
        freshness = FreshnessObserver(settings, views.catalog, views.catalog.views)
        publish_orders(views, range(50))
        write_records(settings.kafka, topic, {"c5": b"no event"})
        assert count_orders(views) == 50
        views.catch_up()
        assert [one.waiting_for for one in freshness.observe()] == [None, None]
        require_stored(settings, views.catalog.tables.values())
        audit = run("audit", "--recompute").out
        assert "51 rows of views are equal" in audit
        assert "instead of the log" not in audit

        views.add_partition([topic])
        publish_orders(views, range(40, 60))
        assert find_losses(settings, views.catalog) == []
        assert all(one.waiting_for.startswith("the router of") for one in freshness.observe())
        with closing(PipelineObserver(settings, views.catalog)) as observer:
            status = until(lambda: (status := observer.observe()).stored_tables and status, 120)
        assert [(table.rows, table.behind) for table in status.stored_tables] == [(50, 20)]
        assert [group.lag for group in status.groups if group.topic == topic] == [20]
        assert count_orders(views, "customer = 'c3'") == 6
        assert "1 row ignored" in run("sql", "INSERT INTO orders VALUES (59, 'c9', '2')").err
        assert run("sql", "DELETE FROM orders WHERE id IN (0, 50)").out == "2 rows deleted from orders\n"

        # The reports of these rows lack the customer.
        publish_orders(views, range(61, 62), amount="erased text")
        publish_orders(views, range(62, 63), amount="other text")
        assert f"{topic}.1.tasks" in run("erase", "--key", "customer=c1", "--yes").out
        assert views.read("total")["n"].to_pylist() == [count_orders(views)] == [53]
        assert "instead of the log" in run("audit", "total", "--recompute").out
        letters = run("dead-letters", "list", "--format", "json").out
        assert "other text" in letters
        assert "erased text" not in letters
        run("dead-letters", "discard", "--all", "--yes", "--reason", "known")
        assert "other text" not in run("dead-letters", "list", "--state", "open", "--format", "json").out
        assert [one for one in examine(settings, views.catalog) if one.level == "error"] == []
