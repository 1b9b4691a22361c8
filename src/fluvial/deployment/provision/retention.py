"""Raise the retention of existing topics that would lose data with a shorter one.

These are the only settings that fluvial alters in an existing topic, and only so that Kafka deletes less.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.deployment.provision import Finding
from fluvial.deployment.provision.topics import TOMBSTONE_RETENTION, RequiredRetention
from fluvial.errors import TransportError

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ShortRetention:
    """A topic that deletes too much. ``config`` has the settings that it needs, and ``risk`` what happens without them."""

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


def find_short_retentions(admin: KafkaAdmin, requirements: Mapping[str, RequiredRetention]) -> list[ShortRetention]:
    """Compare the existing topics with their required retention, and warn about those that cannot be read. Blocking.

    Raises:
        TransportError: Kafka does not list its topics.
    """
    existing_topics = admin.find_partition_counts(requirements) if requirements else {}
    short_retentions = []
    for topic in sorted(existing_topics):
        required = requirements[topic]
        try:
            actual = admin.topic_config(topic)
        except TransportError as error:
            log.warning(
                "cannot check the retention of topic %s. If it is too short, %s: %s", topic, required.risk, error
            )
            continue
        config = {name: value for name, value in required.config.items() if _keeps_less(name, actual.get(name), value)}
        if config:
            problem = ", ".join(f"{name} is {actual[name]}" for name in config)
            short_retentions.append(ShortRetention(topic, problem, required.risk, config))
    return short_retentions


def raise_retentions(admin: KafkaAdmin, requirements: Mapping[str, RequiredRetention]) -> list[Finding]:
    """Alter the topics of `find_short_retentions`, and return those that were altered. Blocking.

    A refusal is only a warning: a deployment that does not start would lose the records just the same.
    """
    findings = []
    for short in find_short_retentions(admin, requirements):
        try:
            admin.alter_topic_config(short.topic, short.config)
        except TransportError as error:
            log.warning("%s, so %s (%s); to fix: %s", short.problem, short.risk, error.message, short.hint)
        else:
            log.info("topic %s now has %s", short.topic, short.assignments)
            findings.append(Finding("topic", short.topic, "altered", notes=(f"it now has {short.assignments}",)))
    return findings


def _keeps_less(setting: str, actual: str | None, required: str) -> bool:
    if actual is None:  # managed services hide the settings that they do not have
        return False
    if setting == TOMBSTONE_RETENTION:
        return int(actual) < int(required)
    return actual != required
