"""Let tests on servers use the cache of plans, as the installed program does.

A command in the test's process would otherwise plan all views again, and so would each service that it starts.
"""

import time
from collections.abc import Iterator
from unittest import mock

import pytest

from fluvial.base import own_process

_STARTED_NS = time.time_ns()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Function) -> Iterator[None]:
    """A test that changes the planner must use the fixture ``monkeypatch``, so that it neither loads nor stores plans."""
    if not item.get_closest_marker("integration") or "monkeypatch" in item.fixturenames:
        return (yield)
    with mock.patch.object(own_process, "started_ns", _STARTED_NS):
        return (yield)
