"""Finds the reasons for rebuilds, by comparing the declarations with what is deployed."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, suppress
from functools import cached_property
from typing import TYPE_CHECKING

from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.compare import (
    has_state,
    keeps_its_columns,
    lost_checkpoints,
    pipeline_changes,
    rekey_changes,
)
from fluvial.deployment.changes.deployed import read_deployed
from fluvial.deployment.changes.rebuilds import RebuildPlanner
from fluvial.deployment.changes.stored_rows import KeyspaceReader, TableSummary
from fluvial.deployment.provision.alterations import TableChange
from fluvial.deployment.stores.losses import StoreCheck
from fluvial.deployment.stores.saved_views import SavedViews
from fluvial.errors import StorageUnavailableError
from fluvial.operations.apply.planning.changes import Change, PlanOptions
from fluvial.operations.apply.planning.copies import INTERRUPTED, CopyChange, CopyPlanner, NewCopy, PlanSources
from fluvial.operations.apply.planning.trusted_views import list_trusted_views
from fluvial.operations.apply.views.plan import Damage, ViewPlanner
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.pipelines.plan.result_table import table_spec
from fluvial.pipelines.rebuild.replays import replays_to_repeat
from fluvial.pipelines.rebuild.steps import RebuildUnit, with_dependents
from fluvial.producers.external.positions import read_positions
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.set_back import find_set_back_topics, refuse_lost_resize
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.worker.rebuilds import operator_owners

if TYPE_CHECKING:
    from fluvial.deployment.changes.views.former_tables import FormerCheckpoints
    from fluvial.operations.apply.views.lost_table import LostTable
    from fluvial.operations.apply.views.tables import TablePlanner


class Findings:
    """What is deployed, and the ``reasons`` that its methods have found so far, by the name of a step or view."""

    def __init__(
        self, settings: Settings, catalog: Catalog, options: PlanOptions, registry: Registry, rows: KeyspaceReader
    ) -> None:
        self.settings = settings
        self.catalog = catalog
        self.options = options
        self.rows = rows
        self._pipelines = catalog.select(settings.worker.pipelines)
        self.plans = catalog.plans(settings.worker.pipelines)
        views = catalog.select_views(settings.worker.pipelines)
        self._running_plans = read_deployed_catalog(settings, catalog).plans(settings.worker.pipelines)
        table_topics = [table.topic for table in catalog.select_tables(settings.worker.pipelines)]
        self.deployed = read_deployed(settings, list(dict.fromkeys([*self.plans, *self._running_plans, *table_topics])))
        self.deployment = self.deployed.deployment
        self.rebuilds = RebuildPlanner(settings, catalog, registry, self.deployed, rows, settings.worker.archive or "")
        self.steps = self.rebuilds.steps
        self.tables = {pipeline.name: self._compare_table(pipeline) for pipeline in self._pipelines}
        self._reasons: dict[str, list[str]] = defaultdict(list)
        self.added: set[str] = set()
        self.lost_topics: list[str] = []
        # Event topics whose events are gone, and those that have got more partitions.
        self.emptied: set[str] = set()
        self.widened: set[str] = set()
        # Of tables whose rows no checkpoint or log accounts for.
        self.summaries: dict[str, TableSummary | None] = {}
        self.lost_generations: dict[str, int] = {}
        self.sources = PlanSources(settings, catalog, registry, self.deployed, rows)
        self._external = {topic.name: topic for topic in catalog.external_topics(settings.worker.pipelines)}
        self.copies: list[CopyChange] = []
        self.new_copies: dict[str, NewCopy] = {}
        self.saved_views = SavedViews(settings, views, self.deployed.manifests.values())
        is_repair = options.rebuild or options.restored
        trusted_names = set() if is_repair else list_trusted_views(views, self.deployed)
        trusted_names -= {view.name for view in self.saved_views.views}
        with closing(StoreCheck(settings, catalog, self.deployment, rows.session, registry)) as check:
            losses = check.find_losses(trusted_names=trusted_names)
            if losses and trusted_names:  # their cause may have reached the others too
                losses = check.find_losses()
        self._store_losses = self.saved_views.add_losses(losses)
        self.lost_tables = dict(self._examine_lost_tables())
        self.views = {
            view.name: ViewPlanner(view, self.sources, self.rebuilds, options, self.lost_tables.get(view.name))
            for view in views
        }
        self.added_views = {name for name, planner in self.views.items() if planner.is_added}
        # All that can be rebuilt.
        self.names = {*self.steps, *self.views}

    @cached_property
    def checkpoints(self) -> "FormerCheckpoints":
        """The checkpoints that the workers have written."""
        from fluvial.deployment.changes.views.former_tables import FormerCheckpoints  # loads DuckDB

        return FormerCheckpoints(self.settings, self.deployment)

    def is_beginning(self, view: str) -> bool:
        """Return whether a view is new or rebuilt."""
        return view in self._reasons or view in self.added_views

    def add_readers(self, readers: Collection[str]) -> None:
        """Rebuild some views, as far as the workers run them."""
        for name in sorted(readers):
            if not any(state.is_left_out for state in self.deployed.current(name, name)):
                self._add_reason(name, "it shares the work of a view that --rebuild names")

    def compare_stored_tables(self, damage: Damage) -> "dict[str, TablePlanner]":
        """Return the planner of each table, by its name. The views of a table that is rebuilt get a reason."""
        declared = self.catalog.select_tables(self.settings.worker.pipelines)
        if not declared:
            return {}
        # Only deployments with tables load DuckDB.
        from fluvial.operations.apply.views.tables import TablePlanner

        tables = {
            one.name: TablePlanner(TableStep(one), self.sources, self.checkpoints, self.options, damage)
            for one in declared
        }
        examined: dict[str, list[PlannedView]] = {}
        # A join that is rebuilt with one table may need more of another.
        while pending := [name for name in tables if examined.get(name) != self.list_beginning_views(tables[name])]:
            table = tables[pending[0]]
            examined[pending[0]] = self.list_beginning_views(table)
            table.provide_for(examined[pending[0]])
            for view in self.plans[table.step.table.task_topic].views if table.reasons else ():
                self._add_reason(view.name, f"table {table.step.table.name} is rebuilt")
            self._restart_interrupted_rebuilds()
        return tables

    def list_beginning_views(self, table: "TablePlanner") -> list[PlannedView]:
        """Return the new and rebuilt views of a table."""
        views = self.plans[table.step.table.task_topic].views
        return [view for view in views if self.is_beginning(view.name)]

    def plan_copies(self) -> list[Change]:
        """Return the changes of external topics. The readers of a new copy get a reason."""
        changes = []
        for name, position in read_positions(self.settings.kafka, self._external).items():
            planner = CopyPlanner(self.sources, self._external[name], position)
            is_named = name in self._named_topics().values()
            reasons = planner.find_reasons() + (["--rebuild names it"] if is_named else [])
            if not reasons and self._awaits_new_copy(name):
                reasons.append(INTERRUPTED)
            if not reasons:
                continue
            keeps_copy = self.options.keep_copies or (planner.changes_only_defaults and not self._awaits_new_copy(name))
            copy = planner.plan_kept_copy() if keeps_copy and not is_named else planner.plan_new_copy()
            self.copies.append(copy)
            changes.append(Change(name, "copy", 0, tuple(reasons), copy.effects, losses=copy.losses))
            if copy.new_copy is not None:
                self.new_copies[name] = copy.new_copy
                self.rebuilds.expect_new_copy(name, copy.new_copy.cut)
                self.lost_topics.append(name)
                for step in self.steps.values():
                    if name in step.input_topics and not step.upstream:
                        self._add_reason(step.name, _copy_reason(name))
                views = [planner.view for planner in self.views.values()]
                for view in (view for view in views if any(table.topic == name for table in view.tables.values())):
                    self._add_reason(view.name, _copy_reason(name))
        return changes

    def _awaits_new_copy(self, topic: str) -> bool:
        """Return whether a rebuild is recorded whose first offsets were to come from a new copy."""
        paused = [rebuild for rebuild in self.deployment.rebuilds.values() if rebuild.status == "paused"]
        parts = [part for rebuild in paused for part in rebuild.by_topic() if part.topic == topic]
        return any(part.end_offsets and not part.first_offsets for part in parts)

    def _named_topics(self) -> dict[str, str]:
        """Return the full names of the external topics among those to rebuild. A pipeline of the same name comes first."""
        names = {name: self.settings.kafka.topic(name) for name in self.options.rebuild if name not in self.names}
        return {name: topic for name, topic in names.items() if topic in self._external}

    def _examine_lost_tables(self) -> "Iterator[tuple[str, LostTable]]":
        for view in self.saved_views.views:
            losses = [loss for loss in self._store_losses if loss.pipeline == view.name]
            if any(loss.kind == "table lost" for loss in losses):
                from fluvial.operations.apply.views.lost_table import LostTable  # loads DuckDB

                yield view.name, LostTable(self.settings, self.saved_views.storage, view, losses)

    def find_lost_stores(self) -> None:
        """Add the reasons that follow from lost checkpoints, records and tables."""
        for topic in self.plans | self._running_plans:
            if (lost := lost_checkpoints(topic, self.deployed)) is not None:
                self.lost_topics.append(topic)
                self._note_lost_topic(topic, lost[0], self.emptied if lost[1] else self.widened)
        set_back_topics = self._find_set_back_topics()
        if not self.options.restored:
            refuse_lost_resize(set_back_topics, self.deployment)
        for topic in set_back_topics:
            if topic in self._running_plans and topic not in self.emptied:
                self.lost_topics.append(topic)
                self._note_lost_topic(topic, "Kafka was set back", self.emptied)
        origins = {table.topic for table in self.catalog.routed_tables.values()}
        for loss in self._store_losses:
            self.lost_generations[loss.pipeline] = loss.generation
            if loss.kind == "table lost" and loss.pipeline in self.lost_tables:
                continue  # it may need no rebuild
            if loss.kind != "partitions added" and loss.topic in origins:
                self.emptied.add(loss.topic)
            # Other views may have begun in the shared topic after the loss.
            if loss.topic not in self._running_plans or loss.topic == self.catalog.shuffle_topic:
                self._add_reason(loss.pipeline, loss.reason)
            elif loss.topic not in self.lost_topics:
                self.lost_topics.append(loss.topic)
                self._note_lost_topic(
                    loss.topic, loss.reason, self.widened if loss.kind == "partitions added" else self.emptied
                )
        for pipeline in self._pipelines:
            if has_state(pipeline, self.deployed):
                if self.tables[pipeline.name].is_missing:
                    self._add_reason(pipeline.name, "its table is missing")
            elif pipeline.name in self.deployment.rebuilds:
                self._add_reason(pipeline.name, "it is declared again")
            elif (summary := self.summary(pipeline)) is not None:
                self._add_reason(pipeline.name, "its table has rows, but the workers have no state of it")
                if summary.has_other_offsets and pipeline.rekey is None and pipeline.source not in self.emptied:
                    self._note_lost_topic(pipeline.source, f"{pipeline.source} has lost its records", self.emptied)

    def _find_set_back_topics(self) -> list[str]:
        if self.settings.storage.url and self.catalog.tables:
            with suppress(StorageUnavailableError):  # most plans need no file
                return find_set_back_topics(self.settings, self.checkpoints.store.storage, self.deployment)
        return []

    def _note_lost_topic(self, topic: str, reason: str, event_topics: set[str]) -> None:
        plan = self._running_plans.get(topic)
        if plan is None:
            return
        for name in dict.fromkeys([topic, *operator_owners(plan).values()]):
            if name in self.names:
                self._add_reason(name, reason)
        if plan.upstream is None:
            event_topics.add(topic)

    def find_changed_declarations(self) -> None:
        """Add the reasons that follow from edits and options, and note the new pipelines."""
        named = [name.removeprefix(TABLE_PREFIX) for name in self.options.rebuild if name not in self._named_topics()]
        self.catalog.select(",".join(named))  # fails for unknown names
        for name, step in self.steps.items():
            declared = step.declared
            if isinstance(declared, PlannedRekey):
                reasons = rekey_changes(declared, self.deployed)
            else:
                reasons = pipeline_changes(declared, self.plans[declared.source], self.deployed)
                reasons += ["its table differs"] if self.tables[name].alters and not reasons else []
                reasons += ["--rebuild names it"] if name in self.options.rebuild else []
                if self.deployed.is_generation_raised and has_state(declared, self.deployed):
                    reasons.append(f"worker.generation is raised to {self.settings.worker.generation}")
                elif not has_state(declared, self.deployed) and (self.tables[name].is_missing or self._has_input(step)):
                    self.added.add(name)
            for reason in reasons:
                self._add_reason(name, reason)
        for name, planner in self.views.items():
            for reason in planner.find_reasons():
                self._add_reason(name, reason)

    def _restart_interrupted_rebuilds(self) -> None:
        if self._reasons or self.added or self.added_views or self.copies:
            for name, rebuild in self.deployment.rebuilds.items():
                # New seeds replace those of an earlier run.
                is_preparing = rebuild.status in ("paused", "archive") or (rebuild.archive and rebuild.is_unfinished)
                if is_preparing and name in self.names and name not in self._reasons:
                    self._add_reason(name, "its last rebuild was interrupted")

    def extend_reasons(self) -> dict[str, list[str]]:
        """Return the reasons of all steps that are rebuilt, including those that others depend on, or that depend on others."""
        self._restart_interrupted_rebuilds()
        same_rows = [pipeline.name for pipeline in self._pipelines if self._has_same_rows(pipeline)]
        reasons = with_dependents(self.steps, self._reasons, same_rows)
        for name in sorted({*reasons, *self.added}):
            upstream = self.steps[name].upstream
            for needed in (other for other in upstream if other not in reasons and other not in self.added):
                if self.uses_archive(name):
                    self._add_reason(needed, f"{name} needs its output from the archive")
                elif self.repeated_replays(self.steps[needed]):
                    self._add_reason(needed, f"{name} needs the corrections of its replays")
        reasons = with_dependents(self.steps, self._reasons, same_rows)
        self.added -= {name for name, own in self._reasons.items() if not self._is_only_copied(own)}
        return reasons | {name: own for name, own in self._reasons.items() if name in self.views}

    def _is_only_copied(self, reasons: Sequence[str]) -> bool:
        """Return whether new copies are the only reasons. A new pipeline then stays one: it has no rows to protect."""
        return set(reasons) <= set(map(_copy_reason, self.new_copies))

    def _has_same_rows(self, pipeline: PlannedPipeline) -> bool:
        """Return whether a rebuild of a pipeline would only repeat its rows, possibly with more columns."""
        rebuild = self.deployment.rebuilds.get(pipeline.name)
        new_columns = self.tables[pipeline.name].added
        ends = dict(enumerate(rebuild.end_offsets)) if rebuild and rebuild.topic == pipeline.source else {}
        states = self.deployed.current(pipeline.name, pipeline.name)
        return (
            all(state.next_offset >= ends.get(state.partition, 0) for state in states)  # its readers have all rows
            and not self.deployed.is_generation_raised
            and pipeline.name not in self.options.rebuild
            and pipeline.source not in {*self.lost_topics, *self.emptied}
            and keeps_its_columns(pipeline, self.plans[pipeline.source], self.deployed, new_columns)
        )

    def _add_reason(self, name: str, reason: str) -> None:
        if reason not in self._reasons[name]:
            self._reasons[name].append(reason)

    def _has_input(self, step: RebuildUnit) -> bool:
        return any(self.deployed.log(self.rebuilds.event_topic(step)).end_offsets)

    def uses_archive(self, name: str) -> bool:
        """Return whether a rebuild of a step would read the archive."""
        step = self.steps[name]
        return bool(self.settings.worker.archive and self.rebuilds.reach(step, self.event_topic(step)).archive)

    def event_topic(self, step: RebuildUnit) -> str:
        """Return the event topic of a step; of the two of a join, one that has lost its events."""
        topics = self.rebuilds.event_topics(step)
        return next((topic for topic in topics if topic in self.emptied), topics[0])

    def repeated_replays(self, step: RebuildUnit) -> int:
        """Return how many replays a rebuild of a step would repeat."""
        if not isinstance(step.declared, PlannedPipeline):
            return 0
        return len(replays_to_repeat(step.declared, self.rows.replays(step.name), None))

    def _compare_table(self, pipeline: PlannedPipeline) -> TableChange:
        spec = table_spec(pipeline, self.catalog.schema_of(pipeline.result_topic))
        generation = self.deployment.generation(pipeline.name)
        return self.rows.compare_table(spec, generation)

    def summary(self, pipeline: PlannedPipeline) -> TableSummary | None:
        """Return the summary of a pipeline's table, and keep it in ``summaries``."""
        if pipeline.name not in self.summaries:
            ends = self.deployed.log(pipeline.source).end_offsets
            self.summaries[pipeline.name] = self.rows.summarise(pipeline.name, ends)
        return self.summaries[pipeline.name]

    def keeps_table(self, step: RebuildUnit) -> bool:
        """Return whether the rows of a step replace those that its table has."""
        table = self.tables.get(step.name)
        return table is not None and not (step.name in self.added or table.is_missing or table.replaced_because)


def _copy_reason(topic: str) -> str:
    return f"{topic} is copied again"
