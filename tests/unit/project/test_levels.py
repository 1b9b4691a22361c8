"""The check of the endurance run tells a leak from a level."""

import pytest

from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from support.trials import rides
from support.trials.ceilings import StateArray, count_copies, measure_state
from support.trials.levels import Levels

TOTAL = "CREATE MATERIALIZED VIEW total AS SELECT sum(cents) AS cents FROM rides;"


@pytest.fixture
def levels(tmp_path):
    return Levels(tmp_path / "samples.ndjson")


@pytest.mark.parametrize(
    ("megabytes", "has_levelled_off"),
    [
        (lambda share: 200 + 200 * min(share, 0.4), True),
        (lambda share: 300 + 400 * (0.85 < share < 0.88), True),
        (lambda share: 300 + 150 * share, False),
    ],
    ids=["filled cache", "short peak", "leak"],
)
def test_only_lasting_growth_is_reported(megabytes, has_levelled_off, levels):
    for step in range(101):
        levels.add(step / 100, "worker", "MB of memory", megabytes(step / 100))

    assert [level.has_levelled_off for level in levels.compare()] == [has_levelled_off]


@pytest.mark.parametrize(
    ("array", "excess"),
    [
        (StateArray("table:rides", "rows", 2_000_000), None),
        (StateArray("table:rides", "rows", 3_000_000), "state of table:rides"),
        (StateArray("total", "input.0.0", 19_000_000), None),
        (StateArray("total", "input.0.0", 20_000_000), "state of total"),
        (StateArray("city_riders", "input.0.0", 2_000_000), "state of city_riders"),
    ],
)
def test_one_sample_over_a_ceiling_is_reported(array, excess, levels):
    copies = count_copies(Catalog([Declaration.from_sql(rides.TABLES + TOTAL)]))
    events = {rides.RIDES: [{}] * 10_000}
    levels.add_usages(0.5, measure_state([array], events, copies))
    levels.add_usages(0.6, measure_state([array._replace(bytes=0)], events, copies))

    assert [line.split(": ")[1] for line in levels.find_excesses()] == ([excess] if excess else [])


def test_period_without_samples_is_a_violation(levels):
    levels.add(0.6, "worker", "MB of memory", 200)

    assert levels.describe() == []
    assert list(levels.find_growth()) == ["worker: a compared period has no sample of the MB of memory; run for longer"]
