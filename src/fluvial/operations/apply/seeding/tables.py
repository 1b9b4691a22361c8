"""Makes and stores the seeds of a plan: the first checkpoints of rebuilt tables, and of new and rebuilt views.

For each table, `TableSeeding` takes the stored rows, reads the log as the table's recipe says, and moves the rows if they get
other partitions. Then it lets the views begin with these rows, their frozen states, and the states of running views that they
read. Seeds for the shuffle topic, and for views that continue a stored state, follow. All seeds are stored under a number, which
the returned deployment record names.

The "fate" of a table's log (``recipe.log``) is "same", "truncated", "recreated", or "copied" again from an external topic.

This precedes all other steps of `fluvial apply`. So an interruption has either changed nothing, or the recorded seeds have all
rows that the later steps discard.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.transport.admin import KafkaAdmin, TopicShape
from fluvial.base.transport.dead_letters import DeadLetter
from fluvial.base.transport.deployment import (
    APPLY_HINT,
    DeploymentRecord,
    RebuildInput,
    RecordedEdit,
    TableRebuild,
    ViewRebuild,
    read_deployment,
)
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.views import rewriting
from fluvial.deployment.changes.views.dead_letters import WatchedRecords
from fluvial.deployment.changes.views.deployed_tables import DeployedCheckpoints, DeployedPartition, DeployedTable
from fluvial.deployment.changes.views.routed_inputs import choose_inputs_class
from fluvial.deployment.changes.views.routed_rows import RoutedRows, choose_rows_class
from fluvial.deployment.changes.views.table_changes import TableSeeds
from fluvial.deployment.changes.views.table_inputs import TableInputs
from fluvial.deployment.changes.views.table_rows import LogListener, continue_partition
from fluvial.deployment.provision.topics import topic_specs
from fluvial.deployment.snapshots.erasures import read_folder_erasure
from fluvial.errors import LostFileError, ViewMemoryError
from fluvial.operations.apply.changes import ChangePlan
from fluvial.operations.apply.moving.placing import KeyPlacement
from fluvial.operations.apply.moving.tables import TableMove
from fluvial.operations.apply.seeding.continuing import ContinuedViews
from fluvial.operations.apply.seeding.dead_letters import LetterSettlement, settle_late_letters
from fluvial.operations.apply.seeding.frozen_seeds import FrozenSeeds
from fluvial.operations.apply.seeding.scanned_rows import ScannedRows
from fluvial.operations.apply.views.continuation import list_replaced_tasks
from fluvial.operations.apply.views.expired_events import ExpiredEvents
from fluvial.operations.apply.views.expired_input import ExpiredInput
from fluvial.operations.apply.views.running_views import RunningViews
from fluvial.services.encoders import topic_encoders
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, seed_name
from fluvial.stream_apps.checkpoints.opening import open_checkpoints_for_writing, open_storage
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.deployment.table_reader import TablePartition
from fluvial.stream_apps.views.runtime.table_operator import ObserveUpdate, TableOperator
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.storage.cache import ViewResourceError
from fluvial.stream_apps.views.tables.origin_offsets import find_least_offsets
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.protocol import Arrays, StageOutput
from fluvial.stream_apps.worker.output import publish_output
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory

log = logging.getLogger(__name__)


class SeedWriter:
    """Stores seeds for the workers. A subclass sets ``changes_servers`` to false if not even dead letters may be written."""

    changes_servers = True

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def write(
        self, number: int, shape: TopicShape, stages: Iterable[PartitionStage], rows: Mapping[str, State] = {}
    ) -> dict[str, list[int]]:
        """Store the partitions of a topic one by one, the first with the ``rows`` of some views. Return each step's offsets."""
        settings = self._settings
        store = open_checkpoints_for_writing(settings)
        store.segments.copies_foreign_files = True  # the user may delete their folder once a restore has ended
        offsets: dict[str, list[int]] = {}

        async def write() -> None:
            # A checkpoint takes several round trips, each of which would linger.
            async with open_publisher(settings.kafka, linger_ms=1) as publisher:
                for stage in stages:
                    stage.join_views()
                    place = StateId(seed_name(stage.plan.topic, number), stage.partition, settings.worker.generation)
                    state: dict[str, Any] = stage.state() | {"topic_id": shape.id, "partitions": shape.partitions}
                    for name, arrays in rows.items() if stage.partition == 0 else ():
                        state["components"][name]["arrays"] |= arrays
                    await store.write(publisher, place, stage.next_offset, state)
                    for branch in stage.branches:
                        offsets.setdefault(branch.step.name, []).append(branch.next_offset)

        asyncio.run(write())
        return offsets


def store_seeds(settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress) -> DeploymentRecord:
    """Store the seeds of a plan, and return its record with them. Blocking; the caller must hold a lease of the files.

    Raises:
        ChangeError: records were deleted since the plan was made, or an edit would alter new ones.
        FluvialError: Kafka, the store or the archive fails.
    """
    if any(table.recipe.is_rebuilt for table in plan.seeds.tables):
        settle_late_letters(settings, catalog)  # those of an interrupted command
    return make_seeds(settings, catalog, plan, report, SeedWriter(settings))


def make_seeds(
    settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress, writer: SeedWriter
) -> DeploymentRecord:
    """Make the seeds of a plan, pass them to a writer, and return the deployment record with them."""
    recorded = read_deployment(settings)
    # No other run has used this number, so no worker has read a seed that is written here.
    number = max(
        [settings.clients.now_ms(), *(table.seed + 1 for one in recorded.rebuilds.values() for table in one.inputs)]
    )
    with open_registry(settings.registry) as registry:
        seeding = _PlanSeeding(settings, catalog, plan, recorded, registry, report, writer)
        if (running := seeding.choose_running_views()) is not None:
            try:
                return seeding.store(number, running)
            except (LostFileError, ViewMemoryError, ViewResourceError) as error:
                log.warning("the new views compute the views that they read again: %s", str(error))
                number += 1
        return seeding.store(number, None)


@dataclass(frozen=True, slots=True)
class _PlanSeeding:
    """Makes all seeds of a plan. ``recorded`` is the deployment before it. Blocking."""

    settings: Settings
    catalog: Catalog
    plan: ChangePlan
    recorded: DeploymentRecord
    registry: Registry
    report: ReportProgress
    writer: SeedWriter

    @property
    def _new_views(self) -> list[PlannedView]:
        names = {change.name for change in self.plan.changes if change.action in ("add", "rebuild")}
        return [view for view in self.catalog.views if view.name in names]

    def choose_running_views(self) -> RunningViews | None:
        """Repeat the choice of the plan with the present checkpoints. Return None if no view is continued."""
        if not self.plan.seeds.continued_topics:
            return None
        running = RunningViews(
            DeployedCheckpoints(self.settings, self.recorded), self.catalog, self.plan.seeds.histories
        )
        running.choose(self._new_views, self.plan.seeds.continued_topics)
        for change in self.plan.changes:
            for effect in running.effects[change.name]:
                if effect not in change.effects:
                    log.warning("contrary to the plan, %s will %s", change.name, effect)
        return running if running.starts else None

    def store(self, number: int, running: RunningViews | None) -> DeploymentRecord:
        """Store the seeds under a number, and return the record with them."""
        catalog = self.catalog
        plan = self.plan
        rebuilds = dict(plan.deployment.rebuilds)
        scanned = ScannedRows(self.settings, catalog, self.recorded, plan, running, self.report)
        expired: dict[str, ExpiredEvents] = {}
        continued = ContinuedViews(self.settings, catalog, plan, self.report) if plan.seeds.continuations else None
        for seeds in plan.seeds.tables:
            recipe = seeds.recipe
            step = recipe.step
            topic = step.table.task_topic
            generation = plan.deployment.generation(step.name)
            settles_letters = recipe.is_rebuilt and self.writer.changes_servers
            letters = (
                LetterSettlement(self.settings, self.registry, step.table, generation) if settles_letters else None
            )
            if running is not None and topic in running.topics:  # the frozen states must be of the same moment
                checkpoints = running.checkpoints
            else:
                checkpoints = DeployedCheckpoints(self.settings, self.recorded)
            deployed = DeployedTable(checkpoints, catalog.plans()[topic], step, self.registry, recipe.restored)
            if not recipe.keeps_rows:
                deployed.discard_rows()
            if recipe.log in ("truncated", "recreated") or recipe.has_lost_task_log:
                deployed.prefer_newer_lists()
            deployed.prefer_replayed(seeds.replayed)
            last_rebuild = deployed.last_rebuild
            inputs = choose_inputs_class(step.table)(
                self.settings, self.registry, catalog.schema_of(topic), deployed, last_rebuild, recipe
            )
            seeding = TableSeeding(catalog, plan.deployment, seeds, inputs, running, scanned, self.report)
            seeding.watched = letters.watched if letters else None
            for name, seeded in seeding.store(number, self.writer).items():
                tables = tuple(seeded if table.topic == topic else table for table in rebuilds[name].inputs)
                rebuilds[name] = replace(rebuilds[name], inputs=tables)
            if letters is not None:
                letters.store(deployed, seeding.expired.horizon_ms)
            if recipe.is_rebuilt:
                rebuilds[step.name] = replace(
                    cast(TableRebuild, rebuilds[step.name]),
                    edits=seeding.list_lasting_edits(),
                    former_tasks=list_replaced_tasks(inputs) if continued is not None and recipe.keeps_rows else (),
                )
            if seeding.has_skipped_expiry:  # no later rebuild may read these marks
                rebuilds[step.name] = replace(cast(TableRebuild, rebuilds[step.name]), keeps_below=generation)
            expired[step.table.name] = seeding.expired
            if continued is not None:
                continued.add_table(inputs, seeding.partitions)
            failpoints.hit("apply.after-seed")
        for name, seeded in self._store_shuffled(number, running, scanned, list(expired.values())).items():
            rebuilds[name] = replace(rebuilds[name], inputs=(*rebuilds[name].inputs, seeded))
        if continued is not None:
            for name, topics in self._store_continued(continued, number + 1).items():
                rebuilds[name] = replace(rebuilds[name], inputs=tuple(topics))
        # Horizons may have moved since the plan was made.
        for view in {view for seeds in plan.seeds.tables for view in seeds.views}:
            remaining = scanned.describe_input(view, list(expired.values()))
            remaining.require_planned(next(change for change in plan.changes if change.name == view.name))
            rebuilds[view.name] = replace(cast(ViewRebuild, rebuilds[view.name]), frozen_rows=remaining.frozen_rows)
        return replace(plan.deployment, rebuilds=rebuilds)

    def _store_continued(self, continued: ContinuedViews, number: int) -> dict[str, list[RebuildInput]]:
        """Store the seeds of the views that continue a stored state, and return the inputs of each."""
        inputs: dict[str, list[RebuildInput]] = {name: [] for name in self.plan.seeds.continuations}
        for topic_log, stages in continued.make_seeds(self.registry):
            shape = TopicShape(topic_log.topic_id, len(stages))
            offsets = self.writer.write(number, shape, stages, continued.collect_rows(stages[0].plan.topic))
            for name in inputs.keys() & offsets.keys():
                inputs[name].append(
                    RebuildInput(stages[0].plan.topic, tuple(offsets[name]), topic_log.end_offsets, number)
                )
        return inputs

    def _store_shuffled(
        self, number: int, running: RunningViews | None, scanned: ScannedRows, expired: Sequence[ExpiredEvents]
    ) -> dict[str, RebuildInput]:
        """Store the seeds of the shuffle topic, if views begin with the rows of others. Return the input of each view."""
        topic = self.catalog.shuffle_topic
        computed_views = (view for view in self._new_views if view.name not in self.plan.seeds.continuations)
        views = {view.name: view for view in computed_views if topic in view.topics.values()}
        inputs = {name: scanned.describe_input(view, expired) for name, view in views.items()}
        continues_views = running is not None and topic in running.topics
        if not continues_views and not any(scanned.list_views(views[name], inputs[name], SHUFFLE) for name in views):
            return {}
        plan = self.catalog.plans()[topic]
        logs = read_logs(self.settings, sorted({topic, *plan.upstream_topics}))
        partition_counts = {name: len(one.end_offsets) for name, one in logs.items()}
        factory = StageFactory(
            self.settings.worker,
            {topic: replace(plan, steps=tuple(step for step in plan.steps if step.name in views))},
            {topic: Decoder(self.catalog.schema_of(topic), self.registry)},
            partition_counts,
            self.plan.deployment,
        )
        offsets = logs[topic].end_offsets
        if running is not None and continues_views:
            offsets = tuple(running.starts[topic, partition].offset for partition in range(len(offsets)))

        for name, view in views.items():
            scanned.read_tables(view, inputs[name], SHUFFLE, len(offsets))

        def begin_views(partition: int) -> PartitionStage:
            stage = factory.new_stage(topic, partition)
            for branch in stage.branches:
                branch.next_offset = offsets[partition]
            for view in stage.operators_of(ViewOperator):
                states = running.select_states(view.name, (topic, partition)) if running else {}
                rows = scanned.select_partition(view.view, inputs[view.name], SHUFFLE, partition, len(offsets))
                view.begin_with(None, states, scanned=rows)
            return stage

        shape = TopicShape(logs[topic].topic_id, len(offsets))
        self.writer.write(number, shape, map(begin_views, range(len(offsets))))
        return dict.fromkeys(views, RebuildInput(topic, offsets, logs[topic].end_offsets, number))


class TableSeeding:
    """Makes the seeds of one table. ``deployment`` has the new generations. Blocking."""

    def __init__(
        self,
        catalog: Catalog,
        deployment: DeploymentRecord,
        seeds: TableSeeds,
        inputs: TableInputs,
        running: RunningViews | None,
        scanned: ScannedRows,
        report: ReportProgress,
    ) -> None:
        settings = inputs.settings
        self._settings = settings
        self._catalog = catalog
        self._inputs = inputs
        self._report = report
        self._running = running
        self._scanned = scanned
        self._view_inputs: dict[str, ExpiredInput] = {}
        #: After `store`, these are the expired events and the partitions that the seeds have.
        self.expired = ExpiredEvents(inputs)
        self.partitions: Sequence[TablePartition] = ()
        self.watched: WatchedRecords | None = None
        self._seeds = seeds
        self._recipe = inputs.recipe
        self._deployed = inputs.deployed
        self._step = inputs.recipe.step
        self._topic = topic = self._step.table.task_topic
        self._plan = catalog.plans()[topic]
        self._partition_count = len(self._deployed.log.end_offsets)
        self._gets_new_log = self._recipe.log == "copied" and not self._plan.is_routed
        if self._gets_new_log:
            specs = topic_specs(catalog, settings.kafka, settings.worker.group)
            self._partition_count = next(spec.partitions for spec in specs if spec.name == topic)
        self._rows = choose_rows_class(self._step.table)(
            inputs, self._plan, deployment.generation(self._step.name), report
        )
        self._factory = StageFactory(
            settings.worker,
            {},
            {topic: Decoder(catalog.schema_of(topic), inputs.registry)},
            {topic: self._partition_count},
            deployment.without_offsets(),
            skipped_by_views=self._rows.erased_offsets,
        )
        self._frozen = FrozenSeeds(inputs, seeds.views, self.expired, self._read_again)

    def store(self, number: int, writer: SeedWriter) -> dict[str, RebuildInput]:
        """Store the seeds under a number. Return the input of each rebuild that begins with them."""
        recipe = self._recipe
        has_new_gap = self._inputs.skipped_records and not recipe.accepts_losses
        if has_new_gap or (not recipe.is_rebuilt and self._inputs.find_obstacle()):
            raise ChangeError(f"Kafka has deleted records of {self._topic} since the plan was made", hint=APPLY_HINT)
        partitions = self._rows.fill_all(partial(self._listen, writer))
        if isinstance(self._rows, RoutedRows) and recipe.is_rebuilt:
            partitions = self._hand_over(self._rows, partitions)
        elif recipe.redistributes or recipe.log != "same":
            partitions = self._renumber(partitions)
        else:
            self._require_planned([partition.table for partition in partitions])
        self.partitions = partitions
        self.expired.horizon_ms = max((one.table.history.horizon_ms for one in partitions), default=0)
        for view in self._seeds.views:
            expired_input = self._view_inputs[view.name] = self._scanned.describe_input(view, [self.expired])
            self._scanned.read_tables(view, expired_input, self._step.table.name, self._partition_count)
        forks = {view.name: self._inputs.choose_forks(view) for view in self._seeds.views}
        shape = TopicShape("" if self._gets_new_log else self._deployed.log.topic_id, self._partition_count)
        stages = (self._begin_views(partition, forks) for partition in partitions)
        offsets = writer.write(number, shape, stages)
        self._report(ProgressUpdate.finished(self._step.name, "the workers can begin with its rows"))
        names = [*forks, *([self._step.name] if self._seeds.is_recorded else [])]
        ends = self._deployed.log.end_offsets
        return {
            name: RebuildInput(self._topic, () if self._gets_new_log else tuple(offsets[name]), ends, number)
            for name in names
        }

    @property
    def has_skipped_expiry(self) -> bool:
        """Whether the seeds have ignored expiry marks in the log."""
        return self._rows.has_skipped_expiry

    def list_lasting_edits(self) -> tuple[RecordedEdit, ...]:
        """Return the edits that later rebuilds must know to get the same rows from the log."""
        if self._recipe.log != "same":
            return ()
        edit = self._deployed.edit
        breaks_deletions = edit.changes_keys and any(one.history.deletions for one in self._deployed.partitions)
        is_lasting = self._seeds.alters_rows or edit.changes_defaults or edit.new_names or breaks_deletions
        return self._rows.edits if is_lasting or edit.reused_names else self._inputs.last_rebuild.edits

    # --- the rows

    def _listen(self, writer: SeedWriter, deployed: DeployedPartition) -> LogListener:
        """Return the callbacks for reading a partition's log, which update frozen states and publish new dead letters."""
        if not writer.changes_servers:
            return LogListener(self._frozen.observe(deployed))
        read_offset = max(deployed.next_offset, self._deployed.find_read_offset(deployed.number))
        if self._deployed.is_undone:  # the undone declaration may have accepted them
            read_offset = deployed.next_offset
        read_offsets = {deployed.number: read_offset}
        if self._plan.is_routed:
            read_offsets = dict(enumerate(deployed.history.origin_offsets))
        return LogListener(self._frozen.observe(deployed), partial(self._publish_letters, read_offsets), self.watched)

    def _read_again(self, partition: TablePartition, end: int, observe: ObserveUpdate) -> None:
        self._rows.read_log(partition, end, LogListener(observe))

    async def _publish_letters(self, read_offsets: Mapping[int, int], letters: Sequence[DeadLetter]) -> None:
        """Publish the dead letters of the records that no worker has read, and that are not erased."""
        erased = self._rows.erased_offsets[self._step.name]

        def is_new(letter: DeadLetter) -> bool:
            partition, offset = letter.fields["partition"], letter.fields["offset"]
            is_erased = offset in erased.get((self._step.table.topic, partition), ())
            return offset >= read_offsets.get(partition, 0) and not is_erased

        if not (new_letters := list(filter(is_new, letters))):
            return
        plan = replace(self._plan, steps=(self._step,))
        encoders = topic_encoders({self._topic: plan}, self._catalog, self._inputs.registry)
        encoded = encode_output(StageOutput(dead=new_letters), plan, encoders)
        async with open_publisher(self._settings.kafka) as publisher:
            for delivery in await publish_output(encoded, publisher):
                await delivery

    def _require_planned(self, tables: Sequence[StoredTable]) -> None:
        """Raise a `ChangeError` if the edit alters rows that have arrived since the plan, which showed the user no loss."""
        recipe = self._recipe
        if not recipe.converts or self._seeds.alters_rows or recipe.log != "same":
            return
        counts = self._rows.count_conversion()
        if self._rows.may_displace_rows:
            counts = self._rows.add_differences(counts, tables)
        if counts.changes_rows:
            problem = f"the edit would remove or alter rows that {self._step.name} has got since the plan was made"
            raise ChangeError(f"{problem}, so nothing was changed", hint=APPLY_HINT)

    def _renumber(self, partitions: Sequence[TablePartition]) -> list[TablePartition]:
        """Return the partitions for a log with other offsets or partitions. Events get new ids, unless views need the old."""
        sources = [partition.table for partition in partitions]
        if self._seeds.keeps_ids:
            for table, deployed in zip(sources, partitions, strict=True):
                table.history = table.history.on_new_log(table.number_at(deployed.next_offset))
            sources[0].history = sources[0].history.with_missing(self._inputs.skipped_records)
            return [TablePartition(table, self._find_next_offset(table.partition, partitions)) for table in sources]
        self._drop_copied_events(sources)
        targets, choose = self._rows.redistribute(sources, self._partition_count)
        self._require_planned(targets)
        self._frozen.move(targets, choose)
        return [TablePartition(table, self._find_next_offset(table.partition, partitions)) for table in targets]

    def _move_with_ids(self, sources: Sequence[StoredTable]) -> list[StoredTable]:
        """Divide the rows as the `StateLoader` has divided the views that continue with them."""
        declared = self._step.table
        targets = [open_table(declared, self._deployed.workspace, task) for task in range(self._partition_count)]
        placement = KeyPlacement(declared, self._inputs.schema, len(sources))
        TableMove(sources, targets, placement).copy_rows(None)
        self._frozen.move(targets, placement.choose_tasks)
        return targets

    def _drop_copied_events(self, tables: Sequence[StoredTable]) -> None:
        if self._seeds.kept_until_ms is not None:
            for table in tables:
                rewriting.drop_events_after(table, self._seeds.kept_until_ms)

    def _hand_over(self, rows: RoutedRows, partitions: Sequence[TablePartition]) -> list[TablePartition]:
        """Return the tasks of a rebuilt table that has a router. Their events keep their ids unless they move."""
        tables = [partition.table for partition in partitions]
        origin_offsets = self._choose_origin_offsets(tables)
        self._drop_copied_events(tables)
        if self._recipe.redistributes and self._seeds.keeps_ids:
            tables = self._move_with_ids(tables)
        elif self._recipe.redistributes:
            tables, choose = rows.redistribute(tables, self._partition_count)
            self._require_planned(tables)
            self._frozen.move(tables, choose)
        else:
            self._require_planned(tables)
        return rows.hand_over(partitions, tables, origin_offsets)

    def _choose_origin_offsets(self, tables: Sequence[StoredTable]) -> Sequence[int]:
        """Return the offsets at which the router continues in the table's own topic.

        The marks of deletions are not in that topic, so reading its old records again would undo the deletions.
        """
        log = self._deployed.origin_log
        fate = self._recipe.log
        if fate == "copied":
            return (0,)
        if fate == "recreated":
            return log.first_offsets
        if fate == "truncated" and self._step.table.identity and not any(table.history.deletions for table in tables):
            bounds = enumerate(zip(log.first_offsets, log.end_offsets, strict=True))
            stored_offsets = dict(enumerate(find_least_offsets(table.history.origin_offsets for table in tables)))
            return [
                max(first, min(end, self._skip_harmful_records(number, stored_offsets.get(number, 0))))
                for number, (first, end) in bounds
            ]
        return log.end_offsets

    def _find_next_offset(self, number: int, deployed: Sequence[TablePartition]) -> int:
        """Return the offset at which workers continue a partition."""
        log = self._deployed.log
        fate = self._recipe.log
        if fate == "copied":
            return 0
        if fate == "recreated":
            return log.first_offsets[number]
        next_offset = min(deployed[number].next_offset, log.end_offsets[number])
        # A truncated log may have grown again. With an identity, it does no harm to read its old records too.
        if fate == "truncated" and self._step.table.identity:
            return max(log.first_offsets[number], min(next_offset, self._skip_harmful_records(number, next_offset)))
        return next_offset

    def _skip_harmful_records(self, number: int, stored_offset: int) -> int:
        """Return from where workers may read a partition again: after the last erasure, and after the last undo.

        Kafka may have lost the mark of that erasure, and the list of its records. And it may have marks that are undone.
        """
        erased_ms = read_folder_erasure(open_storage(self._settings, KafkaAdmin.connect(self._settings.kafka)))
        last = self._inputs.last_rebuild
        may_have_undone_marks = last.keeps_below or last.undone_deletions
        seeded_ms = max((one.seed for one in last.inputs if may_have_undone_marks), default=0)
        after_undo = min(self._find_offset_since(number, seeded_ms), stored_offset)
        return max(self._find_offset_since(number, erased_ms), after_undo)

    def _find_offset_since(self, number: int, time_ms: int) -> int:
        if not time_ms:
            return 0
        place = (self._step.table.topic, number)
        later_record = KafkaAdmin.connect(self._settings.kafka).first_since({place: time_ms}).get(place)
        return later_record[0] if later_record else self._deployed.origin_log.end_offsets[number]

    # --- the seeds

    def _new_stage(self, partition: TablePartition, views: Sequence[str]) -> PartitionStage:
        plan = replace(
            self._plan, steps=tuple(step for step in self._plan.steps if step.name in (self._step.name, *views))
        )
        return continue_partition(replace(self._factory, plans={self._topic: plan}), partition)

    def _begin_views(
        self, partition: TablePartition, forks: Mapping[str, Mapping[int, DeployedPartition]]
    ) -> PartitionStage:
        stage = self._new_stage(partition, list(forks))
        [table_operator] = stage.operators_of(TableOperator)
        if self._running is not None and self._topic in self._running.topics:
            self._continue_views(stage, table_operator, self._running)
            return stage
        for branch in stage.branches:
            if not isinstance(branch.operator, ViewOperator):
                continue
            if (fork := forks[branch.step.name].get(stage.partition)) is not None:
                branch.operator.begin_with(self._deployed.open(fork))
                branch.next_offset = fork.next_offset
            else:
                self._begin_view(branch.operator, partition.table, {})
                branch.operator.share(table_operator)
        return stage

    def _begin_view(self, operator: ViewOperator, table: StoredTable, running: Mapping[str, Arrays]) -> None:
        view = operator.view
        number = table.partition
        place = self._step.table.name
        scanned = self._scanned.select_partition(
            view, self._view_inputs[view.name], place, number, self._partition_count
        )
        operator.begin_with(table, running, self._frozen.select_partition(view, number), scanned)

    def _continue_views(self, stage: PartitionStage, table_operator: TableOperator, running: RunningViews) -> None:
        """Let the views begin at the offset of the running ones. If that is not the table's, they have one copy of it."""
        place = (self._topic, stage.partition)
        start = running.starts[place]
        views = stage.operators_of(ViewOperator)
        lender = table_operator if start.offset == stage.next_offset else views[0]
        if start.table is not None:
            table = open_table(self._step.table, self._deployed.workspace, stage.partition)
            table.restore(start.table)
            if table.history.horizon_ms != table_operator.table.history.horizon_ms:
                raise ChangeError(f"events of {self._topic} have expired since the plan was made", hint=APPLY_HINT)
            for view in views:
                self._begin_view(view, table, running.select_states(view.name, place))
        for branch in stage.branches:
            if branch.operator is not table_operator:
                branch.operator.share(lender)
                branch.next_offset = start.offset
