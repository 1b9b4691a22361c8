"""The plan of `fluvial plan` and `fluvial apply`: what happens to each pipeline, and why."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING

from fluvial.errors import StorageUnavailableError
from fluvial.formats.avro.registry import Registry
from fluvial.formats.division import is_task_topic
from fluvial.formats.parsing.timestamps import iso_from_ms
from fluvial.operations.provision.alterations import TableChange
from fluvial.operations.rebuild.changes import Change, ChangePlan, PlanOptions, table_effects
from fluvial.operations.rebuild.compare import (
    has_state,
    keeps_its_columns,
    lost_checkpoints,
    pipeline_changes,
    rekey_changes,
    removed_pipelines,
    rule_notes,
)
from fluvial.operations.rebuild.copies import INTERRUPTED, CopyChange, CopyPlanner, NewCopy, PlanSources
from fluvial.operations.rebuild.deployed import read_deployed
from fluvial.operations.rebuild.reach import Cut, horizon_of, now_ms
from fluvial.operations.rebuild.rebuilds import RebuildPlanner, widest
from fluvial.operations.rebuild.stored_rows import ALL_TIMES, StoredRows, TableSummary, numbers
from fluvial.operations.resize.planning import ResizePlanner
from fluvial.operations.stores.losses import StoreCheck
from fluvial.operations.stores.saved_views import SavedViews
from fluvial.plan.graph import Catalog
from fluvial.producers.external.positions import read_positions
from fluvial.settings import Settings
from fluvial.storage.cassandra import connected
from fluvial.stream_apps.checkpoints.set_back import find_set_back_topics, refuse_lost_resize
from fluvial.stream_apps.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.stream_apps.pipelines.plan.result_table import table_spec
from fluvial.stream_apps.pipelines.rebuild.replays import needs_written_rows, replays_to_repeat
from fluvial.stream_apps.pipelines.rebuild.steps import Step, with_dependents
from fluvial.stream_apps.pipelines.replay.ranges import WindowRange
from fluvial.stream_apps.rebuilds import operator_owners
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.views.plan.planned import SHUFFLE_SUFFIX, PlannedView
from fluvial.stream_apps.views.plan.step import TABLE_PREFIX, TableStep
from fluvial.stream_apps.views.rebuild.plan import (
    Damage,
    ViewPlanner,
    find_altered_tables,
    forget_repaired_losses,
    plan_retentions,
)
from fluvial.stream_apps.views.rebuild.plan_versions import list_fault_notes
from fluvial.stream_apps.views.rebuild.removals import (
    count_stored_rows,
    find_abandoned_topics,
    find_irreplaceable_states,
    list_frozen_losses,
    list_undeclared_tables,
    refuse_to_discard_rows,
)
from fluvial.stream_apps.views.rebuild.table_changes import TableRecipe
from fluvial.stream_apps.views.rebuild.view_history import ViewHistories
from fluvial.transport.deployment import Horizon, Rebuild, Status, read_deployment

if TYPE_CHECKING:
    from fluvial.operations.rebuild.running_views import RunningViews
    from fluvial.stream_apps.views.rebuild.former_tables import FormerCheckpoints
    from fluvial.stream_apps.views.rebuild.lost_table import LostTable
    from fluvial.stream_apps.views.rebuild.tables import TablePlanner


def plan_changes(settings: Settings, catalog: Catalog, options: PlanOptions | None = None) -> ChangePlan:
    """Compare the declarations with what is deployed. Blocking; changes nothing.

    Raises:
        ChangeError: workers use a higher generation than the settings.
        PipelineError: the options name an unknown pipeline.
        FluvialError: a server or the archive does not answer.
    """
    options = options or PlanOptions()
    if not catalog.select_tables(settings.worker.pipelines):
        return _plan_rebuilds(settings, catalog, options)
    resize = ResizePlanner(settings, catalog, options)
    return resize.plan_first_step() or resize.extend(_plan_rebuilds(settings, catalog, options))


def _plan_rebuilds(settings: Settings, catalog: Catalog, options: PlanOptions) -> ChangePlan:
    catalog = catalog.with_division(read_deployment(settings).division)
    with Registry(settings.registry) as registry, connected(settings.cassandra, "read") as session:
        rows = StoredRows(session, settings.cassandra.keyspace)
        return _plan_with_readers(
            lambda readers: _ChangePlanner(settings, catalog, options, registry, rows).plan(readers),
            {view.name for view in catalog.views if any(part.name in options.rebuild for part in view.parts[:-1])},
        )


def _plan_with_readers(make_plan: Callable[[Collection[str]], ChangePlan], readers: set[str]) -> ChangePlan:
    """Return a plan that also rebuilds some readers, as far as that loses nothing and changes nothing else."""
    plan = make_plan(())
    actions = {(change.name, change.action) for change in plan.changes}
    readers = {name for name in readers if name in plan.unchanged or (name, "finish") in actions}
    while readers:
        extended = make_plan(readers)
        changes = {change.name: change for change in extended.changes}
        harmless_readers = {
            name
            for name in readers & changes.keys()
            if not (changes[name].losses or changes[name].needs or extended.deployment.rebuilds[name].frozen_rows)
            # The view that it reads would have to continue too, instead of being computed again.
            if name not in extended.continuations
            or not plan.continuations.keys().isdisjoint(_name_parts(extended, name))
        }
        if harmless_readers == readers:
            other_actions = {(change.name, change.action) for change in extended.changes if change.name not in readers}
            return extended if other_actions <= actions else plan
        readers = harmless_readers
    return plan


def _name_parts(plan: ChangePlan, continued_view: str) -> list[str]:
    return [part.name for part in plan.continuations[continued_view].view.parts]


class _ChangePlanner:
    """Collects the reasons for rebuilds, and then plans each affected step."""

    def __init__(
        self, settings: Settings, catalog: Catalog, options: PlanOptions, registry: Registry, rows: StoredRows
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._options = options
        self._rows = rows
        self._pipelines = catalog.select(settings.worker.pipelines)
        self._plans = catalog.plans(settings.worker.pipelines)
        views = catalog.select_views(settings.worker.pipelines)
        self._running_plans = read_deployed_catalog(settings, catalog).plans(settings.worker.pipelines)
        table_topics = [table.topic for table in catalog.select_tables(settings.worker.pipelines)]
        self._deployed = read_deployed(
            settings, list(dict.fromkeys([*self._plans, *self._running_plans, *table_topics]))
        )
        self._deployment = self._deployed.deployment
        self._rebuilds = RebuildPlanner(
            settings, catalog, registry, self._deployed, rows, settings.worker.archive or ""
        )
        self._steps = self._rebuilds.steps
        self._tables = {pipeline.name: self._compare_table(pipeline) for pipeline in self._pipelines}
        self._reasons: dict[str, list[str]] = defaultdict(list)
        self._added: set[str] = set()
        self._lost_topics: list[str] = []
        # Event topics whose events are gone, and those that have got more partitions.
        self._emptied: set[str] = set()
        self._widened: set[str] = set()
        # Of tables whose rows no checkpoint or log accounts for.
        self._summaries: dict[str, TableSummary | None] = {}
        self._lost_generations: dict[str, int] = {}
        self._sources = PlanSources(settings, catalog, registry, self._deployed, rows)
        self._external = {topic.name: topic for topic in catalog.external_topics(settings.worker.pipelines)}
        self._copies: list[CopyChange] = []
        self._new_copies: dict[str, NewCopy] = {}
        self._saved_views = SavedViews(settings, views, self._deployed.manifests.values())
        with closing(StoreCheck(settings, catalog, self._deployment, rows.session, registry)) as check:
            losses = check.find_losses()
        self._store_losses = self._saved_views.add_losses(losses)
        self._lost_tables = dict(self._examine_lost_tables())
        self._views = {
            view.name: ViewPlanner(view, self._sources, self._rebuilds, options, self._lost_tables.get(view.name))
            for view in views
        }
        self._added_views = {name for name, planner in self._views.items() if planner.is_added}
        # All that can be rebuilt.
        self._names = {*self._steps, *self._views}

    def plan(self, readers: Collection[str]) -> ChangePlan:
        """Return the plan. It also rebuilds those of some ``readers`` that the workers run."""
        changes = [
            *plan_retentions(self._sources),
            *self._plan_copies(),
            *find_altered_tables(self._sources, self._options),
        ]
        self._find_lost_stores()
        self._find_changed_declarations()
        self._add_readers(readers)
        damage = Damage(self._emptied, self._widened, self._lost_generations, self._new_copies)
        tables = self._compare_stored_tables(damage)
        self._keep_unchanged_states(tables, damage)
        if (catalog := self._choose_versions(tables)) is not self._catalog:
            return _ChangePlanner(self._settings, catalog, self._options, self._sources.registry, self._rows).plan(
                readers
            )
        changes += filter(None, (table.plan_retention() for table in tables.values()))
        retentions = {name: table.step.table.retention_ms for name, table in tables.items()}
        reasons = self._extend_reasons()
        rebuilds = dict(self._deployment.rebuilds)
        pauses = reasons or any(table.reasons for table in tables.values()) or any(map(self._uses_archive, self._added))
        continuations = {name: planner.continuation for name, planner in self._views.items() if planner.continuation}
        status: Status = "paused" if pauses or continuations else "log"
        for step in self._steps.values():
            if step.name in reasons or step.name in self._added:
                rebuild = self._plan_rebuild(step, reasons.get(step.name, []))
                rebuilds[step.name] = replace(
                    rebuild, status=status, is_held=self._options.waits and self._keeps_table(step)
                )
                changes.append(self._describe(step, rebuild, reasons.get(step.name, [])))
            elif step.name in rebuilds and rebuilds[step.name].is_unfinished:
                changes.append(self._describe_unfinished(step.name, rebuilds[step.name]))
        irreplaceable, discarded = self._divide_undeclared_states([table.step.name for table in tables.values()])
        replaced_topics = {state.topic for name in (*reasons, *discarded) for state in self._deployed.stored(name)}
        for table in tables.values():
            table.loses_view_state = table.step.table.task_topic in replaced_topics
            name = table.step.name
            if planned := table.plan():
                rebuilds[name], change = planned
                changes.append(change)
            elif name in rebuilds and rebuilds[name].is_unfinished:
                changes.append(self._describe_unfinished(name, rebuilds[name]))
            if not table.reasons:
                _add_losses(changes, table.step.table.name, table.list_edit_losses())
        running = self._plan_sharing(tables)
        continued_topics = running.topics if running else set()
        for name, planner in self._views.items():
            if name in reasons or name in self._added_views:
                own_tables = [tables[one] for one in planner.view.tables]
                shared_names = running.continued[name] if running else ()
                rebuild, change = planner.plan(reasons.get(name, []), damage, own_tables, self._histories, shared_names)
                rebuilds[name] = replace(rebuild, status=status)
                effects = (
                    *change.effects,
                    *(running.effects[name] if running else ()),
                    *self._describe_left_readers(name),
                )
                changes.append(replace(change, effects=effects))
            elif name in rebuilds and rebuilds[name].is_unfinished:
                changes.append(self._describe_unfinished(name, rebuilds[name]))
            elif name in self._lost_tables:
                changes.append(self._lost_tables[name].describe_refill())
        removed = removed_pipelines(self._catalog, self._deployed)
        dropped = self._tables_to_drop(removed)
        for name in dict.fromkeys([*removed, *dropped, *discarded]):
            before = self._deployment.rebuilds.get(name, Rebuild("", 0))
            rebuilds[name] = replace(before.as_removed(), raised_by=before.raised_by + (name not in irreplaceable))
            removal = self._describe_removal(name, [*dropped, *discarded])
            changes.append(replace(removal, losses=(*removal.losses, *list_frozen_losses(name, self._deployed))))
        rebuilds |= forget_repaired_losses(rebuilds, tables.values())
        required_columns = dict(self._deployment.required_columns)
        required_columns |= {name: table.list_required_columns() for name, table in tables.items()}
        changes += self._describe_required_columns(required_columns, changes)
        changed = {change.name for change in changes}
        abandoned_topics = find_abandoned_topics(self._catalog, self._deployed, changed)
        if not self._options.drop_removed:
            abandoned_topics.difference_update(*find_irreplaceable_states(self._settings, self._deployed, ()).values())
        left_out_tables = {
            name.removeprefix(TABLE_PREFIX): count_stored_rows(name, self._deployed)
            for name in list_undeclared_tables(self._catalog, self._deployed)
            if name not in discarded
        }
        unchanged_views = [view for view in self._catalog.newest.views if view.name not in changed]
        view_notes = list_fault_notes(unchanged_views, self._deployed)
        recipes = [self._plan_recipe(table, continued_topics) for table in tables.values()]
        return ChangePlan(
            tuple(changes),
            replace(
                self._deployment,
                rebuilds=rebuilds,
                recorded_generation=self._settings.worker.generation,
                retentions={**self._deployment.retentions, **retentions},
                required_columns={table: names for table, names in required_columns.items() if names},
            ),
            tuple(name for name in (*self._tables, *self._views) if name not in changed),
            (*rule_notes(self._plans, self._catalog.alerts, self._deployed), *view_notes),
            (*self._lost_topics, *sorted(abandoned_topics)),
            tuple(dropped),
            tuple(self._copies),
            tuple(filter(None, recipes)),
            {name: lacks for name, table in tables.items() if (lacks := table.describe_lacks())},
            (
                *(topic for name in dropped for topic in self._list_view_topics(name)),
                *self._list_task_topics(discarded),
            ),
            left_out_tables,
            tuple(name for name, table in tables.items() if table.needs_validation),
            tuple(sorted(continued_topics)),
            saved_views=tuple(view.name for view in self._saved_views.views),
            refills=tuple(
                replace(table.refill, writes_rows=False, is_exact=False) if name in continuations else table.refill
                for name, table in self._lost_tables.items()
            ),
            restored_rows={name: one for name, one in self._options.restored_rows.items() if name not in continuations},
            histories=self._histories,
            continuations=continuations,
            replayed_views=self._options.snapshot_views,
        )

    @cached_property
    def _checkpoints(self) -> "FormerCheckpoints":
        from fluvial.stream_apps.views.rebuild.former_tables import FormerCheckpoints  # loads DuckDB

        return FormerCheckpoints(self._settings, self._deployment)

    @cached_property
    def _histories(self) -> ViewHistories:
        return {name: planner.describe_history() for name, planner in self._views.items()}

    def _plan_recipe(self, table: "TablePlanner", continued_topics: Collection[str]) -> TableRecipe | None:
        """The views that continue a snapshot need the table's seeds, but get their own."""
        views = self._list_beginning_views(table)
        computed_views = tuple(view for view in views if self._views[view.name].continuation is None)
        if len(computed_views) == len(views):
            return table.plan_recipe(views, continued_topics)
        recipe = table.plan_recipe(views, [table.step.table.task_topic])
        return recipe and replace(recipe, views=computed_views, keeps_ids=True)

    # --- shared work

    def _is_beginning(self, view: str) -> bool:
        return view in self._reasons or view in self._added_views

    def _add_readers(self, readers: Collection[str]) -> None:
        for name in sorted(readers):
            if not any(state.is_left_out for state in self._deployed.current(name, name)):
                self._add_reason(name, "it shares the work of a view that --rebuild names")

    def _plan_sharing(self, tables: "dict[str, TablePlanner]") -> "RunningViews | None":
        """Return how each new view gets the views that it reads, if it can continue any."""
        views = [planner.view for name, planner in self._views.items() if self._is_beginning(name)]
        if all(len(view.parts) == 1 for view in views) or any(one.continuation for one in self._views.values()):
            return None
        from fluvial.operations.rebuild.running_views import RunningViews  # loads DuckDB

        intact_topics = {
            table.step.table.task_topic
            for table in tables.values()
            if table.is_intact_for(self._list_beginning_views(table))
        }
        # A seed in the shuffle topic depends on the numbers of partitions of all its senders.
        if not self._lost_topics:
            intact_topics.add(self._catalog.shuffle_topic)
        running = RunningViews(self._checkpoints, self._catalog, self._histories)
        running.choose(views, intact_topics.difference(self._lost_topics))
        return running

    def _describe_left_readers(self, view: str) -> Iterator[str]:
        for name, planner in self._views.items():
            if not self._is_beginning(name) and any(part.name == view for part in planner.view.parts):
                yield f"let view {name} compute it again, because that is not rebuilt; add --rebuild {name} to share the work"

    # --- reasons

    def _compare_stored_tables(self, damage: Damage) -> "dict[str, TablePlanner]":
        """Return the planner of each table, by its name. The views of a table that is rebuilt get a reason."""
        declared = self._catalog.select_tables(self._settings.worker.pipelines)
        if not declared:
            return {}
        # Only deployments with tables load DuckDB.
        from fluvial.stream_apps.views.rebuild.tables import TablePlanner

        tables = {
            one.name: TablePlanner(TableStep(one), self._sources, self._checkpoints, self._options, damage)
            for one in declared
        }
        examined: dict[str, list[PlannedView]] = {}
        # A join that is rebuilt with one table may need more of another.
        while pending := [name for name in tables if examined.get(name) != self._list_beginning_views(tables[name])]:
            table = tables[pending[0]]
            examined[pending[0]] = self._list_beginning_views(table)
            table.provide_for(examined[pending[0]])
            for view in self._plans[table.step.table.task_topic].views if table.reasons else ():
                self._add_reason(view.name, f"table {table.step.table.name} is rebuilt")
            self._restart_interrupted_rebuilds()
        return tables

    def _keep_unchanged_states(self, tables: "dict[str, TablePlanner]", damage: Damage) -> None:
        """Let the unchanged views continue their checkpoints if they would lose anything otherwise. A restore has a snapshot."""
        if self._options.restored or self._options.snapshot_views is not None:
            return
        inputs = {
            name: [tables[one] for one in planner.view.tables]
            for name, planner in self._views.items()
            if self._is_beginning(name)
        }
        if not (endangered := [name for name in inputs if self._views[name].needs_present_state(inputs[name])]):
            return
        from fluvial.stream_apps.views.rebuild.unchanged_views import PresentStates, add_sharing_views  # loads DuckDB

        states = PresentStates(self._deployed, self._checkpoints, self._lost_topics)
        related = add_sharing_views(endangered, {name: self._views[name].view for name in inputs})
        outcomes = {name: self._views[name].plan_present_state(states, damage, inputs[name]) for name in related}
        candidates = {name: outcome.view for name, outcome in outcomes.items() if not isinstance(outcome, str)}
        for name in {*endangered, *add_sharing_views(candidates.keys() & endangered, candidates)}:
            self._views[name].keep_present_state(outcomes[name])

    def _choose_versions(self, tables: "dict[str, TablePlanner]") -> Catalog:
        """Return the catalog with the plans that new and rebuilt views get."""
        versions = {view.name: view for view in self._catalog.views}
        digests: dict[str, set[str]] = {}
        for name, planner in sorted(self._views.items(), key=lambda item: len(item[1].view.upstream)):
            if self._is_beginning(name):
                scanned = {digest for part in planner.view.parts for digest in digests.get(part.name, ())}
                own_tables = [tables[one] for one in planner.view.tables]
                planner.choose_continuation(own_tables)
                versions[name] = planner.choose_version(own_tables, scanned, self._histories)
                digests[name] = {versions[name].digest}
            else:
                digests[name] = {state.fingerprint for state in self._deployed.current(name, name)}
        return self._catalog.with_versions({name: view.digest for name, view in versions.items()})

    def _list_beginning_views(self, table: "TablePlanner") -> list[PlannedView]:
        views = self._plans[table.step.table.task_topic].views
        return [view for view in views if self._is_beginning(view.name)]

    def _plan_copies(self) -> list[Change]:
        changes = []
        for name, position in read_positions(self._settings.kafka, self._external).items():
            planner = CopyPlanner(self._sources, self._external[name], position)
            is_named = name in self._named_topics().values()
            reasons = planner.find_reasons() + (["--rebuild names it"] if is_named else [])
            if not reasons and self._awaits_new_copy(name):
                reasons.append(INTERRUPTED)
            if not reasons:
                continue
            keeps_copy = self._options.keep_copies or (
                planner.changes_only_defaults and not self._awaits_new_copy(name)
            )
            copy = planner.plan_kept_copy() if keeps_copy and not is_named else planner.plan_new_copy()
            self._copies.append(copy)
            changes.append(Change(name, "copy", 0, tuple(reasons), copy.effects, losses=copy.losses))
            if copy.new_copy is not None:
                self._new_copies[name] = copy.new_copy
                self._rebuilds.expect_new_copy(name, copy.new_copy.cut)
                self._lost_topics.append(name)
                for step in self._steps.values():
                    if name in step.input_topics and not step.upstream:
                        self._add_reason(step.name, _copy_reason(name))
                views = [planner.view for planner in self._views.values()]
                for view in (view for view in views if any(table.topic == name for table in view.tables.values())):
                    self._add_reason(view.name, _copy_reason(name))
        return changes

    def _awaits_new_copy(self, topic: str) -> bool:
        """Return whether a rebuild is recorded whose first offsets were to come from a new copy."""
        paused = [rebuild for rebuild in self._deployment.rebuilds.values() if rebuild.status == "paused"]
        parts = [part for rebuild in paused for part in rebuild.by_topic() if part.topic == topic]
        return any(part.end_offsets and not part.first_offsets for part in parts)

    def _named_topics(self) -> dict[str, str]:
        """Return the full names of the external topics among those to rebuild. A pipeline of the same name comes first."""
        names = {name: self._settings.kafka.topic(name) for name in self._options.rebuild if name not in self._names}
        return {name: topic for name, topic in names.items() if topic in self._external}

    def _examine_lost_tables(self) -> "Iterator[tuple[str, LostTable]]":
        for view in self._saved_views.views:
            losses = [loss for loss in self._store_losses if loss.pipeline == view.name]
            if any(loss.kind == "table lost" for loss in losses):
                from fluvial.stream_apps.views.rebuild.lost_table import LostTable  # loads DuckDB

                yield view.name, LostTable(self._settings, self._saved_views.storage, view, losses)

    def _find_lost_stores(self) -> None:
        for topic in self._plans | self._running_plans:
            if (lost := lost_checkpoints(topic, self._deployed)) is not None:
                self._lost_topics.append(topic)
                self._note_lost_topic(topic, lost[0], self._emptied if lost[1] else self._widened)
        set_back_topics = self._find_set_back_topics()
        if not self._options.restored:
            refuse_lost_resize(set_back_topics, self._deployment)
        for topic in set_back_topics:
            if topic in self._running_plans and topic not in self._emptied:
                self._lost_topics.append(topic)
                self._note_lost_topic(topic, "Kafka was set back", self._emptied)
        origins = {table.topic for table in self._catalog.routed_tables.values()}
        for loss in self._store_losses:
            self._lost_generations[loss.pipeline] = loss.generation
            if loss.kind == "table lost" and loss.pipeline in self._lost_tables:
                continue  # it may need no rebuild
            if loss.kind != "partitions added" and loss.topic in origins:
                self._emptied.add(loss.topic)
            # Other views may have begun in the shared topic after the loss.
            if loss.topic not in self._running_plans or loss.topic == self._catalog.shuffle_topic:
                self._add_reason(loss.pipeline, loss.reason)
            elif loss.topic not in self._lost_topics:
                self._lost_topics.append(loss.topic)
                self._note_lost_topic(
                    loss.topic, loss.reason, self._widened if loss.kind == "partitions added" else self._emptied
                )
        for pipeline in self._pipelines:
            if has_state(pipeline, self._deployed):
                if self._tables[pipeline.name].is_missing:
                    self._add_reason(pipeline.name, "its table is missing")
            elif pipeline.name in self._deployment.rebuilds:
                self._add_reason(pipeline.name, "it is declared again")
            elif (summary := self._summary(pipeline)) is not None:
                self._add_reason(pipeline.name, "its table has rows, but the workers have no state of it")
                if summary.has_other_offsets and pipeline.rekey is None and pipeline.source not in self._emptied:
                    self._note_lost_topic(pipeline.source, f"{pipeline.source} has lost its records", self._emptied)

    def _find_set_back_topics(self) -> list[str]:
        if self._settings.storage.url and self._catalog.tables:
            with suppress(StorageUnavailableError):  # most plans need no file
                return find_set_back_topics(self._settings, self._checkpoints.store.storage, self._deployment)
        return []

    def _note_lost_topic(self, topic: str, reason: str, event_topics: set[str]) -> None:
        plan = self._running_plans.get(topic)
        if plan is None:
            return
        for name in dict.fromkeys([topic, *operator_owners(plan).values()]):
            if name in self._names:
                self._add_reason(name, reason)
        if plan.upstream is None:
            event_topics.add(topic)

    def _find_changed_declarations(self) -> None:
        named = [name.removeprefix(TABLE_PREFIX) for name in self._options.rebuild if name not in self._named_topics()]
        self._catalog.select(",".join(named))  # fails for unknown names
        for name, step in self._steps.items():
            declared = step.declared
            if isinstance(declared, PlannedRekey):
                reasons = rekey_changes(declared, self._deployed)
            else:
                reasons = pipeline_changes(declared, self._plans[declared.source], self._deployed)
                reasons += ["its table differs"] if self._tables[name].alters and not reasons else []
                reasons += ["--rebuild names it"] if name in self._options.rebuild else []
                if self._deployed.is_generation_raised and has_state(declared, self._deployed):
                    reasons.append(f"worker.generation is raised to {self._settings.worker.generation}")
                elif not has_state(declared, self._deployed) and (
                    self._tables[name].is_missing or self._has_input(step)
                ):
                    self._added.add(name)
            for reason in reasons:
                self._add_reason(name, reason)
        for name, planner in self._views.items():
            for reason in planner.find_reasons():
                self._add_reason(name, reason)

    def _restart_interrupted_rebuilds(self) -> None:
        if self._reasons or self._added or self._added_views or self._copies:
            for name, rebuild in self._deployment.rebuilds.items():
                # New seeds replace those of an earlier run.
                is_preparing = rebuild.status in ("paused", "archive") or (rebuild.archive and rebuild.is_unfinished)
                if is_preparing and name in self._names and name not in self._reasons:
                    self._add_reason(name, "its last rebuild was interrupted")

    def _extend_reasons(self) -> dict[str, list[str]]:
        """Return the reasons of all steps that are rebuilt, including those that others depend on, or that depend on others."""
        self._restart_interrupted_rebuilds()
        same_rows = [pipeline.name for pipeline in self._pipelines if self._has_same_rows(pipeline)]
        reasons = with_dependents(self._steps, self._reasons, same_rows)
        for name in sorted({*reasons, *self._added}):
            upstream = self._steps[name].upstream
            for needed in (other for other in upstream if other not in reasons and other not in self._added):
                if self._uses_archive(name):
                    self._add_reason(needed, f"{name} needs its output from the archive")
                elif self._repeated_replays(self._steps[needed]):
                    self._add_reason(needed, f"{name} needs the corrections of its replays")
        reasons = with_dependents(self._steps, self._reasons, same_rows)
        self._added -= {name for name, own in self._reasons.items() if not self._is_only_copied(own)}
        return reasons | {name: own for name, own in self._reasons.items() if name in self._views}

    def _is_only_copied(self, reasons: Sequence[str]) -> bool:
        """Return whether new copies are the only reasons. A new pipeline then stays one: it has no rows to protect."""
        return set(reasons) <= set(map(_copy_reason, self._new_copies))

    def _has_same_rows(self, pipeline: PlannedPipeline) -> bool:
        """Return whether a rebuild of a pipeline would only repeat its rows, possibly with more columns."""
        rebuild = self._deployment.rebuilds.get(pipeline.name)
        new_columns = self._tables[pipeline.name].added
        ends = dict(enumerate(rebuild.end_offsets)) if rebuild and rebuild.topic == pipeline.source else {}
        states = self._deployed.current(pipeline.name, pipeline.name)
        return (
            all(state.next_offset >= ends.get(state.partition, 0) for state in states)  # its readers have all rows
            and not self._deployed.is_generation_raised
            and pipeline.name not in self._options.rebuild
            and pipeline.source not in {*self._lost_topics, *self._emptied}
            and keeps_its_columns(pipeline, self._plans[pipeline.source], self._deployed, new_columns)
        )

    def _add_reason(self, name: str, reason: str) -> None:
        if reason not in self._reasons[name]:
            self._reasons[name].append(reason)

    def _has_input(self, step: Step) -> bool:
        return any(self._deployed.log(self._rebuilds.event_topic(step)).end_offsets)

    def _uses_archive(self, name: str) -> bool:
        step = self._steps[name]
        return bool(self._settings.worker.archive and self._rebuilds.reach(step, self._event_topic(step)).archive)

    def _event_topic(self, step: Step) -> str:
        """Return the event topic of a step; of the two of a join, one that has lost its events."""
        topics = self._rebuilds.event_topics(step)
        return next((topic for topic in topics if topic in self._emptied), topics[0])

    def _repeated_replays(self, step: Step) -> int:
        if not isinstance(step.declared, PlannedPipeline):
            return 0
        return len(replays_to_repeat(step.declared, self._rows.replays(step.name), None))

    def _compare_table(self, pipeline: PlannedPipeline) -> TableChange:
        spec = table_spec(pipeline, self._catalog.schema_of(pipeline.result_topic))
        generation = self._deployment.generation(pipeline.name)
        return self._rows.compare_table(spec, generation)

    def _summary(self, pipeline: PlannedPipeline) -> TableSummary | None:
        if pipeline.name not in self._summaries:
            ends = self._deployed.log(pipeline.source).end_offsets
            self._summaries[pipeline.name] = self._rows.summarise(pipeline.name, ends)
        return self._summaries[pipeline.name]

    # --- rebuilds

    def _plan_rebuild(self, step: Step, reasons: Sequence[str]) -> Rebuild:
        pipeline = step.declared
        event_topic = self._event_topic(step)
        if isinstance(pipeline, PlannedPipeline) and event_topic in self._emptied:
            self._summary(pipeline)
        generation = self._next_generation(step)
        rebuild = self._rebuilds.plan(step, generation - self._settings.worker.generation)
        copies = [self._new_copies[t] for t in self._rebuilds.event_topics(step) if t in self._new_copies]
        if any(copy.cut for copy in copies) and not self._options.incomplete:
            # The new copy begins at offset 0, so later rebuilds would take it for complete.
            rebuild = replace(rebuild, lost_log=rebuild.horizon)
        if isinstance(pipeline, PlannedRekey):
            return replace(rebuild, horizon=None) if self._options.incomplete else rebuild
        limit = rebuild.horizon
        if (summary := self._summaries.get(step.name)) is not None:
            rebuild = replace(rebuild, keeps_below=generation)
            if event_topic in self._emptied:
                rebuild = replace(rebuild, lost_log=self._horizon_of_lost_log(pipeline, event_topic, summary))
                limit = widest(limit, rebuild.lost_log)
        if limit is not None and self._has_other_windows(pipeline):
            boundary = self._rows.common_boundary(pipeline, limit.complete_from)
            limit = replace(limit, complete_from=boundary or limit.complete_from)
        self._rebuilds.limits[step.name] = limit
        rebuild = replace(
            rebuild, combines_partitions=pipeline.source in self._widened and pipeline.window.is_repairable
        )
        if limit is None:
            return rebuild
        if self._options.incomplete or step.name in self._added:
            deletes_from = pipeline.window.first_start(limit.complete_from - 1)
            return replace(rebuild, horizon=None, lost_log=None, deletes_from=deletes_from)
        return replace(rebuild, horizon=limit, deletes_from=limit.complete_from)

    def _keeps_table(self, step: Step) -> bool:
        """Return whether the rows of a step replace those that its table has."""
        table = self._tables.get(step.name)
        return table is not None and not (step.name in self._added or table.is_missing or table.replaced_because)

    def _next_generation(self, step: Step) -> int:
        """Return a generation above all that the rows and the state of a step can have."""
        name = step.name
        current = self._deployment.generation(step.name)
        used = [replay.generation for replay in self._rows.replays(name)]
        used += [summary.generation] if (summary := self._summaries.get(name)) else []
        used += [self._lost_generations.get(name, -1)]
        if self._deployed.is_generation_raised:
            return max(current, max(used) + 1)
        used += [self._settings.worker.generation + state.raised_by for state in self._deployed.stored(name)]
        return max(current if name in self._added else current + 1, max(used) + 1)

    def _horizon_of_lost_log(self, pipeline: PlannedPipeline, topic: str, summary: TableSummary) -> Horizon:
        """Return the horizon that protects the rows of a lost log, unless their events were published again."""
        deleted_until = min(summary.last_end, now_ms(), self._rebuilds.restart_ms(topic)) - 1
        horizon = horizon_of(pipeline, Cut(deleted_until, deleted_until, deleted_until))
        open_from = max(summary.first_open_start, deleted_until - pipeline.idle_timeout_ms)
        return replace(horizon, skipped_before=min(horizon.skipped_before, open_from))

    def _has_other_windows(self, pipeline: PlannedPipeline) -> bool:
        """Return whether the table keeps rows whose windows may overlap the new ones."""
        window = pipeline.window
        stored = self._deployed.description(pipeline.name).get("window")
        return window.is_tiled and stored != window.describe() and not self._tables[pipeline.name].replaced_because

    def _divide_undeclared_states(self, selected_tables: Sequence[str]) -> tuple[dict[str, set[str]], list[str]]:
        """Return the views and tables whose irreplaceable state stays, with their topics, and those that the user drops."""
        declared = {*self._catalog.results, *(TABLE_PREFIX + name for name in self._catalog.tables)}
        irreplaceable = find_irreplaceable_states(self._settings, self._deployed, declared)
        undeclared = {*irreplaceable, *list_undeclared_tables(self._catalog, self._deployed)}
        discarded = sorted(undeclared) if self._options.drop_removed else []
        refuse_to_discard_rows(self._settings, self._deployed, {*self._names, *selected_tables, *discarded})
        return ({} if discarded else irreplaceable), discarded

    def _tables_to_drop(self, removed: Sequence[str]) -> list[str]:
        earlier = [name for name, rebuild in self._deployment.rebuilds.items() if rebuild.status == "removed"]
        names = sorted({*removed, *earlier} - {one.name for one in self._catalog.select_results()})
        names = [name for name in names if not name.startswith(TABLE_PREFIX)]
        return [name for name in names if self._rows.has_table(name)] if self._options.drop_removed else []

    def _list_task_topics(self, steps: Sequence[str]) -> list[str]:
        """Return those that only some dropped tables have used. No erasure would reach their records any more."""
        if not self._catalog.division.is_routed:
            return []
        states = (state for name in steps if name.startswith(TABLE_PREFIX) for state in self._deployed.stored(name))
        topics = {state.topic for state in states} - self._catalog.routed_tables.keys()
        return sorted(topic for topic in topics if is_task_topic(topic))

    def _list_view_topics(self, name: str) -> list[str]:
        """Its dead letters stay until they expire, like the notes of which ones were handled."""
        result_topic = self._settings.kafka.topic(f"fluvial.{name}")
        own_shuffle = self._catalog.division.name_shuffle_topic(result_topic + SHUFFLE_SUFFIX)
        return [result_topic, own_shuffle] if self._rows.is_view(name) else []

    # --- descriptions

    def _describe(self, step: Step, rebuild: Rebuild, reasons: Sequence[str]) -> Change:
        generation = self._settings.worker.generation + rebuild.raised_by
        pipeline = step.declared
        if isinstance(pipeline, PlannedRekey):
            effect = f"create the topic again, and copy {pipeline.source} to it"
            return Change(step.name, "rebuild", generation, tuple(reasons), (effect,))
        is_added = step.name in self._added
        effects = [*table_effects(self._tables[step.name]), *self._reading_effects(step, rebuild)]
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

    def _reading_effects(self, step: Step, rebuild: Rebuild) -> Iterator[str]:
        limit = self._rebuilds.limits[step.name]
        horizon = rebuild.horizon
        windows = f"the windows from {iso_from_ms(horizon.complete_from)} on" if horizon else "all windows"
        if rebuild.topic:
            logs = [
                f"the new copy {r.topic}"
                if r.topic in self._new_copies
                else f"{sum(r.end_offsets) - sum(r.first_offsets):,} records of {r.topic}"
                for r in rebuild.by_topic()
            ]
            archive = f" and its archive in {rebuild.archive}" if rebuild.archive else ""
            yield f"compute {windows}, from {' and '.join(logs)}{archive}"
        else:
            yield f"compute {windows}, from the new output of {step.upstream[-1]}"
        table = self._tables[step.name]
        if horizon and self._keeps_table(step):
            without = f", without {', '.join(table.added)}" if table.added else ""
            yield f"keep the rows of earlier windows as they are{without}: some of their events are gone"
        elif limit and step.name in self._added:
            yield f"windows before {iso_from_ms(limit.complete_from)} may lack events that are gone"

    def _rebuild_effects(self, pipeline: PlannedPipeline, rebuild: Rebuild) -> Iterator[str]:
        if pipeline.is_repaired:
            yield "repair late events again"
        if count := self._repeated_replays(self._steps[pipeline.name]):
            yield f"repeat {count} of its replays"
        if rebuild.combines_partitions:
            yield "combine the events of keys that have moved to other partitions"
        if pipeline.name not in self._summaries and self._keeps_table(self._steps[pipeline.name]):
            yield "delete the rows of these windows that no longer follow from the declaration"
        if rebuild.rules:
            yield f"evaluate {', '.join(rebuild.rules)} again: receivers of alerts are notified again"

    def _losses(self, step: Step, pipeline: PlannedPipeline, rebuild: Rebuild) -> Iterator[str]:
        table = self._tables[step.name]
        limit = self._rebuilds.limits[step.name]
        for column in table.dropped:
            yield f"the values of column {column}"
        if table.replaced_because and (count := self._count_irreplaceable(step, limit)):
            yield f"{count:,} rows whose events are gone. To keep them, give the pipeline another table name"
        if pipeline.window.keeps_only_newest and pipeline.source in self._widened:
            yield "a key that has moved can keep the row of its former partition, until a rebuild without these records"
        if self._options.workers_lack_archive and pipeline.is_repaired and self._uses_archive(step.name):
            yield "late events of the archived windows, unless the workers have the setting worker.archive"
        if self._keeps_table(step):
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

    def _incomplete_rows(self, step: Step, pipeline: PlannedPipeline, rebuild: Rebuild) -> Iterator[str]:
        """Yield why complete rows would be replaced by incomplete ones, although their events are there."""
        if not self._options.waits:
            yield (
                "complete rows for a while: with --no-wait, rows lack events until the workers have caught up and have "
                "repaired them. Without it, the table keeps its rows until then"
            )
        elif needs_written_rows(pipeline) and (self._repeated_replays(step) or rebuild.combines_partitions):
            yield "complete rows for a while: sessions, and what reads them, lack events until their replays have ended"
        ledgers = [manifest.ledger.get(step.name, {}) for manifest in self._deployed.manifests.values()]
        if not pipeline.is_repaired and (repaired := sum(ledger.get("repaired", 0) for ledger in ledgers)):
            yield f"{repaired:,} late events that repairs have added, because it now drops them. `fluvial replay` adds them again"

    def _newest_ms(self, step: Step) -> int:
        topic = self._event_topic(step)
        if topic in self._emptied:
            summary = self._summaries.get(step.name)
            return summary.first_open_start if summary else now_ms()
        return self._deployed.newest_ms(topic) or now_ms()

    def _count_irreplaceable(self, step: Step, limit: Horizon | None) -> int:
        """Return the number of rows that a table loses if it is dropped."""
        if limit is not None:
            return sum(map(len, self._rows.scan(step.name, WindowRange(ALL_TIMES.begin, limit.complete_from))))
        ends = [numbers(rows, "window_end") for rows in self._rows.scan(step.name)]
        if not ends:
            return 0
        topic = self._rebuilds.event_topic(step)
        first_end = min(int(part.min()) for part in ends)
        earliest = self._new_copies[topic].former_earliest_ms if topic in self._new_copies else None
        if earliest is None:
            earliest = self._rebuilds.earliest_event_ms(topic, self._rebuilds.reach(step, topic).archive, first_end - 1)
        return sum(int((part <= earliest).sum()) for part in ends)

    def _describe_required_columns(self, columns: Mapping[str, list[str]], changes: Sequence[Change]) -> list[Change]:
        """Return the changes that no comparison of schemas has shown, such as those of external tables."""
        altered_tables = {change.name for change in changes if change.action == "alter"}
        return [
            Change(table, "alter", 0, ("its NOT NULL constraints have changed",), ("let the workers follow them",))
            for table, names in columns.items()
            if names != self._deployment.required_columns.get(table, []) and table not in altered_tables
        ]

    def _describe_unfinished(self, name: str, rebuild: Rebuild) -> Change:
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
            effects if name in self._tables or name in self._views else (of_others,),
            iso_from_ms(rebuild.horizon.complete_from) if rebuild.horizon else None,
        )

    def _describe_removal(self, name: str, dropped: Sequence[str]) -> Change:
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


def _add_losses(changes: list[Change], table: str, losses: Sequence[str]) -> None:
    """Show the losses of a table that is not rebuilt with the change of its columns."""
    for number, change in enumerate(changes):
        if (change.name, change.action) == (table, "alter"):
            changes[number] = replace(change, losses=(*change.losses, *losses))
            return
    if losses:
        changes.append(Change(table, "alter", 0, ("its columns have changed",), losses=tuple(losses)))


def _copy_reason(topic: str) -> str:
    return f"{topic} is copied again"
