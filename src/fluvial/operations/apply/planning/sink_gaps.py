"""Finds the records that Kafka has deleted before sinks had written them, and lets sinks continue after these.

`fluvial apply` treats the Cassandra table of the affected view as lost, and writes it again. One deployment record has both that
rebuild and the offsets to which sinks may skip, so no interruption can leave one without the other.
"""

from collections import Counter

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.stores.losses import Loss
from fluvial.operations.apply.changes import Change
from fluvial.settings import Settings
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import Catalog

# The name of the change, in a plan.
SUBJECT = "unwritten records"


class SinkGaps:
    """The gaps that no earlier plan has dealt with. Creating it blocks, and raises `TransportError`.

    Attributes:
        skippable_offsets: by topic, the offset of each partition up to which sinks may skip after the change.
    """

    def __init__(self, settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> None:
        self._deployment = deployment
        self._views = catalog.select_views(settings.worker.pipelines)
        self._names = {view.result_topic: view.name for view in self._views}
        self._alerts_topic = settings.kafka.topic(ALERTS_TOPIC)
        topics = list(self._names)
        if any(view.declared.alert for view in self._views):
            topics.append(self._alerts_topic)
        positions = GroupProgress(settings.kafka).read_sink_positions(settings.sink.group, topics)
        overtaken = [at for at in positions if at.next_offset < at.begin]
        self._counts = Counter[str]()
        for at in overtaken:
            if not deployment.can_skip_to(at.topic, at.partition, at.begin):
                self._counts[at.topic] += at.begin - at.next_offset
        overtaken_topics = {at.topic for at in overtaken}
        self.skippable_offsets = {
            topic: offsets for topic, offsets in deployment.skippable_offsets.items() if topic in overtaken_topics
        }
        for topic in self._counts:
            # Retention goes on meanwhile. A view gets all its rows again, so it needs none of the present records.
            own = sorted((at for at in positions if at.topic == topic), key=lambda at: at.partition)
            self.skippable_offsets[topic] = [at.end if topic in self._names else at.begin for at in own]

    def list_losses(self) -> list[Loss]:
        """Return a loss for each Cassandra table that lacks changes."""
        return [
            Loss(name, "rows unwritten", self._describe(topic), self._deployment.generation(name), stops_services=False)
            for topic, name in self._names.items()
            if topic in self._counts
        ]

    def list_alert_reasons(self) -> dict[str, str]:
        """Return why alert views are rebuilt. That compares their rows with the alerts that fire in Cassandra."""
        if self._alerts_topic not in self._counts:
            return {}
        return {view.name: self._describe(self._alerts_topic) for view in self._views if view.declared.alert}

    def plan(self) -> list[Change]:
        """Return the change of the sinks, if there is a gap."""
        if not self._counts:
            return []
        change = Change(
            SUBJECT,
            "skip",
            0,
            tuple(map(self._describe, self._counts)),
            ("let the sinks continue after them",),
            losses=("these changes of alerts, in their history",) if self._alerts_topic in self._counts else (),
        )
        return [change]

    def _describe(self, topic: str) -> str:
        return f"Kafka has deleted {count_of(self._counts[topic], 'record')} of {topic} that sinks had not written"
