"""Begin rebuilds of pipelines with the archive: process it like a worker, and store the state for the workers."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressMeter, ReportProgress
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deployment import Rebuild
from fluvial.base.transport.erased import read_erased
from fluvial.base.transport.passed_ranges import PassedRanges
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.deployed import Deployed
from fluvial.pipelines.lookups.loading import load_started_lookups
from fluvial.pipelines.plan.steps import JoinInputStep
from fluvial.pipelines.plan.topics import pipelines_in
from fluvial.services.encoders import topic_encoders
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import NEWEST_MS, StateId, checkpoint_topic, seed_name
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.log.sources import ArchiveSource, archived_ranges
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.output import publish_output
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory

# An interrupted run repeats at most this much work.
CHECKPOINT_SECONDS = 30.0


class Seeding:
    """Processes the archive of one event topic for the rebuilds that begin with it."""

    def __init__(
        self, settings: Settings, catalog: Catalog, registry: Registry, deployed: Deployed, topic: str
    ) -> None:
        """Prepare the seeding; this contacts Kafka and the registry."""
        rebuilds = {
            name: rebuild
            for name, rebuild in deployed.deployment.rebuilds.items()
            if rebuild.status == "archive" and rebuild.archive and any(one.topic == topic for one in rebuild.inputs)
        }
        self._settings = settings
        self._deployed = deployed
        self._rebuild = next(iter(rebuilds.values()))
        self._input = next(one for one in self._rebuild.inputs if one.topic == topic)
        self._plan = _plan_of(catalog.plans(settings.worker.pipelines)[topic], rebuilds)
        rekeyed = set(self._plan.rekeyed_topics)
        checkpoints = settings.kafka.topic(checkpoint_topic(settings.worker.group))
        self._partitions = partition_counts(settings.kafka, {topic, checkpoints, *rekeyed, *self._plan.output_topics})
        self._writers = topic_encoders({topic: self._plan}, rekeyed, catalog, registry)
        self._store = open_checkpoints(settings)
        self._factory = StageFactory(
            settings.worker,
            {topic: self._plan},
            {topic: Decoder(catalog.schema_of(topic), registry)},
            self._partitions,
            deployed.deployment,
            erased_for_rebuilds=read_erased(settings.kafka, [topic]),
            lookups=load_started_lookups(settings, registry, pipelines_in(self._plan), deployed.deployment),
            passed=PassedRanges(settings.kafka),
        )

    async def run(self, report: ReportProgress) -> None:
        """Publish the output of the archived records, and store the seeds. An interrupted run continues from its seeds.

        Raises:
            FluvialError: the archive cannot be read, Kafka does not answer, or a function of a pipeline fails.
        """
        ends = await asyncio.to_thread(self._ends)
        stages = await asyncio.to_thread(self._restore, list(ends))
        stretches = {partition: (stage.next_offset, ends[partition]) for partition, stage in stages.items()}
        total = sum(max(end - first, 0) for first, end in stretches.values())
        meter = ProgressMeter(report, "archive", f"records of {self._plan.topic}", total)
        due = self._settings.clients.clock() + CHECKPOINT_SECONDS
        # Gapless: a tick must not overtake records that failed before it.
        async with open_publisher(self._settings.kafka, gapless=True) as publisher:
            async for batch in ArchiveSource(self._rebuild.archive, self._plan.topic).read(stretches):
                stage = stages[batch.partition]
                log_end = self._input.end_offsets[batch.partition]
                await self._publish(publisher, stage, await asyncio.to_thread(stage.process, batch.columns(), log_end))
                meter.add(batch.next_offset - batch.first_offset)
                if self._settings.clients.clock() >= due:
                    await self._checkpoint(publisher, stages)
                    due = self._settings.clients.clock() + CHECKPOINT_SECONDS
            await self._checkpoint(publisher, stages)
        meter.finish()

    def _ends(self) -> dict[int, int]:
        """Return where the workers take over: not ahead of their other pipelines, which would then miss dead letters."""
        topic = self._plan.topic
        log = self._deployed.log(topic)
        checkpoints = self._deployed.checkpoints_of(topic)
        ends = {}
        for partition, (_, end) in archived_ranges(self._rebuild.archive, topic, log).items():
            others = checkpoints[partition].next_offset if partition in checkpoints else 0
            if self._input.first_offsets[partition] < log.first_offsets[partition]:
                ends[partition] = max(log.first_offsets[partition], min(end, others))
        return ends

    def _restore(self, partitions: list[int]) -> dict[int, PartitionStage]:
        stages = {partition: self._factory.new_stage(self._plan.topic, partition) for partition in partitions}
        seeds = self._store.load(map(self._place, partitions))
        for partition, stage in stages.items():
            if (seed := seeds.get(self._place(partition))) is not None:
                stage.restore(seed)
        return stages

    async def _publish(self, publisher: Publisher, stage: PartitionStage, output: StageOutput) -> None:
        # Workers have read these records before, and have published their dead letters.
        output = replace(output, dead=[])
        encoded = await asyncio.to_thread(encode_output, output, self._plan, self._writers, self._partitions)
        for delivery in await publish_output(encoded, publisher):
            await delivery

    async def _checkpoint(self, publisher: Publisher, stages: Mapping[int, PartitionStage]) -> None:
        for partition, stage in stages.items():
            await self._publish(publisher, stage, stage.flush(Flush(FlushReason.END_OF_BACKLOG)))
            snapshot = await asyncio.to_thread(stage.state) | {NEWEST_MS: stage.newest_ms}
            await self._store.write(publisher, self._place(partition), stage.next_offset, snapshot)
        failpoints.hit("apply.after-seed")

    def _place(self, partition: int) -> StateId:
        return StateId(seed_name(self._plan.topic), partition, self._settings.worker.generation)


def _plan_of(plan: TopicPlan, rebuilds: Mapping[str, Rebuild]) -> TopicPlan:
    """Return the part of a topic's plan that is rebuilt. What reads the rows of a rebuilt pipeline is rebuilt, too."""
    steps = tuple(step for step in plan.steps if step.owner in rebuilds and not isinstance(step, JoinInputStep))
    return replace(plan, steps=steps)
