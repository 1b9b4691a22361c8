"""The last steps of `fluvial apply`: they wait for the new rows, replace the old ones, and clean up.

If no services are running, this process does their work. The steps share a `Run`, which `context` explains. Saved rows are
"optional" if they only speed up scans, because the view's events do not expire.
"""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.base.transport.admin import existing_topics
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.changes.deployed import delete_checkpoints, delete_unused_seeds
from fluvial.deployment.changes.progress import RebuildProgress
from fluvial.deployment.changes.views.deployed_tables import DeployedCheckpoints
from fluvial.deployment.provision.topics import delete_topics
from fluvial.operations.apply.edits.old_rows import delete_old_view_rows
from fluvial.operations.apply.executor import Step
from fluvial.operations.apply.steps.context import Rebuilt, Run
from fluvial.operations.apply.steps.held_rows import HeldRows, list_ended_views, publish_switchover_marks
from fluvial.operations.apply.steps.old_divisions import delete_other_divisions
from fluvial.operations.apply.views.alerts import hand_over_alerts, mark_replacement, read_active_alerts
from fluvial.operations.apply.views.removed_alerts import RemovedAlerts, has_alerts_topic
from fluvial.operations.apply.views.saved_rows import discard_optional_rows, repair_optional_rows, save_tables
from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints_for_writing, remove_unused_files
from fluvial.stream_apps.plan.upgrade.released_plans import list_ended_shuffle_topics
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX


@dataclass(frozen=True)
class WaitForWorkers(Step[Run]):
    """Returns when the workers have caught up with the rebuilt tables and views.

    If this process does their work, its sink begins with only the ``written_views``, or with all views if none are named.
    """

    rebuilt: Rebuilt
    written_views: Sequence[str]

    def run(self, run: Run) -> None:
        rebuilt = self.rebuilt
        run.preloader.close()
        progress = RebuildProgress(run.settings, run.deployment, [*rebuilt.tables, *rebuilt.views])
        run.services.wait_for_workers(progress, written_views=self.written_views)


@dataclass(frozen=True)
class PublishDifferences(Step[Run]):
    """Lets edited views take over from their previous versions, and publishes the rows in which these differ."""

    views: Sequence[PlannedView]

    def run(self, run: Run) -> None:
        asyncio.run(publish_switchover_marks(run, self.views))
        progress = RebuildProgress(run.settings, run.deployment, self.views)
        progress.merge_rounds()
        run.services.wait_for_workers(progress, "switchover", [view.name for view in self.views])
        ended_names = list_ended_views(run, self.views)
        if len(ended_names) < len(self.views):  # they could still publish rows that would then never be deleted
            _end_replaced_views(run)
        with lease_files(run.settings):
            checkpoints = DeployedCheckpoints(run.settings, run.deployment)
            for view in self.views:
                held_rows = HeldRows(run, view, checkpoints)
                deleted_count = held_rows.publish_differences(has_replaced_view_ended=view.name in ended_names)
                run.applied.deleted_rows[view.name] = deleted_count
                if view.name not in ended_names:
                    run.applied.notes.append(
                        f"all rows of {view.name} were written again, because its previous version did not run to its end"
                    )


class EndReplacedViews(Step[Run]):
    """Stops the previous versions of the views that have caught up."""

    def run(self, run: Run) -> None:
        _end_replaced_views(run)
        if run.catalog.shuffle_topic not in run.catalog.plans():
            delete_checkpoints(run.settings, [run.catalog.shuffle_topic])


def _end_replaced_views(run: Run) -> None:
    if run.can_reload:
        run.deployment = replace(run.deployment, live_former_views=())
        run.announce_and_wait()


@dataclass(frozen=True)
class ReleaseRows(Step[Run]):
    """Lets the sinks write the held rows."""

    names: Sequence[str]

    def run(self, run: Run) -> None:
        released = {name: replace(run.deployment.rebuilds[name], is_held=False) for name in self.names}
        run.deployment = run.deployment.with_rebuilds(released)
        run.can_reload = True  # whatever needed a restart has had it when the rebuild began
        failpoints.hit("apply.before-release")
        run.announce()


@dataclass(frozen=True)
class ReplaceOldRows(Step[Run]):
    """Deletes the rows of some views that were not written again. Active alerts go on."""

    views: Sequence[PlannedView]

    def run(self, run: Run) -> None:
        kafka = run.settings.kafka
        alert_views = [view for view in self.views if view.declared.alert]
        plans = {view.name: run.catalog.plans(view.name)[view.shuffle_topic] for view in alert_views}
        for name, plan in plans.items():
            asyncio.run(mark_replacement(kafka, plan, name, run.deployment.generation(name)))
        run.wait_for_sinks()
        replaced_views = (view for view in self.views if not run.deployment.keeps_generation(view.name))
        for view in (view for view in replaced_views if view.name not in run.views_without_old_rows):
            report = partial(_report_deleted, run, view.name)
            with run.open_rows("read") as rows:
                deletion = delete_old_view_rows(kafka, view, run.deployment, rows, run.open_encoder(view), report)
                run.applied.deleted_rows[view.name] = asyncio.run(deletion)
        for view in alert_views:
            with run.open_rows("read") as rows:
                alerts = read_active_alerts(rows, view.declared.rule_name)
            asyncio.run(
                hand_over_alerts(kafka, plans[view.name], view.name, run.deployment.generation(view.name), alerts)
            )
        if alert_views:
            run.services.wait_for_workers(RebuildProgress(run.settings, run.deployment, alert_views))
        run.wait_for_sinks()


def _report_deleted(run: Run, view: str, deleted: int) -> None:
    run.report(ProgressUpdate("old rows", f"{view}: deleting {deleted:,}"))


@dataclass(frozen=True)
class SaveRows(Step[Run]):
    """Brings the saved rows of views whose events expire up to date."""

    views: Sequence[PlannedView]
    rebuilt_names: Sequence[str]

    def run(self, run: Run) -> None:
        save_tables(run.settings, self.views, self.rebuilt_names, run.report)


@dataclass(frozen=True)
class RecordCompletion(Step[Run]):
    """Ends the rebuilds."""

    rebuilt: Rebuilt

    def run(self, run: Run) -> None:
        replaced_names = [view.name for view in self.rebuilt.views if not run.deployment.keeps_generation(view.name)]
        discard_optional_rows(run.settings, replaced_names)
        division = run.deployment.division
        for step in self.rebuilt.tables if division.is_routed else ():
            # A restore may have left fewer tasks. Whoever reads the lists of the others would count their rows twice.
            open_checkpoints_for_writing(run.settings).drop_listed_table(
                step.table.name, first_partition=division.tasks
            )
        run.set_status(self.rebuilt.names, "done")
        run.record()


@dataclass(frozen=True)
class CheckSavedRows(Step[Run]):
    """Repairs the saved rows of views that only have them to be read quickly."""

    views: Sequence[PlannedView]

    def run(self, run: Run) -> None:
        repair_optional_rows(run.settings, self.views, run.report)


@dataclass(frozen=True)
class ResolveRemovedAlerts(Step[Run]):
    """Resolves the alerts of removed rules.

    It searches them again, because rules may have fired between the plan and their end.
    """

    actions: Collection[str]

    def run(self, run: Run) -> None:
        if "resolve" not in self.actions and not has_alerts_topic(run.settings):
            return
        if "remove" in self.actions:
            run.services.wait_until_gone(run.restarting_members)
        with run.open_rows("write") as rows:
            RemovedAlerts(run.settings, run.catalog, run.deployment, rows).resolve()


class CleanUp(Step[Run]):
    """Deletes unused seeds, topics and table lists. Each run does so, in case another was interrupted."""

    def run(self, run: Run) -> None:
        settings = run.settings
        if run.catalog.tables:
            delete_other_divisions(settings, run.catalog)
        delete_unused_seeds(settings, read_deployment(settings))
        digests = {
            name: rebuild.digest for name, rebuild in run.deployment.rebuilds.items() if rebuild.status == "done"
        }
        if topics := list_ended_shuffle_topics(run.catalog.newest.views, digests):
            delete_checkpoints(settings, topics)
            delete_topics(run.admin, sorted(existing_topics(settings.kafka).intersection(topics)))
        for name in filter(run.deployment.is_removed, run.deployment.rebuilds):
            if name.startswith(TABLE_PREFIX):
                open_checkpoints_for_writing(settings).drop_listed_table(name.removeprefix(TABLE_PREFIX))


class DeleteUnusedFiles(Step[Run]):
    """Deletes the files of what is dropped, without waiting for the workers to do so."""

    def run(self, run: Run) -> None:
        asyncio.run(remove_unused_files(run.settings))
