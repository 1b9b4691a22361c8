"""Plans `fluvial storage restore`, and does all that precedes its `fluvial apply`.

`Restore` finds what Kafka, the registry, Cassandra and the storage have lost, chooses the rows that each table gets, and creates
what is missing. Its `Survey` has the present tables, the backup, the snapshots and the erasures. A storage is "outdated" if it is
an earlier copy of the deployment's folder.

Each run begins with what it finds, so one that was interrupted is finished by the next.
"""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.formats.division import Division
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import KafkaAdmin, existing_topics
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.journal import Journal, RestoreRequest
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.divisions import adopt_division, begin_routing
from fluvial.deployment.provision.table_subjects import read_table_schemas
from fluvial.deployment.provision.tables import TableDefinitions
from fluvial.deployment.snapshots.erasures import spread_erasure_number
from fluvial.deployment.snapshots.model import RestoredTable, Snapshot, group_by_table
from fluvial.deployment.stores.losses import describe_losses, find_losses
from fluvial.deployment.stores.sink_progress import has_sink_progress_table
from fluvial.errors import StorageError
from fluvial.operations.apply.changes import PlanOptions, RestoredRows
from fluvial.operations.apply.kept_partitions import count_origin_partitions, with_kept_partitions
from fluvial.operations.apply.loading.snapshots import SnapshotViews, choose_snapshot, count_deployed_partitions
from fluvial.operations.backups.backup import open_backup
from fluvial.operations.backups.restore import Survey, open_own_storage
from fluvial.operations.backups.snapshot_declarations import load_and_compare
from fluvial.operations.backups.undo import Undo
from fluvial.operations.backups.undone_writes import read_undo_target
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog

log = logging.getLogger(__name__)


def open_sources(settings: Settings, request: RestoreRequest) -> tuple[FileStorage | None, Snapshot | None]:
    """Return the backup and the snapshot that a request names. Blocking."""
    backup = open_backup(settings.clients, request.backup) if request.backup else None
    if not request.snapshot:
        return backup, None
    return backup, read_undo_target(settings, backup or open_own_storage(settings), request.snapshot)


def continue_restore(
    settings: Settings, catalog: Catalog, options: PlanOptions, request: RestoreRequest
) -> PlanOptions:
    """Return the options with the work of an unfinished restore. That has already run `Restore.prepare`. Blocking."""
    try:
        backup, snapshot = open_sources(settings, request)
        if snapshot is not None and (problem := load_and_compare(settings, snapshot)[1]):
            log.warning("this plan does not continue `%s`: %s", request.command, problem)
            return options
        restore = Restore(settings, catalog, backup, snapshot)
    except StorageError as error:
        error.hint = (
            f"`{request.command}` is not finished; repeat it, or run `fluvial storage restore` with other arguments"
        )
        raise
    extended = restore.extend_options(replace(options, incomplete=options.incomplete or request.incomplete))
    return replace(extended, rebuild=(*options.rebuild, *extended.rebuild)) if extended else options


class Restore:
    """One run, which returns to a snapshot, or else to the newest data. Blocking; methods raise `FluvialError`.

    Attributes:
        tables: the tables that are rebuilt from other rows than their present ones.
    """

    def __init__(
        self, settings: Settings, catalog: Catalog, backup: FileStorage | None, snapshot: Snapshot | None
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._snapshot = snapshot
        self._restored_views: list[str] = []
        self._restored_rows: dict[str, RestoredRows] = {}
        self._survey = survey = Survey(settings, catalog, backup)
        if snapshot is not None and (obstacle := survey.erasures.find_snapshot_obstacle(snapshot)):
            raise StorageError(
                f"snapshot {snapshot.summary.id} is older than an erasure, and could bring the id back: {obstacle}",
                hint="choose a later one of `fluvial storage snapshots`",
            )
        with open_registry(settings.registry) as registry:
            subjects = {name: f"{table.topic}-value" for name, table in catalog.tables.items()}
            self._schemas = {name: next(read_table_schemas(registry, one), {}) for name, one in subjects.items()}
        self._damaged_steps = survey.list_damaged_steps()
        self.tables = survey.choose_tables() if snapshot is None else self._choose_undone_tables(snapshot)
        self._empty_servers = list(self._find_empty_servers())
        self._losses = [] if self._empty_servers else describe_losses(find_losses(settings, catalog))
        self._losses += [f"the newest checkpoints of {topic}" for topic in survey.list_set_back_topics()]
        self._missing_results = [] if self._empty_servers else list(self._find_missing_results())

    @property
    def needs_setup(self) -> bool:
        """Whether a server or the storage is empty. A wrong setting looks the same, so the user must confirm that."""
        return bool(self._empty_servers) or self._survey.replaces_storage

    @property
    def replaces_only_lost_tables(self) -> bool:
        """Whether workers could continue none of the `tables`."""
        present_names = {partition.name for partition in self._survey.present}
        return all(name not in present_names or TABLE_PREFIX + name in self._damaged_steps for name in self.tables)

    def describe(self) -> Iterator[str]:
        """Yield what is lost, and what happens about it."""
        survey = self._survey
        for name in survey.list_undeclared_tables():
            yield f"Table {name} is not declared, and is not restored."
        for name in survey.list_unrestored_drops() if self._snapshot is None else ():
            yield f"Table {name} was dropped, and only returns from a snapshot or backup that no erasure has followed."
        yield from self._empty_servers
        yield from self._missing_results
        if survey.is_storage_lost:
            yield f"{survey.storage} is lost, and will be set up again. Make sure that storage.url is right and mounted."
        elif survey.replaces_storage:
            advice = "If the files were moved, correct storage.url instead."
            yield f"{survey.storage} is outdated, and will become the current storage. {advice}"
        for name in survey.unerased_views:
            yield f"The saved rows of {name} are older than an erasure. Those of the backup or Cassandra replace them."
        if survey.replacements:
            yield f"Lost files that are copied from the backup: {len(survey.replacements):,}."
        yield from (f"Lost: {loss}." for loss in self._losses)
        for name, table in self.tables.items():
            rows = sum(partition.component.get("rows", 0) for partition in table.partitions)
            yield f"Table {name} gets {rows:,} rows from {table.origin}, and the later records that Kafka has."
        if self.tables and self._snapshot is None and survey.is_backup_before_erasure:
            erased_at = iso_from_ms(survey.erasure_number // 1_000 * 1_000)
            yield f"The backup is older than the erasure of {erased_at}, which is applied again."
        if self._snapshot is not None and self._snapshot.summary.erasure_number < survey.erasure_number:
            yield "The ids that were erased since the snapshot stay erased."
        if self.tables and (self._snapshot is None or self.needs_setup):
            yield "Afterwards, repeat any undo that is newer than these rows, and any erasure that Kafka has lost."

    def prepare(self) -> list[str]:
        """Create what is missing on the servers and in the storage. Return the folders whose table lists are written again."""
        settings = self._settings
        group = settings.worker.group
        if self._survey.replaces_storage and KafkaAdmin.connect(settings.kafka).describe_group(group).members:
            raise StorageError(f"workers of the group {group} are running", hint="stop them, and repeat the restore")
        catalog = self._catalog.with_division(self._settle_division())
        if self._empty_servers:
            kafka = self._with_old_partitions().kafka
            provision(kafka, settings.registry, settings.cassandra, group, catalog)
        repaired_folders = self._survey.repair_storage()
        if self._snapshot is None or self.needs_setup:
            self._restored_views = self._survey.restore_saved_rows(self.tables)
        spread_erasure_number(settings, self._survey.erasure_number)
        return repaired_folders

    def finish(self) -> None:
        """Let the scheduled backups go on. Call it if no plan follows."""
        self._survey.record_lineage()

    def extend_options(self, options: PlanOptions) -> PlanOptions | None:
        """Return the options of the `fluvial apply` that must follow; None if nothing is left to do."""
        survey = self._survey
        restored_steps = {TABLE_PREFIX + name for name in self.tables}
        restored_steps |= {view.name for view in self._catalog.views if view.tables.keys() & self.tables.keys()}
        rebuilt_steps = tuple(name for name in self._damaged_steps if name not in restored_steps)
        is_unfinished = any(rebuild.is_unfinished for rebuild in survey.deployment.rebuilds.values())
        is_unfinished = is_unfinished or Journal(self._settings).operation is not None
        has_lost_state = self._empty_servers or self._losses or self._restored_views or survey.has_lost_checkpoints
        if self._snapshot or self.tables or rebuilt_steps or is_unfinished or has_lost_state or self._missing_results:
            if self._snapshot_views is not None:
                self._snapshot_views.load()
            return replace(
                options,
                rebuild=rebuilt_steps,
                restored=self.tables,
                restored_rows=self._restored_rows,
                snapshot_views=self._snapshot_views,
                survey=survey,
                forgets_gaps=False,
            )
        return None

    @cached_property
    def _snapshot_views(self) -> SnapshotViews | None:
        survey = self._survey
        if self._snapshot is not None:
            snapshots = [self._snapshot]
        else:
            snapshots = [snapshot for _, snapshot in survey.snapshots if not survey.writes.revives_any(snapshot)]
        return choose_snapshot(self._settings, self._catalog, survey, snapshots, self.tables)

    def _settle_division(self) -> Division:
        """Return the division in which the restored deployment runs.

        The state of views can only move into task topics. So the deployment gets these if its topics have other partition counts
        than the views had in their snapshot.
        """
        settings = self._settings
        divisions = [snapshot.deployment.division for _, snapshot in self._survey.snapshots]
        division = adopt_division(settings, self._catalog, self._list_partitions(), divisions)
        if division.is_routed or self._snapshot is not None or not self.tables or self._snapshot_views is None:
            return division
        old_counts = self._snapshot_views.count_partitions()
        counts = count_deployed_partitions(self._with_old_partitions(), self._catalog.with_division(division))
        if old_counts.items() <= counts.items():
            return division
        present = group_by_table(one for one in self._list_partitions() if one.name not in self.tables)
        self.tables |= {name: RestoredTable("its present state", partitions) for name, partitions in present.items()}
        return begin_routing(settings, self._catalog, settings.worker.parallelism or max(old_counts.values()))

    def _choose_undone_tables(self, snapshot: Snapshot) -> dict[str, RestoredTable]:
        present = self._survey.present.values()
        intact = [partition for partition in present if TABLE_PREFIX + partition.name not in self._damaged_steps]
        undo = Undo(
            snapshot,
            self._catalog,
            self._survey.deployment,
            self._schemas,
            self._survey.writes,
            self._settings.clients.now_ms(),
        )
        marks = self._survey.erasures.list_snapshot_marks(snapshot)
        views = {view.name: view for view in self._catalog.views}
        for name, saved in self._survey.select_intact_rows(undo.choose_rows()).items():
            own_marks = [mark for table in views[name].tables for mark in marks.get(table, ())]
            self._restored_rows[name] = RestoredRows(saved, own_marks)
        return {
            name: replace(
                table,
                is_before_erasure=bool(marks[name]),
                erasures={one.partition: marks[name] for one in table.partitions},
            )
            for name, table in undo.choose_tables(intact).items()
        }

    def _with_old_partitions(self) -> Settings:
        of_views = self._snapshot_views.count_partitions() if self._snapshot_views else {}
        return with_kept_partitions(self._settings, self._catalog, {**of_views, **self._count_partitions()})

    def _count_partitions(self) -> Mapping[str, int]:
        """Return how many partitions the topic of each stored table has had."""
        tables = self._catalog.tables
        return {tables[one.name].topic: count_origin_partitions(one.as_checkpoint()) for one in self._list_partitions()}

    def _list_partitions(self) -> list[ListedTable]:
        """Return the partitions with which the declared tables go on."""
        present = (partition for partition in self._survey.present.values() if partition.name not in self.tables)
        restored = (partition for table in self.tables.values() for partition in table.partitions)
        return [partition for partition in (*present, *restored) if partition.name in self._catalog.tables]

    def _find_empty_servers(self) -> Iterator[str]:
        settings = self._settings
        table_topics = sorted(self._count_partitions())
        topics = {*table_topics, settings.kafka.topic(checkpoint_topic(settings.worker.group))}
        topics.update(map(self._survey.deployment.division.name_task_topic, table_topics))
        if missing_topics := sorted(topics - existing_topics(settings.kafka)):
            yield f"Kafka lacks {', '.join(missing_topics)}. All missing topics will be created."
        with open_registry(settings.registry) as registry:
            unregistered_topics = [topic for topic in table_topics if not registry.has_subject(f"{topic}-value")]
        for topic in unregistered_topics:
            self._require_no_records(topic)
        if unregistered_topics:
            yield f"The registry lacks the schemas of {', '.join(unregistered_topics)}. They will be registered."
        with cassandra_errors(), connected(settings.cassandra, "read") as session:
            if not has_sink_progress_table(session, settings.cassandra.keyspace):
                yield f"Cassandra lacks the tables of {settings.cassandra.keyspace}. They will be created."

    def _find_missing_results(self) -> Iterator[str]:
        """Yield a line for the missing topics and Cassandra tables of views, which `fluvial apply` creates and fills."""
        settings = self._settings
        catalog = read_deployed_catalog(settings, self._catalog, self._survey.deployment)
        views = catalog.select_views(settings.worker.pipelines)
        topics = {view.result_topic for view in views}
        topics.update(topic for view in views for topic in view.topics.values())
        if missing_topics := sorted(topics - existing_topics(settings.kafka)):
            yield f"Kafka lacks {', '.join(missing_topics)}."
        with cassandra_errors(), connected(settings.cassandra, "read") as session:
            tables = TableDefinitions(session, settings.cassandra.keyspace)
        if missing_tables := [view.name for view in views if tables.find(view.name) is None]:
            yield f"Cassandra lacks the tables of {', '.join(missing_tables)}."

    def _require_no_records(self, topic: str) -> None:
        """Refuse a topic with records whose schemas are lost. A new registry reuses their ids, so they would be misread."""
        topic_log = self._survey.logs.get(topic)
        if topic_log is not None and topic_log.first_offsets != topic_log.end_offsets:
            raise StorageError(
                f"the registry has lost the schemas with which the records of {topic} are written",
                hint="restore the registry from its own backup. Without one, delete that topic and repeat this command: "
                "the table keeps the rows that it has stored",
            )
