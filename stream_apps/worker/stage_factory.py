"""Creates the stages of a worker, and those in which commands load a stored state.

A factory belongs to one revision of the deployment. When `fluvial apply` changes tables or views, the worker gets a new factory.
"""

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
        plans: the tables and views to run, by topic.
        decoders: the decoder of each topic's records.
        partitions: the partition counts of the source, shuffle and checkpoint topics.
        deployment: the recorded rebuilds.
        skipped_by_views: the erased records that each view ignores.
        first_offsets: where tables and views without a state or a rebuild start.
        table_logs: the functions that examine the topic of a table without a state.
        passed: the ranges of invalid records that an operator has accepted, so that they do not pause their partition.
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
        """Return a stage with an empty state. In a reload, ``previous`` is the stage whose state it is about to get."""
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
