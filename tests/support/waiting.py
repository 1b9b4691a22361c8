"""Wait for conditions by polling, with pauses that depend on how long a check takes."""

import time
from collections.abc import Callable

MIN_SECONDS, MAX_SECONDS = 0.02, 0.5


def rest(started: float) -> float:
    """Return the seconds to sleep after a check that started at ``started`` (monotonic seconds).

    Polling a server without pauses would take CPU time from the work that the test waits for.
    """
    return min(max(MIN_SECONDS, 4 * (time.monotonic() - started)), MAX_SECONDS)


def until[Result](check: Callable[[], Result], seconds: float, what: str = "condition is true") -> Result:
    """Wait until the result of ``check`` is true, and return it.

    Raises:
        AssertionError: it is still false after ``seconds``; the message contains ``what``.
    """
    deadline = time.monotonic() + seconds
    started = time.monotonic()
    while not (result := check()):
        assert time.monotonic() < deadline, f"not within {seconds} s: {what}"
        time.sleep(rest(started))
        started = time.monotonic()
    return result
