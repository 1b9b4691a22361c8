"""Plans the rebuild of a unit from the findings: its generation, and the rows that it keeps."""

from dataclasses import replace
from typing import TYPE_CHECKING

from fluvial.base.transport.deployment import Horizon, PipelineRebuild, Status
from fluvial.deployment.changes.reach import Cut
from fluvial.deployment.changes.stored_rows import TableSummary
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.rebuild.horizons import horizon_of, widest
from fluvial.pipelines.rebuild.steps import RebuildUnit

if TYPE_CHECKING:
    from fluvial.pipelines.rebuild.findings import PipelineFindings


class UnitPlanner:
    """Call it for each unit after those that it reads."""

    def __init__(self, findings: "PipelineFindings") -> None:
        self._findings = findings
        self._settings = findings.settings
        self._options = findings.options
        self._rows = findings.rows
        self._deployed = findings.deployed
        self._rebuilds = findings.rebuilds
        self._deployment = findings.deployment

    def plan_rebuild(self, step: RebuildUnit, status: Status) -> PipelineRebuild:
        """Return the rebuild of a new or changed unit."""
        pipeline = step.declared
        event_topic = self._findings.event_topic(step)
        if isinstance(pipeline, PlannedPipeline) and event_topic in self._findings.emptied:
            self._findings.summary(pipeline)
        generation = self._next_generation(step, status)
        rebuild = self._rebuilds.plan(step, generation - self._settings.worker.generation)
        copies = [
            self._findings.new_copies[t] for t in self._rebuilds.event_topics(step) if t in self._findings.new_copies
        ]
        if any(copy.cut for copy in copies) and not self._options.incomplete:
            # The new copy begins at offset 0, so later rebuilds would take it for complete.
            rebuild = replace(rebuild, lost_log=rebuild.horizon)
        if isinstance(pipeline, PlannedRekey):
            return replace(rebuild, horizon=None) if self._options.incomplete else rebuild
        limit = rebuild.horizon
        if (summary := self._findings.summaries.get(step.name)) is not None:
            rebuild = replace(rebuild, keeps_below=generation)
            if event_topic in self._findings.emptied:
                rebuild = replace(rebuild, lost_log=self._horizon_of_lost_log(pipeline, event_topic, summary))
                limit = widest(limit, rebuild.lost_log)
        if limit is not None and self._has_other_windows(pipeline):
            boundary = self._rows.common_boundary(pipeline, limit.complete_from)
            limit = replace(limit, complete_from=boundary or limit.complete_from)
        self._rebuilds.limits[step.name] = limit
        rebuild = replace(
            rebuild, combines_partitions=pipeline.source in self._findings.widened and pipeline.window.is_repairable
        )
        if limit is None:
            return rebuild
        if self._options.incomplete or step.name in self._findings.added:
            deletes_from = pipeline.window.first_start(limit.complete_from - 1)
            return replace(rebuild, horizon=None, lost_log=None, deletes_from=deletes_from)
        return replace(rebuild, horizon=limit, deletes_from=limit.complete_from)

    def _next_generation(self, step: RebuildUnit, status: Status) -> int:
        """Return a generation above all that the rows, the marks and the state of a step can have."""
        name = step.name
        current = self._deployment.generation(step.name)
        used = [replay.generation for replay in self._rows.replays(name)]
        used += [summary.generation] if (summary := self._findings.summaries.get(name)) else []
        used += [self._findings.lost_generations.get(name, -1)]
        if self._deployed.is_generation_raised:
            used += [self._rows.marked_generation(name)]
            return max(current, max(used) + 1)
        used += [self._settings.worker.generation + state.raised_by for state in self._deployed.stored(name)]
        # Services may already run a new pipeline. A pause creates its topics again, which outdates its marks and offsets.
        can_keep_generation = name in self._findings.added and status != "paused"
        return max(current if can_keep_generation else current + 1, max(used) + 1)

    def _horizon_of_lost_log(self, pipeline: PlannedPipeline, topic: str, summary: TableSummary) -> Horizon:
        """Return the horizon that protects the rows of a lost log, unless their events were published again."""
        deleted_until = min(summary.last_end, self._settings.clients.now_ms(), self._rebuilds.restart_ms(topic)) - 1
        horizon = horizon_of(pipeline, Cut(deleted_until, deleted_until, deleted_until))
        open_from = max(summary.first_open_start, deleted_until - pipeline.idle_timeout_ms)
        return replace(horizon, skipped_before=min(horizon.skipped_before, open_from))

    def _has_other_windows(self, pipeline: PlannedPipeline) -> bool:
        """Return whether the table keeps rows whose windows may overlap the new ones."""
        window = pipeline.window
        stored = self._deployed.description(pipeline.name).get("window")
        return (
            window.is_tiled
            and stored != window.describe()
            and not self._findings.tables[pipeline.name].replaced_because
        )
