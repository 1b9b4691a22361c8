"""The commands that read, follow and erase tables, while routers divide their keys."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.messages import write_records
from fluvial.deployment.monitoring.observer import DeploymentObserver
from fluvial.deployment.monitoring.server_status import kafka_status
from fluvial.deployment.stores.losses import find_losses
from fluvial.operations.apply.moving.mover import StateMover
from fluvial.operations.doctor import examine
from fluvial.serving.freshness import FreshnessObserver, now_ms
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from support.commands import Commands
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE orders (id BIGINT NOT NULL, customer VARCHAR NOT NULL, amount VARCHAR) WITH (key = 'customer', identity = 'id');
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM orders;
"""
AMOUNTS = """
CREATE MATERIALIZED VIEW amounts AS SELECT id, amount::INTEGER AS cents FROM orders;
CREATE MATERIALIZED VIEW greatest AS SELECT max(amount)::INTEGER AS cents FROM orders;
"""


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
        assert [one.waiting_for for one in freshness.observe()] == [None] * 3
        audit = run("audit", "--recompute").out
        assert "52 rows of views are equal" in audit
        assert "instead of the log" not in audit

        views.add_partition([topic])
        publish_orders(views, range(40, 60))
        assert find_losses(settings, views.catalog) == []
        assert all(one.waiting_for.startswith("the router of") for one in freshness.observe())
        with closing(DeploymentObserver(settings, views.catalog)) as observer:
            status = until(lambda: (status := observer.observe()).stored_tables and status, 120)
        assert [(table.rows, table.behind) for table in status.stored_tables] == [(50, 20)]
        assert [group.lag for group in status.groups if group.topic == topic] == [20]
        assert count_orders(views, "customer = 'c3'") == 6
        assert "1 row ignored" in run("sql", "INSERT INTO orders VALUES (59, 'c9', '1')").err
        assert run("sql", "DELETE FROM orders WHERE id IN (0, 50)").out == "2 rows deleted from orders\n"

        # The reports of these rows lack the customer.
        publish_orders(views, range(62, 63), amount="other text")
        publish_orders(views, range(61, 62), amount="erased text")
        assert f"{topic}.fluvial-tasks.1" in run("erase", "--key", "customer=c1", "--yes").out
        assert views.read("total")["n"].to_pylist() == [count_orders(views)] == [53]
        assert "instead of the log" in run("audit", "total", "--recompute").out
        letters = run("dead-letters", "list", "--format", "json").out
        assert "other text" in letters
        assert "all-views.1.shuffle" in letters
        assert "erased text" not in letters
        run("dead-letters", "discard", "--all", "--yes", "--reason", "known")
        assert "other text" not in run("dead-letters", "list", "--state", "open", "--format", "json").out
        assert [one for one in examine(settings, views.catalog) if one.level == "error"] == []


def resize(views: ViewDeployment, tasks: int) -> None:
    views.commands.environment = {**views.commands.environment, "FLUVIAL_WORKER__PARALLELISM": str(tasks)}
    views.commands.run("apply", "--yes")
    assert read_deployment(views.settings).division.tasks == tasks


@pytest.mark.trial
def test_readers_follow_resizes(cluster_settings, tmp_path):
    def publish_during_a_read(ids: range, former_rows: int) -> None:
        pending = reader.begin_read()
        publish_orders(views, ids)
        assert sum(partition.table.count_rows() for partition in pending.finish().values()) == former_rows

    def check(rows: int) -> None:
        asked_ms = now_ms()
        assert sum(partition.table.count_rows() for partition in reader.read().values()) == rows
        until(lambda: freshness.observe() and not freshness.find_stale(["total"], asked_ms), 300)
        assert views.read("total")["n"].to_pylist() == [rows]

    with (
        deployed_views(cluster_settings, tmp_path, SQL) as views,
        StoredTableReader(views.settings, views.catalog, "orders") as reader,
        closing(DeploymentObserver(views.settings, views.catalog)) as observer,
        views.commands.started("run", FLUVIAL_WORKER__CHECKPOINT_SECONDS="1"),
    ):
        run = views.commands.run
        settings = views.settings
        topic = views.catalog.tables["orders"].topic
        freshness = FreshnessObserver(settings, views.catalog, views.catalog.views)
        publish_during_a_read(range(50), former_rows=0)
        check(50)
        observer.observe()

        # The events of both partitions meet in one task, with equal numbers.
        resize(views, 1)
        check(50)
        publish_during_a_read(range(45, 60), former_rows=50)
        assert run("sql", "DELETE FROM orders WHERE id IN (0, 50)").out == "2 rows deleted from orders\n"
        check(58)

        interruption = {"FLUVIAL_WORKER__PARALLELISM": "3", failpoints.VARIABLE: "resize.after-commit=raise"}
        Commands({**views.commands.environment, **interruption}, tmp_path).run("apply", "--yes", code=1)
        assert "a resize is not finished" in run("sql", "--yes", "DELETE FROM orders", code=1).err
        assert "a resize is not finished" in run("erase", "--key", "customer=c1", "--yes", code=1).err
        resize(views, 3)
        check(58)
        assert count_orders(views, "customer = 'c1'") == 6
        assert "files of table" not in run("erase", "--key", "customer=c1", "--yes").out
        check(52)

        assert "are equal" in run("audit", "--recompute").out
        until(lambda: [table.rows for table in observer.observe().stored_tables] == [52], 120)
        groups = [group.group for group in kafka_status(settings.kafka).groups if group.topic == topic]
        assert groups == [f"{settings.worker.group}.router.{topic}.fluvial-tasks.3"]
        assert [one for one in examine(settings, views.catalog) if one.area in ("stores", "views", "partitions")] == []


@pytest.mark.trial
def test_audit_notices_a_row_that_a_resize_has_lost(cluster_settings, tmp_path, monkeypatch):
    def skip_a_record(mover, stages, origin_offsets):
        with ThreadPoolExecutor() as pool:  # this thread has a running event loop
            pool.submit(publish_orders, views, range(100, 101)).result()
        return move(mover, stages, {"orders": read_logs(views.settings, [topic])[topic].end_offsets})

    move = StateMover.move
    with deployed_views(cluster_settings, tmp_path, SQL + AMOUNTS) as views:
        settings = views.settings
        topic = views.catalog.tables["orders"].topic
        publish_orders(views, range(20))
        views.catch_up()
        views.add_partition([topic])
        publish_orders(views, range(20), amount="2")  # repetitions in other partitions
        resize(views, 1)
        views.catch_up()
        assert "instead of the log" not in views.commands.run("audit", "--recompute").out

        monkeypatch.setattr(StateMover, "move", skip_a_record)
        resize(views, 2)
        views.catch_up()

        assert views.read("total")["n"].to_pylist() == [20]
        audit = views.commands.run("audit", "total", "--recompute", code=1).out
        assert "n is 20, should be 21" in audit
        groups = KafkaAdmin.connect(settings.kafka).list_groups().states
        assert [group for group in groups if topic in group] == [
            f"{settings.worker.group}.router.{topic}.fluvial-tasks.3"
        ]
