"""Lets a large batch use a second thread of the worker, as long as no other partition needs that.

The worker offers its pool with `offer_threads` while it processes such a batch. The code of tables and views calls `run_jobs` or
`run_both`, which find that pool in a context variable, and run all jobs in the calling thread if there is none. The helper is the
task in the pool that takes jobs from the same queue as the calling thread.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, wait
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Any

_pool = ContextVar[Executor | None]("spare_threads", default=None)


class _HelperTime(threading.local):
    cpu_seconds = 0.0


_helper_time = _HelperTime()


def read_cpu_seconds() -> float:
    """Return the CPU time of the calling thread, with that of the jobs that it has passed to others."""
    return time.thread_time() + _helper_time.cpu_seconds


@contextmanager
def offer_threads(pool: Executor) -> Iterator[None]:
    """Let the calling thread pass jobs to a pool. It may belong to that pool itself."""
    token = _pool.set(pool)
    try:
        yield
    finally:
        _pool.reset(token)


def has_spare_thread() -> bool:
    """Return whether `run_jobs` may use a second thread."""
    return _pool.get() is not None


def run_jobs[Result](jobs: Sequence[Callable[[], Result]]) -> list[Result]:
    """Return the results of independent jobs, which start in their order. The calling thread runs the first.

    It never waits for a thread to become free, so jobs can call it too. After an error, no further job starts, and the error
    is raised once the other thread has ended its job.
    """
    pool = _pool.get()
    if pool is None or len(jobs) < 2:
        return [job() for job in jobs]
    waiting = deque(enumerate(jobs[1:], 1))
    results: dict[int, Result] = {}
    try:
        helper = pool.submit(copy_context().run, _work_off, waiting, results)
    except RuntimeError:  # the worker is stopping
        return [job() for job in jobs]
    try:
        results[0] = jobs[0]()
        _work_off(waiting, results)
    finally:
        waiting.clear()
        if not helper.cancel():
            wait([helper])
    if not helper.cancelled():
        _helper_time.cpu_seconds += helper.result()
    # A cancelled helper stays in the pool's queue, and must not keep the results in memory.
    return [results.pop(number) for number in range(len(jobs))]


def run_both[Result, Other](first: Callable[[], Result], second: Callable[[], Other]) -> tuple[Result, Other]:
    """Run two independent jobs, in two threads if a spare one is free, and return both results."""
    jobs: list[Callable[[], Any]] = [first, second]
    first_result, second_result = run_jobs(jobs)
    return first_result, second_result


def _work_off[Result](waiting: deque[tuple[int, Callable[[], Result]]], results: dict[int, Result]) -> float:
    """Run jobs until none waits, and return their CPU seconds."""
    started = read_cpu_seconds()
    while True:
        try:
            number, job = waiting.popleft()
        except IndexError:
            return read_cpu_seconds() - started
        try:
            results[number] = job()
        except BaseException:
            waiting.clear()
            raise
