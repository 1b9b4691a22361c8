"""Carry out the plan of `fluvial apply`. Each phase is recorded in Kafka, so an interrupted run can be repeated."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.cassandra.names import protect_name
from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.sql_types import SQL_TABLE
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.deployment import RebuildInput, Status, deployment_topic, read_deployment, store_deployment
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes import UnfinishedError
from fluvial.deployment.changes.deployed import delete_checkpoints, delete_unused_seeds
from fluvial.deployment.changes.progress import RebuildProgress
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.deployment.changes.views.edits.recount import recount_edit
from fluvial.deployment.provision.alterations import alter_table, replace_schema
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.table_grants import read_pending_grants, restore_grants
from fluvial.deployment.provision.table_subjects import register_as_latest, withdraw_incompatible_versions
from fluvial.deployment.provision.tables import change_schema
from fluvial.deployment.provision.topics import create_missing_topics, delete_topics, topic_specs
from fluvial.deployment.snapshots.erasures import spread_erasure_number
from fluvial.deployment.snapshots.schema_ids import list_settled_topics, read_recorded_schemas
from fluvial.operations.apply.continuing import ContinuedViews
from fluvial.operations.apply.engine import ApplyFacet, ApplyHost, UnitRebuilds
from fluvial.operations.apply.loading.present import add_present_views
from fluvial.operations.apply.outcome import Applied
from fluvial.operations.apply.planning.changes import ChangePlan, Refill
from fluvial.operations.apply.planning.copies import CopyChange
from fluvial.operations.apply.planning.kept_partitions import with_kept_partitions
from fluvial.operations.apply.planning.removed_alerts import RemovedAlerts, has_alerts_topic
from fluvial.operations.apply.resize.cleanup import delete_other_divisions
from fluvial.operations.apply.table_seeding import store_seeds
from fluvial.operations.apply.views.alerts import hand_over_alerts, mark_replacement, read_active_alerts
from fluvial.operations.apply.views.edits.view_columns import publish_converted_rows
from fluvial.operations.apply.views.live_changes import can_reload, list_live_former_views
from fluvial.operations.apply.views.old_rows import delete_old_view_rows, publish_restored_rows
from fluvial.operations.apply.views.optional_rows import discard_optional_rows, repair_optional_rows
from fluvial.operations.apply.views.own_shuffles import delete_own_shuffles
from fluvial.operations.apply.views.refill import confirm_refills, refill_tables
from fluvial.operations.apply.views.saved_rows import drop_saved_rows, save_tables
from fluvial.operations.backups.undo import is_shorter
from fluvial.operations.running.waiting import Services
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints_for_writing, remove_unused_files
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.outlines import PipelineOutline, UnitOutline
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep
from fluvial.stream_apps.views.saved.history import open_saved_rows

if TYPE_CHECKING:
    from fluvial.operations.apply.recopying import Recopying


class Application:
    """One run of `fluvial apply`. Running workers and sinks do the work; if there are none, this process does. Blocking.

    The caller holds the command lease from before the plan is made.
    """

    def __init__(
        self, settings: Settings, catalog: Catalog, plan: ChangePlan, report: ReportProgress = no_report
    ) -> None:
        self._settings = settings
        catalog = catalog.with_division(plan.deployment.division)
        # A rebuild may have begun with an earlier version of a plan.
        self._catalog = catalog.with_versions({name: one.digest for name, one in plan.deployment.rebuilds.items()})
        self._report = report
        self._can_reload = can_reload(plan, self._catalog)
        live_former_views = list_live_former_views(plan, self._catalog) if self._can_reload else ()
        self._plan = replace(plan, deployment=replace(plan.deployment, live_former_views=live_former_views))
        self._deployment = self._plan.deployment
        self._steps = catalog.select_units(settings.worker.pipelines)
        self._admin = admin_client(settings.kafka, {"log_level": 4})
        self._services = Services(settings, catalog, report)
        self._applied = Applied()
        self._restarting_members: Mapping[str, str] = {}
        self._views_without_old_rows: set[str] = set()
        removed = [change.name for change in plan.changes if change.action == "remove"]
        self._removed_tables = [name for name in removed if name.startswith(TABLE_PREFIX)]
        self._new_copies = self._prepare_new_copies(catalog) if plan.copies else {}

    def _keep_copy(self, change: CopyChange) -> None:
        from fluvial.operations.apply.recopying import keep_copy  # loads all formats

        keep_copy(self._settings, self._catalog, change)

    def _prepare_new_copies(self, catalog: Catalog) -> "dict[str, Recopying]":
        from fluvial.operations.apply.recopying import Recopying  # loads all formats

        return {
            change.topic.name: Recopying(self._settings, catalog, change.topic, change.new_copy, self._report)
            for change in self._plan.copies
            if change.new_copy is not None
        }

    @cached_property
    def _unit_rebuilds(self) -> UnitRebuilds:
        """It is created at its first use, when `start` has completed the settings."""
        host = ApplyHost(
            self._settings,
            self._catalog,
            self._services,
            self._report,
            self._applied,
            lambda: self._deployment,
            self._wait_for_sinks,
        )
        return self._catalog.load_facet(ApplyFacet).new_rebuilds(host)

    def start(self) -> None:
        """Alter tables and topics, read the archive, and let the workers begin.

        Raises:
            UnfinishedError: a service does not stop, or a new row breaks a new NOT NULL.
            FluvialError: a server or the archive fails, or the lease is lost.
        """
        self._plan.require_applicable()
        if self._plan.is_first_step:
            self._resize()
            return
        needs_revision = bool(self._plan.notes) or any(
            change.action not in ("finish", "configure", "restore", "resize", "resolve")
            for change in self._plan.changes
        )
        self._settings = with_kept_partitions(self._settings, self._catalog)
        self._refill_tables()
        self._restore_retentions()
        self._store_seeds()
        for change in self._plan.copies:
            if change.new_copy is None:
                self._keep_copy(change)
        removes_anything = self._plan.dropped_tables or self._plan.lost_topics or self._removed_tables
        if self._names_with_status("paused") or removes_anything or self._plan.tables_to_validate:
            self._pause()
            for table in self._plan.tables_to_validate:
                self._validate_rows(table)
            self._alter()
            self._fill_new_copies()
            self._advance("paused", "archive")
            self._record()
            failpoints.hit("apply.after-alterations")
        else:
            self._provision()
        if seeded := self._names_with_status("archive"):
            self._unit_rebuilds.read_archives(self._archived_topics(seeded))
            self._publish_continued_rows()
            self._advance("archive", "log")
        if seeded or needs_revision or self._deployment.is_altering:
            self._deployment = replace(self._deployment, is_altering=False)
            # As soon as the command has ended, producers may use a new column, and the user may edit the files again.
            if self._can_reload:
                self._announce_and_wait()
            else:
                self._restarting_members = self._services.members()
                self._announce()
            failpoints.hit("apply.after-start")
        self._confirm_refills([refill for refill in self._plan.refills if not refill.is_exact])
        if self._settings.storage.url and (self._plan.recipes or self._plan.refills):  # a store may be new
            spread_erasure_number(self._settings)

    def finish(self) -> Applied:
        """Wait for the rows, repeat replays, and delete the rows that were not written again.

        Raises:
            UnfinishedError: the workers have other declarations, or make no progress.
            FluvialError: a server fails, or the lease is lost.
        """
        if not self._plan.is_first_step:
            self._finish_rebuilds()
            self._resolve_removed_alerts()
            self._clean_up()
            self._resize()
        return self._applied

    def _resize(self) -> None:
        if self._plan.tasks or self._deployment.is_sealed:
            self._run_resize()

    def _run_resize(self) -> None:
        from fluvial.operations.apply.resize.run import Resize  # loads Faust

        resize = Resize(self._settings, self._services, self._report)
        if self._deployment.is_sealed:
            resize.recover(self._deployment.seal)
        else:
            resize.run(self._catalog, self._plan.tasks)
        self._deployment = resize.deployment
        self._clean_up()

    def _finish_rebuilds(self) -> None:
        steps = self._with_status("log")
        views = self._views_with_status("log")
        tables = self._tables_with_status("log")
        if not steps and not views and not tables:
            self._save_tables()
            repair_optional_rows(self._settings, self._list_optional_views(), self._report)
            return
        progress = RebuildProgress(self._settings, self._deployment, [*steps, *tables, *views])
        # Pipelines read their own rows, so they need their sink at the same time. After a loss, all tables need marks.
        written_views = (
            [] if self._catalog.engine.pipelines or tables or self._plan.refills else [view.name for view in views]
        )
        self._services.wait_for_workers(progress, written_views=written_views)
        self._unit_rebuilds.repeat_first_replays()
        if held_names := list(filter(self._deployment.is_held, self._names_with_status("log"))):
            self._release(held_names)
        if alert_views := [view for view in views if view.declared.alert]:
            self._mark_replacements(alert_views)
        self._wait_for_sinks()
        self._unit_rebuilds.finish()
        for view in views:
            if view.name not in self._views_without_old_rows:
                self._delete_old_view_rows(view)
        if alert_views:
            self._hand_over_alerts(alert_views)
        self._wait_for_sinks()
        self._save_tables()
        discard_optional_rows(self._settings, [view.name for view in views])
        self._advance("log", "done")
        self._record()
        repair_optional_rows(self._settings, self._list_optional_views(), self._report)

    # --- rows that cannot be computed again

    def _refill_tables(self) -> None:
        if refills := self._plan.refills:
            self._applied.notes += refill_tables(self._settings, self._catalog, refills, self._report)
            self._confirm_refills([refill for refill in refills if refill.is_exact])

    def _confirm_refills(self, refills: Sequence[Refill]) -> None:
        if refills:
            confirm_refills(self._settings, refills)

    def _publish_continued_rows(self) -> None:
        if not self._plan.continuations:
            return
        s = self._settings
        views = [continuation.view for continuation in self._plan.continuations.values()]
        logs = read_logs(s, [view.result_topic for view in views])
        with cassandra_errors(), connected(s.cassandra, "write") as session:
            rows = KeyspaceReader(session, s.cassandra.keyspace)
            new_names = [view.name for view in views if not any(logs[view.result_topic].end_offsets)]
            self._views_without_old_rows = {name for name in new_names if not any(map(len, rows.scan_view(name)))}
        asyncio.run(ContinuedViews(s, self._catalog, self._plan, self._report).publish_rows())

    def _save_tables(self) -> None:
        if views := [view for view in self._catalog.views if view.name in self._plan.saved_views]:
            save_tables(self._settings, views, self._names_with_status("log"), self._report)

    def _list_optional_views(self) -> list[PlannedView]:
        views = self._catalog.select_views(self._settings.worker.pipelines)
        return [view for view in views if view.name not in self._plan.saved_views]

    def _drop_saved_rows(self) -> None:
        if self._plan.dropped_topics and self._settings.storage.url:
            drop_saved_rows(self._settings, self._plan.dropped_tables)

    # --- stored tables

    def _restore_retentions(self) -> None:
        """End a mistaken retention before the seeds are made. Its marks after their offsets would remove the rows again."""
        tables = [recipe.step.table for recipe in self._plan.recipes if recipe.restored]
        if not tables:
            return
        recorded = read_deployment(self._settings)
        retentions = {
            table.name: table.retention_ms
            for table in tables
            if is_shorter(recorded.retentions.get(table.name, 0), table.retention_ms)
        }
        if retentions:
            planned = self._deployment
            self._deployment = replace(
                recorded, retentions={**recorded.retentions, **retentions}, revision=planned.revision
            )
            self._announce_and_wait()
            self._deployment = replace(planned, revision=self._deployment.revision)
            self._plan = replace(self._plan, deployment=self._deployment)

    def _store_seeds(self) -> None:
        if not self._plan.recipes:
            return
        s = self._settings
        create_missing_topics(self._admin, topic_specs(self._catalog, s.kafka, s.worker.group))  # they may be lost
        with lease_files(s):
            if self._plan.continuations and self._plan.replayed_views is None:
                self._plan = add_present_views(s, self._catalog, self._plan, self._report)
            self._deployment = store_seeds(s, self._catalog, self._plan, self._report)

    def _validate_rows(self, table: str) -> None:
        """Check a new NOT NULL again, now that all workers enforce it."""
        catalog = self._catalog
        self._report(ProgressUpdate(TABLE_PREFIX + table, "checking its rows"))
        with open_registry(self._settings.registry) as registry:
            _, counts = recount_edit(self._settings, catalog, registry, self._deployment, catalog.tables[table])
        if counts.invalid_rows:
            raise UnfinishedError(
                f"table {table} has got rows that break {', '.join(counts.invalid_rows)} since the plan was made",
                hint="run `fluvial apply` again: it asks before it removes them. To keep them, first undo the edit",
            )
        self._report(ProgressUpdate.finished(TABLE_PREFIX + table, "its rows fit the declaration"))

    def _clean_up(self) -> None:
        """Delete unused seeds, and the files of dropped tables. Each run does so, in case another was interrupted."""
        if self._catalog.tables:
            delete_other_divisions(self._settings, self._catalog)
        delete_unused_seeds(self._settings, read_deployment(self._settings))
        delete_own_shuffles(self._settings, self._catalog, self._deployment)
        for name, rebuild in self._deployment.rebuilds.items():
            if name.startswith(TABLE_PREFIX) and rebuild.status == "removed":
                open_checkpoints_for_writing(self._settings).drop_listed_table(name.removeprefix(TABLE_PREFIX))
        if self._removed_tables or (self._plan.dropped_topics and self._settings.storage.url):
            asyncio.run(remove_unused_files(self._settings))

    # --- the record

    def _with_status(self, status: Status) -> list[UnitOutline]:
        rebuilds = self._deployment.rebuilds
        return [step for name, step in self._steps.items() if name in rebuilds and rebuilds[name].status == status]

    def _list_pipelines(self, units: Iterable[UnitOutline]) -> list[PipelineOutline]:
        by_name = {pipeline.name: pipeline for pipeline in self._catalog.engine.pipelines}
        return [by_name[unit.name] for unit in units if unit.name in by_name]

    def _views_with_status(self, status: Status) -> list[PlannedView]:
        rebuilds = self._deployment.rebuilds
        views = self._catalog.select_views(self._settings.worker.pipelines)
        return [view for view in views if view.name in rebuilds and rebuilds[view.name].status == status]

    def _tables_with_status(self, status: Status) -> list[TableStep]:
        rebuilds = self._deployment.rebuilds
        tables = map(TableStep, self._catalog.select_tables(self._settings.worker.pipelines))
        return [table for table in tables if table.name in rebuilds and rebuilds[table.name].status == status]

    def _names_with_status(self, status: Status) -> list[str]:
        names = [step.name for step in self._with_status(status)]
        names += [table.name for table in self._tables_with_status(status)]
        return names + [view.name for view in self._views_with_status(status)]

    def _archived_topics(self, names: Iterable[str]) -> list[str]:
        return sorted(
            {part.topic for name in names for part in self._deployment.rebuilds[name].by_topic() if part.archive}
        )

    def _advance(self, status: Status, following: Status) -> None:
        rebuilds = dict(self._deployment.rebuilds)
        for name in self._names_with_status(status):
            snapshot = "" if following == "done" else rebuilds[name].snapshot
            rebuilds[name] = replace(rebuilds[name], status=following, snapshot=snapshot)
        self._deployment = replace(self._deployment, rebuilds=rebuilds)

    def _record(self, revisions: int = 0) -> None:
        reloads = self._deployment.reloads + revisions if self._can_reload else 0
        self._deployment = replace(self._deployment, revision=self._deployment.revision + revisions, reloads=reloads)
        store_deployment(self._settings, self._deployment)

    def _announce(self) -> None:
        """Store the record as a new revision, which services follow."""
        self._record(revisions=1)

    def _announce_and_wait(self) -> None:
        members = self._services.members()
        self._announce()
        if self._can_reload:
            self._services.wait_until_reloaded(members, self._deployment.revision)
        else:
            self._services.wait_until_gone(members)

    # --- alterations

    def _pause(self) -> None:
        """Return when no service works on the paused or removed steps any more, apart from live former views."""
        s = self._settings
        topic = s.kafka.topic(deployment_topic(s.worker.group))
        specs = topic_specs(self._catalog, s.kafka, s.worker.group)
        create_missing_topics(self._admin, [spec for spec in specs if spec.name == topic])
        self._deployment = replace(self._deployment, is_altering=True)
        self._announce_and_wait()
        for copy in self._new_copies.values():
            copy.suspend()

    def _alter(self) -> None:
        s, catalog, steps = self._settings, self._catalog, self._with_status("paused")
        pipelines = self._list_pipelines(steps)
        # Their copies are of the former declarations, and will all be written again.
        rekeyed = [step.name for step in steps if step.name not in catalog.results]
        rekeyed += [topic for pipeline in pipelines for topic in pipeline.copy_topics]
        views = self._views_with_status("paused")
        rekeyed += [view.shuffle_topic for view in views if view.original.shuffle_topic in view.topics.values()]
        results: list[PipelineOutline | PlannedView] = [*pipelines, *views]
        self._report(ProgressUpdate("tables", "altering tables, topics and schemas"))
        used_topics = [catalog.shuffle_topic] if self._deployment.live_former_views else []
        delete_checkpoints(s, [*rekeyed, *(topic for topic in self._plan.lost_topics if topic not in used_topics)])
        self._drop_saved_rows()
        delete_topics(self._admin, [*rekeyed, *self._plan.dropped_topics])
        for copy in self._new_copies.values():
            copy.delete()
        with open_registry(s.registry) as registry:
            for topic in (*rekeyed, *(result.result_topic for result in results)):
                replace_schema(registry, f"{topic}-value", catalog.schema_of(topic))
        self._provision([result.name for result in results])  # first, because CQL files may alter the tables
        for view in views:
            self._restore_frozen_rows(view)
        held_views = self._list_held_views()
        self._alter_tables([one.name for one in results if one.name not in held_views], self._plan.dropped_tables)
        self._report(ProgressUpdate.finished("tables", "as declared"))

    def _alter_tables(self, names: Sequence[str], dropped_names: Sequence[str] = ()) -> None:
        if not names and not dropped_names:
            return
        for view in self._catalog.views:
            rebuild = self._deployment.rebuilds[view.name] if view.name in names else None
            if rebuild and rebuild.frozen_rows and not rebuild.has_restored_rows:
                self._convert_frozen_rows(view)
        cassandra = self._settings.cassandra
        with cassandra_errors(), connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
            for name in names:
                spec = self._catalog.results[name].spec
                alter_table(self._settings, session, spec, self._deployment.generation(name))
            for name in dropped_names:
                change_schema(session, f"DROP TABLE IF EXISTS {protect_name(name)}")

    @contextmanager
    def _open_results(self, view: PlannedView) -> Iterator[tuple[KeyspaceReader, Encoder]]:
        """Yield the reader of a view's rows in Cassandra, and the encoder of its result topic."""
        s = self._settings
        schema = self._catalog.schema_of(view.result_topic)
        with cassandra_errors(), connected(s.cassandra, "read") as session, open_registry(s.registry) as registry:
            rows = KeyspaceReader(session, s.cassandra.keyspace)
            encoder = Encoder(schema, registry.schema_id(f"{view.result_topic}-value", schema))
            yield rows, encoder

    def _restore_frozen_rows(self, view: PlannedView) -> None:
        """Publish the frozen rows of a snapshot. Only then may the end of the rebuild delete those of the table."""
        rebuilds = self._deployment.rebuilds
        saved = self._plan.restored_rows.get(view.name)
        if saved is None or rebuilds[view.name].frozen_rows is None:
            return
        with self._open_results(view) as (_, encoder), open_saved_rows(self._settings, saved) as parts:
            asyncio.run(publish_restored_rows(self._settings.kafka, view, self._deployment, parts, encoder))
        rebuild = replace(rebuilds[view.name], has_restored_rows=True)
        self._deployment = replace(self._deployment, rebuilds={**rebuilds, view.name: rebuild})

    def _convert_frozen_rows(self, view: PlannedView) -> None:
        s = self._settings
        with self._open_results(view) as (rows, encoder):
            asyncio.run(publish_converted_rows(s.kafka, view, self._deployment, rows, encoder))

    def _list_held_views(self) -> list[str]:
        """Return the views whose tables keep their former rows and columns, until `_switch_views`."""
        return [view.name for view in self._catalog.views if self._deployment.is_held(view.name)]

    def _switch_views(self, names: Sequence[str]) -> None:
        """End the former versions of views that have caught up, and alter their tables."""
        if self._can_reload:
            self._deployment = replace(self._deployment, live_former_views=())
            self._announce_and_wait()
        shuffle_topic = self._catalog.shuffle_topic
        if shuffle_topic not in self._catalog.plans():
            delete_checkpoints(self._settings, [shuffle_topic])
        self._alter_tables(names)

    def _fill_new_copies(self) -> None:
        for topic, copy in self._new_copies.items():
            copy.fill()
            log = read_logs(self._settings, [topic])[topic]
            new_input = RebuildInput(topic, log.first_offsets, log.end_offsets)
            rebuilds = {name: rebuild.with_input(new_input) for name, rebuild in self._deployment.rebuilds.items()}
            self._deployment = replace(self._deployment, rebuilds=rebuilds)
            self._record()  # first, because no later run copies the topic again once it is released
            copy.release()

    def _provision(self, altered: Sequence[str] = ()) -> None:
        s = self._settings
        with open_registry(s.registry) as registry:
            for table in self._catalog.tables.values():
                if SQL_TABLE in (schema := self._catalog.schema_of(table.topic)):
                    if table.name in self._plan.undone_tables:
                        withdraw_incompatible_versions(registry, f"{table.topic}-value", schema)
                    register_as_latest(registry, f"{table.topic}-value", schema)
        settled_topics = set[str]()
        if altered and self._plan.unchanged and s.storage.url:
            settled_topics = list_settled_topics(
                self._catalog, self._plan.unchanged, read_recorded_schemas(s), s.clients.now_ms()
            )
        report = provision(s.kafka, s.registry, s.cassandra, s.worker.group, self._catalog, settled_topics)
        if pending_grants := read_pending_grants(s):  # an earlier run was interrupted while it replaced a table
            with cassandra_errors(), connected(s.cassandra, "write") as session:
                restore_grants(s, session, pending_grants)
        for finding in report.findings:
            if finding.kind != "table" or finding.name not in (*altered, *self._list_held_views()):
                self._applied.notes += [
                    f"{finding.kind} {finding.name}: {d.setting} is {d.found}, declared {d.declared}; to fix: {d.hint}"
                    for d in finding.differences
                ]

    # --- corrections

    def _release(self, names: Sequence[str]) -> None:
        """Let the sinks write the new rows. The corrected ones go first, so that their earlier versions never show."""
        if views := [name for name in self._list_held_views() if name in names]:
            self._switch_views(views)
        rebuilds = self._deployment.rebuilds
        released = {name: replace(rebuilds[name], is_held=False) for name in names}
        self._deployment = replace(self._deployment, rebuilds={**rebuilds, **released})
        if pipelines := [pipeline for pipeline in self._catalog.engine.pipelines if pipeline.name in names]:
            self._unit_rebuilds.write_corrected_rows(pipelines)
        else:
            self._can_reload = True  # whatever needed a restart has had it when the rebuild began
        failpoints.hit("apply.after-corrected-rows")
        self._announce()

    def _wait_for_sinks(self) -> None:
        steps = [step for step in self._with_status("log") if not self._deployment.is_held(step.name)]
        topics = [pipeline.result_topic for pipeline in self._list_pipelines(steps)]
        topics += [
            view.result_topic for view in self._views_with_status("log") if not self._deployment.is_held(view.name)
        ]
        has_rules = any(self._deployment.rebuilds[step.name].rules for step in steps)
        has_rules |= any(view.declared.alert for view in self._views_with_status("log"))
        self._services.wait_for_sinks([*topics, *([self._settings.kafka.topic(ALERTS_TOPIC)] if has_rules else [])])

    def _delete_old_view_rows(self, view: PlannedView) -> None:
        s = self._settings
        with self._open_results(view) as (rows, encoder):
            report = partial(self._report_deleted, view.name)
            deletion = delete_old_view_rows(s.kafka, view, self._deployment, rows, encoder, report)
            self._applied.deleted_rows[view.name] = asyncio.run(deletion)

    def _resolve_removed_alerts(self) -> None:
        """Resolve the alerts of removed rules. It looks again, because rules may have fired between the plan and their end."""
        s = self._settings
        actions = {change.action for change in self._plan.changes}
        if "resolve" not in actions and not ((actions or self._plan.notes) and has_alerts_topic(s)):
            return
        if self._plan.notes or "remove" in actions:
            self._services.wait_until_gone(self._restarting_members)
        if "resolve" in actions and self._plan.notes and self._catalog.engine.pipelines:
            # Workers drop the state of a rule. If it were declared again before that, it would not fire again.
            self._services.correct_alerts()
        with cassandra_errors(), connected(s.cassandra, "write") as session:
            RemovedAlerts(s, self._catalog, self._deployment, KeyspaceReader(session, s.cassandra.keyspace)).resolve()

    def _mark_replacements(self, views: Sequence[PlannedView]) -> None:
        for view in views:
            plan = self._catalog.plans(view.name)[view.shuffle_topic]
            asyncio.run(mark_replacement(self._settings.kafka, plan, view.name, self._deployment.generation(view.name)))

    def _hand_over_alerts(self, views: Sequence[PlannedView]) -> None:
        s = self._settings
        with cassandra_errors(), connected(s.cassandra, "read") as session:
            for view in views:
                alerts = read_active_alerts(KeyspaceReader(session, s.cassandra.keyspace), view.name)
                plan = self._catalog.plans(view.name)[view.shuffle_topic]
                asyncio.run(hand_over_alerts(s.kafka, plan, view.name, self._deployment.generation(view.name), alerts))
        self._services.wait_for_workers(RebuildProgress(s, self._deployment, views))

    def _report_deleted(self, pipeline: str, deleted: int) -> None:
        self._report(ProgressUpdate("old rows", f"{pipeline}: deleting {deleted:,}"))
