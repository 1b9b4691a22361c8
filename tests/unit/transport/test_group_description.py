"""The first request about a group makes a new cluster create its topic of offsets, and fails."""

from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from fluvial.transport.admin import MISSING_GROUP, KafkaAdmin, KafkaRequestError


def admin_that_fails_once(code: int, timeout_seconds: float) -> KafkaAdmin:
    errors = [KafkaException(KafkaError(code)), KafkaException(KafkaError(KafkaError.GROUP_ID_NOT_FOUND))]
    return KafkaAdmin(Mock(describe_consumer_groups=Mock(side_effect=errors)), "", timeout_seconds)


def test_coordinator_is_awaited() -> None:
    assert admin_that_fails_once(KafkaError.NOT_COORDINATOR, 60).describe_group("g") == MISSING_GROUP


@pytest.mark.parametrize(
    ("code", "seconds"), [(KafkaError.NOT_COORDINATOR, -1), (KafkaError.GROUP_AUTHORIZATION_FAILED, 60)]
)
def test_other_errors_and_timeouts_are_raised(code: int, seconds: float) -> None:
    with pytest.raises(KafkaRequestError):
        admin_that_fails_once(code, seconds).describe_group("g")
