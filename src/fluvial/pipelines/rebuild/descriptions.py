"""Describes the rebuilds of pipelines for users: their effects and losses."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.query.table_scan import WindowRange
from fluvial.base.transport.deployment import Horizon, PipelineRebuild
from fluvial.deployment.changes.compare import missed_records
from fluvial.deployment.changes.stored_rows import ALL_TIMES, numbers
from fluvial.operations.apply.planning.changes import Change, table_effects
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.rebuild.replays import needs_written_rows
from fluvial.pipelines.rebuild.steps import RebuildUnit

if TYPE_CHECKING:
    from fluvial.pipelines.rebuild.findings import PipelineFindings


class UnitDescriber:
    """Turns the planned rebuilds of units into the changes of a plan."""

    def __init__(self, findings: "PipelineFindings") -> None:
        self._findings = findings
        self._settings = findings.settings
        self._options = findings.options
        self._rows = findings.rows
        self._deployed = findings.deployed
        self._rebuilds = findings.rebuilds

    def describe(self, step: RebuildUnit, rebuild: PipelineRebuild, reasons: Sequence[str]) -> Change:
        """Return the change of a new or rebuilt step."""
        generation = self._settings.worker.generation + rebuild.raised_by
        pipeline = step.declared
        if isinstance(pipeline, PlannedRekey):
            effect = f"create the topic again, and copy {pipeline.source} to it"
            return Change(step.name, "rebuild", generation, tuple(reasons), (effect,))
        is_added = step.name in self._findings.added
        effects = [*table_effects(self._findings.tables[step.name]), *self._reading_effects(step, rebuild)]
        effects += [] if is_added else self._rebuild_effects(pipeline, rebuild)
        return Change(
            step.name,
            "add" if is_added else "rebuild",
            generation,
            () if is_added else tuple(reasons),
            tuple(effects),
            iso_from_ms(rebuild.horizon.complete_from) if rebuild.horizon else None,
            () if is_added else tuple(self._losses(step, pipeline, rebuild)),
        )

    def _reading_effects(self, step: RebuildUnit, rebuild: PipelineRebuild) -> Iterator[str]:
        limit = self._rebuilds.limits[step.name]
        horizon = rebuild.horizon
        windows = f"the windows from {iso_from_ms(horizon.complete_from)} on" if horizon else "all windows"
        if rebuild.inputs:
            logs = [
                f"the new copy {r.topic}"
                if r.topic in self._findings.new_copies
                else f"{sum(r.end_offsets) - sum(r.first_offsets):,} records of {r.topic}"
                for r in rebuild.inputs
            ]
            archive = f" and its archive in {rebuild.archive}" if rebuild.archive else ""
            yield f"compute {windows}, from {' and '.join(logs)}{archive}"
        else:
            yield f"compute {windows}, from the new output of {step.upstream[-1]}"
        table = self._findings.tables[step.name]
        if horizon and self._findings.keeps_table(step):
            without = f", without {', '.join(table.added)}" if table.added else ""
            yield f"keep the rows of earlier windows as they are{without}: some of their events are gone"
        elif limit and step.name in self._findings.added:
            yield f"windows before {iso_from_ms(limit.complete_from)} may lack events that are gone"

    def _rebuild_effects(self, pipeline: PlannedPipeline, rebuild: PipelineRebuild) -> Iterator[str]:
        if pipeline.is_repaired:
            yield "repair late events again"
        if count := self._findings.repeated_replays(self._findings.steps[pipeline.name]):
            yield f"repeat {count} of its replays"
        if rebuild.combines_partitions:
            yield "combine the events of keys that have moved to other partitions"
        if pipeline.name not in self._findings.summaries and self._findings.keeps_table(
            self._findings.steps[pipeline.name]
        ):
            yield "delete the rows of these windows that no longer follow from the declaration"
        if rebuild.rules:
            yield f"evaluate {', '.join(rebuild.rules)} again: receivers of alerts are notified again"

    def _losses(self, step: RebuildUnit, pipeline: PlannedPipeline, rebuild: PipelineRebuild) -> Iterator[str]:
        table = self._findings.tables[step.name]
        limit = self._rebuilds.limits[step.name]
        for column in table.dropped:
            yield f"the values of column {column}"
        if table.replaced_because and (count := self._count_irreplaceable(step, limit)):
            yield f"{count:,} rows whose events are gone. To keep them, give the pipeline another table name"
        if pipeline.window.keeps_only_newest and pipeline.source in self._findings.widened:
            yield "a key that has moved can keep the row of its former partition, until a rebuild without these records"
        if self._options.workers_lack_archive and pipeline.is_repaired and self._findings.uses_archive(step.name):
            yield "late events of the archived windows, unless the workers have the setting worker.archive"
        if self._findings.keeps_table(step):
            yield from self._incomplete_rows(step, pipeline, rebuild)
        if limit is None:
            return
        if missed_records(step.name, self._deployed):
            yield "any events that Kafka has deleted before it had processed them"
        boundary = iso_from_ms(limit.complete_from)
        if rebuild.horizon is None:
            yield f"complete rows before {boundary} can be replaced by incomplete ones"
        elif pipeline.window.has_time_bucket and limit.complete_from > self._newest_ms(step):
            yield (
                f"windows that are still open count no more events until {boundary}, because their first ones are gone. "
                "--incomplete continues them with the remaining events"
            )

    def _incomplete_rows(self, step: RebuildUnit, pipeline: PlannedPipeline, rebuild: PipelineRebuild) -> Iterator[str]:
        """Yield why complete rows would be replaced by incomplete ones, although their events are there."""
        if not self._options.waits:
            yield (
                "complete rows for a while: with --no-wait, rows lack events until the workers have caught up and have "
                "repaired them. Without it, the table keeps its rows until then"
            )
        elif needs_written_rows(pipeline) and (self._findings.repeated_replays(step) or rebuild.combines_partitions):
            yield "complete rows for a while: sessions, and what reads them, lack events until their replays have ended"
        ledgers = [manifest.ledger.get(step.name, {}) for manifest in self._deployed.manifests.values()]
        if not pipeline.is_repaired and (repaired := sum(ledger.get("repaired", 0) for ledger in ledgers)):
            yield f"{repaired:,} late events that repairs have added, because it now drops them. `fluvial replay` adds them again"

    def _newest_ms(self, step: RebuildUnit) -> int:
        topic = self._findings.event_topic(step)
        if topic in self._findings.emptied:
            summary = self._findings.summaries.get(step.name)
            return summary.first_open_start if summary else self._settings.clients.now_ms()
        return self._deployed.newest_ms(topic) or self._settings.clients.now_ms()

    def _count_irreplaceable(self, step: RebuildUnit, limit: Horizon | None) -> int:
        """Return the number of rows that a table loses if it is dropped."""
        if limit is not None:
            return sum(map(len, self._rows.scan(step.name, WindowRange(ALL_TIMES.begin, limit.complete_from))))
        ends = [numbers(rows, "window_end") for rows in self._rows.scan(step.name)]
        if not ends:
            return 0
        topic = self._rebuilds.event_topic(step)
        first_end = min(int(part.min()) for part in ends)
        earliest = self._findings.new_copies[topic].former_earliest_ms if topic in self._findings.new_copies else None
        if earliest is None:
            earliest = self._rebuilds.earliest_event_ms(topic, self._rebuilds.reach(step, topic).archive, first_end - 1)
        return sum(int((part <= earliest).sum()) for part in ends)
