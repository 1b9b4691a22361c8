"""Finds the records that Kafka has deleted before sinks had written them, and lets sinks continue after these.

The table of a view or pipeline counts as lost, so it is written again. The same record of the deployment has that rebuild and
the offsets to which sinks may skip, so no interruption can leave one without the other.
"""

from collections import Counter
from collections.abc import Iterator

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.stores.losses import Loss
from fluvial.operations.apply.planning.changes import Change, PlanOptions
from fluvial.settings import Settings
from fluvial.sinks.tables import READINGS_TOPIC
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.plan.graph import Catalog

# The name of the change, in a plan.
SUBJECT = "unwritten records"
_CONSENT = "`fluvial apply --incomplete`, which goes on without them"


class SinkGaps:
    """The gaps that no earlier plan has dealt with. Creating it blocks, and raises `TransportError`.

    Attributes:
        skippable_offsets: the `DeploymentRecord.skippable_offsets` after the change.
    """

    def __init__(self, settings: Settings, catalog: Catalog, deployment: DeploymentRecord) -> None:
        self._deployment = deployment
        self._views = catalog.select_views(settings.worker.pipelines)
        self._names = {one.result_topic: one.name for one in catalog.select_results(settings.worker.pipelines)}
        self._view_topics = {view.result_topic for view in self._views}
        self._alerts_topic = settings.kafka.topic(ALERTS_TOPIC)
        self._readings_topic = settings.kafka.topic(READINGS_TOPIC)
        topics = list(self._names)
        if any(name in self._names.values() for name in catalog.alert_sources.values()):
            topics.append(self._alerts_topic)
        progress = GroupProgress(settings.kafka)
        positions = progress.read_sink_positions(settings.sink.group, topics)
        if settings.sink.raw_readings:
            positions += progress.positions(settings.sink.group, [self._readings_topic])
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
            self.skippable_offsets[topic] = [at.end if topic in self._view_topics else at.begin for at in own]

    def list_losses(self) -> list[Loss]:
        """Return one for each table of a view or pipeline that lacks changes."""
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

    def plan(self, options: PlanOptions) -> list[Change]:
        """Return the change of the sinks, if there is a gap."""
        if not self._counts:
            return []
        needs_consent = self._readings_topic in self._counts and not options.incomplete
        change = Change(
            SUBJECT,
            "skip",
            0,
            tuple(map(self._describe, self._counts)),
            ("let the sinks continue after them",),
            losses=tuple(self._describe_lasting_losses()),
            needs=(_CONSENT,) if needs_consent else (),
        )
        return [change]

    def _describe(self, topic: str) -> str:
        return f"Kafka has deleted {count_of(self._counts[topic], 'record')} of {topic} that sinks had not written"

    def _describe_lasting_losses(self) -> Iterator[str]:
        for topic in self._counts:
            if topic == self._alerts_topic:
                yield "these changes of alerts, in their history"
            elif topic == self._readings_topic:
                yield "these raw readings"
            elif topic not in self._view_topics:
                yield f"these rows of {self._names[topic]}, as far as their events are gone too"
