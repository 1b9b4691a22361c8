"""Offsets are asked for again after a leader has changed, and a missing answer is never taken for an offset."""

from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import pytest
from confluent_kafka import OFFSET_INVALID, KafkaError, KafkaException

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.errors import TransportError

PLACE = ("readings", 0)
ROOT = Path(__file__).parents[4]


class StaleAdmin:
    """Gives ``stale_answer``, an offset or an error, until the topic is described."""

    def __init__(self, stale_answer, *, has_leader=True):
        self.answer, self.has_leader = stale_answer, has_leader

    def list_offsets(self, requests, **_):
        future = Future()
        if isinstance(self.answer, KafkaError):
            future.set_exception(KafkaException(self.answer))
        else:
            future.set_result(SimpleNamespace(offset=self.answer))
        return dict.fromkeys(requests, future)

    def describe_topics(self, topics, **_):
        if self.has_leader and topics.topic_names == [PLACE[0]]:
            self.answer = 42
        return {}


class ConnectingAdmin:
    """Has dropped its request for the leaders, and answers once the topic is described."""

    def __init__(self):
        self.answer = Future()

    def list_offsets(self, requests, **_):
        return dict.fromkeys(requests, self.answer)

    def describe_topics(self, topics, **_):
        self.answer.set_result(SimpleNamespace(offset=42))
        return {}


@pytest.mark.timeout(30)
def test_new_client_does_not_wait_for_its_next_request_for_leaders():
    assert KafkaAdmin(ConnectingAdmin(), "broker", 30).end_offsets([PLACE]) == {PLACE: 42}


@pytest.mark.parametrize("stale_answer", [OFFSET_INVALID, KafkaError(KafkaError.FENCED_LEADER_EPOCH)])
def test_new_leader_is_asked(stale_answer):
    assert KafkaAdmin(StaleAdmin(stale_answer), "broker", 30).end_offsets([PLACE]) == {PLACE: 42}


def test_partition_without_a_leader_is_an_error():
    with pytest.raises(TransportError, match=r"the leader of readings\[0\] does not answer"):
        KafkaAdmin(StaleAdmin(OFFSET_INVALID, has_leader=False), "broker", 0.3).end_offsets([PLACE])


def test_call_after_a_timeout_finds_the_new_leader():
    admin = StaleAdmin(KafkaError(KafkaError._TIMED_OUT))
    with pytest.raises(TransportError):
        KafkaAdmin(admin, "broker", 0).end_offsets([PLACE])
    assert KafkaAdmin(admin, "broker", 0).end_offsets([PLACE]) == {PLACE: 42}


def test_refusal_is_not_repeated():
    with pytest.raises(TransportError, match="Topic authorization failed; `fluvial init --rights show`"):
        KafkaAdmin(StaleAdmin(KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED)), "broker", 30).end_offsets([PLACE])


def test_no_other_code_relies_on_the_cached_leaders():
    files = [file for folder in ("src", "producers", "stream_apps", "sinks") for file in (ROOT / folder).rglob("*.py")]
    callers = {file.name for file in files if ".list_offsets(" in file.read_text()}
    assert callers == {"offsets.py"}
