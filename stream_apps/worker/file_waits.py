"""How a thread waits for a stored file. A batch cannot go on without it, because its output must follow from the log alone."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.worker.isolation.stopwatch import filling_cache


class FileWaiter(Protocol):
    """Both methods raise if the work is of no use any more."""

    def fetch(self, file: StoredFile) -> bytes:
        """Like `StoredFile.fetch`, but outlast an outage."""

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
    """Return the content of a file; see `StoredFile.fetch`."""
    waiter = _waiter.get()
    return file.fetch() if waiter is None else waiter.fetch(file)


def report_progress() -> None:
    """Note that another file is read."""
    if (waiter := _waiter.get()) is not None:
        waiter.report_progress()
