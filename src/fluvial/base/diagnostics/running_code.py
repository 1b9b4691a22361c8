"""Says what the threads of a stuck process are running, for the error with which a stalled service stops.

The tracebacks of asyncio tasks only show that they wait for a thread. So this module formats the stacks of the threads, and
tracks which function of the user each thread is calling.
"""

import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fluvial.errors import FluvialError

SHOWN_FRAMES = 12
# By thread: the name of the user's function that it runs, and when that call began.
_calls: dict[int, tuple[str, float]] = {}
# These get the error with which a service stops because of such a call.
hanging_call_listeners: list[Callable[[FluvialError], None]] = []


@contextmanager
def track_call(function_name: str) -> Iterator[None]:
    """Register the block as a running call of a user's function, which `describe_long_calls` reports if it hangs."""
    thread_id = threading.get_ident()
    _calls[thread_id] = function_name, time.monotonic()
    try:
        yield
    finally:
        _calls.pop(thread_id, None)


def describe_long_calls(min_seconds: float) -> list[str]:
    """Return a sentence for each call that has been running for some time."""
    now = time.monotonic()
    return [
        f"function {name} has not returned for {now - began_at:.0f} s"
        for name, began_at in sorted(_calls.copy().values())
        if now - began_at >= min_seconds
    ]


def format_thread_stacks() -> str:
    """Return the innermost frames of all other threads. Threads with equal stacks, such as idle ones, are shown together."""
    frames = sys._current_frames()
    names_by_stack: dict[str, list[str]] = {}
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and thread.ident in frames:
            stack = "".join(traceback.format_stack(frames[thread.ident], SHOWN_FRAMES))
            names_by_stack.setdefault(stack, []).append(thread.name)
    return "".join(f"Thread {', '.join(names)}:\n{stack}" for stack, names in names_by_stack.items())
