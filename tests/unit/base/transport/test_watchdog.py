"""Detect stalled partitions."""

import asyncio
import logging
import threading
import time
from types import SimpleNamespace

import pytest
from faust.types import TP

from fluvial.base.transport import lag
from fluvial.base.transport.lag import PartitionProgress, PartitionStatus, find_stalled
from fluvial.base.transport.stall_clock import MeasuredPool, StallClock

P = TP("readings", 0)
Q = TP("readings", 1)


def after(*readings: tuple[float, PartitionStatus], stall_seconds: float = 60.0) -> list[TP]:
    """Return the stalled partitions after the last of (second, reading) pairs of one partition."""
    progress: dict[TP, PartitionProgress] = {}
    stalled: list[TP] = []
    for now, reading in readings:
        progress, stalled = find_stalled(progress, {P: reading}, now, stall_seconds)
    return stalled


WAITING = PartitionStatus(position=5, end=9, paused=False)


def test_waiting_records_without_progress_are_a_stall() -> None:
    assert after((0, WAITING), (59, WAITING)) == []
    assert after((0, WAITING), (59, WAITING), (60, WAITING)) == [P]


@pytest.mark.parametrize(
    "between",
    [
        PartitionStatus(position=6, end=9, paused=False),
        PartitionStatus(position=4, end=9, paused=False),
        PartitionStatus(position=5, end=5, paused=False),
        PartitionStatus(position=5, end=9, paused=True),
        PartitionStatus(position=5, end=None, paused=False),
    ],
    ids=["moved", "sought back", "caught up", "paused", "end unknown"],
)
def test_time_restarts_when_a_partition(between: PartitionStatus) -> None:
    assert after((0, WAITING), (50, between), (100, WAITING)) == []


def test_caught_up_partition_is_never_stalled() -> None:
    idle = PartitionStatus(position=9, end=9, paused=False)
    assert after((0, idle), (1000, idle), (1059, WAITING)) == []


def test_partitions_are_tracked_separately_and_removed_when_they_leave() -> None:
    moving = PartitionStatus(position=7, end=9, paused=False)
    progress, _ = find_stalled({}, {P: WAITING, Q: WAITING}, 0, 60)
    progress, stalled = find_stalled(progress, {P: WAITING, Q: moving}, 60, 60)
    assert stalled == [P]
    progress, stalled = find_stalled(progress, {Q: moving}, 61, 60)
    assert set(progress) == {Q}
    progress, stalled = find_stalled(progress, {P: WAITING, Q: moving}, 130, 60)
    assert stalled == [Q]


async def count_checks_until_failure(read_others) -> int:
    """Watch `P`, which never moves. ``read_others`` gets the app and the number of the check, and returns further readings."""
    checks = []
    failed_at = asyncio.Queue[int]()

    async def read_partitions() -> dict[TP, PartitionStatus]:
        checks.append(None)
        return {P: WAITING} | (read_others(app, len(checks)) or {})

    app = SimpleNamespace(
        rebalancing=False,
        is_waiting=False,
        advancing_topics=set(),
        log=logging.getLogger(),
        fail_stop=lambda error: failed_at.put(len(checks)),
        consumer=SimpleNamespace(flow_active=True, partition_status=read_partitions, prefixes={}, in_progress=set()),
        agents=SimpleNamespace(human_tracebacks=lambda: ""),
    )
    async with lag.Watchdog(app, stall_seconds=1 / 32), asyncio.timeout(60):
        return await failed_at.get()


async def test_time_of_a_suspended_process_does_not_count() -> None:
    checks = await count_checks_until_failure(lambda app, check: time.sleep(0.1 if check == 2 else 0))
    assert checks > lag.CHECKS_PER_STALL


@pytest.mark.parametrize("topic", [P.topic, "other"])
async def test_partition_may_wait_while_slow_work_advances(topic: str) -> None:
    def report_progress(app, check):
        if check <= 20:
            app.advancing_topics.add(topic)

    assert await count_checks_until_failure(report_progress) > 20


async def test_partition_may_wait_behind_the_backlog_of_another() -> None:
    assert await count_checks_until_failure(lambda app, check: {Q: PartitionStatus(min(check, 20), 20, False)}) > 20


async def test_partition_may_wait_while_others_have_their_turns() -> None:
    def finish_one_partition(app, check):
        return {TP("other", number): PartitionStatus(int(number < check), 1, False) for number in range(20)}

    assert await count_checks_until_failure(finish_one_partition) > 20


async def test_partition_that_keeps_up_hides_no_stall() -> None:
    assert await count_checks_until_failure(lambda app, check: {Q: PartitionStatus(check, check + 1, False)}) < 20


def test_computing_job_counts_with_its_cpu_time_and_waiting_one_with_all_time() -> None:
    turn = threading.Barrier(2, timeout=60)

    def compute() -> None:
        end = time.thread_time() + 0.1
        while time.thread_time() < end:
            pass

    def compute_and_wait() -> None:
        turn.wait()
        turn.wait()
        compute()
        turn.wait()
        turn.wait()

    with MeasuredPool(1) as pool:
        pool.submit(compute_and_wait)
        turn.wait()
        clock = StallClock()
        turn.wait()
        turn.wait()
        while_computing = clock.count(10)
        compute()  # other threads of the process do not count
        while_waiting = clock.count(10)
        turn.wait()
    assert 0.09 < while_computing < 5
    assert while_waiting == 10
