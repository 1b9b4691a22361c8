"""Puts the steps of `fluvial apply` in order, given the changes of a plan. `resize.planning` appends those of a resize.

The start stores the seeds, pauses the affected views, alters topics and tables, and instructs the services. The finish waits for
the workers, replaces the old rows, and cleans up. A rebuild has the status "paused" until the services are instructed, and then
"log" while they catch up. A "copy" is fluvial's copy of an external topic.
"""

from collections.abc import Iterator, Sequence

from fluvial.base.transport.deployment import Status
from fluvial.deployment.journal import Journal
from fluvial.operations.apply.changes import ChangePlan, PlanOptions
from fluvial.operations.apply.executor import Step
from fluvial.operations.apply.steps import altering, finishing, read_blocks, starting
from fluvial.operations.apply.steps.context import Rebuilt, Run, adopt_plans, select_rebuilt
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

Steps = Iterator[Step[Run]]


def list_steps(settings: Settings, catalog: Catalog, plan: ChangePlan, options: PlanOptions) -> tuple[Step[Run], ...]:
    """Return the steps in their order. Blocking: it reads the journal."""
    sequence = _Sequence(settings, adopt_plans(catalog, plan.deployment), plan, options)
    return (*sequence.start(), *(sequence.finish() if options.waits else ()))


class _Sequence:
    def __init__(self, settings: Settings, catalog: Catalog, plan: ChangePlan, options: PlanOptions) -> None:
        self._settings = settings
        self._catalog = catalog
        self._plan = plan
        self._alterations = plan.alterations
        self._options = options
        self._deployment = plan.deployment
        removed_names = [change.name for change in plan.changes if change.action == "remove"]
        self._removes_tables = any(name.startswith(TABLE_PREFIX) for name in removed_names)
        self._undone_tables = [name for name, table in plan.seeds.restored_tables.items() if table.rebuild]
        self._new_copies = [(one.topic, one.new_copy) for one in self._alterations.copies if one.new_copy is not None]

    def start(self) -> Steps:
        """Yield the steps after which the services can do the rest of the work."""
        plan = self._plan
        paused = self._select("paused")
        yield from self._store_rows()
        if self._alterations.blocked_views:
            yield read_blocks.NoteSwitches(self._alterations.blocked_views)
            if unheld_names := [view.name for view in paused.views if not self._deployment.is_held(view.name)]:
                yield read_blocks.BlockReaders(unheld_names)
        removes_anything = self._alterations.dropped_tables or self._alterations.lost_topics or self._removes_tables
        if pauses := bool(paused.names or removes_anything or self._alterations.tables_to_validate):
            yield from self._alter(paused)
        else:
            yield altering.CreateWhatIsMissing((), (), self._undone_tables, ())
        if self._catalog.tables or self._removes_tables:  # an interrupted command may have begun that
            yield starting.SettleDeadLetters()
        if plan.seeds.continuations:
            yield starting.PublishContinuedRows()
        has_news = any(change.is_edit or change.action == "skip" for change in plan.changes)
        if pauses or has_news or plan.new_declarations or self._deployment.is_altering:
            yield starting.InstructServices(paused.names)
        if inexact_refills := [refill for refill in plan.rows.refills if not refill.is_exact]:
            yield starting.ConfirmRefills(inexact_refills)
        if self._settings.storage.url and (plan.seeds.tables or plan.rows.refills):
            yield starting.NoteLastErasure()
        if self._options.survey is not None:
            yield starting.ContinueBackups(self._options.survey)
        removed = filter(self._deployment.is_removed, self._deployment.rebuilds)
        if removed_names := [name for name in removed if not name.startswith(TABLE_PREFIX)]:
            yield read_blocks.BlockRemovedViews(removed_names)
        views = self._catalog.select_views(self._settings.worker.pipelines)
        if bucketed_names := [view.name for view in views if view.layout.bucket and view.name in plan.unchanged]:
            yield starting.IndexBuckets(bucketed_names)
        unchanged_views = () if self._options.restored else plan.unchanged
        yield starting.RecordDeclarations(unchanged_views)

    def finish(self) -> Steps:
        """Yield the steps that ``--no-wait`` leaves to the next run."""
        plan = self._plan
        rebuilt = self._select("paused", "log")
        if rebuilt.names:
            yield from self._replace_rows(rebuilt)
        views = self._catalog.select_views(self._settings.worker.pipelines)
        if views:  # also the others, whose blocks a backup of Cassandra may have brought back
            yield read_blocks.AdmitReaders([view.name for view in views])
        if saved_views := [view for view in self._catalog.views if view.name in plan.rows.saved_views]:
            replaced_names = [name for name in rebuilt.names if not self._deployment.keeps_generation(name)]
            yield finishing.SaveRows(saved_views, replaced_names)
        if rebuilt.names:
            yield finishing.RecordCompletion(rebuilt)
        if other_views := [view for view in views if view.name not in plan.rows.saved_views]:
            yield finishing.CheckSavedRows(other_views)
        if plan.changes:
            yield finishing.ResolveRemovedAlerts({change.action for change in plan.changes})
        yield finishing.CleanUp()
        if self._drops_files():
            yield finishing.DeleteUnusedFiles()

    def _drops_files(self) -> bool:
        if self._removes_tables or (self._alterations.dropped_topics and self._settings.storage.url):
            return True
        # Only the journal still shows what an interrupted command has dropped.
        unfinished = Journal(self._settings).operation
        return unfinished is not None and finishing.DeleteUnusedFiles().describe() in unfinished.steps

    def _select(self, *statuses: Status) -> Rebuilt:
        return select_rebuilt(self._settings, self._catalog, self._deployment, *statuses)

    def _store_rows(self) -> Steps:
        """Yield the steps that refill Cassandra tables, store seeds and keep copies, before anything is discarded."""
        plan = self._plan
        if plan.rows.refills:
            yield starting.RefillTables(plan.rows.refills)
        if restored_tables := [self._catalog.tables[name] for name in plan.seeds.restored_tables]:
            yield starting.ResetRetentions({table.name: table.retention_ms for table in restored_tables})
        if plan.seeds.tables:
            yield starting.StoreSeeds()
        if kept_copies := [change for change in self._alterations.copies if change.new_copy is None]:
            from fluvial.operations.apply.steps.copies import KeepCopy  # loads all formats

            yield from map(KeepCopy, kept_copies)

    def _alter(self, paused: Rebuilt) -> Steps:
        """Yield the steps that pause the services, and then change topics, schemas and tables."""
        plan = self._plan
        names = [view.name for view in paused.views]
        rewritten_topics = [
            view.shuffle_topic for view in paused.views if view.own_shuffle_topic in view.topics.values()
        ]
        suspensions, deletions, fillings = self._list_copy_steps()
        yield starting.PauseServices()
        yield from suspensions
        yield from map(altering.ValidateRows, self._alterations.tables_to_validate)
        yield altering.DiscardReplacedState(rewritten_topics, self._alterations)
        yield from deletions
        replaced_topics = [*rewritten_topics, *(view.result_topic for view in paused.views)]
        yield altering.CreateWhatIsMissing(replaced_topics, names, self._undone_tables, plan.unchanged)
        for view in (view for view in paused.views if view.name in plan.rows.restored):
            yield altering.PublishFrozenRows(view, plan.rows.restored[view.name])
        held_names = self._list_held(paused.views)
        if (altered_names := [name for name in names if name not in held_names]) or self._alterations.dropped_tables:
            yield altering.AlterTables(altered_names, self._alterations.dropped_tables)
        yield from fillings
        yield altering.RecordAlterations()

    def _list_copy_steps(self) -> list[list[Step[Run]]]:
        if not self._new_copies:
            return [[], [], []]
        from fluvial.operations.apply.steps.copies import DeleteCopy, FillCopy, SuspendCopiers  # loads all formats

        return [[kind(*copy) for copy in self._new_copies] for kind in (SuspendCopiers, DeleteCopy, FillCopy)]

    def _replace_rows(self, rebuilt: Rebuilt) -> Steps:
        """Yield the steps that wait for the new rows, and put them in the place of the old ones."""
        # After a loss, all tables need marks.
        needs_all_tables = rebuilt.tables or self._plan.rows.refills
        yield finishing.WaitForWorkers(rebuilt, [] if needs_all_tables else [view.name for view in rebuilt.views])
        if view_names := [view.name for view in rebuilt.views]:
            yield read_blocks.BlockReaders(view_names)
        if compared_views := [view for view in rebuilt.views if self._deployment.view_rebuild(view.name).holds_rows]:
            yield finishing.PublishDifferences(compared_views)
        if held_views := self._list_held(rebuilt.views):
            yield finishing.EndReplacedViews()
            yield altering.AlterTables(held_views)
        if held_names := list(filter(self._deployment.is_held, rebuilt.names)):
            yield finishing.ReleaseRows(held_names)
        yield finishing.ReplaceOldRows(rebuilt.views)

    def _list_held(self, views: Sequence[PlannedView]) -> list[str]:
        """Return the views whose tables keep their previous rows and columns until the new rows are complete."""
        return [view.name for view in views if self._deployment.is_held(view.name)]
