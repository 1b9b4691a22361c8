"""Deletes topics by their ids, which librdkafka cannot do. A late request then spares a newer topic of the same name."""

import base64
from collections.abc import Collection
from typing import Any

from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import CompactArray, Int16, Int32
from confluent_kafka import KafkaError, KafkaException

from fluvial.base.transport.broker_requests import TEXT, Uuid, ask_broker, define_struct
from fluvial.settings import KafkaSettings

_DELETE_TOPICS = 20
_FIRST_VERSION_WITH_IDS = 6
_TOPIC_FIELDS = (("name", TEXT), ("topic_id", Uuid))
_RESULT = define_struct(*_TOPIC_FIELDS, ("error_code", Int16), ("error_message", TEXT))


class _DeletionResponse(Response):  # type: ignore[misc]
    API_KEY = _DELETE_TOPICS
    API_VERSION = _FIRST_VERSION_WITH_IDS
    SCHEMA = define_struct(("throttle_time_ms", Int32), ("responses", CompactArray(_RESULT)))


class _DeletionMessage(RequestStruct):  # type: ignore[misc]
    API_KEY = _DELETE_TOPICS
    API_VERSION = _FIRST_VERSION_WITH_IDS
    RESPONSE_TYPE = _DeletionResponse
    SCHEMA = define_struct(("topics", CompactArray(define_struct(*_TOPIC_FIELDS))), ("timeout_ms", Int32))


class _DeletionRequest(Request[_DeletionMessage]):  # type: ignore[misc]
    API_KEY = _DELETE_TOPICS

    def __init__(self, topic_ids: Collection[str], timeout_seconds: float) -> None:
        self._topics = [(None, base64.urlsafe_b64decode(topic_id + "==")) for topic_id in topic_ids]
        self._timeout_ms = int(1000 * timeout_seconds)

    def build(self, request_struct_class: Any) -> Any:
        return request_struct_class(self._topics, self._timeout_ms)


def request_deletion(
    kafka: KafkaSettings, controller: tuple[str, int], topic_ids: Collection[str], timeout_seconds: float
) -> bool:
    """Delete the topics with some ids, as far as they exist. Return False if the broker only takes names. Blocking.

    Raises:
        KafkaException: the broker refuses, or does not answer in time.
    """
    try:
        response = ask_broker(kafka, controller, _DeletionRequest(topic_ids, timeout_seconds), timeout_seconds)
    except NotImplementedError:  # how aiokafka says that the broker lacks this version
        return False
    for result in response.to_object()["responses"]:
        if result["error_code"] not in (0, KafkaError.UNKNOWN_TOPIC_ID):
            raise KafkaException(KafkaError(result["error_code"], result["error_message"] or ""))
    return True
