"""The part of `fluvial apply` that only pipelines need: archives, replays, corrected rows and old rows."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.deployment import (
    DeploymentRecord,
)
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.changes.deployed import Deployed, read_deployed
from fluvial.deployment.changes.progress import RebuildProgress
from fluvial.deployment.changes.stored_rows import ALL_TIMES, LATEST_MS, KeyspaceReader
from fluvial.operations.apply.engine import UnitRebuilds
from fluvial.operations.apply.steps.context import Run
from fluvial.pipelines.plan.graph import select_planned
from fluvial.pipelines.plan.planned import PlannedPipeline, as_planned
from fluvial.pipelines.rebuild.newest_rows import read_newest_of_several
from fluvial.pipelines.rebuild.old_rows import OldRows
from fluvial.pipelines.rebuild.planner import RebuildPlanner
from fluvial.pipelines.rebuild.replays import EarlierReplay, needs_written_rows, replays_to_repeat
from fluvial.pipelines.rebuild.seeding import Seeding
from fluvial.pipelines.rebuild.steps import RebuildUnit, plan_steps
from fluvial.pipelines.replay.plan import ReplayRequest
from fluvial.producers.external.positions import read_positions
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.outlines import PipelineOutline

if TYPE_CHECKING:
    from fluvial.sinks.app import Sink


class PipelineRebuilds(UnitRebuilds):
    """See `UnitRebuilds`."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._settings = run.settings
        self._catalog = run.catalog
        self._services = run.services
        self._report = run.report
        self._applied = run.applied
        self._wait_for_sinks = run.wait_for_sinks
        self._steps = plan_steps(select_planned(run.catalog, run.settings.worker.pipelines))
        self._replays: dict[str, list[EarlierReplay]] = {}
        # The units whose replays need the written rows.
        self._later: list[RebuildUnit] = []

    def repeat_first_replays(self) -> None:
        steps = self._list_running()
        pipelines = _pair_pipelines(steps)
        self._replays = {step.name: self._replays_to_repeat(step, pipeline) for step, pipeline in pipelines}
        needs_rows = {
            step.name for step, pipeline in pipelines if self._replays[step.name] and needs_written_rows(pipeline)
        }
        # The other replays come first, so that readers never see the rows that they replace.
        self._later = [step for step in steps if not needs_rows.isdisjoint((*step.upstream, step.name))]
        self._repeat_replays([step for step in steps if step not in self._later], self._replays)

    def write_corrected_rows(self, pipelines: Sequence[PipelineOutline]) -> None:
        asyncio.run(self._write_corrected_rows([as_planned(pipeline) for pipeline in pipelines]))

    def finish(self) -> None:
        self._repeat_replays(self._later, self._replays)
        if self._later:
            self._wait_for_sinks()
        if pipelines := _pair_pipelines(self._list_running()):
            self._delete_old_rows(pipelines)

    @property
    def _deployment(self) -> DeploymentRecord:
        return self._run.deployment

    def _list_running(self) -> list[RebuildUnit]:
        """Return the units that workers are rebuilding from the log."""
        rebuilds = self._deployment.rebuilds
        return [step for name, step in self._steps.items() if name in rebuilds and rebuilds[name].status == "log"]

    def _report_deleted(self, pipeline: str, deleted: int) -> None:
        self._report(ProgressUpdate("old rows", f"{pipeline}: deleting {deleted:,}"))

    def read_archives(self, topics: Sequence[str]) -> None:
        if topics:
            deployed = read_deployed(self._settings, topics)
            with open_registry(self._settings.registry) as registry:
                for topic in topics:
                    asyncio.run(Seeding(self._settings, self._catalog, registry, deployed, topic).run(self._report))

    async def _write_corrected_rows(self, pipelines: Sequence[PlannedPipeline]) -> None:
        from fluvial.services.sink import build_sink  # loads Faust

        s, catalog = self._settings, self._catalog
        with (
            open_registry(s.registry) as registry,
            closing(build_sink(s, catalog, registry, deployment=self._deployment)) as sink,
        ):
            for pipeline in pipelines:
                self._report(ProgressUpdate("corrected rows", f"writing those of {pipeline.name}"))
                await self._write_ahead(pipeline, Decoder(catalog.schema_of(pipeline.result_topic), registry), sink)

    async def _write_ahead(self, pipeline: PlannedPipeline, decoder: Decoder, sink: "Sink") -> None:
        s, topic = self._settings, pipeline.result_topic
        async with TopicSource(s.kafka, topic) as source:
            for at in await asyncio.to_thread(GroupProgress(s.kafka).positions, s.sink.group, [topic]):
                unwritten = max(at.committed, at.begin), at.end
                async for records in read_newest_of_several(source, pipeline, decoder, at.partition, unwritten):
                    await sink.write_ahead(records)

    def _replays_to_repeat(self, step: RebuildUnit, pipeline: PlannedPipeline) -> list[EarlierReplay]:
        s, rebuild = self._settings, self._deployment.pipeline_rebuild(step.name)
        with cassandra_errors(), connected(s.cassandra, "read") as session, open_registry(s.registry) as registry:
            rows = KeyspaceReader(session, s.cassandra.keyspace)
            generation = self._deployment.generation(step.name)
            replays = replays_to_repeat(pipeline, rows.replays(step.name), generation)
            if rebuild.combines_partitions:
                begin = self._planner(registry).earliest_event_ms(pipeline.source, "", ALL_TIMES.begin)
                end = self._settings.clients.now_ms() + int(s.worker.max_ahead_seconds * 1000)
                replays += [EarlierReplay(begin, end, "unlimited", across_partitions=True)] if begin < LATEST_MS else []
        return replays

    def _repeat_replays(self, steps: Sequence[RebuildUnit], replays: Mapping[str, Sequence[EarlierReplay]]) -> None:
        """Repeat the replays of some steps, and wait until workers have repaired what reads their rows."""
        replayed = [step for step in steps if replays.get(step.name)]
        for step in replayed:
            for replay in replays[step.name]:
                for begin, archive in self._replay_sources(step, replay):
                    self._replay(step, replay._replace(begin=begin), archive)
        names = {step.name for step in replayed}
        if readers := [step for step in self._list_running() if not names.isdisjoint(step.upstream)]:
            self._services.wait_for_workers(RebuildProgress(self._settings, self._deployment, readers))

    def _replay(self, step: RebuildUnit, replay: EarlierReplay, archive: str | None) -> None:
        from fluvial.pipelines.replay.run import ReplayRun  # slow to import

        if not self._deployment.is_held(step.name):  # it compares its rows with the table's
            self._wait_for_sinks()
        self._report(ProgressUpdate("replay", f"{step.name} from {iso_from_ms(replay.begin)}"))
        request = ReplayRequest(
            step.name,
            replay.begin,
            replay.end,
            replay.lateness,
            across_partitions=replay.across_partitions,
            incomplete=True,  # the range begins at the horizon
            archive=archive,
        )
        summary = asyncio.run(ReplayRun(self._settings, self._catalog, request).run())
        if summary.counts.open_split_windows:
            self._applied.notes.append(
                f"{summary.counts.open_split_windows:,} windows of {step.name} are still open, and may have events in "
                f"several partitions. When they are closed, run `fluvial replay {step.name} --across-partitions --from …`"
            )

    def _replay_sources(self, step: RebuildUnit, replay: EarlierReplay) -> list[tuple[int, str | None]]:
        """Return from when to repeat a replay, and with which archive; the log comes last, because it has the newest records."""
        rebuild = self._deployment.pipeline_rebuild(step.name)
        begin = max(replay.begin, rebuild.horizon.complete_from) if rebuild.horizon else replay.begin
        sources: list[tuple[int, str | None]] = [(begin, None)]
        if (
            rebuild.archive
            and isinstance(step.declared, PlannedPipeline)
            and rebuild.inputs[0].topic == step.declared.source
        ):
            with open_registry(self._settings.registry) as registry:
                in_log = self._planner(registry).plan(step, rebuild.raised_by).horizon
            sources = [(begin, rebuild.archive), (max(begin, in_log.complete_from) if in_log else begin, None)]
        return [(begin, archive) for begin, archive in sources if begin < replay.end]

    def _delete_old_rows(self, pipelines: Sequence[tuple[RebuildUnit, PlannedPipeline]]) -> None:
        s = self._settings
        with cassandra_errors(), connected(s.cassandra, "read") as session, open_registry(s.registry) as registry:
            planner, rows = self._planner(registry), KeyspaceReader(session, s.cassandra.keyspace)
            old_rows = {step.name: self._old_rows(step, planner, rows) for step, _ in pipelines}
            for _, pipeline in pipelines:
                schema = self._catalog.schema_of(pipeline.result_topic)
                encoder = Encoder(schema, registry.schema_id(f"{pipeline.result_topic}-value", schema))
                plan = self._catalog.plans(s.worker.pipelines)[pipeline.source]
                report = partial(self._report_deleted, pipeline.name)
                deleted = old_rows[pipeline.name].delete(pipeline, plan, schema, encoder, report)
                self._applied.deleted_rows[pipeline.name] = deleted
            if any(self._deployment.pipeline_rebuild(name).rules for name in old_rows):
                self._services.correct_alerts()
            self._applied.withdrawn_alerts = {name: old.withdraw_alerts() for name, old in old_rows.items()}

    def _old_rows(self, step: RebuildUnit, planner: RebuildPlanner, rows: KeyspaceReader) -> OldRows:
        name = step.name
        first = self._deployment.pipeline_rebuild((*step.upstream, name)[0])
        find_earliest = partial(self._find_earliest, planner, planner.event_topic(step), first.archive)
        return OldRows(
            self._settings,
            rows,
            self._deployment.pipeline_rebuild(name),
            self._deployment.generation(name),
            find_earliest,
        )

    def _find_earliest(self, planner: RebuildPlanner, topic: str, archive: str, enough_ms: int) -> int:
        """Like `RebuildPlanner.earliest_event_ms`. A new copy also replaces the rows of events that it has moved or dropped."""
        copies = [copy.name for copy in self._catalog.external_topics() if copy.name == topic]
        former = [
            position.history.former_earliest_ms for position in read_positions(self._settings.kafka, copies).values()
        ]
        return min([planner.earliest_event_ms(topic, archive, enough_ms), *(ms for ms in former if ms is not None)])

    def _planner(self, registry: Registry) -> RebuildPlanner:
        logs = read_logs(self._settings, self._catalog.plans(self._settings.worker.pipelines))
        return RebuildPlanner(self._settings, self._catalog, registry, Deployed(self._deployment, logs), None)


def _pair_pipelines(steps: Sequence[RebuildUnit]) -> list[tuple[RebuildUnit, PlannedPipeline]]:
    return [(step, step.declared) for step in steps if isinstance(step.declared, PlannedPipeline)]
