"""Carries out a resize: copy the state while workers run, seal their logs, copy the rest, commit, and switch.

interrupted            the next `fluvial apply`
before the seals       deletes the copy
before the commit      lifts the seals
after the commit       switches
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.division import Division
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild, read_deployment, store_deployment
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.deployed import read_deployed
from fluvial.deployment.changes.progress import AwaitedStep, RebuildProgress
from fluvial.deployment.changes.views.plan_versions import settle_versions
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.divisions import find_free_number
from fluvial.deployment.provision.service_acls import read_acls, require_worker_permissions
from fluvial.deployment.snapshots.schema_ids import record_schemas
from fluvial.errors import FluvialError, LeaseLostError
from fluvial.operations.apply.moving.mover import StateMover
from fluvial.operations.apply.moving.settling import Stages
from fluvial.operations.apply.resize.decision import commit_division, read_committed_division
from fluvial.operations.apply.resize.former_tasks import AGAIN_HINT, FormerTasks, Settled
from fluvial.operations.apply.resize.growth import count_former_partitions, find_growth_time
from fluvial.operations.apply.resize.last_output import LAST_OUTPUT, encode_last_output
from fluvial.operations.apply.resize.switching import (
    TOPICS,
    LostSeedError,
    States,
    install_seeds,
    locate_seed,
    write_states,
)
from fluvial.operations.running.waiting import Services
from fluvial.services.encoders import topic_encoders
from fluvial.services.worker import build_factory
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints_for_writing
from fluvial.stream_apps.plan.drafts import Workload
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import plan_workload
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.routing.positions import set_router_start
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.worker.stage_factory import StageFactory

log = logging.getLogger(__name__)

# Each pass copies what has changed during the one before. The views wait for the last, which should be short.
SHORT_PASS_SECONDS = 5.0
# A pass that takes more of the time of the one before consists of fixed costs, so further ones would be no shorter.
MAX_SHRINKING_SHARE = 0.75
MAX_PASSES = 4


def is_worth_another_pass(pass_seconds: Sequence[float]) -> bool:
    """Return whether to copy again before the views wait, after passes of these durations."""
    if len(pass_seconds) >= MAX_PASSES or any(seconds < SHORT_PASS_SECONDS for seconds in pass_seconds):
        return False
    return all(later <= MAX_SHRINKING_SHARE * earlier for earlier, later in pairwise(pass_seconds))


class Resize:
    """The resize in one run of `fluvial apply`. Blocking; methods raise `FluvialError`.

    Attributes:
        deployment: the record as this run has last stored or read it.
    """

    def __init__(self, settings: Settings, services: Services, report: ReportProgress) -> None:
        self._settings = settings
        self._services = services
        self._report = report
        self.deployment = read_deployment(settings)

    def recover(self, seal: int) -> None:
        """End the wait of the views after an interruption. ``seal`` is the last one that was written."""

        async def switch(division: Division) -> None:
            async with open_publisher(self._settings.kafka) as publisher:
                await self._switch(publisher, division)

        if (division := read_committed_division(self._settings, seal)) is None:
            self._lift_seals(seal)
        else:
            asyncio.run(switch(division))
        self._wait_for_services()

    def run(self, catalog: Catalog, tasks: int) -> None:
        """Divide the tables and views among some tasks. They must be deployed as declared."""
        settings = self._settings
        catalog = settle_versions(settings, catalog, self.deployment)
        with open_registry(settings.registry) as registry:
            move = _Move(settings, catalog, self.deployment, registry)
            if not move.grown_topics:  # or no worker can run
                progress = self._follow_all_steps(catalog)
                # Each round takes a checkpoint. They are only needed so that no file with an erased id is copied.
                if not asyncio.run(move.former.has_recent_erasure()):
                    progress.merge_rounds()
                self._services.wait_for_workers(progress, "resize")
            move.create_topics(self.deployment, registry, tasks)
            with lease_files(settings):
                asyncio.run(self._move_and_switch(move))
        self._wait_for_services()
        # The views may have waited for long. But no worker runs until the next plan has rebuilt the pipelines of these topics.
        if move.grown_topics and move.grown_topics.isdisjoint(
            plan_workload(Workload(catalog.engine, catalog.select(settings.worker.pipelines)))
        ):
            self._services.wait_for_workers(self._follow_all_steps(catalog), "resize")
            views = catalog.select_views(settings.worker.pipelines)
            self._services.wait_for_sinks([view.result_topic for view in views])

    def _follow_all_steps(self, catalog: Catalog) -> RebuildProgress:
        names = self._settings.worker.pipelines
        catalog = catalog.with_division(self.deployment.division)
        steps: list[AwaitedStep] = [*map(TableStep, catalog.select_tables(names)), *catalog.select_views(names)]
        return RebuildProgress(self._settings, self.deployment, steps)

    async def _move_and_switch(self, move: "_Move") -> None:
        async with open_publisher(self._settings.kafka) as publisher, move.former.reader:
            await move.claim_topics(publisher)
            pass_seconds: list[float] = []
            while is_worth_another_pass(pass_seconds):
                self._report(ProgressUpdate("resize", f"copying the state, pass {len(pass_seconds) + 1}"))
                started = self._settings.clients.clock()
                await move.copy_running_state(publisher)
                pass_seconds.append(self._settings.clients.clock() - started)
            self._report(ProgressUpdate("resize", "the views wait while their last changes are copied"))
            self._record(replace(self.deployment, seal=move.seal))
            try:
                division = await move.copy_sealed_state(publisher)
            except (Exception, asyncio.CancelledError, KeyboardInterrupt):
                self._undo(move.seal)
                raise
            commit_division(self._settings, move.seal, division)
            failpoints.hit("resize.after-commit")
            await self._switch(publisher, division)

    async def _switch(self, publisher: Publisher, division: Division) -> None:
        try:
            self._announce(await install_seeds(self._settings, self.deployment, division, publisher))
        except LostSeedError:  # the former checkpoints are lost too, so the next plan is that for such a loss
            self._lift_seals(self.deployment.seal)
            raise

    def _undo(self, seal: int) -> None:
        try:
            with suppress(LeaseLostError):  # the successor decides
                self._lift_seals(seal)
        except FluvialError as error:
            log.warning("the views may wait until `fluvial apply` is run again: %s", error.message)

    def _lift_seals(self, seal: int) -> None:
        self._announce(replace(self.deployment, seal=seal, lifted_seal=seal))

    def _announce(self, deployment: DeploymentRecord) -> None:
        self._record(replace(deployment, revision=deployment.revision + 1, reloads=deployment.reloads + 1))

    def _record(self, deployment: DeploymentRecord) -> None:
        self.deployment = replace(deployment, recorded_generation=self._settings.worker.generation)
        store_deployment(self._settings, self.deployment)

    def _wait_for_services(self) -> None:
        self._services.wait_until_reloaded(self._services.members(), self.deployment.revision)
        self._report(ProgressUpdate.finished("resize", "the workers continue"))


class _Move:
    """One attempt to copy the state into the seeds of a new division. Call its methods in their order.

    Attributes:
        seal: the number of its seals and seeds.
        grown_topics: those that have more partitions than the state.
    """

    def __init__(self, settings: Settings, catalog: Catalog, deployment: DeploymentRecord, registry: Registry) -> None:
        self._settings = settings
        self._catalog = catalog
        self._admin = KafkaAdmin.connect(settings.kafka)
        self._store = open_checkpoints_for_writing(settings)
        self._store.segments.concurrent_batches = 1  # workers on the same machine need the other cores
        self._retained_stages: list[Stages] = []
        self.seal = max(settings.clients.now_ms(), deployment.seal + 1)
        plans = catalog.plans_with((), settings.worker.pipelines)
        deployed = read_deployed(settings, plans)
        self._counts = {topic: count_former_partitions(deployed, topic) for topic in plans}
        self.grown_topics = {
            topic for topic, _ in self._admin.find_partition_counts(plans).items() - self._counts.items()
        }
        factory = build_factory(settings, catalog, registry, plans, self._counts, deployment)
        self.former = FormerTasks(settings, factory, topic_encoders(plans, set(), catalog, registry), registry)

    def create_topics(self, deployment: DeploymentRecord, registry: Registry, tasks: int) -> None:
        """Create the topics of the next free division."""
        settings = self._settings
        catalog = self._catalog
        self._division = Division(find_free_number(self._admin, catalog, deployment.division.number), tasks)
        divided = catalog.with_division(self._division)
        require_worker_permissions(settings, divided, read_acls(self._admin))
        provision(settings.kafka, settings.registry, settings.cassandra, settings.worker.group, divided)
        record_schemas(settings, divided)
        self._mover = StateMover(_build_new_factory(settings, divided, deployment, registry))
        self._topic_ids = self._admin.topic_ids(self._mover.factory.plans)
        if set(self._admin.partition_counts(self._topic_ids).values()) != {tasks}:
            raise ChangeError("another worker group has begun a resize at the same time", hint=AGAIN_HINT)

    async def claim_topics(self, publisher: Publisher) -> None:
        """Store empty seeds. They tell the next run to delete the topics, if this one ends in its first pass."""
        factory = self._mover.factory
        stages = {(topic, 0): factory.new_stage(topic, 0) for topic in factory.plans}
        await write_states(self._store, publisher, self._list_seeds(stages))

    async def copy_running_state(self, publisher: Publisher) -> None:
        """Make one pass over the newest checkpoints."""
        drafts = self._mover.prepare(self.former.load())
        for place, state in self._list_seeds(drafts).items():  # one by one, because each may upload much
            await write_states(self._store, publisher, {place: state})
        await self.former.require_no_erasure()

    async def copy_sealed_state(self, publisher: Publisher) -> Division:
        """Stop the views, and make the last pass. Return the division that can then be committed."""
        settings = self._settings
        await self.former.seal(publisher, self.seal)
        failpoints.hit("resize.after-seals")
        grown_at_ms = None
        if self.grown_topics:
            grown_at_ms = find_growth_time(settings, self._catalog, read_deployed(settings, self._counts))
        else:
            await self.former.wait_until_stopped()
            if self._admin.find_partition_counts(self._counts) != self._counts:
                raise ChangeError("partitions were added during the resize", hint=AGAIN_HINT)
        settled = await self.former.settle(publisher, grown_at_ms)
        await self.former.require_no_erasure()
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
    """Views keep their generations, because their rows stay. Tables get new ones, because their offsets begin again."""
    plans = divided.plans_with((), settings.worker.pipelines)
    tables = (step.name for plan in plans.values() for step in plan.tables)
    raised = {name: Rebuild("", deployment.raised_by(name) + 1, "done") for name in tables}
    return StageFactory(
        settings.worker,
        plans,
        {topic: Decoder(divided.schema_of(topic), registry) for topic in plans},
        dict.fromkeys(plans, divided.division.tasks),
        replace(deployment, rebuilds={**deployment.rebuilds, **raised}, division=divided.division),
    )
