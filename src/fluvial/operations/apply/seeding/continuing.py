"""Lets views continue a stored state: brings them to the seeds of their tables, and publishes their rows in a new generation.

This keeps the results of expired events, which a rebuild could not compute. The state is that of a snapshot or of the workers'
checkpoints, and is already loaded into stages, which a `Settler` runs. The seeds of the tables are the "targets" that it must
reach.

The rows are published after the deployment has recorded that generation, and precede all that workers publish in it. If the
command is killed in between, the next one begins again with a further generation.
"""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import Spans, before_offset
from fluvial.base.formats.record_batches import null_value_longs
from fluvial.base.transport.erased import select_records
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.views.table_inputs import TableInputs
from fluvial.deployment.changes.views.table_rows import continue_partition
from fluvial.operations.apply.changes import ChangePlan
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.operations.apply.loading.erasures import RepeatedErasures
from fluvial.operations.apply.loading.loader import select_plans
from fluvial.operations.apply.loading.rows import choose_rows_topic
from fluvial.operations.apply.moving.later_tables import follow_tables
from fluvial.operations.apply.moving.restarting import copy_views, restart_stage
from fluvial.operations.apply.views.continuation import find_readable_end
from fluvial.services.encoders import topic_encoders
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.deployment.table_reader import TablePartition
from fluvial.stream_apps.views.messages.marks import EPOCH_HEADER
from fluvial.stream_apps.views.messages.result_records import MAX_RECORD_BYTES
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.worker.encoding import TopicEncoders, encode_output
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.output import publish_output
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory


class ContinuedViews:
    """The views of a plan that continue a stored state.

    Call `add_table` for each table, `make_seeds`, and `publish_rows`. Blocking; methods raise `FluvialError`.
    """

    def __init__(self, settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress) -> None:
        assert plan.seeds.replayed_views is not None
        self._settings = settings
        self._catalog = catalog
        self._plan = plan
        self._report = report
        self._source = plan.seeds.replayed_views
        self._views = [continuation.view for continuation in plan.seeds.continuations.values()]
        self._plans = select_plans(catalog, self._views)
        self._settler = self._source.settler
        self._settler.keep_steps({step.name for one in self._plans.values() for step in one.steps})
        # Workers or the seeding of tables publish the dead letters of the records after the in-flight records.
        self._settler.publish = lambda stage, output: self._source.rows.add_output(stage, replace(output, dead=[]))
        self._targets: dict[PartitionId, TablePartition] = {}

    # --- seeds

    @cached_property
    def _erasures(self) -> RepeatedErasures:
        source = self._source
        now_ms = self._settings.clients.now_ms()
        views = [continuation.stored_view for continuation in self._plan.seeds.continuations.values()]
        return RepeatedErasures(source.later_erasures, views, self._settler, source.rows, now_ms)

    def add_table(self, inputs: TableInputs, partitions: Sequence[TablePartition]) -> None:
        """Take the seeds of a table as the target of its views.

        If events have expired since the snapshot, the views read the log up to the seeds, because the stored rows lack these
        events.
        """
        table = inputs.table
        topic = table.task_topic
        if topic not in self._plans:
            return
        erasures = self._erasures
        log = read_logs(self._settings, [topic])[topic]
        self._source.schemas.registry = inputs.registry
        readers = [one for one in self._plan.seeds.continuations.values() if table.name in one.view.tables]
        for target in partitions:
            number = target.table.partition
            self._targets[topic, number] = target
            stage = self._settler.stages[topic, number]
            if target.table.history.horizon_ms != stage.operators_of(TableOperator)[0].table.history.horizon_ms:
                replayed = self._source.tables[table.name]
                end = None if self._source.is_divided else find_readable_end(inputs, replayed[number].table, log)
                if end is not None:
                    asyncio.run(self._read_log(stage, min(end, target.next_offset)))
                    continue
                if not all(table.name in reader.gaps for reader in readers):
                    problem = f"events of table {table.name} have expired since the plan was made"
                    raise ChangeError(problem, hint="repeat this command")
            erasures.append_marks(stage)

    async def _read_log(self, stage: PartitionStage, end: int) -> None:
        topic = stage.plan.topic
        first = stage.next_offset
        async with TopicSource(self._settings.kafka, topic) as source:
            async for batch in source.read({stage.partition: (first, end)}):
                records = before_offset(batch.columns(), end)
                # Nobody reads the rows of these epochs.
                is_barrier = null_value_longs(records, EPOCH_HEADER).valid
                await asyncio.to_thread(self._settler.replay, select_records(records, np.flatnonzero(~is_barrier)))
                await asyncio.to_thread(self._settler.deliver)
                activity = f"later records of {topic}[{stage.partition}]"
                self._report(ProgressUpdate(self._source.title, activity, records.next_offset - first, end - first))

    def make_seeds(self, registry: Registry) -> Iterator[tuple[Log, list[PartitionStage]]]:
        """Bring the views up to their tables, and yield each topic with the stages that become its seeds."""
        self._report(ProgressUpdate(self._source.title, "bringing its views up to date"))
        if (
            self._source.later_erasures
        ):  # dead letters may have the id, and workers have published them before the erasure
            self._source.rows.letters.clear()
        follow_tables(self._settler, {place: target.table for place, target in self._targets.items()})
        self._erasures.drop_frozen_rows()
        for continuation in self._plan.seeds.continuations.values():
            deployed, view = continuation.stored_view, continuation.view
            if deployed.layout != view.layout:
                self._source.rows.convert(deployed, view, ViewEdit(view, deployed.layout).convert_cells)
        logs = read_logs(self._settings, list(self._plans))
        factory = StageFactory(
            self._settings.worker,
            self._plans,
            {topic: Decoder(self._catalog.schema_of(topic), registry) for topic in self._plans},
            {topic: len(log.end_offsets) for topic, log in logs.items()},
            self._plan.deployment.without_offsets(),
        )
        for topic, log in logs.items():
            settled = [stage for stage in self._settler.stages.values() if stage.plan.topic == topic]
            if len(settled) != len(log.end_offsets):
                raise ChangeError(f"{topic} has got partitions since the plan was made", hint="repeat this command")
            yield log, [self._restart(factory, deployed, settled, log) for deployed in settled]

    def collect_rows(self, topic: str) -> dict[str, State]:
        """Return the rows that belong in the seeds of a topic, by view. With them, another run can begin again."""
        return {view.name: self._source.rows.state(view) for view in self._views if topic == choose_rows_topic(view)}

    def _restart(
        self, factory: StageFactory, deployed: PartitionStage, settled: Sequence[PartitionStage], log: Log
    ) -> PartitionStage:
        place = (deployed.plan.topic, deployed.partition)
        if deployed.plan.tables:
            stage = continue_partition(factory, self._targets[place])
        else:
            stage = factory.new_stage(*place)
            for branch in stage.branches:
                branch.next_offset = log.end_offsets[deployed.partition]
        copy_views(stage, deployed)
        for runner in (runner for view in stage.operators_of(ViewOperator) for runner in view.runners):
            if runner.alerts is not None:
                runner.alerts.forget_alerts()
        restart_stage(stage, [deployed, *settled])
        return stage

    # --- rows

    async def publish_rows(self) -> None:
        """Publish all rows of the views, and the dead letters since the snapshot."""
        with open_registry(self._settings.registry) as registry:
            writers = topic_encoders(self._plans, self._catalog, registry)
        async with open_publisher(self._settings.kafka) as publisher:
            for view in self._views:
                if not self._plan.deployment.view_rebuild(view.name).holds_rows:  # the others only publish differences
                    await self._publish_view(view, writers, publisher)
            for topic, plan in self._plans.items():
                letters = encode_output(StageOutput(dead=self._source.rows.letters[topic]), plan, writers)
                await asyncio.gather(*await publish_output(letters, publisher))
        self._report(ProgressUpdate.finished(self._source.title, "the rows of its views are published"))

    async def _publish_view(self, view: PlannedView, writers: TopicEncoders, publisher: Publisher) -> None:
        """Publish the rows of a view in parts. Each part is read and encoded while the one before is published."""
        parts = self._encode_rows(view, writers)
        deliveries = []
        row_count = 0
        part = await asyncio.to_thread(next, parts, None)
        while part is not None:
            keys, values = part
            part, delivery = await asyncio.gather(
                asyncio.to_thread(next, parts, None), publisher.publish(view.result_topic, keys, values)
            )
            deliveries.append(delivery)
            row_count += len(keys)
            self._report(ProgressUpdate(self._source.title, f"publishing the rows of {view.name}: {row_count:,}"))
            failpoints.hit("restore.amid-rows")
        await asyncio.gather(*deliveries)

    def _encode_rows(self, view: PlannedView, writers: TopicEncoders) -> Iterator[tuple[Spans, Spans]]:
        generation = self._plan.deployment.generation(view.name)
        for records in self._source.rows.read(view, self._settler.stages.values(), generation):
            values = writers.encoders[records.topic].encode(records.columns)
            fits = records.keys.length + values.length <= MAX_RECORD_BYTES  # workers leave the others out too
            yield records.keys.take(fits), values.take(fits)
