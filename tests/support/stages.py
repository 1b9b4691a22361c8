"""Stages of one partition with their log, for tests of restarts and of views that are added later.

This processes three events, and the others after a restart from the checkpoint::

    stages = Stages(declaration)
    log = stages.log_of(topic, events)
    stage = stages.new(topic)
    stage.process(fetch(stage, log, end=3))
    stage = stages.restart(stage)
    output = stage.process(fetch(stage, log, first=3))
"""

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.testing.memory import ANY_TIME_MS, Deployment, encoded


class Stages:
    """Creates the stages and records of a declaration whose topics have one partition."""

    def __init__(self, declaration: Declaration) -> None:
        self.deployment = Deployment(Catalog([declaration]))

    def new(self, topic: str, generation: int = 0) -> PartitionStage:
        """Return an empty stage."""
        plan, limit = self.deployment.plans[topic], DeadLetterLimit(ratio=0.5, run=5)
        return PartitionStage(
            plan,
            0,
            self.deployment.decoder(topic),
            limit=limit,
            max_ahead_ms=300_000,
            generation=generation,
            partitions=dict.fromkeys(self.deployment.plans, 1),
        )

    def restart(self, stage: PartitionStage) -> PartitionStage:
        """Return a stage that continues from the checkpoint of another one, which may have another declaration."""
        snapshot = stage.state()
        for component in snapshot["components"].values():
            component["arrays"] = arrays_of(component["arrays"])
        restarted = self.new(stage.plan.topic, snapshot["generation"])
        restarted.restore(snapshot)
        return restarted

    def log_of(self, topic: str, events: list[dict], timestamp: int = ANY_TIME_MS) -> list[PlainRecord]:
        """Return the records of events, with the topic's record key."""
        key = self.deployment.catalog.event_topics[topic].key
        return [
            PlainRecord(0, timestamp, e[key].encode(), value) for e, value in encoded(self.deployment, topic, events)
        ]


def tick(instant: int, key: bytes | None = None) -> PlainRecord:
    """Return a tick as earlier releases have written it, for the partition or for a record key."""
    return PlainRecord(0, ANY_TIME_MS, key, None, ((TICK_HEADER, b"%d" % instant),))


def fetch(stage: PartitionStage, log: list[PlainRecord], first: int = 0, end: int | None = None) -> RecordColumns:
    """Return a part of a stage's log, in which each record's offset is its place."""
    records = [record._replace(offset=offset) for offset, record in enumerate(log)][first:end]
    return columns_of(stage.plan.topic, 0, records, first + len(records))
