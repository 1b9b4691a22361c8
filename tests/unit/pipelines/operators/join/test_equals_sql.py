"""Pipelines over a join converge to an interval join in SQL, whatever the order, the batches and the failures."""

import logging
import random
import re
import runpy
from dataclasses import replace
from pathlib import Path

import pytest

from fluvial import Lookup, Sum
from fluvial.pipelines.operators.join import buffer, pending, recompute
from fluvial.pipelines.repair import versions
from fluvial.pipelines.testing.checks import PipelineChecks
from fluvial.pipelines.testing.memory import PipelineWorker, lookups_in_memory
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing.checks import new_simulation
from fluvial.testing.memory import Deployment
from support import joins
from support.joins import HOUR, ORDERS, PAYMENTS, START, declare, random_events, table_by_sql
from support.repairs import SteppedWorker
from support.seeds import split_seeds
from support.sql import differences

END = START + 72 * HOUR


def assert_equal_to_sql(tables, pipelines, orders, payments):
    for pipeline in pipelines:
        rows = [row for row in tables[pipeline.name] if row["final"]]
        assert differences(pipeline.key, rows, table_by_sql(pipeline.name, orders, payments)) == [], pipeline.name


def run_disturbed(rng, pipelines, orders, payments):
    worker = SteppedWorker(declare(*pipelines))
    unsent = {ORDERS.name: list(orders), PAYMENTS.name: list(payments)}
    preference = rng.choice([0.1, 0.5, 0.5, 0.9])
    while any(unsent.values()):
        topic = ORDERS.name if rng.random() < preference else PAYMENTS.name
        count = rng.randint(1, 15)
        worker.publish_events(topic, unsent[topic][:count])
        del unsent[topic][:count]
        if rng.random() < 0.5:
            worker.disturb(rng)
    worker.publish_ticks(END)
    worker.disturb(rng)
    return worker


@pytest.mark.slow
@pytest.mark.parametrize("seed", split_seeds(range(10), default=3, ci=3))
def test_tables_equal_sql_with_random_interleavings_and_restarts(seed, monkeypatch):
    rng = random.Random(seed)
    if seed % 2:  # the limits that a flood of late events reaches
        monkeypatch.setattr(pending, "MOST_ENTRIES", 4)
        monkeypatch.setattr(pending, "MERGED_ENTRIES", 2)
        monkeypatch.setattr(recompute, "MOST_EVENTS", 12)
        monkeypatch.setattr(versions, "JOINED_ROW_GROUPS", 3)
        monkeypatch.setattr(buffer, "CHUNK_EVENTS", 5)
    pipelines = [joins.STORE_HOUR, *rng.sample(joins.PIPELINES[1:], 2)]
    orders, payments = random_events(rng, 80)
    worker = run_disturbed(rng, pipelines, orders, payments)
    assert_equal_to_sql(worker.run().tables, pipelines, orders, payments)
    for stage in worker.stages.values():
        for line in stage.ledger().values():
            outcomes = ("ticks", "aggregated", "duplicates", "late", "dead_lettered", "filtered")
            assert line["records"] == sum(line.get(name, 0) for name in outcomes)
            assert not line.keys() & {"repair_pending", "unrepairable"}


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
def test_tables_equal_sql_after_kills_zombies_and_rebalances(seed, caplog):
    caplog.set_level(logging.CRITICAL)
    rng = random.Random(seed)
    pipelines = [joins.STORE_HOUR, (joins.METHOD_HOUR, joins.UNPAID)[seed % 2]]
    orders, payments = random_events(rng, 50)
    simulation = new_simulation(declare(*pipelines), {ORDERS.name: orders, PAYMENTS.name: payments}, seed, END)
    simulation.run()
    checks = PipelineChecks(simulation)
    assert list(checks.all()) == []
    tables = {pipeline.name: checks.table(pipeline).values() for pipeline in simulation.deployment.pipelines}
    assert_equal_to_sql(tables, pipelines, orders, payments)


@pytest.mark.slow
@pytest.mark.parametrize("seed", split_seeds(range(10), default=2, ci=2))
def test_an_interval_that_reaches_backwards_equals_sql(seed, monkeypatch):
    rng = random.Random(seed)
    if seed % 2:
        monkeypatch.setattr(pending, "MOST_ENTRIES", 4)
        monkeypatch.setattr(pending, "MERGED_ENTRIES", 2)
    before_ms = (10 * joins.MINUTE, joins.WITHIN_MS, 1)[seed % 3]
    within_ms = joins.WITHIN_MS - before_ms
    pipeline = replace(joins.STORE_HOUR, source=replace(joins.PAID, within=within_ms, before=before_ms))
    orders, payments = random_events(rng, 80)
    payments = [payment | {"paid_at": payment["paid_at"] - before_ms} for payment in payments]
    rows = run_disturbed(rng, [pipeline], orders, payments).run().rows
    assert differences(pipeline.key, rows, table_by_sql(pipeline.name, orders, payments, within_ms, before_ms)) == []


def test_a_lookup_applies_to_joined_events_and_to_their_corrections():
    regions = Lookup("regions", key="store", fields={"region": "string"})
    pipeline = joins.over_join("t", join=regions, key="region", aggregates={"payments": Sum("matches")})
    versions = [
        {"store": store, "valid_from": START + hour * HOUR, "region": f"{store} from {hour}"}
        for store in ("north", "south", "east")
        for hour in (0, 1)
    ]
    orders, payments = random_events(random.Random(3), 60)
    deployment = Deployment(Catalog([declare(pipeline)]))
    worker = PipelineWorker(deployment, lookups_in_memory(deployment, {"regions": versions}))
    worker.publish_events(ORDERS.name, orders)
    worker.publish_ticks(END)
    worker.run()
    worker.publish_events(PAYMENTS.name, payments)
    expected = [
        {"region": f"{row['store']} from {int(row['window_start'] > START)}"}
        | {name: row[name] for name in ("window_start", "payments")}
        for row in table_by_sql("store_hour", orders, payments)
    ]
    assert differences(["region"], worker.run().rows, expected) == []


def test_the_example_of_the_guide_has_the_documented_row(tmp_path):
    page = (Path(__file__).parents[5] / "docs" / "reference" / "pipelines.md").read_text(encoding="utf-8")
    (tmp_path / "example.py").write_text(re.findall(r"## Joins.*?```python\n(.*?)```", page, re.DOTALL)[0])
    assert runpy.run_path(str(tmp_path / "example.py"))["row"]["final"]
