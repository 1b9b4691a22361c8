"""Describes the planned changes for users: their reasons, effects and losses."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.query.table_scan import WindowRange
from fluvial.base.transport.deployment import Horizon, Rebuild
from fluvial.deployment.changes.stored_rows import ALL_TIMES, numbers
from fluvial.deployment.changes.views.removals import count_stored_rows
from fluvial.operations.apply.planning.changes import Change, table_effects
from fluvial.operations.apply.planning.reasons import Findings
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.rebuild.replays import needs_written_rows
from fluvial.pipelines.rebuild.steps import RebuildUnit
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX


class ChangeDescriber:
    """Turns planned rebuilds and removals into the changes of a plan."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._settings = findings.settings
        self._options = findings.options
        self._rows = findings.rows
        self._deployed = findings.deployed
        self._deployment = findings.deployment
        self._rebuilds = findings.rebuilds
        self._views = findings.views

    def describe(self, step: RebuildUnit, rebuild: Rebuild, reasons: Sequence[str]) -> Change:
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

    def _reading_effects(self, step: RebuildUnit, rebuild: Rebuild) -> Iterator[str]:
        limit = self._rebuilds.limits[step.name]
        horizon = rebuild.horizon
        windows = f"the windows from {iso_from_ms(horizon.complete_from)} on" if horizon else "all windows"
        if rebuild.topic:
            logs = [
                f"the new copy {r.topic}"
                if r.topic in self._findings.new_copies
                else f"{sum(r.end_offsets) - sum(r.first_offsets):,} records of {r.topic}"
                for r in rebuild.by_topic()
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

    def _rebuild_effects(self, pipeline: PlannedPipeline, rebuild: Rebuild) -> Iterator[str]:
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

    def _losses(self, step: RebuildUnit, pipeline: PlannedPipeline, rebuild: Rebuild) -> Iterator[str]:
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
        boundary = iso_from_ms(limit.complete_from)
        if rebuild.horizon is None:
            yield f"complete rows before {boundary} can be replaced by incomplete ones"
        elif pipeline.window.has_time_bucket and limit.complete_from > self._newest_ms(step):
            yield (
                f"windows that are still open count no more events until {boundary}, because their first ones are gone. "
                "--incomplete continues them with the remaining events"
            )

    def _incomplete_rows(self, step: RebuildUnit, pipeline: PlannedPipeline, rebuild: Rebuild) -> Iterator[str]:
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

    def describe_required_columns(self, columns: Mapping[str, list[str]], changes: Sequence[Change]) -> list[Change]:
        """Return the changes that no comparison of schemas has shown, such as those of external tables."""
        altered_tables = {change.name for change in changes if change.action == "alter"}
        return [
            Change(table, "alter", 0, ("its NOT NULL constraints have changed",), ("let the workers follow them",))
            for table, names in columns.items()
            if names != self._deployment.required_columns.get(table, []) and table not in altered_tables
        ]

    def describe_unfinished(self, name: str, rebuild: Rebuild) -> Change:
        """Return the change that finishes an earlier rebuild."""
        pending = {
            "paused": "alter its table, and compute its rows",
            "archive": f"continue to read the archive in {rebuild.archive}" if rebuild.archive else "compute its rows",
            "log": "wait until the workers have computed its rows",
        }
        of_others = "let the workers continue it" if name.startswith(TABLE_PREFIX) else "copy its records again"
        writing = ("write these rows: until then, its table gets none of them",) if rebuild.is_held else ()
        effects = (pending[rebuild.status], *writing, "delete the rows that no longer follow from the declaration")
        return Change(
            name,
            "finish",
            self._deployment.generation(name),
            ("its rebuild has begun",),
            effects if name in self._findings.tables or name in self._views else (of_others,),
            iso_from_ms(rebuild.horizon.complete_from) if rebuild.horizon else None,
        )

    def describe_removal(self, name: str, dropped: Sequence[str]) -> Change:
        """Return the change for a name that is no longer declared."""
        change = Change(name, "remove", self._deployment.generation(name), ("it is no longer declared",))
        if name.startswith(TABLE_PREFIX):
            loss = f"all its stored rows ({count_stored_rows(name, self._deployed):,})"
            return replace(change, effects=("remove its files; its topic stays",), losses=(loss,))
        if name in dropped:
            deletions = ["delete its topics"] if self._rows.is_view(name) else []
            count = f" ({sum(map(len, self._rows.scan_view(name))):,})" if self._rows.is_view(name) else ""
            return replace(
                change, effects=("stop computing it", "drop its table", *deletions), losses=(f"all its rows{count}",)
            )
        return replace(change, effects=("stop computing it", "keep its table; --drop-removed drops it"))

    def describe_left_readers(self, view: str) -> Iterator[str]:
        """Yield an effect for each reader that is not rebuilt with a view."""
        for name, planner in self._views.items():
            if not self._findings.is_beginning(name) and any(part.name == view for part in planner.view.parts):
                yield f"let view {name} compute it again, because that is not rebuilt; add --rebuild {name} to share the work"


def add_losses(changes: list[Change], table: str, losses: Sequence[str]) -> None:
    """Show the losses of a table that is not rebuilt with the change of its columns."""
    for number, change in enumerate(changes):
        if (change.name, change.action) == (table, "alter"):
            changes[number] = replace(change, losses=(*change.losses, *losses))
            return
    if losses:
        changes.append(Change(table, "alter", 0, ("its columns have changed",), losses=tuple(losses)))
