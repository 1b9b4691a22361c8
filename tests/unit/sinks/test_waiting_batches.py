"""Batches that wait for the sink are joined per partition, within limits, and divided by record key."""

import time

import numpy as np

from fluvial.base.formats.record_batches import all_headers
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.joined_batches import read_records
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.sinks import waiting_batches
from fluvial.sinks.waiting_batches import MAX_RECORDS, TAKEN_RECORDS, WaitingBatches, slices_by_key


def batch(first, end, partition=0, topic="t", size=1):
    return FetchedBatch(topic, partition, first, end, size, columns=None)


def ranges(batches):
    return [(b.partition, b.first_offset, b.next_offset) for b in batches]


def test_partitions_take_turns_with_all_of_their_batches():
    waiting = WaitingBatches(time.monotonic)
    for added in (
        batch(0, 5, 1),
        batch(0, 3, 0, size=waiting_batches.SMALL_BYTES),
        batch(5, 9, 1),
        batch(0, 1, topic="other"),
    ):
        waiting.add(added)

    assert ranges(waiting.take("t")) == [(1, 0, 5), (1, 5, 9)]
    waiting.add(batch(9, 10, 1))
    assert [ranges(waiting.take("t")) for _ in range(3)] == [[(0, 0, 3)], [(1, 9, 10)], []]


def test_partitions_are_taken_together_while_they_are_small():
    waiting, half = WaitingBatches(time.monotonic), waiting_batches.SMALL_RECORDS // 2
    for added in (batch(0, 5, 1), batch(0, half, 0), batch(5, half, 1), batch(0, 1, 2), batch(7, 8, 2)):
        waiting.add(added)

    assert ranges(waiting.take("t")) == [(1, 0, 5), (1, 5, half), (0, 0, half)]
    assert [ranges(waiting.take("t")) for _ in range(2)] == [[(2, 0, 1)], [(2, 7, 8)]]


def test_batches_are_not_joined_beyond_the_limits_or_across_a_seek():
    waiting, end = WaitingBatches(time.monotonic), TAKEN_RECORDS
    large = batch(end + 1, end + 2, size=waiting_batches.TAKEN_BYTES)
    for added in (batch(0, end), batch(end, end + 1), large, batch(7, 8, size=0)):
        waiting.add(added)

    assert [len(waiting.take("t")) for _ in range(5)] == [1, 1, 1, 1, 0]


def test_backlog_of_one_topic_is_limited_until_it_is_written_and_blocks_no_other():
    waiting = WaitingBatches(time.monotonic)
    waiting.add(batch(0, MAX_RECORDS))
    assert (waiting.has_room("t"), waiting.has_room("other")) == (False, True)
    taken = waiting.take("t")
    waiting.add(batch(0, 1, topic="other"))
    assert (waiting.has_room("t"), waiting.has_room("other")) == (False, False)

    waiting.release(taken)

    assert (waiting.has_room("t"), waiting.has_room("other")) == (True, True)


def test_discarded_batches_free_their_room():
    waiting = WaitingBatches(time.monotonic)
    waiting.add(batch(0, MAX_RECORDS))
    waiting.discard_waiting()
    assert waiting.has_room("t")
    assert waiting.take("t") == []


def test_batches_wait_for_more_only_within_the_limits_of_time_and_memory():
    now = 0.0
    waiting = WaitingBatches(lambda: now)
    waiting.add(batch(0, 1))
    now = waiting_batches.MAX_WAIT_SECONDS - 1
    waiting.add(batch(1, 2))
    assert waiting.can_wait("t")
    now += 1
    assert not waiting.can_wait("t")
    waiting.take("t")
    waiting.add(batch(2, 3))
    assert waiting.can_wait("t")
    waiting.add(batch(3, MAX_RECORDS))
    assert not waiting.can_wait("t")


def fetched(first, keys):
    rows = [PlainRecord(n, 0, key, b"value %d" % n, (("n", b"%d" % n),)) for n, key in enumerate(keys, first)]
    records = columns_of("t", 0, rows, first + len(keys))
    return FetchedBatch("t", 0, first, first + len(keys), 1, lambda: records)


def test_joined_records_keep_keys_values_and_headers():
    records = read_records([fetched(0, [b"a", None]), fetched(2, []), fetched(2, [b"bb"])])

    assert (records.offset.tolist(), records.next_offset) == ([0, 1, 2], 3)
    assert records.key.tolist() == [b"a", None, b"bb"]
    assert records.value.tolist() == [b"value 0", b"value 1", b"value 2"]
    assert [all_headers(records, row) for row in range(3)] == [[("n", b"0")], [("n", b"1")], [("n", b"2")]]


def test_slices_have_all_records_and_those_of_a_key_together(monkeypatch):
    monkeypatch.setattr(waiting_batches, "SLICE_RECORDS", 4)
    slices = slices_by_key(read_records([fetched(0, [b"a", b"b", None] * 4)]))
    assert np.array(slices).tolist() == [[0, 3, 6, 9], [1, 4, 7, 10], [2, 5, 8, 11]]


def test_burst_is_collected_until_it_ends_fills_a_write_or_has_waited_too_long():
    def is_filling_after(batch_records, batch_count, idle_seconds=0.0):
        now = 0.0
        waiting = WaitingBatches(lambda: now)
        for number in range(batch_count):
            now += 0.1
            waiting.add(batch(number * batch_records, (number + 1) * batch_records))
        now += idle_seconds
        return waiting.is_filling_quickly("t")

    assert is_filling_after(4_000, 10)
    assert not is_filling_after(1_000, 20)
    assert not is_filling_after(4_000, 10, idle_seconds=waiting_batches.BURST_SECONDS)
    assert not is_filling_after(TAKEN_RECORDS // 10, 10)
    assert not is_filling_after(4_000, 40)


def test_topic_is_filling_at_any_rate_until_it_is_quiet_or_has_a_full_write():
    now = 0.0
    waiting = WaitingBatches(lambda: now)
    waiting.add(batch(0, 1))
    assert waiting.is_filling("t")
    now += waiting_batches.QUIET_SECONDS
    assert not waiting.is_filling("t")
    waiting.add(batch(1, 2))
    assert waiting.is_filling("t")
    waiting.add(batch(2, TAKEN_RECORDS))
    assert not waiting.is_filling("t")
