"""Copies the state of tables and views into the seeds of another number of tasks, mostly while the workers run.

A `Move` creates the topics of the new division, and copies the workers' checkpoints in several passes. Then it stops the workers
with seals, copies the last changes, and stores the result as seeds. The step `MoveState` runs it, and commits the division.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.division import Division
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, TableRebuild
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.deployed import read_deployed
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.divisions import find_free_number
from fluvial.deployment.provision.service_acls import read_acls, require_worker_permissions
from fluvial.operations.apply.moving.mover import StateMover
from fluvial.operations.apply.moving.settling import Stages
from fluvial.operations.apply.resize.growth import count_old_partitions, find_growth_time
from fluvial.operations.apply.resize.last_output import LAST_OUTPUT, encode_last_output
from fluvial.operations.apply.resize.replaced_tasks import AGAIN_HINT, ReplacedTasks, Settled
from fluvial.operations.apply.resize.switching import (
    SPLIT_TOPICS,
    TOPICS,
    States,
    locate_seed,
    write_states,
)
from fluvial.services.encoders import topic_encoders
from fluvial.services.worker import build_factory
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints_for_writing
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.routing.positions import set_router_start
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.worker.stage_factory import StageFactory

# Each pass copies what has changed during the one before. The views wait for the last, which should be short.
SHORT_PASS_SECONDS = 5.0
# A pass that takes more than this share of the time of the one before consists of fixed costs, so further ones would be no
# shorter.
MAX_SHRINKING_SHARE = 0.75
MAX_PASSES = 4


def is_worth_another_pass(pass_seconds: Sequence[float]) -> bool:
    """Return whether to copy again before the views wait, after passes of these durations."""
    if len(pass_seconds) >= MAX_PASSES or any(seconds < SHORT_PASS_SECONDS for seconds in pass_seconds):
        return False
    return all(later <= MAX_SHRINKING_SHARE * earlier for earlier, later in pairwise(pass_seconds))


class Move:
    """One attempt to copy the state into the seeds of a new division. Call its methods in their order.

    Attributes:
        seal: the number of its seals and seeds.
        grown_topics: the topics that have more partitions than the state.
        replaced: the present tasks, which it loads and seals.
    """

    def __init__(self, settings: Settings, catalog: Catalog, deployment: DeploymentRecord, registry: Registry) -> None:
        self._settings = settings
        self._catalog = catalog
        self._admin = KafkaAdmin.connect(settings.kafka)
        self._store = open_checkpoints_for_writing(settings)
        self._store.segments.concurrent_batches = 1  # workers on the same machine need the other cores
        self._retained_stages: list[Stages] = []
        self.seal = max(settings.clients.now_ms(), deployment.seal + 1)
        plans = catalog.plans(settings.worker.pipelines)
        deployed = read_deployed(settings, plans)
        self._counts = {topic: count_old_partitions(deployed, topic) for topic in plans}
        self.grown_topics = {
            topic for topic, _ in self._admin.find_partition_counts(plans).items() - self._counts.items()
        }
        factory = build_factory(settings, catalog, registry, plans, self._counts, deployment)
        self.replaced = ReplacedTasks(settings, factory, topic_encoders(plans, catalog, registry), registry)

    def create_topics(self, deployment: DeploymentRecord, registry: Registry, tasks: int) -> None:
        """Create the topics of the next free division."""
        settings = self._settings
        catalog = self._catalog
        self._division = Division(find_free_number(self._admin, catalog, deployment.division.number), tasks)
        divided = catalog.with_division(self._division)
        require_worker_permissions(settings, divided, read_acls(self._admin))
        provision(settings.kafka, settings.registry, settings.cassandra, settings.worker.group, divided)
        self._mover = StateMover(_build_new_factory(settings, divided, deployment, registry), catalog.tables)
        self._topic_ids = self._admin.topic_ids(self._mover.factory.plans)
        if set(self._admin.partition_counts(self._topic_ids).values()) != {tasks}:
            raise ChangeError("another worker group has begun a resize at the same time", hint=AGAIN_HINT)

    async def copy_state(self, record_seal: Callable[[], None], report: ReportProgress) -> Division:
        """Make all passes, and return the division that can then be committed. The views wait from ``record_seal`` on."""
        clock = self._settings.clients.clock
        async with open_publisher(self._settings.kafka) as publisher, self.replaced.reader:
            await self.claim_topics(publisher)
            pass_seconds: list[float] = []
            while is_worth_another_pass(pass_seconds):
                report(ProgressUpdate("resize", f"copying the state, pass {len(pass_seconds) + 1}"))
                started = clock()
                await self.copy_running_state(publisher)
                pass_seconds.append(clock() - started)
            report(ProgressUpdate("resize", "the views wait while their last changes are copied"))
            record_seal()
            return await self.copy_sealed_state(publisher)

    def close(self) -> None:
        """Drop the stages, and with them their cached files."""
        self._retained_stages = []

    async def claim_topics(self, publisher: Publisher) -> None:
        """Store empty seeds. They tell the next run to delete the topics, if this one ends in its first pass."""
        factory = self._mover.factory
        stages = {(topic, 0): factory.new_stage(topic, 0) for topic in factory.plans}
        await write_states(self._store, publisher, self._list_seeds(stages))

    async def copy_running_state(self, publisher: Publisher) -> None:
        """Make one pass over the newest checkpoints."""
        drafts = self._mover.prepare(self.replaced.load())
        for place, state in self._list_seeds(drafts).items():  # one by one, because each may upload much
            await write_states(self._store, publisher, {place: state})
        await self.replaced.require_no_erasure()

    async def copy_sealed_state(self, publisher: Publisher) -> Division:
        """Stop the views, and make the last pass. Return the division that can then be committed."""
        settings = self._settings
        await self.replaced.seal(publisher, self.seal)
        failpoints.hit("resize.after-seals")
        grown_at_ms = None
        if self.grown_topics:
            grown_at_ms = find_growth_time(settings, self._catalog, read_deployed(settings, self._counts))
        else:
            await self.replaced.wait_until_stopped()
            if self._admin.find_partition_counts(self._counts) != self._counts:
                raise ChangeError("partitions were added during the resize", hint=AGAIN_HINT)
        settled = await self.replaced.settle(publisher, grown_at_ms)
        await self.replaced.require_no_erasure()
        # After added partitions, the stages may end before the seals.
        ends = self._admin.end_offsets(list(settled.stages))
        last_offset = max(*ends.values(), *(stage.live_offset for stage in settled.stages.values()))
        await self._write_seeds(publisher, settled)
        return replace(self._division, version_base=self._catalog.division.version_base + last_offset)

    async def _write_seeds(self, publisher: Publisher, settled: Settled) -> None:
        stages = self._mover.move(settled.stages, settled.origin_offsets)
        # Dropping stages deletes their cached files, which must wait until the views continue.
        self._retained_stages = [settled.stages, stages]
        tables = [operator.table for stage in stages.values() for operator in stage.operators_of(TableOperator)]
        origin_ids = self._admin.topic_ids({table.declared.topic for table in tables})
        for table in tables:
            table.history = replace(
                table.history, origin_id=table.history.origin_id or origin_ids[table.declared.topic]
            )
        last_output = encode_last_output(settled.last_output) | {TOPICS: sorted(self._topic_ids)}
        last_output[SPLIT_TOPICS] = [self._catalog.tables[name].topic for name in self._mover.list_split_tables()]
        seeds = {**self._list_seeds(stages), locate_seed(self._settings, LAST_OUTPUT, 0, self.seal): last_output}
        await write_states(self._store, publisher, seeds)
        for table in (table for table in tables if table.partition == 0):
            history = table.history
            set_router_start(self._settings, table.declared, history.origin_offsets, history.router_generation)

    def _list_seeds(self, stages: Stages) -> States:
        seeds = {}
        for (topic, task), stage in stages.items():
            shape = {"topic_id": self._topic_ids[topic], "partitions": self._division.tasks}
            seeds[locate_seed(self._settings, topic, task, self.seal)] = stage.state() | shape
        return seeds


def _build_new_factory(
    settings: Settings, divided: Catalog, deployment: DeploymentRecord, registry: Registry
) -> StageFactory:
    """Return the factory for the stages of the new tasks.

    Views keep their generations, because their rows stay. Tables get new ones, because their offsets begin again.
    """
    plans = divided.plans(settings.worker.pipelines)
    tables = (step.name for plan in plans.values() for step in plan.tables)
    raised = {name: TableRebuild("", deployment.raised_by(name) + 1, "done") for name in tables}
    return StageFactory(
        settings.worker,
        plans,
        {topic: Decoder(divided.schema_of(topic), registry) for topic in plans},
        dict.fromkeys(plans, divided.division.tasks),
        replace(deployment.with_rebuilds(raised), division=divided.division),
    )
