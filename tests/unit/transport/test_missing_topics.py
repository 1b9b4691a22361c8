"""A topic that Kafka does not list: it does not exist, or the user may not see it."""

from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException

from fluvial.transport.admin import KafkaAdmin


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
