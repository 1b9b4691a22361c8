"""Predicts what `fluvial apply` would do to the rows of a view and its readers. It changes nothing, and takes no lease.

This is the work of `fluvial compare`. It reads the published rows, computes the rows after the edit, and compares rows and
alerts. The new rows come from plain queries if possible, and otherwise from a "rehearsal" that runs the plans in this process.

Events may keep arriving. The published rows are read up to a moment just before the tables. The rows that workers publish from
then until they have processed those tables could differ because of these events, so they are not compared.
"""

import logging
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass

import duckdb
import pyarrow as pa

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.results.rows import find_expired
from fluvial.base.transport.command_lease import find_running_command
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, FrozenRows
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.deployment.changes.views.published_rows import PublishedRows
from fluvial.deployment.journal import Journal
from fluvial.errors import FluvialError, PipelineError, ViewMemoryError
from fluvial.operations.apply.changes import Change, ChangePlan
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.apply.steps.context import adopt_plans
from fluvial.operations.apply.views.alerts import read_active_alerts
from fluvial.operations.compare.alerts import AlertComparison
from fluvial.operations.compare.differences import RowComparison
from fluvial.operations.compare.queried_rows import QueriedRows, read_tables
from fluvial.operations.compare.rehearsed_rows import RehearsedRows
from fluvial.operations.compare.results import EditPreview, FrozenRowCounts, ViewPreview
from fluvial.operations.running.publishing import PublishingProgress
from fluvial.serving.alerts.stored import TABLE as ALERTS_TABLE
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.runtime.alerts import Alert
from fluvial.stream_apps.views.runtime.frozen_rows import find_any_frozen
from fluvial.stream_apps.views.saved.merging import open_merge

log = logging.getLogger(__name__)

WAIT_SECONDS = 30.0
_WORKERS_BEHIND = (
    "The workers have not processed all events yet, so the counts include the rows that these will change anyway."
)


def preview_edit(settings: Settings, catalog: Catalog, name: str, limit: int, report: ReportProgress) -> EditPreview:
    """Return the differences in a view and its readers, with up to ``limit`` examples for each. Blocking.

    Raises:
        PipelineError: no view has this name.
        ChangeError: `fluvial apply` has other work to do first, or refuses the edit of a table.
        FluvialError: a server does not answer, or a file cannot be read.
    """
    _require_view(catalog, name)
    _require_finished_commands(settings)
    plan = plan_changes(settings, catalog)
    catalog = adopt_plans(catalog, plan.deployment)
    related = [view for view in catalog.views if name in (view.name, *(one.name for one in view.upstream))]
    related.sort(key=lambda view: len(view.upstream))
    _require_predictable(plan, related)
    changes = {change.name: change for change in plan.changes if change.action in ("add", "rebuild")}
    unchanged = tuple(view.name for view in related if view.name not in changes)
    if not (views := [view for view in related if view.name in changes]):
        return EditPreview((), unchanged)
    try:
        with ExitStack() as resources:
            edit = _EditComparison(settings, catalog, plan, views, resources, report)
            new_rows = edit.compute_new_rows()
            previews = tuple(edit.compare_view(view, changes[view.name], new_rows, limit) for view in views)
    except (duckdb.OutOfMemoryException, duckdb.IOException) as error:
        hint = "raise worker.view_memory_mb for this command, or set TMPDIR to a directory with more space"
        raise FluvialError(f"cannot compare the rows of {name}: {error}", hint=hint) from None
    return EditPreview(previews, unchanged, () if edit.have_workers_caught_up else (_WORKERS_BEHIND,))


def _require_view(catalog: Catalog, name: str) -> None:
    names = [view.name for view in catalog.views]
    if name in names:
        return
    hint = f"name one of {', '.join(names)}" if names else "set worker.declarations to the edited files"
    raise PipelineError(f"no view is called {name[:100]!r}", hint=hint)


def _require_finished_commands(settings: Settings) -> None:
    if command := find_running_command(settings):
        raise ChangeError(f"{command} is changing the deployment", hint="repeat this command when it has ended")
    if operation := Journal(settings).operation:
        raise ChangeError(f"`{operation.command}` is unfinished, so the rows are about to change", hint=APPLY_HINT)


def _require_predictable(plan: ChangePlan, views: Sequence[PlannedView]) -> None:
    """Refuse plans in which the rows depend on work that cannot be tried out."""
    first = "run `fluvial apply` with the applied files first; `fluvial plan` shows what that does"
    if plan.is_partial or plan.seeds.replayed_views is not None:
        raise ChangeError("the deployment needs a resize or a repair before the edit", hint=first)
    view_names = {view.name for view in views}
    table_names = {name for view in views for name in view.tables}
    names = {*view_names, *table_names, *(TABLE_PREFIX + name for name in table_names)}
    for change in (change for change in plan.changes if change.name in names):
        if change.action in ("finish", "restore"):
            raise ChangeError(f"`fluvial apply` has to {change.action} {change.name} before the edit", hint=first)
        if change.needs and change.name not in view_names:
            raise ChangeError(
                f"`fluvial apply` cannot {change.action} {change.name}", hint=f"it needs {change.needs[0]}"
            )
    topics = {table.topic for view in views for table in view.tables.values()}
    for copy in plan.alterations.copies:
        if copy.new_copy is not None and copy.topic.name in topics:
            hint = "`fluvial plan` counts what the new copy would lose. Apply that edit by itself"
            raise ChangeError(
                f"the rows depend on a new copy of {copy.topic.name}, which does not exist yet", hint=hint
            )


@dataclass(frozen=True, slots=True)
class _NewRows:
    """The computed rows of each view, and the record that says which rows are frozen instead."""

    read_values: Callable[[PlannedView], Iterator[pa.Table]]
    deployment: DeploymentRecord


class _EditComparison:
    """Compares the new and rebuilt ``views`` of a plan. It begins by reading their present rows."""

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        plan: ChangePlan,
        views: Sequence[PlannedView],
        resources: ExitStack,
        report: ReportProgress,
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._plan = plan
        self._views = views
        self._resources = resources
        self._report = report
        folder = resources.enter_context(tempfile.TemporaryDirectory(prefix="fluvial-compare-"))
        self._database = resources.enter_context(closing(open_database(settings.worker.view_memory_mb << 20, folder)))
        resources.enter_context(cassandra_errors())
        session = resources.enter_context(connected(settings.cassandra, "read"))
        self._stored = KeyspaceReader(session, settings.cassandra.keyspace)
        self._edits = {view.name: edit for view in views if (edit := ViewEdit.find(view, self._stored))}
        self._published = {name: self._read_published(edit) for name, edit in self._edits.items()}
        self._active_alerts: dict[str, list[Alert]] = {}
        self.have_workers_caught_up = True

    def _read_published(self, edit: ViewEdit) -> PublishedRows:
        self._report(ProgressUpdate(edit.view.name, "reading its present rows"))
        published = PublishedRows(
            self._settings, edit.deployed, self._resources.enter_context(open_merge(self._settings))
        )
        published.read_all(self._stored)
        return published

    # --- the new rows

    def compute_new_rows(self) -> _NewRows:
        """Return the rows after the edit. Queries compute them if that is possible, and otherwise the plans of the views do."""
        return self._run_queries() or self._rehearse()

    def _run_queries(self) -> _NewRows | None:
        tables = {name: table for view in self._views for name, table in view.tables.items()}
        changed_names = {one.name.removeprefix(TABLE_PREFIX) for one in self._plan.changes if one.action != "add"}
        if not changed_names.isdisjoint(tables):
            return None
        self._catch_up()
        partitions = read_tables(self._settings, self._catalog, self._views)
        if any(partition.history.horizon_ms for own in partitions.values() for partition in own):
            return None
        now_ms = self._settings.clients.now_ms()
        self._note_changes()
        connection = self._resources.enter_context(closing(self._database.cursor()))
        queried = QueriedRows(connection, self._views, self._report)
        try:
            queried.compute(partitions, now_ms)
        except (duckdb.Error, ViewMemoryError) as error:
            log.debug("the plans of the views compute their rows, because a query fails: %s", type(error).__name__)
            connection.close()
            return None
        return _NewRows(queried.read_values, self._plan.deployment)

    def _rehearse(self) -> _NewRows:
        rehearsed = RehearsedRows(self._settings, self._catalog, self._plan, self._report)
        self._catch_up()
        rehearsed.read_inputs()
        self._note_changes()
        rehearsed.compute()
        return _NewRows(rehearsed.read_values, rehearsed.deployment)

    def _catch_up(self) -> None:
        """Read the result topics up to now. Call it just before the tables are read."""
        for published in self._published.values():
            published.catch_up()

    def _note_changes(self) -> None:
        """Wait for the workers, and note the rows that they have published since `_catch_up`, and the active alerts."""
        if not (deployed := [edit.view for edit in self._edits.values()]):
            return
        topics = {table.task_topic for table in self._catalog.tables.values()}
        topics |= {self._catalog.shuffle_topic, *(view.own_shuffle_topic for view in deployed)}
        self.have_workers_caught_up = not PublishingProgress(self._settings, deployed, topics).wait(
            WAIT_SECONDS, self._report
        )
        if self._stored.has_table(ALERTS_TABLE):
            self._active_alerts = {
                view.name: read_active_alerts(self._stored, view.declared.rule_name) for view in deployed
            }
        for published in self._published.values():
            published.note_changes()

    # --- the differences

    def compare_view(self, view: PlannedView, change: Change, new_rows: _NewRows, limit: int) -> ViewPreview:
        """Return the differences in one view."""
        self._report(ProgressUpdate(view.name, "comparing its rows"))
        edit = self._edits.get(view.name)
        frozen = new_rows.deployment.view_rebuild(view.name).frozen_rows
        now_ms = self._settings.clients.now_ms()
        with closing(self._database.cursor()) as connection:
            comparison = RowComparison(connection, view, edit)
            frozen_counts = self._add_deployed_rows(comparison, edit, frozen) if edit else None
            for values in new_rows.read_values(view):
                is_frozen = find_any_frozen(values, filter(None, [frozen]))
                comparison.add("after", values.filter(~(is_frozen | find_expired(view.layout, values, now_ms))))
            rows = comparison.compare(limit)
            alerts = None
            if (active := self._active_alerts.get(view.name, [])) or view.declared.alert:
                deployed_key = edit.renamed.key if edit else None
                alerts = AlertComparison(connection, comparison, view, frozen).compare(
                    active, deployed_key, now_ms, limit
                )
        self._report(ProgressUpdate.finished(view.name, "compared"))
        return ViewPreview(view.name, change.action == "add", rows, frozen_counts, alerts, change.losses, change.needs)

    def _add_deployed_rows(
        self, comparison: RowComparison, edit: ViewEdit, frozen: FrozenRows | None
    ) -> FrozenRowCounts | None:
        """Add the deployed rows to a comparison.

        Frozen rows that stay are also added as new rows. Return the counts of the frozen rows.
        """
        table = self._plan.seeds.histories[edit.view.name].table
        can_keep = table is not None and frozen is not None and table.keeps_column(frozen.column)
        frozen_count = 0
        kept_count = 0
        published = self._published[edit.view.name]
        comparison.add("latest", edit.read_values(published.read_latest_changes()))
        for cells, unsettled_cells in published.read_cells():
            values = edit.read_values(cells)
            comparison.add("before", values)
            comparison.add("unsettled", edit.read_values(unsettled_cells))
            if frozen is None or (is_frozen := edit.find_frozen(values, frozen)) is None:
                continue
            frozen_count += int(is_frozen.sum())
            if can_keep and is_frozen.any():
                kept_rows = edit.convert_values(cells.filter(is_frozen))
                kept_rows = kept_rows.filter(
                    ~find_expired(edit.view.layout, kept_rows, self._settings.clients.now_ms())
                )
                comparison.add("after", kept_rows)
                kept_count += len(kept_rows)
        if frozen is None:
            return None
        return FrozenRowCounts(frozen.column, iso_from_ms(frozen.before_ms), kept_count, frozen_count - kept_count)
