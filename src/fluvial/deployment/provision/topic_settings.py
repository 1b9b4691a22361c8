"""Finds and raises the settings with which existing topics could lose data: the retention, and the replicas in sync.

These are the only settings that fluvial alters in an existing topic. All functions block, and raise `TransportError` if
Kafka does not answer.
"""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.fencing import require_lease
from fluvial.deployment.provision import Finding
from fluvial.deployment.provision.replication import MIN_INSYNC, choose_min_insync
from fluvial.deployment.provision.topics import (
    TOMBSTONE_RETENTION,
    RequiredRetention,
    TopicSpec,
    choose_retention_hours,
    retention_ms,
)
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class UnsafeTopic:
    """A topic that can lose records. ``config`` has the settings that it needs, and ``risk`` what happens without them."""

    topic: str
    problem: str
    risk: str
    config: Mapping[str, str]

    @property
    def assignments(self) -> str:
        """The needed settings as kafka-configs takes them."""
        return ",".join(f"{name}={value}" for name, value in self.config.items())

    @property
    def hint(self) -> str:
        """How to correct it."""
        return (
            "run `fluvial init` as a user with the permission AlterConfigs, or "
            f"kafka-configs --bootstrap-server … --alter --topic {self.topic} --add-config {self.assignments}"
        )


def find_unsafe_topics(admin: KafkaAdmin, specs: Sequence[TopicSpec]) -> list[UnsafeTopic]:
    """Return the existing topics whose retention is too short, or that need too few replicas in sync."""
    retentions = {spec.name: spec.required_retention for spec in specs if spec.required_retention}
    return [*find_short_retentions(admin, retentions), *_find_low_min_insync(admin, specs)]


def find_short_retentions(admin: KafkaAdmin, requirements: Mapping[str, RequiredRetention]) -> list[UnsafeTopic]:
    """Return the existing topics whose retention is too short. Warn if the user may not read the settings of a topic."""
    existing_topics = admin.find_partition_counts(requirements) if requirements else {}
    configs = admin.find_topic_configs(existing_topics)
    if hidden_topics := sorted(existing_topics.keys() - configs.keys()):
        log.warning(
            "cannot check the retention of %s without the permission DescribeConfigs. If it is too short, %s",
            ", ".join(hidden_topics),
            requirements[hidden_topics[0]].risk,
        )
    unsafe_topics = []
    for topic, actual in sorted(configs.items()):
        required = requirements[topic]
        config = {name: value for name, value in required.config.items() if _keeps_less(name, actual.get(name), value)}
        if config:
            problem = ", ".join(f"{name} is {actual[name]}" for name in config)
            unsafe_topics.append(UnsafeTopic(topic, problem, required.risk, config))
    return unsafe_topics


def raise_settings(admin: KafkaAdmin, unsafe_topics: Iterable[UnsafeTopic]) -> list[Finding]:
    """Give some topics the settings that they need, and return a finding for each altered topic.

    A refusal is only a warning: a deployment that does not start would lose the records just the same.
    """
    findings = []
    for unsafe in unsafe_topics:
        try:
            admin.alter_topic_config(unsafe.topic, unsafe.config)
        except TransportError as error:
            log.warning("%s, so %s (%s); to fix: %s", unsafe.problem, unsafe.risk, error.message, unsafe.hint)
        else:
            log.info("topic %s now has %s", unsafe.topic, unsafe.assignments)
            findings.append(Finding("topic", unsafe.topic, "altered", notes=(f"it now has {unsafe.assignments}",)))
    return findings


def restore_retentions(admin: KafkaAdmin, kafka: KafkaSettings, topics: Collection[str]) -> None:
    """Let Kafka's retention apply again to some topics, if they exist, because no worker will trim them."""
    for topic in sorted(admin.find_partition_counts(topics)):
        hours = choose_retention_hours(kafka, "dead-letter" if topic.endswith(DEAD_LETTER_SUFFIX) else "events")
        require_lease()
        admin.alter_topic_config(topic, {"retention.ms": str(retention_ms(hours))})


def _find_low_min_insync(admin: KafkaAdmin, specs: Sequence[TopicSpec]) -> list[UnsafeTopic]:
    """Compare the topics with the default for their replicas, unless the settings choose a number."""
    existing = admin.metadata().topics
    defaults = {}
    for spec in specs:
        if spec.name in existing and MIN_INSYNC not in spec.config:
            partitions = existing[spec.name].partitions.values()
            default = choose_min_insync(min((len(partition.replicas) for partition in partitions), default=0))
            # While new replicas catch up, a higher value would stop all writes.
            if default > 1 and all(len(partition.isrs) >= default for partition in partitions):
                defaults[spec.name] = default
    risk = "an acknowledged record may be on one disk only"
    return [
        UnsafeTopic(topic, f"{MIN_INSYNC} is {actual[MIN_INSYNC]}", risk, {MIN_INSYNC: str(defaults[topic])})
        for topic, actual in sorted(admin.find_topic_configs(defaults).items())
        if int(actual.get(MIN_INSYNC) or defaults[topic]) < defaults[topic]
    ]


def _keeps_less(setting: str, actual: str | None, required: str) -> bool:
    if actual is None:  # managed services hide the settings that they do not have
        return False
    if setting == TOMBSTONE_RETENTION:
        return int(actual) < int(required)
    return actual != required
