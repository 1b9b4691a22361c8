"""Gives a process a part of the time, as an overloaded machine does."""

import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager

PERIOD_SECONDS = 0.2


@contextmanager
def throttled(process: subprocess.Popen, share: float = 0.1) -> Iterator[None]:
    """Suspend a process for all but a share of each period, while the block runs."""
    has_ended = threading.Event()

    def throttle() -> None:
        while not has_ended.wait(share * PERIOD_SECONDS):
            process.send_signal(signal.SIGSTOP)
            has_ended.wait((1 - share) * PERIOD_SECONDS)
            process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
