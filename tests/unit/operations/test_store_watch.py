"""A sink looks for lost stores less often if that is expensive."""

from itertools import count
from unittest import mock

import pytest

from fluvial.operations.stores import watch


@pytest.mark.parametrize(("cpu_seconds", "checks"), [(0.1, 30), (0.5, 10), (60.0, 2)])
def test_expensive_check_is_repeated_less_often(cpu_seconds, checks, monkeypatch):
    monkeypatch.setattr(watch, "time", mock.Mock(thread_time=count(0.0, cpu_seconds).__next__))
    check = mock.Mock(find_losses=mock.Mock(return_value=[]))
    store_watch = watch.StoreWatch(check)
    for _ in range(30):
        store_watch.check_if_due()
    assert check.find_losses.call_count == checks
