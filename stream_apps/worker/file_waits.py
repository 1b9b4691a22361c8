"""Lets the code of tables and views fetch a stored file, and wait during an outage of the storage if it runs in a worker.

A batch cannot go on without the file, because its output must follow from the log alone. A worker installs a `FileWaiter` for its
thread with `use_waiter`, and `fetch_file` and `report_progress` find it in a context variable.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.worker.isolation.stopwatch import filling_cache


class FileWaiter(Protocol):
    """Fetches files for a thread. Both methods raise an error if its work is no longer needed, as after a rebalance."""

    def fetch(self, file: StoredFile) -> bytes:
        """Return the content of a file, and retry while the storage is unavailable."""

    def report_progress(self) -> None:
        """Note that the work is slow, but not stalled."""


_waiter = ContextVar[FileWaiter | None]("file_waiter", default=None)


@contextmanager
def use_waiter(waiter: FileWaiter) -> Iterator[None]:
    """Let the calling thread wait for files. Otherwise, as in commands and queries, the first error is raised."""
    token = _waiter.set(waiter)
    try:
        yield
    finally:
        _waiter.reset(token)


@filling_cache()
def fetch_file(file: StoredFile) -> bytes:
    """Return the content of a file, through the thread's waiter if it has one. The time does not make a view count as slow."""
    waiter = _waiter.get()
    return file.fetch() if waiter is None else waiter.fetch(file)


def report_progress() -> None:
    """Note that another file is read."""
    if (waiter := _waiter.get()) is not None:
        waiter.report_progress()
