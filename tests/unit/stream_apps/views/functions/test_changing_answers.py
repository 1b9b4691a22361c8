"""Functions that break their promise, and answer differently for the same arguments, leave no wrong total behind."""

import random
from dataclasses import replace
from datetime import timedelta

import pytest

import fluvial
from fluvial.errors import FluvialError, PipelineError
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import DeltaJoin, Total, find_functions
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.testing import simulate
from support.dataflows import START, declare, list_node_stores, random_records, use_tiny_thresholds
from support.expiring import ExpiringCluster, declare_expiring

# A library's object, so that it is no part of the digests.
NOISE = random.Random()
NOISE.is_on = False


@fluvial.function
def drift(number: float) -> int:
    """Return a small whole number; with noise, any such number or an exception."""
    if not NOISE.is_on:
        return round(number) % 3
    if NOISE.random() < 0.1:
        raise TimeoutError
    return NOISE.randrange(3)


@fluvial.function
def count_to(number: float) -> list[int]:
    return list(range(drift(number)))


@pytest.fixture
def noise(monkeypatch):
    use_tiny_thresholds(monkeypatch)
    NOISE.seed(1)
    monkeypatch.setattr(NOISE, "is_on", True)
    return NOISE


def with_functions(declaration):
    return replace(declaration, functions=(drift, count_to))


def list_stores(cluster):
    operators = [one for stage in cluster._stages.values() for one in stage.operators_of(ViewOperator)]
    return [store for operator in operators for store in list_node_stores(operator)]


BY_METER = "SELECT meter, sum(drift(amount)) AS total FROM orders GROUP BY meter"
IN_PLACE = "SELECT meter, sum(drift(power)) AS total FROM readings GROUP BY meter"
SELECTS = [
    BY_METER,
    "SELECT drift(n) AS kind, max(power) AS most, count(*) AS c FROM readings WHERE drift(power) > 0 GROUP BY ALL",
    "SELECT item, sum(amount) AS total FROM (SELECT amount, unnest(count_to(id)) AS item FROM orders) GROUP BY item",
    "SELECT site, count(*) AS c FROM readings JOIN orders USING (meter) WHERE drift(n + id) = 1 GROUP BY site",
    *(
        pytest.param(select, marks=pytest.mark.extended)
        for select in (
            IN_PLACE,
            "SELECT id, meter, drift(amount) AS kind FROM orders WHERE drift(id) > 0",
            "SELECT count(*) AS c, sum(n) AS total FROM readings JOIN orders ON drift(n) = drift(id)",
            "SELECT count(*) AS c FROM readings JOIN orders ON drift(n + id) = 1",
            "SELECT count(n) AS c FROM orders o LEFT JOIN readings r ON r.meter = o.meter AND drift(n + id) = 1",
            "SELECT sum(drift(c)) AS total FROM (SELECT count(*) AS c FROM orders GROUP BY meter)",
            "SELECT sum(item) AS total FROM orders, unnest(count_to(id)) AS items(item)",
            "SELECT meter, date_trunc('hour', t) AS hour, sum(drift(power)) AS total FROM readings GROUP BY ALL",
            "SELECT count(*) AS c FROM orders WHERE drift(id) IN (SELECT drift(n) + 1 FROM readings)",
        )
    ),
]


@pytest.mark.trial
@pytest.mark.parametrize("select", SELECTS)
def test_removals_take_back_exactly_what_was_added(select, noise):
    rng = random.Random(len(select))
    cluster = ExpiringCluster(with_functions(declare(select)))
    records = random_records(rng, 30)
    for first in range(0, 36, 12):
        for table, rows in records.items():
            cluster.publish_events(table, rows[first : first + 12])
        cluster.run()
        for place in cluster._stages:
            cluster.restart(place)
    cluster.publish_events("orders", [{"id": number, "version": 100, "gone": True} for number in range(10)])
    for meter in "abd":
        cluster.erase("meter", meter)
    assert all(not any(row.values()) for row in cluster.run().tables["v"])

    noise.is_on = False
    records = random_records(rng, 30)
    fresh = ExpiringCluster(cluster.declaration)
    for one in (cluster, fresh):
        one.publish_events("orders", [row | {"version": 200 + row["version"]} for row in records["orders"]])
        one.publish_events("readings", [row | {"meter": row["meter"].replace("d", "e")} for row in records["readings"]])
    fresh.check_rows()
    assert sorted(cluster.run().tables["v"], key=repr) == sorted(fresh.run().tables["v"], key=repr)


@pytest.mark.extended
@pytest.mark.parametrize("select", [BY_METER, IN_PLACE])
@pytest.mark.parametrize("is_noisy", [False, True])
def test_other_answers_after_a_crash_stop_the_view(select, is_noisy, noise):
    noise.is_on = is_noisy
    cluster = ExpiringCluster(with_functions(declare(select)))
    records = random_records(random.Random(1))
    checkpoints = {place: stage.state() for place, stage in cluster._stages.items() if stage.plan.tables}
    for table, rows in records.items():
        cluster.publish_events(table, rows)
    cluster.run()
    for place, checkpoint in checkpoints.items():
        cluster._stages[place] = cluster._new_stage(*place)
        cluster._stages[place].restore(checkpoint)
    cluster.publish_events("orders", [{"id": 100, "version": 1, "meter": "a", "amount": 1}])
    cluster.publish_events("readings", [{"meter": "a", "t": START - timedelta(hours=1), "power": 1}])
    if not is_noisy:
        cluster.check_rows()
        return
    with pytest.raises(FluvialError, match=r"function drift has answered differently .*--rebuild v"):
        cluster.run()


def test_an_erasure_leaves_no_answer_in_a_file():
    cluster = ExpiringCluster(with_functions(declare(IN_PLACE)))
    cluster.publish_events(
        "readings", [{"meter": "a", "t": START + timedelta(minutes=n), "power": n} for n in range(9)]
    )
    cluster.run()
    assert sum(store.count_rows() for store in list_stores(cluster)) > 9
    cluster.erase("meter", "a")
    cluster.run()
    assert [segment for store in list_stores(cluster) for segment in store.segments] == []


def test_answers_expire_with_their_events():
    clusters = [
        ExpiringCluster(with_functions(declare_expiring(IN_PLACE.replace("drift(power)", expression))))
        for expression in ("drift(power)", "n")
    ]
    for cluster in clusters:
        cluster.send_four_hours(seed=1)
        cluster.check_rows()
    events = sum(table.store.count_rows() for table in clusters[0].list_tables())
    assert clusters[0].count_stored_rows() - clusters[1].count_stored_rows() == events < 20


@pytest.mark.parametrize(
    ("select", "kind"),
    [
        ("SELECT id FROM readings JOIN orders ON drift(n) = id AND drift(n + id) = 1", DeltaJoin),
        ("SELECT count(*) FILTER (drift(1) = 1) AS c FROM orders", Total),
    ],
)
def test_incremental_nodes_leave_their_calls_to_a_map(select, kind):
    [view] = Catalog([with_functions(declare(select))]).views
    assert [find_functions(node) for node in view.nodes if isinstance(node, kind)] == [set()]


def test_a_function_cannot_move_the_clock():
    with pytest.raises(PipelineError, match="cannot be compared in this way"):
        Catalog([with_functions(declare("FROM readings WHERE t > now() - to_hours(drift(1))"))])


@pytest.mark.extended
def test_a_deterministic_function_passes_the_checksums_under_faults():
    declaration = with_functions(declare("SELECT sum(drift(total)) AS total FROM meters", meters=BY_METER))
    assert simulate(declaration, {"orders": random_records(random.Random(1))["orders"]}, seed=3)
