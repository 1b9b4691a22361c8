"""Waiting for a lock, for readers whose callers may give up."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

POLL_SECONDS = 0.05


@contextmanager
def take_turn(lock: threading.Lock, check: Callable[[], None]) -> Iterator[None]:
    """Hold a lock during a block. ``check`` can end the wait with an exception."""
    while not lock.acquire(timeout=POLL_SECONDS):
        check()
    try:
        yield
    finally:
        lock.release()
