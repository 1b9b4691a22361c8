"""Jobs use a free thread, never wait for a busy one, and leave nothing running after an error."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest

from fluvial.settings import DEFAULT_CLIENTS
from fluvial.stream_apps.worker.file_waits import report_progress, use_waiter
from fluvial.stream_apps.worker.isolation.stopwatch import StatementInterruptedError, Stopwatch, interruptible
from fluvial.stream_apps.worker.spare_thread import offer_threads, run_both, run_jobs

PATIENCE_SECONDS = 30


@pytest.fixture
def pool():
    with ThreadPoolExecutor(1) as pool, offer_threads(pool):
        yield pool


@pytest.fixture
def meet():
    return threading.Barrier(2, timeout=PATIENCE_SECONDS).wait


def test_jobs_run_at_the_same_time_with_the_waiter_of_their_batch(pool, meet):
    def job(number):
        meet()
        report_progress()
        return number

    reports = []
    with use_waiter(mock.Mock(report_progress=lambda: reports.append(threading.get_ident()))):
        assert run_jobs([partial(job, number) for number in range(4)]) == [0, 1, 2, 3]
    assert len(set(reports)) == 2


def test_busy_or_closed_pool_leaves_the_jobs_to_the_caller(pool, meet):
    pool.submit(meet)
    assert set(run_jobs([threading.get_ident] * 3)) == {threading.get_ident()}
    meet()
    pool.shutdown()
    assert set(run_jobs([threading.get_ident] * 3)) == {threading.get_ident()}


def test_jobs_can_have_jobs(pool, meet):
    def job():
        meet()
        return run_both(int, str)

    assert run_both(job, job) == ((0, ""), (0, ""))


@pytest.mark.parametrize("order", [1, -1])
def test_error_is_raised_after_the_other_job(pool, meet, order):
    results = []

    def fail():
        meet()
        raise KeyError

    def work():
        meet()
        results.append(sum(1 for _ in range(500_000)))

    with pytest.raises(KeyError):
        run_jobs([fail, work][::order])
    assert results


def test_only_the_overdue_one_of_two_views_is_interrupted(pool, meet):
    clock = mock.Mock(return_value=0.0)
    stopwatch = Stopwatch(replace(DEFAULT_CLIENTS, create_thread_clock=lambda: clock, clock=clock))
    interrupted = []

    def run_slow():
        with stopwatch.measuring("slow"), interruptible(partial(interrupted.append, "slow")):
            meet()
            meet()

    def run_quick():
        meet()
        clock.return_value = 5.0
        with stopwatch.measuring("quick"), interruptible(partial(interrupted.append, "quick")):
            stopwatch.interrupt_after(2.0)
            meet()

    with pytest.raises(StatementInterruptedError, match="slow"):
        run_both(run_quick, run_slow)
    assert interrupted == ["slow"]
