"""Deployments with different ``kafka.topic_prefix`` share servers, and list only their own topics."""

import uuid

import pytest
from confluent_kafka.admin import NewTopic

from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.registry import Registry
from fluvial.deployment.dead_letters.letters import DeadLetterLog
from fluvial.deployment.monitoring.server_status import read_status
from fluvial.settings import Settings
from support.deployment import READING
from support.settings import configured
from support.waiting import until

pytestmark = pytest.mark.integration


def test_status_and_dead_letters_omit_other_prefixes(cluster_settings: Settings) -> None:
    own, other = (f"{uuid.uuid4().hex[:8]}." for _ in range(2))
    names = [f"{prefix}events.dead-letter" for prefix in (own, other)]
    settings = configured(cluster_settings, kafka={"topic_prefix": own})
    admin = admin_client(settings.kafka)
    for future in admin.create_topics([NewTopic(name, 1, 1) for name in names]).values():
        future.result(30)
    try:
        until(lambda: admin.list_topics(timeout=30).topics.keys() >= set(names), 300, "the topics exist")
        with Registry(settings.registry) as registry:
            for name in names:
                registry.register(f"{name}-value", READING)
            assert DeadLetterLog(settings.kafka, registry).topics() == {f"{own}events": 1}
        status = read_status(settings)
        assert [topic.name for topic in status.kafka.topics] == names[:1]
        assert status.registry.subjects == (f"{names[0]}-value",)
    finally:
        for future in admin.delete_topics(names).values():
            future.result(30)
