"""Ranges of records and control topics, on a mock cluster."""

from contextlib import closing

import pytest
from confluent_kafka import KafkaError

from fluvial.base.transport.control import ControlTopic
from fluvial.base.transport.messages import write_records
from fluvial.base.transport.ranges import SMALL_FETCHES, ReadOptions, RecordReader, read_range
from fluvial.errors import TransportError
from support.mock_kafka import mock_kafka

pytestmark = pytest.mark.slow

TOPIC = "letters"
FETCH = 1


@pytest.fixture(scope="module")
def kafka():
    with mock_kafka() as cluster:
        cluster.create_topic(TOPIC, 2)
        cluster.coordinate(ReadOptions().group)
        write_records(cluster.settings, TOPIC, dict.fromkeys("abcde", b"value"), 0)
        write_records(cluster.settings, TOPIC, dict.fromkeys("xyz", b"value"), 1)
        yield cluster


def test_one_reader_reads_any_ranges_in_turn(kafka):
    with closing(RecordReader(kafka.settings, ReadOptions(fetches=SMALL_FETCHES))) as reader:

        def read_keys(ranges):
            return b"".join(record.key for _, record in sorted(reader.read_range(TOPIC, ranges)))

        assert read_keys({0: (1, 3), 1: (1, None)}) == b"bcyz"
        assert read_keys({0: (3, 100), 1: (2, 2)}) == b"de"
        assert read_keys({0: (5, None)}) == b""
        first_records = reader.read_first({(TOPIC, 0): 2, (TOPIC, 1): 3})
        assert [(place, record.key) for place, record in first_records] == [((TOPIC, 0), b"c")]


def test_partition_without_a_leader_is_not_taken_for_empty(kafka):
    kafka.create_topic("away")
    kafka.take_away("away")
    with pytest.raises(TransportError, match="cannot read away: no answer"):
        list(read_range(kafka.settings, "away", {0: (0, None)}, ReadOptions(silence_seconds=0.2)))


def test_control_topic_has_all_values_and_the_newest_of_each_key(kafka):
    numbers = ControlTopic(kafka.settings, "numbers", lambda number: b"%d" % number, int)
    assert list(numbers.read_all()) == []
    kafka.create_topic("numbers")
    numbers.write({"a": 1, "b": 2})
    write_records(kafka.settings, "numbers", {"a": b"0", "b": None})
    assert list(numbers.read_all()) == [("a", 1), ("b", 2), ("a", 0)]
    assert [numbers.read_newest(key) for key in "ab"] == [0, None]


def test_denied_fetch_names_the_permissions(kafka):
    kafka.answer_with_errors(FETCH, KafkaError.TOPIC_AUTHORIZATION_FAILED)
    with pytest.raises(TransportError, match=r"cannot read letters: .*--rights show"):
        list(read_range(kafka.settings, TOPIC, {0: (0, None)}))
