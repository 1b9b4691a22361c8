"""Lets the threads of a worker take turns with small batches.

Their time is mostly Python's, in thousands of short calls that release the interpreter's lock. Two threads would pass that lock
back and forth at each of them, which takes longer than working one after the other.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

SMALL_BATCH_BYTES = 64 << 10
# A batch that takes longer has real work to do, or waits for a file.
MAX_WAIT_SECONDS = 1.0


class Turns:
    """Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    @contextmanager
    def taking_turn(self, size_bytes: int) -> Iterator[None]:
        """Wait until no other small batch is being processed, if this is one."""
        has_turn = size_bytes < SMALL_BATCH_BYTES and self._lock.acquire(timeout=MAX_WAIT_SECONDS)
        try:
            yield
        finally:
            if has_turn:
                self._lock.release()
