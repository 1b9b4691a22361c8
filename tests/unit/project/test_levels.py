"""The check of the endurance run tells a leak from a level."""

import random

import numpy as np
import pytest

from fluvial import Calendar, Declaration, Pipeline
from fluvial.declare.durations import HOUR_MS, MINUTE_MS
from fluvial.declare.topics import READINGS
from fluvial.stream_apps.repair.index import MOST_SLICES, TimeIndex
from fluvial.stream_apps.shipped import SITE_DAY
from support.repairs import SteppedWorker
from support.trials.levels import TIME_INDEX_BYTES, Levels, StateArray, check_duration


@pytest.mark.parametrize(
    ("megabytes", "has_levelled_off"),
    [
        (lambda share: 200 + 200 * min(share, 0.4), True),
        (lambda share: 300 + 400 * (0.85 < share < 0.88), True),
        (lambda share: 300 + 150 * share, False),
    ],
    ids=["filled cache", "short peak", "leak"],
)
def test_only_lasting_growth_is_reported(megabytes, has_levelled_off):
    levels = Levels()
    for step in range(101):
        levels.add(step / 100, "worker", "MB of memory", megabytes(step / 100))

    assert [level.has_levelled_off for level in levels.compare()] == [has_levelled_off]


@pytest.mark.parametrize("start", range(0, 60, 10))
@pytest.mark.parametrize(("leak_per_hour", "has_levelled_off"), [(0, True), (3, False)])
def test_windows_of_an_hour_neither_look_like_a_leak_nor_hide_one(start, leak_per_hour, has_levelled_off):
    levels = Levels()
    for minute in range(121):
        megabytes = 8 + 6 * ((start + minute) % 60 / 60) + leak_per_hour * minute / 60
        levels.add(minute / 120, "checkpoints", "MB of state", megabytes)

    assert [level.has_levelled_off for level in levels.compare()] == [has_levelled_off]


@pytest.mark.parametrize(
    ("pipeline", "array", "bytes_per_minute", "violation"),
    [
        ("sensor_minute", "repairs.index.slices", 2_000, None),
        ("sensor_minute", "repairs.index.slices", 2_300, "largest time index: 105% of its ceiling"),
        ("store_day", "windows.identities", 600 * 50, None),
        ("store_day", "windows.identities", 600 * 55, "identities of store_day: 110% of its ceiling"),
        ("store_day", "windows.keys", 65_536, "still growing: other state: 3.2 → 6.9 MB of state"),
        ("sensor_hour", "windows.identities", 65_536, "still growing: other state: 3.2 → 6.9 MB of state"),
    ],
)
def test_parts_that_take_longer_than_the_run_to_fill_may_grow_up_to_their_ceiling(
    pipeline, array, bytes_per_minute, violation
):
    levels = Levels()
    for minute in range(0, 121, 3):
        ages_ms = range(0, minute * MINUTE_MS, 100)
        levels.add_state(minute / 120, [StateArray(pipeline, array, minute * bytes_per_minute)], {"store_day": ages_ms})

    assert list(levels.find_violations()) == ([violation] if violation else [])


def test_identities_stay_under_their_ceilings_for_days():
    store_day = Pipeline(
        READINGS, key="sensor_id", window=Calendar("day", "Europe/Berlin"), identity="unit", table="store_day"
    )
    worker = SteppedWorker(Declaration((SITE_DAY, store_day)))
    rng = random.Random(1)
    levels = Levels()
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
        ages_ms = range(0, hour * HOUR_MS, MINUTE_MS)
        levels.add_state(hour / 72, arrays, {"site_day": ages_ms, "store_day": ages_ms})

    assert list(levels.find_violations()) == []
    assert len(levels.shares_of_ceilings) == 3
    assert min(levels.shares_of_ceilings.values()) > 0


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


def test_run_that_is_too_short_for_its_samples_is_refused():
    check_duration(600, seconds_between_samples=90)
    with pytest.raises(ValueError, match=r"MINUTES=2 is too short .* at least 10$"):
        check_duration(120, seconds_between_samples=90)


def test_period_without_samples_is_a_violation():
    levels = Levels()
    levels.add(0.6, "worker", "MB of memory", 200)

    assert levels.describe() == []
    assert list(levels.find_violations()) == [
        "worker: a compared period has no sample of the MB of memory; run for longer"
    ]
