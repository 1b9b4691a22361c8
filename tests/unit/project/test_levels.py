"""The check of the endurance run tells a leak from a level."""

import random

import numpy as np
import pytest

from fluvial import Calendar, Declaration, Pipeline
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.pipelines.repair.index import MOST_SLICES, TimeIndex
from fluvial.pipelines.shipped import SITE_DAY
from fluvial.stream_apps.declare.topics import READINGS
from support.repairs import SteppedWorker
from support.trials.ceilings import TIME_INDEX_BYTES, StateArray, measure_state, steady_bytes
from support.trials.levels import Levels
from support.trials.shop import ORDERS
from support.trials.visits import PINGS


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


@pytest.mark.parametrize("start", range(0, 60, 10))
@pytest.mark.parametrize(("leak_per_hour", "has_levelled_off"), [(0, True), (3, False)])
def test_windows_of_an_hour_neither_look_like_a_leak_nor_hide_one(start, leak_per_hour, has_levelled_off, levels):
    for minute in range(121):
        megabytes = 8 + 6 * ((start + minute) % 60 / 60) + leak_per_hour * minute / 60
        levels.add(minute / 120, "checkpoints", "MB of state", megabytes)

    assert [level.has_levelled_off for level in levels.compare()] == [has_levelled_off]


@pytest.mark.parametrize(
    ("array", "excess"),
    [
        (StateArray("sensor_minute", "repairs.index.slices", 240_000), None),
        (StateArray("sensor_minute", "repairs.index.slices", 276_000), "largest time index"),
        (StateArray("store_day", "windows.identities", 50_000), None),
        (StateArray("store_day", "windows.identities", 55_000), "identities of store_day"),
        (StateArray("sensor_hour", "windows.identities", 5_000_000), "state of sensor_hour"),
        (StateArray("visit_minute", "windows.keys", 0, rows=120_000), "visit_minute"),
        (StateArray("visit_minute", "repairs.forgotten.keys", 24_000), None),
        (StateArray("visit_minute", "repairs.forgotten.keys", 27_000), "forgotten keys of visit_minute"),
        (StateArray("machine_runs", "windows.events", 0, rows=72_000), "machine_runs"),
        (StateArray("city_riders", "input.0.0", 2_000_000), "state of city_riders"),
    ],
)
def test_one_sample_over_a_ceiling_is_reported(array, excess, levels):
    events = {ORDERS: [{"event_time": 0}] * 1_000, PINGS: [{"event_time": 0}] * 3_000}
    levels.add_usages(0.5, measure_state([array], events, now_ms=0))
    levels.add_usages(0.6, measure_state([array._replace(bytes=0, rows=0)], events, now_ms=0))

    assert [line.split(": ")[1] for line in levels.find_excesses()] == ([excess] if excess else [])


def test_identities_stay_under_their_ceilings_for_days(levels):
    store_day = Pipeline(
        READINGS, key="sensor_id", window=Calendar("day", "Europe/Berlin"), identity="unit", table="store_day"
    )
    worker = SteppedWorker(Declaration((SITE_DAY, store_day)))
    rng = random.Random(1)
    for hour in range(1, 73):
        times = range((hour - 1) * HOUR_MS, hour * HOUR_MS, MINUTE_MS)
        fixed = {"sensor_id": "a", "site": "north", "metric": "m"}
        worker.send([fixed | {"event_time": time, "value": rng.random(), "unit": str(time)} for time in times])
        for place in worker.stages:
            worker.checkpoint(place)
        arrays = [
            StateArray(component, name, np.asarray(array).nbytes)
            for checkpoint in worker.checkpoints.values()
            for component, state in checkpoint["components"].items()
            for name, array in state["arrays"].items()
        ]
        events = [{"event_time": time} for time in range(0, hour * HOUR_MS, MINUTE_MS)]
        levels.add_usages(hour / 72, measure_state(arrays, {READINGS.name: events, ORDERS: events}, hour * HOUR_MS))
        levels.add(hour / 72, "steady state", "MB of state", steady_bytes(arrays) / 2**20)

    assert [*levels.find_excesses(), *levels.find_growth()] == []
    assert not list(levels.find_unmeasured(["largest time index", "identities of site_day", "identities of store_day"]))


def test_time_index_stays_under_its_ceiling_when_it_grows_during_a_repair():
    def add_entries(offsets):
        index.advance(offsets.start, offsets.stop, is_unread=False)
        index.add([(offset, offset + 1, offset * HOUR_MS, offset * HOUR_MS) for offset in offsets])

    index = TimeIndex()
    add_entries(range(MOST_SLICES))
    copy_of_the_repair = index.copy()
    add_entries(range(MOST_SLICES, MOST_SLICES + 1_000))
    index.learn(copy_of_the_repair)

    assert index.slices.nbytes <= TIME_INDEX_BYTES


def test_period_without_samples_is_a_violation(levels):
    levels.add(0.6, "worker", "MB of memory", 200)

    assert levels.describe() == []
    assert list(levels.find_growth()) == ["worker: a compared period has no sample of the MB of memory; run for longer"]
