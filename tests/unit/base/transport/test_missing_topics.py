"""A topic that Kafka does not list: it does not exist, or the user may not see it."""

from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from fluvial.base.transport.admin import MANY_TOPICS, KafkaAdmin
from support.mock_kafka import mock_kafka


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (KafkaError.UNKNOWN_TOPIC_OR_PART, "topic t does not exist"),
        (KafkaError.TOPIC_AUTHORIZATION_FAILED, "Kafka's user lacks the permission Describe for topic t"),
    ],
)
def test_missing_permission_is_named(code: int, message: str) -> None:
    answer: Future[Any] = Future()
    answer.set_exception(KafkaException(KafkaError(code)))
    admin = SimpleNamespace(describe_topics=lambda topics, request_timeout: {"t": answer})
    assert KafkaAdmin(admin, "broker").explain_missing("t").message == message  # type: ignore[arg-type]


@pytest.mark.parametrize(("missing_count", "lists_all"), [(1, False), (MANY_TOPICS, True)])
def test_partitions_are_counted_without_missing_and_hidden_topics(missing_count: int, lists_all: bool) -> None:
    with mock_kafka() as cluster:
        for topic in ("present", "hidden", "unrelated"):
            cluster.create_topic(topic, 2)
        cluster.set_topic_error("hidden", KafkaError.TOPIC_AUTHORIZATION_FAILED)
        cluster.take_away("present", 1)
        client = Mock(wraps=KafkaAdmin.connect(cluster.settings).client)
        admin = KafkaAdmin(client, "broker")
        missing = {f"missing-{number}" for number in range(missing_count)}

        assert admin.find_partition_counts({"present", "hidden", *missing}) == {"present": 2}
        assert any(not call.args for call in client.list_topics.call_args_list) == lists_all
        assert missing.isdisjoint(admin.metadata().topics)
