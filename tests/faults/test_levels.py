"""The check of the endurance run tells a leak from a level."""

from types import SimpleNamespace

import pytest

from fluvial.stream_apps.checkpoints.format import StoredArray
from support.trials.levels import Levels, megabytes_by_part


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
    ("pipeline", "array", "is_expected"),
    [
        ("sensor_minute", "repairs.index.slices", True),
        ("store_day", "windows.identities", True),
        ("store_day", "windows.keys", False),
        ("sensor_hour", "windows.identities", False),
    ],
)
def test_only_parts_that_take_longer_than_the_run_to_fill_may_grow(pipeline, array, is_expected):
    levels = Levels()
    for minute in range(121):
        stored = StoredArray("<i8", (minute, 8_192), False, ())
        for part, megabytes in megabytes_by_part([SimpleNamespace(arrays={pipeline: {array: stored}})]).items():
            levels.add(minute / 120, part, "MB of state", megabytes)

    [grown] = (level for level in levels.compare() if not level.has_levelled_off)
    assert grown.is_expected == is_expected
