"""Decide from where each step of a changed deployment is computed again, and which of its windows must keep their rows."""

import asyncio
from dataclasses import replace
from functools import partial

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.transport.deployment import Horizon, PipelineRebuild, RebuildInput
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.changes.reach import Cut, ReachFinder, RebuildStart, earliest_event
from fluvial.deployment.changes.rebuilds import list_earlier_digests
from fluvial.deployment.changes.stored_rows import LATEST_MS, KeyspaceReader
from fluvial.pipelines.plan.descriptions import declaration_digest
from fluvial.pipelines.plan.fingerprints import digest_of, rule_fingerprint
from fluvial.pipelines.plan.graph import graph_of, select_planned
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.topics import pipelines_in
from fluvial.pipelines.rebuild.horizons import cut_of_rows, horizon_of, widest
from fluvial.pipelines.rebuild.steps import RebuildUnit, plan_steps
from fluvial.settings import Settings
from fluvial.stream_apps.log.sources import ArchiveSource, TopicSource
from fluvial.stream_apps.plan.graph import Catalog


class RebuildPlanner:
    """Plans the rebuilds of steps. Blocking; methods raise a `FluvialError` if a server or the archive does not answer.

    Attributes:
        steps: those of the configured pipelines.
        limits: for each planned step that lacks events, the horizon that protects its rows.
    """

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        registry: Registry,
        deployed: Deployed,
        rows: KeyspaceReader | None,
        archive: str = "",
    ) -> None:
        """Create a planner. Without ``rows``, only broker timestamps limit the times of deleted events."""
        self.steps = plan_steps(select_planned(catalog, settings.worker.pipelines))
        self.limits: dict[str, Horizon | None] = {}
        self._settings = settings
        self._catalog = catalog
        self._plans = catalog.plans(settings.worker.pipelines)
        self._registry = registry
        self._deployed = deployed
        self._rows = rows
        self._archive = archive
        self._reaches: dict[tuple[str, str], RebuildStart] = {}

    def event_topic(self, step: RebuildUnit) -> str:
        """Return the event topic from which a step's input is derived; of a join, the left one."""
        return self.event_topics(step)[0]

    def event_topics(self, step: RebuildUnit) -> tuple[str, ...]:
        """Return all event topics from which a step's input is derived."""
        return (self.steps[step.upstream[0]] if step.upstream else step).input_topics

    def reach(self, step: RebuildUnit, topic: str) -> RebuildStart:
        """Return how far back a topic can be read for a step."""
        # Archives are read one topic after the other, so a join would have to keep a whole side in memory.
        archive = "" if self._plans[topic].upstream or len(self.event_topics(step)) > 1 else self._archive
        return self._find_reach(topic, archive)

    def _find_reach(self, topic: str, archive: str) -> RebuildStart:
        if (topic, archive) not in self._reaches:
            rows = self._rows
            readers = self._plans[topic].pipelines
            check_history = partial(rows.newest_deleted, readers) if rows else lambda *_: None
            self._reaches[topic, archive] = asyncio.run(self._finder(topic).find_reach(archive, check_history))
        return self._reaches[topic, archive]

    def expect_new_copy(self, topic: str, cut: Cut | None) -> None:
        """Plan with a topic that will be copied again. Its offsets are not known yet, and no archive has it."""
        for archive in ("", self._archive):
            self._reaches[topic, archive] = RebuildStart(cut=cut)

    def restart_ms(self, topic: str) -> int:
        """Return the time from which a topic that was created again has the events of all its keys."""
        return asyncio.run(self._finder(topic).find_restart()) if self._deployed.log(topic).end_offsets else LATEST_MS

    def earliest_event_ms(self, topic: str, archive: str, enough_ms: int) -> int:
        """Return the least time of a topic's events in log and archive, or any that is at most ``enough_ms``."""
        decoder = Decoder(self._catalog.schema_of(topic), self._registry)
        event_time = self._plans[topic].event_time

        async def read(source: TopicSource | ArchiveSource) -> int:
            async with source:
                bounds = (await source.extent(0)).bounds
                earliest = await earliest_event(source, bounds, decoder, event_time, enough_ms)
            return LATEST_MS if earliest is None else earliest

        if not self._deployed.log(topic).end_offsets:
            return LATEST_MS
        archived = asyncio.run(read(ArchiveSource(archive, topic))) if archive else LATEST_MS
        if archived <= enough_ms:
            return archived
        return min(archived, asyncio.run(read(TopicSource(self._settings.kafka, topic))))

    def plan(self, step: RebuildUnit, raised_by: int) -> PipelineRebuild:
        """Return the rebuild of a step. Call it first for those of its upstream steps that are rebuilt."""
        nearest = self.steps[step.upstream[-1]] if step.upstream else None
        before = self._deployed.deployment.pipeline_rebuild(step.name)
        rules = [rule for rule in graph_of(self._catalog).alerts if rule.pipeline == step.name]
        rebuild = PipelineRebuild(
            declaration_digest(step.declared)
            if isinstance(step.declared, PlannedPipeline)
            else digest_of(step.declared),
            raised_by,
            keeps_below=before.keeps_below,
            lost_log=before.lost_log,
            earlier_digests=list_earlier_digests(step.name, self._deployed, [rule.name for rule in rules]),
            rules={rule.name: rule_fingerprint(rule).digest for rule in rules},
        )
        if nearest is not None and nearest.name in self.limits:
            limit = self._limit_behind(step, nearest, self.limits[nearest.name])
        else:
            reach = self.reach(step, step.input_topic)
            ends = self._deployed.log(step.input_topic).end_offsets
            left = RebuildInput(step.input_topic, reach.first_offsets, ends)
            rebuild = replace(rebuild, inputs=(left,), archive=reach.archive)
            limit = self._limit_of_log(step, nearest, reach.cut)
            if topic := step.right_topic:
                reach = self.reach(step, topic)
                ends = self._deployed.log(topic).end_offsets
                rebuild = replace(rebuild, inputs=(left, RebuildInput(topic, reach.first_offsets, ends)))
                limit = widest(limit, self._limit_of_log(step, nearest, reach.cut))
        if rebuild.lost_log is not None:
            limit = widest(limit, self._limit_behind(step, None, rebuild.lost_log))
        self.limits[step.name] = limit
        return replace(rebuild, horizon=limit, deletes_from=limit.complete_from if limit else None)

    def _limit_of_log(self, step: RebuildUnit, nearest: RebuildUnit | None, cut: Cut | None) -> Horizon | None:
        """Return the horizon of a step whose upstream steps continue."""
        own = self._horizon(step, cut) if cut else None
        if nearest is None:
            return own
        # A rekeyed topic only has what the last rebuild of its writer has copied.
        writer = self._deployed.deployment.horizon(nearest.name) if self._plans[step.input_topic].upstream else None
        if isinstance(nearest.declared, PlannedRekey):
            return widest(own, self._limit_behind(step, nearest, writer))
        return self._limit_behind(step, nearest, widest(self._horizon(nearest, cut) if cut else None, writer))

    def _limit_behind(self, step: RebuildUnit, nearest: RebuildUnit | None, upstream: Horizon | None) -> Horizon | None:
        if upstream is None:
            return None
        source = nearest.declared if nearest and isinstance(nearest.declared, PlannedPipeline) else None
        own = self._horizon(step, cut_of_rows(upstream), source)
        return replace(own, skipped_before=min(own.skipped_before, upstream.skipped_before))

    def _horizon(self, step: RebuildUnit, cut: Cut, source: PlannedPipeline | None = None) -> Horizon:
        if isinstance(step.declared, PlannedPipeline):
            return horizon_of(step.declared, cut, source)
        readers = [horizon_of(pipeline, cut, source) for pipeline in pipelines_in(self._plans[step.name])]
        needs_baselines = any(pipeline.named_aggregates.ordered() for pipeline in pipelines_in(self._plans[step.name]))
        complete_from = (cut.baselines_until if needs_baselines else cut.deleted_until) + 1
        return Horizon(min(horizon.skipped_before for horizon in readers), complete_from)

    def _finder(self, topic: str) -> ReachFinder:
        decoder = Decoder(self._catalog.schema_of(topic), self._registry)
        return ReachFinder(self._settings, self._plans[topic], decoder, self._deployed, self._catalog.table_topics)
