"""Detect stalled partitions."""

import asyncio
import logging
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from faust.types import TP

from fluvial.transport import lag
from fluvial.transport.lag import PartitionProgress, PartitionStatus, find_stalled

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


async def test_time_of_a_suspended_process_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[float] = []

    def monotonic() -> float:
        """Jump like the clock of a process that was suspended once, after the third check."""
        return time.monotonic() + (1000.0 if len(looks) > 3 else 0.0)

    async def readings() -> dict[TP, PartitionStatus]:
        looks.append(time.monotonic())
        return {P: WAITING if len(looks) > 3 else PartitionStatus(position=5, end=5, paused=False)}

    async def fail_stop(error: Exception) -> None:
        failed.set()

    failed = asyncio.Event()
    app = SimpleNamespace(
        rebalancing=False, is_waiting=False, advancing_topics=set(), log=logging.getLogger(), fail_stop=fail_stop,
        consumer=SimpleNamespace(flow_active=True, partition_status=readings, prefixes={}, in_progress=set()),
        agents=SimpleNamespace(human_tracebacks=lambda: ""),
    )  # fmt: skip
    monkeypatch.setattr(lag, "time", SimpleNamespace(monotonic=monotonic))
    async with lag.Watchdog(app, stall_seconds=0.4), asyncio.timeout(30):
        await failed.wait()
    assert len(looks) > 5, "a real stall takes several checks after the suspension"


async def test_partitions_of_a_topic_on_which_agents_advance_are_not_stalled() -> None:
    checks, failed = 0, asyncio.Event()

    async def readings() -> dict[TP, PartitionStatus]:
        nonlocal checks
        if (checks := checks + 1) <= 20:
            app.advancing_topics.add(P.topic)
        return {P: WAITING}

    app = SimpleNamespace(
        rebalancing=False,
        is_waiting=False,
        advancing_topics=set(),
        log=logging.getLogger(),
        fail_stop=AsyncMock(side_effect=lambda error: failed.set()),
        consumer=SimpleNamespace(flow_active=True, partition_status=readings, prefixes={}, in_progress=set()),
        agents=SimpleNamespace(human_tracebacks=lambda: ""),
    )
    async with lag.Watchdog(app, stall_seconds=0.1), asyncio.timeout(30):
        await failed.wait()
    assert checks > 20
