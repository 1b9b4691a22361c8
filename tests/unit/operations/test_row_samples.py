"""A sample that ends early finds the same losses as a complete one."""

from itertools import product
from unittest.mock import Mock

import pytest

from fluvial.deployment.stores.losses import LOST_SHARE
from fluvial.deployment.stores.rows import SAMPLE_RECORDS, RowSampler


@pytest.mark.parametrize("tolerated_share", [0.0, LOST_SHARE])
def test_any_missing_rows_have_the_same_outcome(monkeypatch, tolerated_share):
    monkeypatch.setattr(RowSampler, "_count_missing", staticmethod(sum))
    sampler = RowSampler(Mock(), Mock(), Mock(), Mock(), Mock(), 0, tolerated_share)
    for size in range(1, SAMPLE_RECORDS + 1):
        for are_missing in product((False, True), repeat=size):
            assert (sampler._look_up(are_missing) > tolerated_share) == (sum(are_missing) / size > tolerated_share)
