"""A join on real servers equals SQL: after kills, after a late payment, and after `fluvial apply` has changed its interval."""

import random
import signal
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

from support.programs import FLUVIAL
from support.settings import configured
from support.trials.processes import Processes
from support.trials.report import SEED
from support.view_deployments import ViewDeployment, deployed_views

pytestmark = [pytest.mark.faults, pytest.mark.integration, pytest.mark.trial]

PATIENCE_SECONDS = 240
START = datetime(2026, 3, 2, tzinfo=UTC)
SQL = """
CREATE TABLE orders (id BIGINT NOT NULL, store VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL)
WITH (key = 'store', time = 'placed', identity = 'id');
CREATE TABLE payments (id BIGINT NOT NULL, paid TIMESTAMPTZ NOT NULL) WITH (key = 'id', time = 'paid', identity = 'id');

CREATE MATERIALIZED VIEW store_hour AS
SELECT store, date_trunc('hour', placed) AS hour, count(*) AS placed_orders, count(*) FILTER (paid IS NULL) AS unpaid
FROM orders LEFT JOIN payments ON orders.id = payments.id AND paid BETWEEN placed AND placed + INTERVAL {minutes} MINUTE
GROUP BY ALL;

CREATE MATERIALIZED VIEW unpaid_in_the_west WITH (alert = true) AS
SELECT store FROM store_hour WHERE store = 'west' AND unpaid > 0;
"""


def draw_events(rng, count):
    """Return orders and their payments, both in random order. Some payments come too late, or never."""
    orders = [
        {
            "id": number,
            "store": rng.choice(["north", "south"]),
            "placed": START + timedelta(seconds=rng.randrange(28_800)),
        }
        for number in range(count)
    ]
    payments = [{"id": one["id"], "paid": one["placed"] + timedelta(seconds=rng.randrange(1_200))} for one in orders]
    return orders, rng.sample(payments, count * 9 // 10)


def wait_for(processes, read, expected):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while (actual := read()) != expected and time.monotonic() < deadline and not processes.violations:
        processes.check(restart_seconds=0.0)
        time.sleep(0.5)
    assert (processes.violations, actual) == ([], expected), f"seed {SEED}"


def test_views_equal_sql_after_kills_a_late_payment_and_a_change(cluster_settings, tmp_path):
    orders, payments = draw_events(random.Random(SEED), 1_500)
    orders.insert(0, {"id": -1, "store": "west", "placed": START})
    late_payment = {"id": -1, "paid": START + timedelta(minutes=1)}
    cluster = configured(
        cluster_settings,
        kafka={"topic_partitions": "payments=3", "session_seconds": 6.0},
        worker={"checkpoint_seconds": 1.0},
    )
    with (
        deployed_views(cluster, tmp_path, SQL.format(minutes=15)) as views,
        closing(Processes(tmp_path, lambda _: None)) as processes,
    ):

        def list_alert_states():
            return [alert.state for alert in views.session.execute("SELECT state FROM alerts")]

        views.publish("orders", orders[:900])
        views.publish("payments", payments[:300])
        for service in ("worker", "sink"):
            processes.add(service, (FLUVIAL, service), views.commands.environment)
            processes.start(service)
        worker = processes.by_name["worker"]
        wait_for(processes, lambda: len(views.read("store_hour")) > 0, True)
        views.publish("orders", orders[900:])
        views.publish("payments", payments[300:1_200])
        processes.send("worker", signal.SIGKILL)
        worker.process.wait()
        views.publish("payments", payments[1_200:])
        processes.start("worker", "worker.between-publish-and-ack=kill@2")
        wait_for(processes, lambda: worker.exits, 1)
        wait_for(processes, views.differences, {})

        wait_for(processes, list_alert_states, ["firing"])
        views.publish("payments", [late_payment])
        wait_for(processes, list_alert_states, ["resolved"])
        wait_for(processes, views.differences, {})
        processes.stop("worker")
        processes.stop("sink")
        views.commands.run("audit")

        (tmp_path / "views.sql").write_text(SQL.format(minutes=5))
        views.commands.run("apply", "--yes")
        changed = ViewDeployment(views.settings, views.commands, views.session)
        changed.reference.add_records("orders", pa.Table.from_pylist(orders))
        changed.reference.add_records("payments", pa.Table.from_pylist([*payments, late_payment]))
        assert changed.differences() == {}
