"""A repeated read of the checkpoint topic fetches only what is new, and still returns what Kafka has."""

from unittest.mock import Mock

import pytest

from fluvial.base.transport.client_pool import ClientPool
from fluvial.stream_apps.checkpoints import recent_reads
from fluvial.stream_apps.checkpoints.index import StoredRecord


def compact(records):
    newest = {record.key: record for record in records}
    return {record for record in newest.values() if record.value is not None}


class Topic:
    def __init__(self):
        self.logs = {0: [], 1: []}
        self.fetched_count = 0

    def write(self, keys, value):
        for partition, log in self.logs.items():
            for key in keys:
                log.append(StoredRecord(partition, len(log), key.encode(), value))

    def fetch(self, spans):
        for partition, (first, _) in spans.items():
            log = self.logs[partition]
            for record in log[first:] if first <= len(log) else log:
                self.fetched_count += 1
                yield record

    def check(self, partitions=(0, 1)):
        """Return how many records a read has fetched."""
        self.fetched_count = 0
        records = list(recent_reads.read_partitions(self.fetch, "checkpoints", partitions))
        for partition, log in self.logs.items():
            own = [record for record in records if record.partition == partition]
            assert own == sorted(set(own))
            expected = log if partition in partitions else []
            assert compact(own) == compact(expected)
            assert own[-1:] == expected[-1:]
        return self.fetched_count


@pytest.fixture
def topic(monkeypatch):
    monkeypatch.setattr(recent_reads, "TOPIC_POOL", ClientPool(reuse_seconds=600))
    monkeypatch.setattr(recent_reads, "time", Mock(time=lambda: 0.0))
    topic = Topic()
    topic.write("abcab", b"first")
    with recent_reads.TOPIC_POOL.enabled():
        yield topic


def test_only_the_last_known_record_is_fetched_again(topic):
    assert topic.check([1]) == 5
    assert topic.check() == 5 + 1
    topic.write("cd", None)
    assert topic.check([0]) == 1 + 2
    assert topic.check() == 1 + 1 + 2


@pytest.mark.parametrize("keys", ["", "x", "xxxx", "xxxxb", "xxxxxx"])
def test_recreated_topic_is_read_anew(topic, keys):
    topic.check()
    topic.logs = {0: [], 1: []}
    topic.write(keys, b"second")
    topic.check()
    topic.check()


@pytest.mark.parametrize("is_known", [False, True])
def test_large_topic_is_not_kept(topic, monkeypatch, is_known):
    if is_known:
        topic.check()
    monkeypatch.setattr(recent_reads, "MAX_BYTES", 5_000)
    topic.write("defgh", bytes(2_000))
    topic.check()
    assert topic.check() == 20


def test_deleted_keys_do_not_make_a_topic_large(topic, monkeypatch):
    monkeypatch.setattr(recent_reads, "MAX_BYTES", 5_000)
    for number in range(100):
        topic.write([f"chunk {number}"], b"state")
        topic.write([f"chunk {number}"], None)
    topic.check()
    assert topic.check() == 2


def test_suspended_process_reads_anew(topic):
    topic.check()
    recent_reads.time.time = lambda: 60.0
    assert topic.check() >= 10


def test_frequent_reads_continue_each_other_for_longer_than_a_tombstone_stays(topic):
    topic.check()
    for seconds in range(20, 100, 20):
        recent_reads.time.time = Mock(return_value=seconds)
        assert topic.check() == 2


@pytest.mark.parametrize(("is_known", "fetched_count"), [(False, 10), (True, 2 + 10)])
def test_slow_read_is_only_repeated_if_it_has_continued_another(topic, is_known, fetched_count):
    if is_known:
        topic.check()
    recent_reads.time.time = lambda: 60.0 * topic.fetched_count
    assert topic.check() == fetched_count
