"""Of a rebuild's rows, only the newest versions of those with an older one are written ahead."""

import random

import numpy as np
import pytest

from fluvial.pipelines.rebuild.newest_rows import newest_of_several


@pytest.mark.parametrize("seed", range(20))
def test_after_the_selected_records_no_row_shows_an_older_version(seed: int) -> None:
    rng = random.Random(seed)
    records = [(rng.randrange(-8, 8), rng.randrange(3), offset) for offset in range(2 * seed)]
    timestamps = {code: {timestamp for other, timestamp, _ in records if other == code} for code, _, _ in records}

    offsets = newest_of_several(np.array(records, np.int64).reshape(-1, 3).T).tolist()

    assert offsets == sorted(offsets)
    expected = [(code, max(versions)) for code, versions in timestamps.items() if len(versions) > 1]
    assert sorted(records[offset][:2] for offset in offsets) == sorted(expected)
