"""The check of the endurance run tells a leak from a level."""

import pytest

from support.trials.levels import Levels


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
