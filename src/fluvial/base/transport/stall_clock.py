"""The time that counts towards a stall. It tells work that gets little CPU time from work that is stuck.

A worker or sink stops itself if a partition makes no progress within a time limit, which its watchdog measures with a
`StallClock`. A job is a function that runs in a `MeasuredPool`.

While a long job computes, only its CPU time counts. So a batch that a whole core finishes within the limit is also within the
limit on a tenth of a core. Jobs are registered for the whole process, because one can wait for another, as for a compilation.
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

_Clock = Callable[[], float]

# A job that stays below both of these shares is only polling while it waits.
MIN_SHARE_OF_CORE = 0.005
MIN_SHARE_OF_PROCESS = 0.2

# The CPU clock of each running job. The lock keeps the job's thread alive while its clock is read.
_job_clocks: set[_Clock] = set()
_job_clocks_lock = threading.Lock()


class MeasuredPool(ThreadPoolExecutor):
    """A pool whose jobs a `StallClock` sees."""

    def submit[**Arguments, Result](
        self, job: Callable[Arguments, Result], /, *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> Future[Result]:
        """Schedule a job."""
        return super().submit(_run_measured, partial(job, *args, **kwargs))


def _run_measured[Result](job: Callable[[], Result]) -> Result:
    clock = create_cpu_clock()
    with _job_clocks_lock:
        _job_clocks.add(clock)
    try:
        return job()
    finally:
        with _job_clocks_lock:
            _job_clocks.remove(clock)


def create_cpu_clock() -> _Clock:
    """Return a new function with which other threads read the CPU time of this one."""
    if hasattr(time, "pthread_getcpuclockid"):
        return partial(time.clock_gettime, time.pthread_getcpuclockid(threading.get_ident()))
    return partial(time.process_time)  # macOS only tells this upper bound, so a stuck job is noticed later


def _read_job_clocks() -> dict[_Clock, float]:
    with _job_clocks_lock:
        return {clock: clock() for clock in _job_clocks}


class StallClock:
    """The clock of one observer, which checks for progress at intervals."""

    def __init__(self) -> None:
        self._cpu_seconds = _read_job_clocks()
        self._process_seconds = time.process_time()

    def count(self, interval_seconds: float) -> float:
        """Return how many seconds of the interval since the last call count towards a stall.

        Pass its planned length. If it has lasted longer, the process or its event loop could not run.
        """
        before = self._cpu_seconds
        after = self._cpu_seconds = _read_job_clocks()
        computed_seconds = max((after[job] - before[job] for job in before.keys() & after.keys()), default=0.0)
        process_seconds = time.process_time() - self._process_seconds
        self._process_seconds += process_seconds
        polling_seconds = min(MIN_SHARE_OF_CORE * interval_seconds, MIN_SHARE_OF_PROCESS * process_seconds)
        is_computing = computed_seconds > polling_seconds
        return min(computed_seconds, interval_seconds) if is_computing else interval_seconds
