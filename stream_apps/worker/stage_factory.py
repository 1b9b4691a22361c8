"""Create the stages of a worker's partitions."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.erased import ErasedOffsets
from fluvial.base.transport.passed_ranges import NOTHING_PASSED, PassedRanges
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.first_offsets import FirstOffsets, TableLogs
from fluvial.stream_apps.worker.rebuilds import StageRebuilds
from fluvial.stream_apps.worker.stage import PartitionStage


@dataclass(frozen=True, slots=True)
class StageFactory:
    """Creates the stages of one worker, and holds what they have in common.

    Attributes:
        plans: by topic.
        decoders: by topic.
        partitions: the partition counts of the source, shuffle and checkpoint topics.
        deployment: the recorded rebuilds.
        skipped_by_views: the erased records that each view ignores.
        first_offsets: where tables and views without a state or a rebuild start.
        passed: the bad ranges that the limit of dead letters ignores.
    """

    settings: WorkerSettings
    plans: Mapping[str, TopicPlan]
    decoders: Mapping[str, Decoder]
    partitions: Mapping[str, int]
    deployment: DeploymentRecord
    skipped_by_views: Mapping[str, ErasedOffsets] = field(default_factory=dict)
    first_offsets: FirstOffsets = field(default_factory=dict)
    table_logs: TableLogs = field(default_factory=TableLogs)
    passed: PassedRanges = NOTHING_PASSED

    def describe_rebuilds(self, topic: str, partition: int) -> StageRebuilds:
        """Return what the recorded rebuilds mean for a partition."""
        return StageRebuilds(
            self.plans[topic],
            partition,
            self.deployment,
            self.skipped_by_views,
            first_offsets=self.first_offsets,
        )

    def new_stage(self, topic: str, partition: int, previous: PartitionStage | None = None) -> PartitionStage:
        """Return a stage with an empty state; for ``previous``, see `PartitionStage`."""
        plan = self.plans[topic]
        ratio, run = self.settings.dead_letter_ratio, self.settings.dead_letter_run
        return PartitionStage(
            plan,
            partition,
            self.decoders[topic],
            limit=DeadLetterLimit(ratio=ratio, run=run, passed=self.passed),
            max_ahead_ms=int(self.settings.max_ahead_seconds * 1000),
            generation=self.settings.generation,
            rebuilds=self.describe_rebuilds(topic, partition),
            partitions=self.partitions,
            settings=self.settings,
            previous=previous,
        )
