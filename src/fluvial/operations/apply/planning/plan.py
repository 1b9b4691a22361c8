"""Makes the plan of `fluvial plan` and `fluvial apply`: what happens to each table and view, and why.

`Findings` reads the deployed state and collects reasons for rebuilds. A `TablePlanner` or `ViewPlanner` plans each table or view,
and this module combines their results with removals and a resize into one `ChangePlan`.

A "beginning" view is new or rebuilt. A "version" of a view is one of its possible plans. State is "irreplaceable" if it cannot be
computed again.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import cached_property

from fluvial.base.cassandra import connected
from fluvial.base.cassandra.future_timestamps import require_writable_generation
from fluvial.base.formats.division import is_task_topic, remove_division_number
from fluvial.base.transport.deployment import Rebuild, Status, read_deployment
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes.compare import list_removed_views, missed_records
from fluvial.deployment.changes.services import require_runnable
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.deployment.changes.views.plan_versions import list_fault_notes
from fluvial.deployment.changes.views.removals import (
    count_stored_rows,
    find_abandoned_topics,
    find_irreplaceable_states,
    list_frozen_losses,
    list_undeclared_tables,
    refuse_to_discard_rows,
)
from fluvial.deployment.changes.views.table_changes import TableSeeds
from fluvial.deployment.upgrade.pipelines import require_converted_tables
from fluvial.operations.apply.changes import Alterations, ChangePlan, KeptRows, PlanOptions, SeedPlan
from fluvial.operations.apply.edits.renamed_views import Renames
from fluvial.operations.apply.histories import Continuation, ViewHistories
from fluvial.operations.apply.loading.snapshots import load_own_snapshot
from fluvial.operations.apply.planning.descriptions import ChangeDescriber, add_losses
from fluvial.operations.apply.planning.reasons import Findings
from fluvial.operations.apply.planning.schemas_and_topics import find_altered_tables, plan_topic_settings
from fluvial.operations.apply.resize.planning import ResizePlanner
from fluvial.operations.apply.sources import Damage
from fluvial.operations.apply.steps.sequence import list_steps
from fluvial.operations.apply.views.gaps import forget_repaired_losses
from fluvial.operations.apply.views.plan import BLOCKED_READERS, ViewPlanner
from fluvial.operations.apply.views.removed_alerts import RemovedAlerts
from fluvial.operations.apply.views.running_views import RunningViews
from fluvial.operations.apply.views.tables import TablePlanner
from fluvial.operations.apply.views.unchanged_views import PresentStates, add_sharing_views
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX
from fluvial.stream_apps.plan.applied import describe_declarations, read_applied
from fluvial.stream_apps.plan.copy_names import letter_topic
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.shuffle_schemas import SHUFFLE_SUFFIX
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.freshness.positions import MORE_VIEWS, decode_positions
from fluvial.stream_apps.worker.rebuilds import REPLACED_VIEW_PREFIX


def plan_changes(settings: Settings, catalog: Catalog, options: PlanOptions | None = None) -> ChangePlan:
    """Compare the declarations with what is deployed. Blocking; changes nothing.

    Raises:
        ChangeError: workers use a higher generation than the settings.
        PipelineError: the options name an unknown view or table.
        FluvialError: a server or the archive does not answer.
    """
    options = options or PlanOptions()
    require_runnable(catalog.unavailable)
    require_writable_generation(settings.cassandra, settings.worker.generation, "worker.generation")
    if not catalog.select_tables(settings.worker.pipelines) and not read_deployment(settings).is_sealed:
        return _plan_rebuilds(settings, catalog, options)
    resize = ResizePlanner(settings, catalog, options)
    return resize.plan_first_step() or resize.extend(_plan_rebuilds(settings, catalog, options))


def _plan_rebuilds(settings: Settings, catalog: Catalog, options: PlanOptions) -> ChangePlan:
    catalog = catalog.with_division(read_deployment(settings).division)
    with open_registry(settings.registry) as registry, connected(settings.cassandra, "read") as session:
        require_converted_tables(session, settings.cassandra.keyspace, catalog.results)
        rows = KeyspaceReader(session, settings.cassandra.keyspace)

        def make_plan(options: PlanOptions) -> ChangePlan:
            return _plan_with_readers(
                lambda readers: _ChangePlanner(Findings(settings, catalog, options, registry, rows)).plan(readers),
                {view.name for view in catalog.views if any(part.name in options.rebuild for part in view.parts[:-1])},
            )

        plan = make_plan(options)
        if plan.seeds.snapshot_candidates and (
            views := load_own_snapshot(settings, catalog, plan.seeds.snapshot_candidates)
        ):
            with_snapshot = make_plan(replace(options, snapshot_views=views))
            # All views of a plan continue the same state.
            if with_snapshot.seeds.continuations.keys() > plan.seeds.continuations.keys():
                plan = with_snapshot
        resolutions = RemovedAlerts(settings, catalog, plan.deployment, rows).plan()
    new_rows = [change for change in plan.changes if change.name in catalog.results]
    if highest := max(new_rows, key=lambda change: change.generation, default=None):
        require_writable_generation(settings.cassandra, highest.generation, highest.name)
    applied, declarations = read_applied(settings), describe_declarations(settings, catalog)
    is_stored = applied.is_followed and applied.has_same_content(declarations) if applied else not declarations.sql
    plan = replace(plan, changes=(*plan.changes, *resolutions), new_declarations=None if is_stored else declarations)
    return replace(plan, steps=list_steps(settings, catalog, plan, options))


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
            if not (changes[name].losses or changes[name].needs or extended.deployment.view_rebuild(name).frozen_rows)
            # The view that it reads would have to continue too, instead of being computed again.
            if name not in extended.seeds.continuations
            or not plan.seeds.continuations.keys().isdisjoint(_name_parts(extended, name))
        }
        if harmless_readers == readers:
            other_actions = {(change.name, change.action) for change in extended.changes if change.name not in readers}
            return extended if other_actions <= actions else plan
        readers = harmless_readers
    return plan


def _name_parts(plan: ChangePlan, continued_view: str) -> list[str]:
    return [part.name for part in plan.seeds.continuations[continued_view].view.parts]


class _ChangePlanner:
    """Collects the reasons for rebuilds, and then plans each affected step."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._describer = ChangeDescriber(findings)
        self._settings = findings.settings
        self._catalog = findings.catalog
        self._options = findings.options
        self._rows = findings.rows
        self._deployed = findings.deployed
        self._deployment = findings.deployment
        self._views = findings.views
        self._snapshot_candidates: set[str] = set()

    def plan(self, readers: Collection[str]) -> ChangePlan:
        """Return the plan. It also rebuilds those of some ``readers`` that the workers run."""
        findings = self._findings
        changes = [
            *plan_topic_settings(findings.sources),
            *findings.plan_copies(),
            *findings.sink_gaps.plan(),
            *find_altered_tables(findings.sources, self._options),
        ]
        findings.find_lost_stores()
        findings.find_changed_declarations()
        findings.add_readers(readers)
        repaired = {copy.topic.name for copy in findings.copies if copy.forgets_gaps}
        damage = Damage(findings.emptied, findings.widened, findings.lost_generations, findings.new_copies, repaired)
        tables = findings.compare_stored_tables(damage)
        self._keep_unchanged_states(tables, damage)
        if (catalog := self._choose_versions(tables)) is not self._catalog:
            new_findings = Findings(self._settings, catalog, self._options, findings.sources.registry, self._rows)
            return _ChangePlanner(new_findings).plan(readers)
        changes += filter(None, (table.plan_retention() for table in tables.values()))
        retentions = {name: table.step.table.retention_ms for name, table in tables.items()}
        reasons = findings.extend_reasons()
        rebuilds = dict(self._deployment.rebuilds)
        pauses = reasons or any(table.reasons for table in tables.values())
        continuations = {name: planner.continuation for name, planner in self._views.items() if planner.continuation}
        status: Status = "paused" if pauses or continuations else "log"
        irreplaceable, discarded = self._divide_undeclared_states([table.step.name for table in tables.values()])
        replaced_topics = {state.topic for name in (*reasons, *discarded) for state in self._deployed.stored(name)}
        for table in tables.values():
            table.loses_view_state = table.step.table.task_topic in replaced_topics
            name = table.step.name
            if planned := table.plan():
                rebuilds[name], change = planned
                changes.append(change)
            elif name in rebuilds and rebuilds[name].is_unfinished:
                changes.append(self._describer.describe_unfinished(name, rebuilds[name]))
            if not table.reasons:
                add_losses(changes, table.step.table.name, table.list_edit_losses())
        running = self._plan_sharing(tables)
        continued_topics = running.topics if running else set()
        blocked_views = []
        for name, planner in self._views.items():
            if name in reasons or name in findings.added_views:
                own_tables = [tables[one] for one in planner.view.tables]
                shared_names = running.continued[name] if running else ()
                rebuild, change = planner.plan(reasons.get(name, []), damage, own_tables, self._histories, shared_names)
                rebuilds[name] = replace(rebuild, status=status)
                if planner.comparison.blocks_readers():
                    blocked_views.append(name)
                effects = (
                    *change.effects,
                    *([BLOCKED_READERS] if name in blocked_views else ()),
                    *(running.effects[name] if running else ()),
                    *self._describer.describe_left_readers(name),
                )
                changes.append(replace(change, effects=effects))
            elif name in rebuilds and rebuilds[name].is_unfinished:
                changes.append(self._describer.describe_unfinished(name, rebuilds[name]))
            elif name in findings.lost_tables:
                changes.append(findings.lost_tables[name].describe_refill())
        removed = list_removed_views(self._catalog, self._deployed, self._list_committed_views())
        dropped = self._tables_to_drop(removed)
        for name in dict.fromkeys([*removed, *dropped, *discarded]):
            before = self._deployment.rebuilds.get(name, Rebuild())
            rebuilds[name] = replace(before.as_removed(), raised_by=before.raised_by + (name not in irreplaceable))
            removal = self._describer.describe_removal(name, [*dropped, *discarded])
            changes.append(replace(removal, losses=(*removal.losses, *list_frozen_losses(name, self._deployed))))
        rebuilds |= forget_repaired_losses(rebuilds, tables.values())
        required_columns = dict(self._deployment.required_columns)
        required_columns |= {name: table.list_required_columns() for name, table in tables.items()}
        changes += self._describer.describe_required_columns(required_columns, changes)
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
        seeds = SeedPlan(
            tables=tuple(filter(None, (self._plan_seeds(table, continued_topics) for table in tables.values()))),
            continued_topics=tuple(sorted(continued_topics)),
            histories=self._histories,
            continuations=continuations,
            snapshot_candidates=frozenset(self._snapshot_candidates),
            replayed_views=self._options.snapshot_views.loader if self._options.snapshot_views else None,
        )
        view_topics = [topic for name in dropped for topic in self._list_view_topics(name)]
        alterations = Alterations(
            lost_topics=(*findings.lost_topics, *sorted(abandoned_topics)),
            dropped_tables=tuple(dropped),
            dropped_topics=(*view_topics, *self._list_task_topics(discarded)),
            released_topics=self._list_released_topics(discarded, view_topics),
            copies=tuple(findings.copies),
            blocked_views=tuple(blocked_views),
            tables_to_validate=tuple(name for name, table in tables.items() if table.needs_validation),
        )
        return ChangePlan(
            changes=tuple(changes),
            unchanged=tuple(name for name in self._views if name not in changed),
            notes=tuple(list_fault_notes(unchanged_views, self._deployed)),
            incomplete_tables={name: lacks for name, table in tables.items() if (lacks := table.describe_lacks())},
            left_out_tables=left_out_tables,
            deployment=replace(
                self._deployment,
                rebuilds=rebuilds,
                recorded_generation=self._settings.worker.generation,
                retentions={**self._deployment.retentions, **retentions},
                required_columns={table: names for table, names in required_columns.items() if names},
                skippable_offsets=findings.sink_gaps.skippable_offsets,
            ),
            seeds=seeds,
            alterations=alterations,
            rows=self._plan_kept_rows(continuations),
        )

    def _plan_kept_rows(self, continued_views: Collection[str]) -> KeptRows:
        """Plan the refills and restored rows. Views that continue a stored state need none: they publish all their rows."""
        refills = (
            replace(table.refill, writes_rows=False, is_exact=False) if name in continued_views else table.refill
            for name, table in self._findings.lost_tables.items()
        )
        restored = {name: one for name, one in self._options.restored_rows.items() if name not in continued_views}
        return KeptRows(tuple(view.name for view in self._findings.saved_views.views), tuple(refills), restored)

    @cached_property
    def _histories(self) -> ViewHistories:
        return {name: planner.comparison.describe_history() for name, planner in self._views.items()}

    def _plan_seeds(self, table: TablePlanner, continued_topics: Collection[str]) -> TableSeeds | None:
        """Plan the seeds of a table and its computed views. Views that continue a state need the table's, but get their own."""
        views = self._findings.list_beginning_views(table)
        computed_views = tuple(view for view in views if self._views[view.name].continuation is None)
        if len(computed_views) == len(views):
            return table.plan_seeds(views, continued_topics)
        seeds = table.plan_seeds(views, [table.step.table.task_topic])
        return seeds and replace(seeds, views=computed_views, keeps_ids=True)

    def _plan_sharing(self, tables: dict[str, TablePlanner]) -> "RunningViews | None":
        """Return how each new view gets the views that it reads, if it can continue any."""
        views = [planner.view for name, planner in self._views.items() if self._findings.is_beginning(name)]
        if all(len(view.parts) == 1 for view in views) or any(one.continuation for one in self._views.values()):
            return None
        intact_topics = {
            table.step.table.task_topic
            for table in tables.values()
            if table.is_intact_for(self._findings.list_beginning_views(table))
        }
        # A seed in the shuffle topic depends on the numbers of partitions of all its senders.
        if not self._findings.lost_topics:
            intact_topics.add(self._catalog.shuffle_topic)
        running = RunningViews(self._findings.checkpoints, self._catalog, self._histories)
        running.choose(views, intact_topics.difference(self._findings.lost_topics))
        return running

    def _keep_unchanged_states(self, tables: dict[str, TablePlanner], damage: Damage) -> None:
        """Let the unchanged views continue their checkpoints if they would lose anything otherwise. A restore has a snapshot."""
        if self._options.restored or self._options.snapshot_views is not None:
            return
        inputs = {
            name: [tables[one] for one in planner.view.tables]
            for name, planner in self._views.items()
            if self._findings.is_beginning(name)
        }
        if not (endangered := [name for name in inputs if self._views[name].needs_present_state(inputs[name])]):
            return
        renames = Renames(
            {name: table.old_names for name, table in tables.items()},
            {name: planner.comparison.old_names for name, planner in self._views.items()},
        )
        states = PresentStates(self._deployed, self._findings.checkpoints, self._findings.lost_topics, renames)
        related = add_sharing_views(endangered, {name: self._views[name].view for name in inputs})
        outcomes = {name: self._views[name].plan_present_state(states, damage, inputs[name]) for name in related}
        candidates = {name: outcome.view for name, outcome in outcomes.items() if isinstance(outcome, Continuation)}
        for name in {*endangered, *add_sharing_views(candidates.keys() & endangered, candidates)}:
            self._views[name].follow(outcomes[name])
        unchanged = {name for name, outcome in outcomes.items() if outcome}
        stranded = unchanged.intersection(endangered) - candidates.keys()
        if self._settings.storage.url and any(self._has_gap(self._views[name], inputs[name]) for name in stranded):
            self._snapshot_candidates = unchanged

    def _has_gap(self, planner: ViewPlanner, tables: Sequence[TablePlanner]) -> bool:
        """Return whether records that a view needs are lost, or whether the rebuild after such a loss was interrupted."""
        view = planner.view
        derived_topics = set(view.topics.values()) - {table.topic for table in view.tables.values()}
        return (
            bool(missed_records(view.name, self._deployed))
            or any(table.inputs.skipped_records for table in tables)
            or not derived_topics.isdisjoint(self._findings.lost_topics)
            or any(loss.view == view.name for loss in self._findings.sink_gaps.list_losses())
            or planner.comparison.awaits_snapshot
        )

    def _choose_versions(self, tables: dict[str, TablePlanner]) -> Catalog:
        """Return the catalog with the plans that new and rebuilt views get."""
        versions = {view.name: view for view in self._catalog.views}
        digests: dict[str, set[str]] = {}
        for name, planner in sorted(self._views.items(), key=lambda item: len(item[1].view.upstream)):
            if self._findings.is_beginning(name):
                scanned = {digest for part in planner.view.parts for digest in digests.get(part.name, ())}
                own_tables = [tables[one] for one in planner.view.tables]
                planner.choose_continuation(own_tables)
                versions[name] = planner.choose_version(own_tables, scanned, self._histories)
                digests[name] = {versions[name].digest}
            else:
                digests[name] = {state.fingerprint for state in self._deployed.current(name)}
        return self._catalog.with_versions({name: view.digest for name, view in versions.items()})

    def _divide_undeclared_states(self, selected_tables: Sequence[str]) -> tuple[dict[str, set[str]], list[str]]:
        """Return the views and tables whose irreplaceable state stays, with their topics, and those that the user drops."""
        declared = {*self._catalog.results, *(TABLE_PREFIX + name for name in self._catalog.tables)}
        irreplaceable = find_irreplaceable_states(self._settings, self._deployed, declared)
        undeclared = {*irreplaceable, *list_undeclared_tables(self._catalog, self._deployed)}
        discarded = sorted(undeclared) if self._options.drop_removed else []
        refuse_to_discard_rows(self._settings, self._deployed, {*self._views, *selected_tables, *discarded})
        return ({} if discarded else irreplaceable), discarded

    def _list_committed_views(self) -> set[str]:
        """Until the first checkpoint of a partition, only its commits show which views have published rows and alerts."""
        tables = self._catalog.select_tables(self._settings.worker.pipelines)
        topics = [
            table.task_topic
            for table in tables
            if any(self._deployed.log(table.task_topic).end_offsets)
            and not self._deployed.checkpoints_of(table.task_topic)
        ]
        if not topics:
            return set()
        positions = GroupProgress(self._settings.kafka).positions(self._settings.worker.group, topics)
        names = {name for position in positions for name in decode_positions(position.metadata)}
        return {name for name in names if name != MORE_VIEWS and not name.startswith(REPLACED_VIEW_PREFIX)}

    def _tables_to_drop(self, removed: Sequence[str]) -> list[str]:
        earlier = [name for name, rebuild in self._deployment.rebuilds.items() if rebuild.status == "removed"]
        names = sorted({*removed, *earlier} - {one.name for one in self._catalog.select_results()})
        names = [name for name in names if not name.startswith(TABLE_PREFIX)]
        return [name for name in names if self._rows.is_view(name)] if self._options.drop_removed else []

    def _list_task_topics(self, steps: Sequence[str]) -> list[str]:
        """Return the task topics that only some dropped tables have used. No erasure would reach their records any more."""
        if not self._catalog.division.is_routed:
            return []
        states = (state for name in steps if name.startswith(TABLE_PREFIX) for state in self._deployed.stored(name))
        topics = {state.topic for state in states} - self._catalog.routed_tables.keys()
        return sorted(topic for topic in topics if is_task_topic(topic))

    def _list_released_topics(self, steps: Sequence[str], view_topics: Sequence[str]) -> tuple[str, ...]:
        """Return the topics that workers have trimmed for some dropped tables, and for the topics of dropped views."""
        topics = set()
        for name in (name for name in steps if name.startswith(TABLE_PREFIX)):
            stored_topics = {remove_division_number(state.topic) for state in self._deployed.stored(name)}
            topics |= stored_topics or {self._settings.kafka.topic(name.removeprefix(TABLE_PREFIX))}
        topics -= self._catalog.table_topics
        letter_topics = (remove_division_number(topic) + DEAD_LETTER_SUFFIX for topic in (*topics, *view_topics))
        return tuple(sorted({*topics, *letter_topics, *map(letter_topic, topics)}))

    def _list_view_topics(self, name: str) -> list[str]:
        """Return the topics to delete with a view.

        Its dead letters, and the notes of the handled ones, stay until they expire.
        """
        result_topic = self._settings.kafka.topic(f"fluvial.{name}")
        own_shuffle = self._catalog.division.name_shuffle_topic(result_topic + SHUFFLE_SUFFIX)
        return [result_topic, own_shuffle]
