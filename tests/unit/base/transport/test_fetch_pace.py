"""Fetches wait as long as a busy process needs, and no longer."""

from dataclasses import dataclass

import pytest

from fluvial.base.transport.app import FetchOptions
from fluvial.base.transport.fetch_pace import BACKLOG_WAIT_MS, IDLE_AFTER_SECONDS, FetchPace


@dataclass
class Process:
    """Its clocks, in seconds."""

    now: float = 0.0
    cpu: float = 0.0

    def __post_init__(self) -> None:
        self.pace = FetchPace(100, 500, lambda: self.now, lambda: self.cpu)

    def fetch(self, rounds: int, cpu_per_round: float, pause: float = 0.0) -> None:
        for _ in range(rounds):
            self.now += self.pace.wait_ms / 1000 + pause
            self.cpu += cpu_per_round
            self.pace.note_fetch(range(4))


@pytest.mark.parametrize(("cpu_per_round", "wait_ms"), [(0.002, 100), (0.02, 200), (0.2, 500), (0.6, 500)])
def test_wait_is_proportional_to_the_cpu_usage(cpu_per_round: float, wait_ms: int) -> None:
    process = Process()
    process.fetch(50, 0.6)
    process.fetch(50, cpu_per_round)
    assert process.pace.wait_ms == pytest.approx(wait_ms, abs=1)


def test_single_records_do_not_wait_longer_in_a_busy_process() -> None:
    process = Process()
    process.fetch(50, cpu_per_round=1.0, pause=1.0)
    assert process.pace.wait_ms == 100


def test_ticks_that_pass_through_the_topics_once_a_second_do_not_wait_longer() -> None:
    process = Process()
    for step in range(100):
        process.now += 0.2
        process.cpu += 0.08
        process.pace.note_fetch([f"topic-{step % 5}"])
    assert process.pace.wait_ms == 100


def test_process_is_idle_from_a_pause_until_the_next_batch() -> None:
    process = Process()
    process.now += IDLE_AFTER_SECONDS
    process.pace.note_fetch([])
    assert process.pace.is_idle
    process.fetch(1, cpu_per_round=0.0)
    assert not process.pace.is_idle


def test_next_burst_is_awaited_after_one_empty_fetch() -> None:
    options = FetchOptions.for_bursts(1 << 20, wait_ms=40)
    process = Process()
    process.pace = FetchPace(
        options.wait_ms, options.longest_wait_ms, lambda: process.now, lambda: process.cpu, options.idle_after_seconds
    )
    process.fetch(50, cpu_per_round=0.04)
    assert (process.pace.wait_ms, process.pace.is_idle) == (40, False)
    process.now += 0.041
    assert process.pace.is_idle


def test_wait_is_short_again_when_records_stop() -> None:
    process = Process()
    process.fetch(50, 0.6)
    process.now += 2
    process.pace.note_fetch(())
    assert process.pace.wait_ms == 100


def test_fetches_hardly_wait_while_any_partition_has_a_backlog() -> None:
    process = Process()
    process.fetch(50, 0.6)
    process.pace.note_fetch(range(4), unread_offsets=1)
    process.fetch(5, 0.02)
    assert process.pace.wait_ms == 20
    process.fetch(50, 0.6)
    assert process.pace.wait_ms == 500


@pytest.mark.parametrize(("partitions", "wait_ms"), [(8, 100), (300, 300), (800, 500)])
def test_many_partitions_are_fetched_less_often_except_in_a_backlog(partitions, wait_ms):
    pace = FetchPace(100, 200, clock=lambda: 0.0)
    pace.assigned_partitions = partitions
    assert pace.wait_ms == wait_ms
    pace.note_fetch([0], unread_offsets=1)
    assert pace.wait_ms == BACKLOG_WAIT_MS


def test_wait_in_a_backlog_grows_while_the_app_takes_nothing() -> None:
    process = Process()
    assert process.pace.choose_wait_ms([-1.0]) == 100
    process.pace.note_fetch([0], unread_offsets=1)
    waits = [process.pace.choose_wait_ms(arrivals) for arrivals in ([], [-1.0, 0.0], [-0.02], [-1.0])]
    assert waits == [BACKLOG_WAIT_MS, BACKLOG_WAIT_MS, 60, 250]
