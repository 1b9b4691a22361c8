"""Merging partitions by event time."""

import random
from collections.abc import Iterator, Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.dead_letters import DeadLetter
from fluvial.producers.external import time_order
from fluvial.producers.external.conversion import EncodedEvents
from fluvial.producers.external.time_order import Portion, TimeOrder

# For each offset, the times of its events; None is a dead letter.
Log = Sequence[Sequence[int] | None]


def copy(logs: Sequence[Log], rng: random.Random, fetch_size: int) -> Iterator[Portion]:
    """Fetch random partitions of those that have room, until everything is taken."""
    fetched, ends = dict.fromkeys(range(len(logs)), 0), dict(enumerate(map(len, logs)))
    order, offsets = TimeOrder(fetched, ends), dict(fetched)
    for _ in range(100_000):
        if offsets == ends:
            return
        for number in (number for number in order.partitions_to_fetch() if rng.random() < 0.6):
            span = range(fetched[number], min(fetched[number] + rng.randint(1, fetch_size), ends[number]))
            rows = [(offset, time) for offset in span for time in logs[number][offset] or ()]
            names = spans_from_strings([f"{number}@{offset}" for offset, _ in rows])
            events = EncodedEvents(*np.array(rows, np.int64).reshape(-1, 2).T, names, names)
            letters = [
                DeadLetter(b"%d@%d" % (number, offset), {"offset": offset, "payload": None})
                for offset in span
                if logs[number][offset] is None
            ]
            fetched[number] = span.stop
            order.add(number, events, letters, span.stop, ends[number])
        if (portion := order.take()) is not None:
            offsets = dict(portion.offsets)
            yield portion
    pytest.fail("no progress")


@given(
    st.lists(st.lists(st.none() | st.lists(st.integers(0, 50), max_size=3), max_size=30), min_size=1, max_size=4),
    st.integers(),
)
def test_each_portion_has_exactly_the_records_between_its_offsets(logs: list[Log], seed: int) -> None:
    before = dict.fromkeys(range(len(logs)), 0)
    for portion in copy(logs, random.Random(seed), 8):
        expected = [
            b"%d@%d" % (number, offset)
            for number, log in enumerate(logs)
            for offset in range(before[number], portion.offsets[number])
            for _ in ([0] if log[offset] is None else log[offset] or ())
        ]
        events = [] if portion.events is None else portion.events.values.tolist()
        assert sorted(map(str, [*events, *(letter.key for letter in portion.letters)])) == sorted(map(str, expected))
        before = dict(portion.offsets)


def copied_times(logs: Sequence[Log], fetch_size: int) -> list[int]:
    return [t for p in copy(logs, random.Random(1), fetch_size) if p.events is not None for t in p.events.time.tolist()]


def test_ordered_partitions_of_any_density_give_an_ordered_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_order, "BUFFER_BYTES", 10_000)
    logs = [[[t] for t in times] for times in (range(5_000), range(0, 5_000, 70), range(4_000, 9_000, 3), range(0))]
    assert copied_times(logs, 400) == sorted(t for log in logs for (t,) in log)


def test_a_wrong_clock_does_not_release_the_other_partitions() -> None:
    slow = [[10**9 if t % 1_000 == 500 else t] for t in range(5_000)]
    times = np.array([t for t in copied_times([slow, [[t] for t in range(0, 5_000, 50)]], 2_000) if t < 10**9])
    assert (np.maximum.accumulate(times) - times).max() < 50
