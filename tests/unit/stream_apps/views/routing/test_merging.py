"""The order in which the records of several partitions leave a router."""

import random

import pytest

from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.truncations import TRUNCATION_KEY
from fluvial.stream_apps.views.routing import merging
from fluvial.stream_apps.views.routing.merging import RecordMerge


def add(merge: RecordMerge, partition: int, *times: int, key: bytes = b"key") -> None:
    first = merge.fetched_offsets[partition]
    records = [PlainRecord(offset, time_ms, key, b"value") for offset, time_ms in enumerate(times, first)]
    merge.add(columns_of("t", partition, records, first + len(times)))


def take_times(merge: RecordMerge) -> list[int]:
    return merge.take().records.timestamp.tolist()


@pytest.mark.parametrize("number", range(10))
def test_records_leave_by_time_while_partitions_grow_and_are_added(number, monkeypatch):
    monkeypatch.setattr(merging, "ROUND_RECORDS", 7)
    monkeypatch.setattr(merging, "BUFFER_BYTES", 100)
    rng = random.Random(number)
    logs = [[], [], []]
    merge = RecordMerge("t", [0, 0, 0])
    times = []
    for now_ms in range(600):
        if now_ms == 100:
            logs.append([])
        if now_ms < 200:
            rng.choice(logs[1:]).append(now_ms)
        if rng.random() < 0.3:
            merge.set_ends(list(map(len, logs)))
        if (partitions := merge.list_needed_partitions()) and rng.random() < 0.5:
            partition = rng.choice(partitions)
            add(merge, partition, *logs[partition][merge.fetched_offsets[partition] :][: rng.randint(1, 6)])
        if rng.random() < 0.3:
            times += take_times(merge)

    assert times == list(range(200))
    assert merge.next_offsets.tolist() == list(map(len, logs))


@pytest.mark.parametrize("number", range(10))
def test_exactly_the_records_before_the_oldest_open_transaction_leave(number, monkeypatch):
    monkeypatch.setattr(merging, "ROUND_RECORDS", 7)
    monkeypatch.setattr(merging, "BUFFER_BYTES", 100)
    rng = random.Random(number)
    logs = [[], [], [], []]
    for now_ms in range(200):
        rng.choices(logs, [20, 5, 1, 1])[0].append(now_ms)
    merge = RecordMerge("t", [0] * len(logs))
    stable_ends = [0] * len(logs)
    times = []
    while len(times) < 200:
        partition = rng.randrange(len(logs))
        stable_ends[partition] = min(stable_ends[partition] + rng.randint(1, 40), len(logs[partition]))
        while True:
            merge.set_ends(list(map(len, logs)))
            for partition in merge.list_needed_partitions():
                offset = merge.fetched_offsets[partition]
                if offset == stable_ends[partition]:
                    merge.note_transaction(partition, logs[partition][offset])
                else:
                    add(merge, partition, *logs[partition][offset : stable_ends[partition]][: rng.randint(1, 6)])
            times += take_times(merge)
            if merge.awaits_transaction or len(times) == 200:
                break
        assert merge.count_backlog() == 0
        oldest_ms = min((log[end] for log, end in zip(logs, stable_ends, strict=True) if end < len(log)), default=200)
        assert times == list(range(oldest_ms))


def test_full_partition_is_not_fetched_while_another_is_behind(monkeypatch):
    monkeypatch.setattr(merging, "BUFFER_BYTES", 100)
    merge = RecordMerge("t", [0, 0])
    add(merge, 0, *range(10))
    merge.set_ends([1_000, 1_000])

    assert take_times(merge) == []
    assert merge.list_needed_partitions() == [1]


def test_timestamp_in_the_future_holds_nothing_back():
    merge = RecordMerge("t", [0, 0])
    add(merge, 0, 1, 10**15)
    add(merge, 0, 3)
    add(merge, 1, 2, 4)
    merge.set_ends([3, 1_000])

    assert take_times(merge) == [1, 2, 10**15, 3, 4]


def test_copies_of_a_truncation_leave_together():
    merge = RecordMerge("t", [0, 0, 0])
    for partition, time_ms in enumerate([1, 5]):
        add(merge, partition, time_ms)
        add(merge, partition, time_ms + 1, key=TRUNCATION_KEY)
        add(merge, partition, time_ms + 2)
    merge.set_ends([3, 3, 0])
    add(merge, 2, 9)  # it has no copy, and never runs empty

    assert [take_times(merge) for _ in range(3)] == [[1, 5], [2, 6], [3, 7]]
