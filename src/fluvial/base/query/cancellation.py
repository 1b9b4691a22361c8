"""Lets another thread stop a query. Readers check before each page, so that no caller has to pass a flag down to them."""

import threading
from collections.abc import Callable
from contextvars import ContextVar

from fluvial.base.query.scan_turns import SCAN_TURNS

_cancelled: ContextVar[threading.Event | None] = ContextVar("cancelled", default=None)


class QueryCancelledError(Exception):
    """Nobody waits for the result any more."""


def run_cancellable[T](cancelled: threading.Event, work: Callable[[], T]) -> T:
    """Run work whose reads fail once an event is set."""
    token = _cancelled.set(cancelled)
    try:
        return work()
    finally:
        _cancelled.reset(token)


def check_cancelled() -> None:
    """Check that the work of this thread is still wanted. A long scan may also wait here, to let other scans run.

    Raises:
        QueryCancelledError: the work has been cancelled.
    """
    if (cancelled := _cancelled.get()) is not None and cancelled.is_set():
        raise QueryCancelledError
    SCAN_TURNS.give_way()
