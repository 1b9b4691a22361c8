"""The steps of `fluvial apply` that change topics, schemas and Cassandra's tables, and that check rows or publish frozen ones.

Most run while the services have paused the affected views. The steps share a `Run`, which `context` explains.
"""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.cassandra.names import protect_name
from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.base.formats.avro.sql_types import SQL_TABLE
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.changes import UnfinishedError
from fluvial.deployment.changes.deployed import delete_checkpoints
from fluvial.deployment.changes.views.edits.recount import recount_edit
from fluvial.deployment.provision.alterations import alter_table, replace_schema
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.table_grants import read_pending_grants, restore_grants
from fluvial.deployment.provision.table_subjects import register_as_latest, withdraw_incompatible_versions
from fluvial.deployment.provision.tables import change_schema
from fluvial.deployment.provision.topic_settings import restore_retentions
from fluvial.deployment.provision.topics import delete_topics
from fluvial.deployment.snapshots.schema_ids import list_settled_topics, read_recorded_schemas
from fluvial.operations.apply.changes import Alterations, RestoredRows
from fluvial.operations.apply.edits.old_rows import publish_restored_rows
from fluvial.operations.apply.edits.view_columns import publish_converted_rows
from fluvial.operations.apply.executor import Step
from fluvial.operations.apply.loading.erasures import drop_erased_rows
from fluvial.operations.apply.steps.context import Run
from fluvial.operations.apply.views.saved_rows import drop_saved_rows
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.saved.history import open_saved_rows


@dataclass(frozen=True)
class ValidateRows(Step[Run]):
    """Checks a new NOT NULL again, now that all workers enforce it."""

    table: str

    def run(self, run: Run) -> None:
        catalog = run.catalog
        run.report(ProgressUpdate(TABLE_PREFIX + self.table, "checking its rows"))
        with open_registry(run.settings.registry) as registry:
            _, counts = recount_edit(run.settings, catalog, registry, run.deployment, catalog.tables[self.table])
        if counts.invalid_rows:
            raise UnfinishedError(
                f"table {self.table} has got rows that break {', '.join(counts.invalid_rows)} since the plan was made",
                hint="run `fluvial apply` again: it asks before it removes them. To keep them, first undo the edit",
            )
        run.report(ProgressUpdate.finished(TABLE_PREFIX + self.table, "its rows fit the declaration"))


@dataclass(frozen=True)
class DiscardReplacedState(Step[Run]):
    """Deletes checkpoints, topics and saved rows. The ``rewritten_topics`` are shuffle topics that are filled again."""

    rewritten_topics: Sequence[str]
    alterations: Alterations

    def run(self, run: Run) -> None:
        run.report(ProgressUpdate("tables", "altering tables, topics and schemas"))
        used_topics = [run.catalog.shuffle_topic] if run.deployment.live_former_views else []
        lost_topics = [topic for topic in self.alterations.lost_topics if topic not in used_topics]
        # First, because the checkpoints show a repeated command which topics these are.
        restore_retentions(KafkaAdmin.connect(run.settings.kafka), run.settings.kafka, self.alterations.released_topics)
        delete_checkpoints(run.settings, [*self.rewritten_topics, *lost_topics])
        if self.alterations.dropped_topics and run.settings.storage.url:
            drop_saved_rows(run.settings, self.alterations.dropped_tables)
        delete_topics(run.admin, [*self.rewritten_topics, *self.alterations.dropped_topics])


@dataclass(frozen=True)
class CreateWhatIsMissing(Step[Run]):
    """Creates topics, schemas and tables, and notes those that differ from their declarations.

    Attributes:
        replaced_topics: the topics whose schemas need not be compatible with their previous ones.
        altered_names: the views whose Cassandra tables a later step alters.
        undone_tables: the tables that return to the schema of a snapshot.
        unchanged_names: the views whose schemas need no check if they were recorded lately.
    """

    replaced_topics: Sequence[str]
    altered_names: Collection[str]
    undone_tables: Collection[str]
    unchanged_names: Collection[str]

    def run(self, run: Run) -> None:
        s = run.settings
        catalog = run.catalog
        self._register_schemas(run)
        settled_topics = set[str]()
        if self.altered_names and self.unchanged_names and s.storage.url:
            recorded = read_recorded_schemas(s)
            settled_topics = list_settled_topics(catalog, self.unchanged_names, recorded, s.clients.now_ms())
        report = provision(s.kafka, s.registry, s.cassandra, s.worker.group, catalog, settled_topics)
        if pending_grants := read_pending_grants(s):  # of new tables, or of one that an interrupted run was replacing
            with cassandra_errors(), connected(s.cassandra, "write") as session:
                restore_grants(s, session, pending_grants)
        altered_names = {*self.altered_names, *(one.name for one in catalog.views if run.deployment.is_held(one.name))}
        for finding in report.findings:
            if finding.kind != "table" or finding.name not in altered_names:
                run.applied.notes += [
                    f"{finding.kind} {finding.name}: {d.setting} is {d.found}, declared {d.declared}; to fix: {d.hint}"
                    for d in finding.differences
                ]

    def _register_schemas(self, run: Run) -> None:
        with open_registry(run.settings.registry) as registry:
            for topic in self.replaced_topics:
                replace_schema(registry, f"{topic}-value", run.catalog.schema_of(topic))
            for table in run.catalog.tables.values():
                if SQL_TABLE in (schema := run.catalog.schema_of(table.topic)):
                    if table.name in self.undone_tables:
                        withdraw_incompatible_versions(registry, f"{table.topic}-value", schema)
                    register_as_latest(registry, f"{table.topic}-value", schema)


@dataclass(frozen=True)
class PublishFrozenRows(Step[Run]):
    """Publishes the frozen rows of a snapshot. Only then may the end of the rebuild delete those of the table."""

    view: PlannedView
    rows: RestoredRows

    def run(self, run: Run) -> None:
        rebuild = run.deployment.view_rebuild(self.view.name)
        if rebuild.frozen_rows is not None:
            encoder = run.open_encoder(self.view)
            with open_saved_rows(run.settings, self.rows.saved) as saved_parts:
                parts = (drop_erased_rows(self.view, self.rows.erasures, entries) for entries in saved_parts)
                asyncio.run(publish_restored_rows(run.settings.kafka, self.view, run.deployment, parts, encoder))
            run.deployment = run.deployment.with_rebuilds({self.view.name: replace(rebuild, has_restored_rows=True)})


@dataclass(frozen=True)
class AlterTables(Step[Run]):
    """Gives some tables in Cassandra their declared columns, and drops others."""

    names: Sequence[str]
    dropped_names: Sequence[str] = ()

    def run(self, run: Run) -> None:
        for view in (view for view in run.catalog.views if view.name in self.names):
            rebuild = run.deployment.view_rebuild(view.name)
            if rebuild.frozen_rows and not rebuild.has_restored_rows:
                encoder = run.open_encoder(view)
                with run.open_rows("read") as rows:
                    asyncio.run(publish_converted_rows(run.settings.kafka, view, run.deployment, rows, encoder))
        cassandra = run.settings.cassandra
        with cassandra_errors(), connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
            for name in self.names:
                alter_table(run.settings, session, run.catalog.results[name].spec, run.deployment.generation(name))
            for name in self.dropped_names:
                change_schema(session, f"DROP TABLE IF EXISTS {protect_name(name)}")


class RecordAlterations(Step[Run]):
    """Stores what the earlier steps have noted in the rebuilds, such as that frozen rows are published."""

    def run(self, run: Run) -> None:
        run.record()
        run.report(ProgressUpdate.finished("tables", "as declared"))
        failpoints.hit("apply.after-alterations")
