"""Counting misplaced events, and the worker's watch over split keys."""

import logging
from dataclasses import asdict

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import longs, spans_from_strings
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.records import EventColumns
from fluvial.base.transport.partitioner import partition_for
from fluvial.errors import TransportError
from fluvial.stream_apps.worker.operators.batch import EVENT, KEYED_TICK, StageBatch
from fluvial.stream_apps.worker.placement import PLACEMENT, EventPlacement, Partitioning, count_placement
from fluvial.stream_apps.worker.tasks.split_watch import (
    CPU_SHARE,
    PAUSE_SECONDS,
    REPEAT_WARNING_SECONDS,
    SplitWarning,
    SplitWatch,
)

KEYS = st.none() | st.sampled_from(["", "a", "b", "sensor-1", "sensor-2", "sensor-10", "sensor-11"])
# Kind, key field, record key, event time.
RECORDS = st.lists(
    st.tuples(st.sampled_from([EVENT, EVENT, KEYED_TICK]), KEYS, KEYS, st.integers(-99, 99)), max_size=30
)
WARNING = SplitWarning("readings", "readings has split keys", {"minutes": 3})


def batch_of(records: list[tuple], first_offset: int) -> StageBatch:
    kinds, keys, record_keys, times = zip(*records, strict=True) if records else ((),) * 4
    unused = np.zeros(len(records), np.int64)
    events = EventColumns({"id": spans_from_strings(keys), "time": longs(times)}, np.ones(len(records), np.bool_), ())
    offsets = first_offset + np.arange(len(records))
    return StageBatch(np.array(kinds, np.uint8), offsets, unused, spans_from_strings(record_keys), unused, events)


@given(RECORDS, st.integers(0, 30), st.integers(0, 2))
def test_counts_follow_from_the_events_regardless_of_batches_and_checkpoints(
    records: list[tuple], cut: int, partition: int
) -> None:
    placement = EventPlacement.of_checkpoint({})
    for first, part in ((0, records[:cut]), (cut, records[cut:])):
        batch = batch_of(part, first)
        placement = count_placement(placement, batch, Partitioning("id", 3), partition=partition, event_time="time")
        placement = EventPlacement.of_checkpoint({PLACEMENT: asdict(placement)})
    events = [(offset, *rest) for offset, (kind, *rest) in enumerate(records) if kind == EVENT and rest[0] is not None]
    misplaced = [event for event in events if partition_for(spans_from_strings([event[1]]), 3)[0] != partition]
    empty = EventPlacement()
    assert placement == EventPlacement(
        misplaced=len(misplaced),
        without_key=sum(record_key is None for _, _, record_key, _ in misplaced),
        with_other_key=sum(record_key not in (None, key) for _, key, record_key, _ in misplaced),
        first_misplaced_ms=min((time for *_, time in misplaced), default=empty.first_misplaced_ms),
        last_misplaced_ms=max((time for *_, time in misplaced), default=empty.last_misplaced_ms),
        last_misplaced_offset=max((offset for offset, *_ in misplaced), default=-1),
        first_event_ms=min((time for *_, time in events), default=empty.first_event_ms),
    )


@given(st.lists(st.integers(-(2**63), 2**63 - 1)))
def test_integer_keys_are_hashed_as_their_decimal_digits(numbers: list[int]) -> None:
    numbers = [*numbers, 0, -(2**63), 2**63 - 1]
    (digits,) = key_spans({"id": longs(numbers)}, ["id"])
    assert digits.tolist() == [str(number).encode() for number in numbers]


class Checks:
    """A clock, and a check that takes some CPU seconds."""

    def __init__(self, seconds: float = 0) -> None:
        self.now, self.count = 0.0, 0
        self.result: list[SplitWarning] | Exception = [WARNING]
        self.has_misplaced_events = True
        self.watch = SplitWatch(
            lambda: self.has_misplaced_events, self.find, lambda: self.now, lambda: self.count * seconds
        )

    def find(self) -> list[SplitWarning]:
        self.count += 1
        if isinstance(self.result, Exception):
            raise self.result
        return self.result

    async def at(self, now: float) -> int:
        self.now = now
        await self.watch.check_if_due()
        return self.count


async def test_nothing_is_read_without_misplaced_events() -> None:
    checks = Checks()
    checks.has_misplaced_events = False
    await checks.watch.check_now()
    assert await checks.at(1e6) == 0


@pytest.mark.parametrize(("seconds", "pause"), [(0, PAUSE_SECONDS), (5, 5 / CPU_SHARE)])
async def test_expensive_checks_are_rare_but_the_first_one_does_not_count(seconds: float, pause: float) -> None:
    checks = Checks(seconds)
    times = (0, PAUSE_SECONDS - 1, PAUSE_SECONDS, PAUSE_SECONDS + pause - 1, PAUSE_SECONDS + pause)
    assert [await checks.at(now) for now in times] == [1, 1, 2, 2, 3]


async def test_warning_is_repeated_hourly_and_ends_with_the_metric(caplog: pytest.LogCaptureFixture) -> None:
    checks = Checks()
    caplog.set_level(logging.INFO)
    for now in (0, PAUSE_SECONDS, REPEAT_WARNING_SECONDS):
        await checks.at(now)
    assert caplog.messages == [WARNING.message] * 2
    assert next(checks.watch.collect()).samples == {("readings", "minutes"): 3}
    checks.result = []
    await checks.watch.check_now()
    assert caplog.messages[2:] == ["readings has no more keys whose rows need a replay"]
    assert next(checks.watch.collect()).samples == {}


@pytest.mark.parametrize("error", [TransportError("Kafka does not answer"), KeyError("keys")])
async def test_failed_check_is_repeated_at_once(error: Exception, caplog: pytest.LogCaptureFixture) -> None:
    checks = Checks()
    checks.result = error
    await checks.watch.check_now()
    assert "cannot check whether keys have events in several partitions" in caplog.text
    with pytest.raises(type(error)):  # for the guard of its timer
        await checks.at(1)
