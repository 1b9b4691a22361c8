"""`support.view_runs` reads the output of every SQL case again. These cases add tiny portions, failures, functions and clocks."""

import random
from dataclasses import replace
from datetime import timedelta

import pytest

import fluvial
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.readable import can_read_output
from support.dataflows import START, declare, plan, random_records, run_view, use_tiny_thresholds
from support.read_outputs import OutputReader

# A library's object, so that it is no part of the digests.
NOISE = random.Random(1)
# The partitions of both sides follow from a key that can be null.
BY_SITE = "(SELECT site, row_number() OVER (PARTITION BY site ORDER BY t) AS {} FROM readings WHERE {})"
SIDES = BY_SITE.format("a", "site IS DISTINCT FROM 'north'"), BY_SITE.format("b", "site IS DISTINCT FROM 'south'")
SELECTS = [
    *(f"SELECT * FROM {SIDES[0]} {kind} JOIN {SIDES[1]} USING (site)" for kind in ("LEFT", "RIGHT", "FULL", "ANTI")),
    *(f"SELECT id, n FROM orders {kind} JOIN readings USING (meter)" for kind in ("LEFT", "RIGHT")),
    "SELECT id FROM orders SEMI JOIN readings USING (meter)",
    "SELECT n, weight FROM readings LEFT JOIN orders USING (meter)",
    "SELECT n, id FROM readings r JOIN orders o ON r.meter = o.meter AND (n * id * 3)::TINYINT > 60",
    "SELECT site, n, sum(power) AS total FROM readings GROUP BY ALL",
    "SELECT id, (id * 10)::TINYINT AS small, unnest([1, 1, 2]) AS item FROM orders",
    "SELECT id, add_noise(id) AS noisy FROM orders WHERE add_noise(0) < 0.8",
    "SELECT meter, t FROM readings WHERE t > now() - INTERVAL 1 HOUR",
    "SELECT n FROM readings UNION ALL SELECT n FROM readings",
]


@fluvial.function
def add_noise(number: int) -> float:
    return number + NOISE.random()


@pytest.mark.extended
@pytest.mark.parametrize("select", SELECTS)
def test_output_equals_the_changes_passed_on(select, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    [view] = Catalog([replace(declare(select), functions=(add_noise,))]).views
    assert can_read_output(view)
    with OutputReader().watch() as reader:
        partitions = run_view(view, random_records(random.Random(1)))
        for flow in partitions.flows.values():
            flow.set_clock(int((START + timedelta(hours=3)).timestamp() * 1000))
        partitions.settle()
    assert partitions.rows
    reader.check(view, partitions.rows)


@pytest.mark.parametrize(
    "select",
    [
        "SELECT meter FROM readings UNION ALL SELECT meter FROM orders",
        "SELECT id, n FROM orders FULL JOIN readings USING (meter)",  # orders without a meter
    ],
)
def test_exchanged_rows_that_no_node_stores_cannot_be_read(select):
    assert not can_read_output(plan(select))
    assert can_read_output(plan(f"SELECT count(*) AS c FROM ({select})"))
