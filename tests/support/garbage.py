"""Control the garbage collector of a test process.

A service tunes the collector for a process of its own, and freezes all objects at its start. In a test process, its clients
would then never be freed: hundreds of them would keep their threads, and ask Kafka for metadata until the run ends.
"""

import gc
from collections.abc import Iterator
from unittest import mock

import pytest
from hypothesis import given, strategies

# Hypothesis, the oracle and the compiler create many short-lived objects.
THRESHOLD = 20_000

_freeze = gc.freeze


def pytest_collection() -> None:
    """Imports create many objects, and hardly any garbage."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Exclude all modules and tests from garbage collections, which would check them again and again."""
    # At its first use, Hypothesis looks for the owner of its generator, and would not find a frozen one.
    given(strategies.none())(lambda _: None)()
    _freeze()
    gc.set_threshold(THRESHOLD)
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop() -> Iterator[None]:
    with mock.patch("gc.freeze"), mock.patch("gc.set_threshold"):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    """Free the clients of a test on servers. What outlives its file are modules and caches."""
    result = yield
    if item.get_closest_marker("integration"):
        gc.collect()
        if nextitem is not None and nextitem.path != item.path:
            _freeze()
    return result
