"""A new cluster has no coordinator of groups until it has created its topic of offsets, which can take seconds."""

import pytest
from confluent_kafka import KafkaError

from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError
from fluvial.base.transport.group_members import MISSING_GROUP
from support.kafka_proxy import FIND_COORDINATOR, KafkaProxy

pytestmark = pytest.mark.integration


def describe_despite(kafka, error_codes):
    """Describe a group, while each search for its coordinator gets one of some errors. These are removed from the list."""

    def refuse(api_key, response):
        if api_key != FIND_COORDINATOR or not error_codes:
            return response
        # The error code follows the throttle time.
        return response[:12] + error_codes.pop().to_bytes(2) + response[14:]

    with KafkaProxy(kafka) as proxy:
        admin = KafkaAdmin.connect(proxy.settings, timeout_seconds=60)
        admin.metadata()
        proxy.rewrite = refuse
        return admin.describe_group("without-members")


def test_group_is_described_when_it_has_a_coordinator(kafka):
    error_codes = [KafkaError.COORDINATOR_NOT_AVAILABLE] * 8
    assert describe_despite(kafka, error_codes) == MISSING_GROUP
    assert error_codes == []


def test_missing_permission_is_not_taken_for_a_missing_coordinator(kafka):
    with pytest.raises(KafkaRequestError) as raised:
        describe_despite(kafka, [KafkaError.GROUP_AUTHORIZATION_FAILED] * 1000)
    assert raised.value.is_denied
