"""The ticker: every partition gets ticks, their time never decreases, and a failed producer ends the ticker."""

import asyncio
from collections.abc import Generator, Sequence
from typing import Any

import pytest

from fluvial.base.transport.publisher import ProducerRecord
from fluvial.errors import PublishError
from fluvial.producers.ticks import TIME_PROBE, Ticker


class Delivery:
    def __init__(self, error: PublishError | None, broker_ms: int | None) -> None:
        self.error = error
        self.broker_ms = broker_ms

    def __await__(self) -> Generator[Any]:
        yield from asyncio.sleep(0).__await__()
        if self.error:
            raise self.error


class Publisher:
    """Records ticks. The rounds in ``fails`` are not acknowledged; in round ``dead`` the producer fails.

    ``broker_ms`` is the broker's timestamp of the records, None if the producer sets it.
    """

    def __init__(self, fails: Sequence[int] = (), dead: int | None = None, broker_ms: int | None = None) -> None:
        self.ticks: list[tuple[str, int | None, int]] = []
        self.rounds = 0
        self.time_requests = 0
        self._fails, self._dead, self._broker_ms = fails, dead, broker_ms

    async def publish_records(self, topic: str, records: Sequence[ProducerRecord]) -> Delivery:
        if list(records) == [TIME_PROBE]:
            self.time_requests += 1
            return Delivery(None, self._broker_ms)
        self.rounds += 1
        if self.rounds == self._dead:
            raise PublishError("fatal")
        for r in records:
            assert (r.key, r.value) == (None, None)
            ((name, value),) = r.headers
            assert name == "fluvial-tick"
            self.ticks.append((topic, r.partition, int(value)))
        return Delivery(PublishError("lost") if self.rounds in self._fails else None, self._broker_ms)


async def ticked(
    publisher: Publisher, clock: Sequence[int], topics: dict[str, int]
) -> list[tuple[str, int | None, int]]:
    """Run a ticker until all times of its clock are used."""
    stop = asyncio.Event()
    left = list(clock)

    def now() -> int:
        if len(left) == 1:
            stop.set()
        return left.pop(0)

    ticker = Ticker(publisher, topics, tick_seconds=0.0001, now_ms=now, delay_ms=100)  # type: ignore[arg-type]
    await asyncio.wait_for(ticker.run(stop), 10)
    return publisher.ticks


async def test_every_partition_gets_ticks_minus_the_delay() -> None:
    assert await ticked(Publisher(), [1_000, 2_000], {"a": 2, "b": 1}) == [
        ("a", 0, 900), ("a", 1, 900), ("b", 0, 900), ("a", 0, 1_900), ("a", 1, 1_900), ("b", 0, 1_900),
    ]  # fmt: skip


async def test_tick_time_metric_is_empty_before_the_first_tick() -> None:
    ticker = Ticker(Publisher(), {"a": 1}, tick_seconds=1, now_ms=lambda: 5_000, delay_ms=0)  # type: ignore[arg-type]
    samples_by_name = {r.name.name: r.samples for r in ticker.collect()}
    assert samples_by_name["fluvial_ticker_last_tick_seconds"] == {}


async def test_clock_that_stops_or_moves_back_causes_no_ticks() -> None:
    ticks = await ticked(Publisher(), [1_000, 1_000, 500, 1_001], {"a": 1})
    assert [t for _, _, t in ticks] == [900, 901]


async def test_lost_ticks_are_replaced_by_the_next_ones() -> None:
    ticks = await ticked(Publisher(fails=[1]), [1_000, 2_000], {"a": 1})
    assert [t for _, _, t in ticks] == [900, 1_900]


async def test_failed_producer_ends_the_ticker() -> None:
    with pytest.raises(PublishError, match="fatal"):
        await ticked(Publisher(dead=2), [1_000, 2_000, 3_000], {"a": 1})


async def test_clock_ahead_of_the_broker_does_not_make_live_events_late() -> None:
    publisher = Publisher(broker_ms=5_000)
    ticks = await ticked(publisher, [10**9, 10**9 + 1], {"a": 1, "b": 1})
    assert publisher.time_requests == 2
    assert {topic for topic, _, _ in ticks} == {"a", "b"}
    assert all(4_900 <= instant < 5_000 + 60_000 for _, _, instant in ticks)


async def test_clock_behind_the_broker_determines_the_ticks() -> None:
    assert await ticked(Publisher(broker_ms=10**9), [1_000, 2_000], {"a": 1}) == [("a", 0, 900), ("a", 0, 1_900)]
