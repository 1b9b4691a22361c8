"""The coordinator of a group is missing on a new cluster, and while it moves."""

from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError
from fluvial.base.transport.group_members import MISSING_GROUP
from fluvial.settings import KafkaSettings


@pytest.fixture
def admin_that_fails_once(monkeypatch):
    def connect(code, timeout_seconds):
        answers = [KafkaException(KafkaError(code)), MISSING_GROUP]
        monkeypatch.setattr("fluvial.base.transport.admin.request_description", Mock(side_effect=answers))
        return KafkaAdmin(Mock(), "", timeout_seconds, KafkaSettings())

    return connect


@pytest.mark.parametrize("code", [KafkaError.NOT_COORDINATOR, KafkaError._TRANSPORT, KafkaError._TIMED_OUT])
def test_coordinator_is_awaited(admin_that_fails_once, code):
    assert admin_that_fails_once(code, 60).describe_group("g") == MISSING_GROUP


@pytest.mark.parametrize(
    ("code", "seconds"), [(KafkaError.NOT_COORDINATOR, -1), (KafkaError.GROUP_AUTHORIZATION_FAILED, 60)]
)
def test_other_errors_and_timeouts_are_raised(admin_that_fails_once, code, seconds):
    with pytest.raises(KafkaRequestError):
        admin_that_fails_once(code, seconds).describe_group("g")
