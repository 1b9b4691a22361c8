"""Common questions cost the same at any history."""

import math
import statistics
from datetime import timedelta

import pytest

from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.nodes import Recompute
from fluvial.stream_apps.plan.views.rereads import describe_rereads
from fluvial.stream_apps.views.nodes.running import RunningWindowRunner
from fluvial.stream_apps.views.storage.store import Store
from support.dataflows import START, Partitions, assert_same_rows, plan, rows_by_sql, run_view
from support.view_runs import check_views, plan_catalog

HOURS = "(SELECT meter, date_trunc('hour', t) AS h, count(*) AS c FROM readings GROUP BY ALL)"
OF_ORDER = "FROM readings WHERE site = o.meter"
QUESTIONS = {
    "arg_max": "SELECT meter, arg_max(power, t), count(*) FROM readings GROUP BY ALL",
    "arg_max of a view": f"SELECT meter, arg_max(c, h) FROM {HOURS} GROUP BY ALL",
    "last": "SELECT site, last(power ORDER BY t) FROM readings GROUP BY ALL",
    "distinct on": "SELECT DISTINCT ON (meter) * FROM readings ORDER BY meter, t DESC",
    "distinct on a view": f"SELECT DISTINCT ON (meter) * FROM {HOURS} ORDER BY meter, h DESC",
    "row_number": "FROM readings QUALIFY row_number() OVER (PARTITION BY site ORDER BY t DESC) = 1",
    "variance": "SELECT site, stddev(power), var_pop(n) FROM readings GROUP BY ALL",
    "boolean": "SELECT meter, bool_and(n > 0), bool_or(n > 1), count_if(n > 0) FROM readings GROUP BY ALL",
    "rollup": "SELECT site, meter, avg(power) FROM readings GROUP BY ROLLUP (site, meter)",
    "not in events": "SELECT id FROM orders WHERE meter NOT IN (SELECT site FROM readings)",
    "events not in": "SELECT t FROM readings WHERE site NOT IN (SELECT site FROM readings WHERE n = 0)",
    "running total": "SELECT t, sum(power) OVER (PARTITION BY meter ORDER BY t) FROM readings",
    "lateral limit": f"SELECT id, l.* FROM orders o, LATERAL (SELECT power {OF_ORDER} ORDER BY t DESC LIMIT 2) l",
    "lateral rows": f"SELECT id, sum(l.n + id) FROM orders o, LATERAL (SELECT n {OF_ORDER}) l GROUP BY id",
    "lateral groups": f"FROM orders o LEFT JOIN LATERAL (SELECT n, avg(power) {OF_ORDER} GROUP BY n) ON true",
    "scalar limit": f"SELECT id, (SELECT power {OF_ORDER} ORDER BY t DESC LIMIT 1) FROM orders o",
    "scalar total": f"SELECT id, (SELECT count(*) {OF_ORDER}) FROM orders o",
    "scalar total of a product": f"SELECT id, (SELECT sum(n * id) {OF_ORDER}) FROM orders o",
    "limit since a time": f"SELECT id, (SELECT power {OF_ORDER} AND t > placed ORDER BY t DESC LIMIT 1) FROM orders o",
    "exists since a time": f"SELECT id, EXISTS ({OF_ORDER} AND t > placed) FROM orders o",
    "join since a time": "FROM orders o ANTI JOIN readings r ON site = o.meter AND t > placed",
    "time of the maximum": "FROM readings r WHERE t = (SELECT max(t) FROM readings WHERE meter = r.meter)",
    "above the mean": "FROM readings r WHERE power > (SELECT avg(power) FROM readings WHERE site = r.site)",
    "ties above the mean": "FROM readings r WHERE n > (SELECT avg(n) - 0.5 FROM readings WHERE site = r.site)",
    "in maxima": "FROM readings WHERE (meter, t) IN (SELECT meter, max(t) FROM readings GROUP BY meter)",
    "no later row": "FROM readings a WHERE NOT EXISTS (FROM readings b WHERE b.site = a.site AND b.t > a.t)",
    "no later match": "SELECT a.* FROM readings a LEFT JOIN readings b ON a.meter = b.meter AND b.t > a.t WHERE b.t IS NULL",
    "previous row": "SELECT (SELECT n FROM readings WHERE meter = r.meter AND t < r.t ORDER BY t DESC LIMIT 1) FROM readings r",
}


def make_readings(powers, first=0):
    return [
        {"meter": "a", "site": "north", "t": START + timedelta(minutes=25 * number), "power": power, "n": number % 3}
        for number, power in enumerate(powers, first)
    ]


def count_rows_read_by_next_event(view, history, monkeypatch):
    partitions = Partitions(view)
    partitions.send("orders", [{"id": 1, "version": 1, "meter": "north", "placed": START}])
    partitions.send("readings", make_readings(range(history)))
    partitions.settle()
    counts = []
    read = Store.read

    def read_and_count(*arguments):
        rows = read(*arguments)
        counts.append(len(rows))
        return rows

    with monkeypatch.context() as patch:
        patch.setattr(Store, "read", read_and_count)
        partitions.send("readings", make_readings([0.5], history))
        partitions.settle()
    return sum(counts)


@pytest.mark.extended
@pytest.mark.parametrize("name", QUESTIONS)
def test_new_event_reads_the_same_at_ten_times_the_history(name, monkeypatch):
    [view] = plan_catalog({"v": QUESTIONS[name]}).views
    short, long = (count_rows_read_by_next_event(view, history, monkeypatch) for history in (39, 399))
    assert 0 < short == long
    assert list(describe_rereads(view)) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "powers",
    [[1e12 + number % 7 for number in range(40)], [0.1] * 40, [-1e9, *range(39)]],
    ids=["far from zero", "constant", "outlier"],
)
def test_variance_is_accurate(powers):
    partitions = Partitions(plan("SELECT variance(power) FROM readings"))
    readings = [row | {"meter": "ad"[row["n"] % 2]} for row in make_readings(powers)]
    for first in range(0, 40, 10):
        partitions.send("readings", readings[first : first + 10])
        partitions.settle()
    assert list(partitions.rows.values()) == [(pytest.approx(statistics.variance(powers), rel=1e-12, abs=0),)]


@pytest.mark.slow
@pytest.mark.parametrize("extreme", [math.inf, math.nan, 1e200, 1e20])
def test_variance_forgets_a_replaced_value(extreme):
    view = plan("SELECT stddev(weight), var_pop(weight) FROM orders")
    partitions = Partitions(view)
    orders = [{"id": number, "version": 0, "weight": number} for number in range(8)]
    for version, weight in enumerate((extreme, 2.5), 1):
        orders.append({"id": 0, "version": version, "weight": weight})
        partitions.send("orders", orders)
        partitions.settle()
        assert_same_rows(partitions.rows.values(), rows_by_sql(view, {"orders": orders}))


@pytest.mark.slow
def test_ties_go_to_the_same_rows_as_in_the_first_plan():
    view = plan(
        "SELECT meter, arg_max(power, n), arg_min(power, n), first(power ORDER BY n) FROM readings GROUP BY ALL"
    )
    records = {"readings": make_readings(range(72))}
    assert_same_rows(run_view(view, records).rows.values(), run_view(as_first_plan(view), records).rows.values())


@pytest.mark.slow
def test_running_total_has_no_rows_after_an_oversized_position(monkeypatch):
    monkeypatch.setattr(RunningWindowRunner, "_fitting_rows", 8)
    partitions = Partitions(plan("SELECT count(*) OVER (ORDER BY power) FROM readings"))
    for first, powers in enumerate(([1, 3], [2] * 20, [4])):
        partitions.send("readings", make_readings(powers, 100 * first))
        partitions.settle()
    assert list(partitions.rows.values()) == [(1,)]
    assert partitions.failures[0].is_oversized


@pytest.mark.slow
def test_repeated_with_clauses_run_once():
    layers = ["l0 AS (SELECT meter, count(*) AS c FROM readings GROUP BY ALL)"]
    layers += [f"l{n + 1} AS (SELECT meter, a.c + b.c AS c FROM l{n} a JOIN l{n} b USING (meter))" for n in range(4)]
    catalog = plan_catalog({"v": f"WITH {', '.join(layers)} FROM l4"})
    [view] = catalog.views
    assert sum(isinstance(node, Recompute) for node in view.nodes) == len(layers)
    check_views(catalog, seed=1)


@pytest.mark.slow
def test_expression_that_can_fail_is_not_moved_before_a_join():
    partitions = Partitions(plan("SELECT id, sum(site::INT) FROM readings JOIN orders USING (meter) GROUP BY ALL"))
    partitions.send("readings", make_readings([1]))
    partitions.settle()
    assert partitions.failures == []
