"""The part of an erasure that concerns stored tables and their views.

mark      each task of the tables gets an `ErasureMark`, behind all records that were searched
(wait)    workers remove the rows there, and sinks write the consequences
finish    all but the current rows are erased from result topics and archives; see `history`
remove    the files that workers have replaced are deleted; see `checkpointed_rows`

Before that, `find` searches the tables and views, and `remaining` finally lists where the id may stay. The "subject" is the ids
with their field. A "marked" table may have, or may have had, an id. A view is "awaited" if workers can erase it now.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from fluvial.base.archive.reader import Place
from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.columnar.records import I64, RecordColumns, before_offset
from fluvial.base.formats.division import Division
from fluvial.base.formats.packs import open_packs
from fluvial.base.query import parse_key
from fluvial.base.query.tables import CATALOGUE, stored_layouts
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.erased import MarkedViews, read_erased, store_erased
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.journal import Journal
from fluvial.deployment.snapshots.kept_erasures import ErasureScope
from fluvial.deployment.snapshots.listed_erasures import ListedErasure, store_listed_erasure
from fluvial.deployment.stores.sink_progress import has_sink_progress_table, read_sink_progress
from fluvial.operations.erase.alerts import StoredAlerts
from fluvial.operations.erase.archives import has_gap, read_content
from fluvial.operations.erase.earlier_versions import EarlierVersions
from fluvial.operations.erase.id_fields import ErasureError
from fluvial.operations.erase.remaining import (
    UNTIL_APPLIED,
    UNTIL_DECLARED,
    UNTIL_DELETED,
    UNTIL_INCLUDED,
    Found,
    Remaining,
    list_other_folders,
    remaining_in_topics,
)
from fluvial.operations.erase.topics import RecordMatcher, Subject, list_report_topics
from fluvial.operations.erase.views.checkpointed_rows import CheckpointedRows, remove_replaced_files
from fluvial.operations.erase.views.frozen import delete_frozen_rows, list_frozen_remains
from fluvial.operations.erase.views.history import erase_history, open_history
from fluvial.operations.erase.views.joined_keys import find_joined_keys
from fluvial.operations.erase.views.tables import SubjectView
from fluvial.serving.alerts.stored import TABLE as ALERTS_TABLE
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_storage
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.sources import TopicSource, read_bounds
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.id_columns import id_columns_of_view, list_computed_keys
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.shuffle_schemas import SHARED_SHUFFLE_TOPIC
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep
from fluvial.stream_apps.views.deployment.deployed_plans import read_running_catalog
from fluvial.stream_apps.views.deployment.marking import route_acknowledged_records
from fluvial.stream_apps.views.deployment.other_groups import list_unmarked_groups
from fluvial.stream_apps.views.messages.marks import ErasureMark, read_erasure_marks
from fluvial.stream_apps.views.saved.folder import ViewFolder, list_saved_views

# Kafka never compacts the newest file of a partition, and only a write begins another.
UNTIL_CHECKPOINTS = "Kafka compacts them, after the first write to their partition that is a day or more from now"
_REPLACED_COPIES = (
    Remaining("deleted checkpoints and files in Kafka", UNTIL_CHECKPOINTS),
    Remaining("disk caches of workers that are not running", "they run again, or you delete their cache directory"),
)
# The first offset and the end of each partition, by topic.
Bounds = Mapping[str, Mapping[int, tuple[int, int]]]


class ViewErasure:
    """Erases a subject from stored tables and their views. Its methods block, and raise a `FluvialError` if a server is silent.

    Attributes:
        awaited: the views that must have published the erasure before `finish`.
        awaited_tables: the tables whose checkpoints must have passed the marks by then.
        event_numbers: the event numbers of the id's records in each task of a routed table, after `mark`.
        earlier_versions: a collector of primary keys for each table in which a row can have had another id, by its topic. The
            search must pass it the id's records.
        scope: the mark, and the tables that `find` has searched.
    """

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        subject: Subject,
        archives: Sequence[Place],
        stored: CheckpointedRows,
    ) -> None:
        self._stored = stored
        self._archives = archives
        self._settings = settings
        self._catalog = catalog
        self._subject = subject
        self._bounds: Bounds = {}
        # The tables that may have, or may have had, the id.
        self._marked: list[SqlTable] = []
        self._expiring_tables: list[str] = []  # the marked tables whose events expire
        self._mark_offsets: dict[PartitionId, int] = {}
        # The deployed views whose rows may have, or may have had, something of the id.
        self._affected: list[PlannedView] = []
        self._unreached: list[Remaining] = []
        self._unreached_saved_rows: list[Remaining] = []
        self._has_replaced_saved_rows = False
        self.awaited: list[PlannedView] = []
        self.awaited_tables: list[TableStep] = []
        self.event_numbers: dict[PartitionId, I64] = {}
        self.scope = ErasureScope(ErasureMark.of(subject.field, subject.ids), {})
        self._begun_ms = settings.clients.now_ms()
        self.earlier_versions = {
            table.topic: EarlierVersions(settings, table)
            for table in catalog.tables.values()
            if table.primary_key and subject.field not in table.primary_key
        }

    @property
    def marked_tables(self) -> list[str]:
        """The names of the tables that get a mark, after `find`."""
        return [table.name for table in self._marked]

    def prepare(self) -> Division:
        """Learn what is deployed, before the topics are searched. Return the division."""
        self._catalog = read_running_catalog(self._settings, self._catalog)
        return self._catalog.division

    def refuse_unfinished_operation(self) -> None:
        """Raise `ErasureError` if a resize, a restore or an edit with held rows was interrupted.

        A resize would drop the marks that follow its seals. A restore still needs the snapshots that an erasure removes.
        """
        if self._catalog.tables and (operation := Journal(self._settings).operation) and operation.restore:
            raise ErasureError(
                f"`{operation.command}` is not finished, and it could bring the id back",
                hint="repeat this command after `fluvial apply` has finished it",
            )
        if not self._marked:
            return
        deployment = read_deployment(self._settings)
        if held_names := [name for name in deployment.rebuilds if deployment.view_rebuild(name).holds_rows]:
            raise ErasureError(
                f"the edit of {', '.join(held_names)} is not finished, and it could publish the id again",
                hint="repeat this command after `fluvial apply` has finished it",
            )
        if deployment.is_sealed:
            raise ErasureError(
                "a resize is not finished, so tables and views may still have the id",
                hint="repeat this command after `fluvial apply` has finished it",
            )

    def find(self, bounds: Bounds, topics_with_id: Collection[str], report: ReportProgress) -> Iterator[Found]:
        """Yield what tables and views have of the id. ``bounds`` are the records that were searched for it."""
        self._bounds = bounds
        searched_tables = [name for name in self._stored.types if self._catalog.tables[name].topic in bounds]
        for name in searched_tables:
            report(ProgressUpdate("stored tables", name))
            yield from self._find_stored(self._catalog.tables[name], topics_with_id)
        self._expiring_tables = [
            table.name for table in self._marked if table.retention_ms or self._stored.find_horizon(table)
        ]
        mark = ErasureMark.of(self._subject.field, self._subject.ids, self._expiring_tables)
        self.scope = ErasureScope(mark, {name: self._stored.describe_column(name) for name in searched_tables})
        affected = {
            view
            for view in self._catalog.views
            if view.result_topic in topics_with_id or any(table.name in view.tables for table in self._marked)
        }
        with self._connect() as session:
            tables = self._open_tables(session)
            self._affected = [view for view in self._catalog.views if view in affected and view.name in tables]
            self._choose_awaited()
            for name in sorted(tables.keys() - {view.name for view in self._catalog.views}):
                self._unreached += [
                    Remaining(f"state and computed values of {name}, which is not declared", UNTIL_DECLARED),
                    Remaining(
                        f"topics and archives of {name}",
                        "the same repetition and the topics' retention, or you delete them",
                    ),
                ]
            for name, table in tables.items():
                yield Found(name, "rows", len(table.find_rows()))
                yield Found(name, "series", len(table.find_series()))

    def _find_stored(self, table: SqlTable, topics_with_id: Collection[str]) -> Iterator[Found]:
        count = 0
        for rows in self._stored.read_rows(table, self._subject):
            count += len(rows)
            if versions := self.earlier_versions.get(table.topic):
                versions.add_rows(rows)
        yield Found(f"table {table.name}", "stored rows", count)
        has_lost_records = any(first for first, _ in self._bounds[table.topic].values())
        # Without the records, nothing shows whether a row has had the id, or an erasure was interrupted after the table.
        may_have_had_id = self._stored.is_rebuilt(table) or self._stored.find_horizon(table)
        if not (count or table.topic in topics_with_id or has_lost_records or may_have_had_id):
            return
        self._marked.append(table)
        if self._stored.find_obstacle(table) is None:
            self.awaited_tables.append(TableStep(table))
        for view in self._catalog.views if has_lost_records else ():
            forks = self._stored.list_forks(view, table)
            yield Found(f"{table.name} in the state of {view.name}", "partitions to search", len(forks))

    def remaining(self, now_ms: int) -> list[Remaining]:
        """Return where tables and views may still have the id after `finish`."""
        kafka = self._settings.kafka
        # Expressions can put the id into any column, and into the reports of their failures.
        topics = [topic for view in self._affected for topic in (view.result_topic, *_list_side_topics(view))]
        # It also has the records of dropped views. That of division 0 outlives a resize if other worker groups use it.
        topics += [self._catalog.shuffle_topic, kafka.topic(SHARED_SHUFFLE_TOPIC)] if self._marked else []
        topics += [kafka.topic(ALERTS_TOPIC) for view in self._affected if view.declared.alert]
        positions = GroupProgress(kafka).positions(self._settings.worker.group, set(topics)) if topics else []
        used_topics = sorted({position.topic for position in positions if position.end})
        task_topics = [table.task_topic for table in self._marked if table.division.is_routed]
        used_topics += task_topics  # even empty ones get the id's records before the marks
        storage = open_storage(self._settings, KafkaAdmin.connect(kafka))
        return [
            *remaining_in_topics(kafka, dict.fromkeys(used_topics, now_ms)),
            *(
                Remaining(f"{topic} in {place}", UNTIL_DELETED)
                for place in self._archives
                for topic in task_topics
                if read_content(place, topic)
            ),
            *(_REPLACED_COPIES if self._marked else ()),
            *(list_other_folders(storage) if storage else ()),
            *self._unreached,
            *(
                Remaining(
                    f"table {table}, whose {name} is joined with the id",
                    f"you repeat this command with --key {name}=ID",
                )
                for view in self._catalog.views
                for table, name in find_joined_keys(view, self._subject.field)
            ),
            *(
                Remaining(f"table {table.name} of worker group {group}", "you repeat this command with its settings")
                for table in self._marked
                for group in list_unmarked_groups(self._settings, table.topic)
            ),
            *(remaining for table in self._marked for remaining in self._stored.list_unreached(table, self.awaited)),
            *(remaining for view in self._affected for remaining in self._list_unsearched(view)),
        ]

    def _find_horizons(self, view: PlannedView) -> dict[str, int]:
        """Return the horizons of a view's tables, as far as they have any."""
        horizons = {name: self._stored.find_horizon(table) for name, table in view.tables.items()}
        return {name: horizon_ms for name, horizon_ms in horizons.items() if horizon_ms}

    def _list_unsearched(self, view: PlannedView) -> Iterator[Remaining]:
        """Yield the places that keep the history of a view, in which a value cannot be traced back to the id."""
        if horizons := self._find_horizons(view):
            yield from list_frozen_remains(
                view, self._subject.field, horizons, self._expiring_tables, self._settings.clients.now_ms()
            )
        if view.key and set(view.key).isdisjoint(id_columns_of_view(view, self._subject.field)):
            until = (
                "you delete them from the table {}. They hold keys of the view, which may come from the erased records"
            )
            if view.declared.alert:
                yield Remaining(f"old alerts of {view.name}", until.format(ALERTS_TABLE))
            if view.time:
                yield Remaining(f"old series of {view.name}", until.format(CATALOGUE))
        for place in self._archives:
            topics = _list_side_topics(view)
            # What has replaced a row from before a gap is unknown.
            if has_gap(place, view.result_topic, read_bounds(self._settings.kafka, view.result_topic)):
                topics.append(view.result_topic)
            yield from (
                Remaining(f"{topic} in {place}", UNTIL_DELETED) for topic in topics if read_content(place, topic)
            )

    def mark(self, matchers: Mapping[str, RecordMatcher]) -> list[tuple[PartitionId, I64]]:
        """Publish the marks. Return the id's records that have arrived between `find` and them: views remove these too.

        Of a routed table, it returns all that the tasks have before the marks.
        """
        if not self._marked:
            return []
        mark = self.scope.mark
        names = {name for table in self._marked for name in self._stored.describe_column(table.name).names}
        store_listed_erasure(self._settings.kafka, ListedErasure(mark, sorted(names), self._begun_ms))
        arrivals = []
        for topic, table in sorted({table.topic: table for table in self._marked}.items()):
            if self._stored.find_obstacle(table) != UNTIL_APPLIED:
                route_acknowledged_records(self._settings, self._catalog, table.name)
            arrivals += asyncio.run(self._mark_tasks(table, mark, matchers[topic]))
            if table.division.is_routed:
                asyncio.run(self._mark_origin(table, mark))
        return arrivals

    def read_generations(self) -> MarkedViews | None:
        """Return the generations of tables and deployed views. Views of other worker groups are known from their sinks."""
        if not self._catalog.tables:
            return None
        keyspace = self._settings.cassandra.keyspace
        with self._connect() as session:
            names = stored_layouts(session, keyspace)
            marks = {
                name: read_sink_progress(session, keyspace, name)
                for name in names
                if has_sink_progress_table(session, keyspace)
            }
        deployment = read_deployment(self._settings)
        of_sinks = {name: own.generation for name, own in marks.items() if own is not None}
        generations = {
            name: max(deployment.generation(name), of_sinks.get(name, 0))
            for name in (*names, *(TABLE_PREFIX + table.name for table in self._marked))
        }
        return MarkedViews(self._subject.field, generations)

    def remove_replaced_files(self) -> list[Remaining]:
        """Remove the files that the awaited tables and views have replaced. Return what has to stay for now."""
        steps: list[TableStep | PlannedView] = [*self.awaited_tables, *self.awaited]
        has_rewritten_files = steps or self._unreached_saved_rows or self._has_replaced_saved_rows
        replaced_files = remove_replaced_files(self._settings, steps, self._mark_offsets) if has_rewritten_files else []
        return [*replaced_files, *self._unreached_saved_rows]

    def finish(self) -> list[Found]:
        """Clean histories, the catalogue of series and tables without a view. Return the rows that still have the id."""
        views = {view.name: view for view in self._catalog.views}
        left = []
        self._erase_earlier_versions()
        self._stored.read_checkpoints()  # for the horizons as of the marks
        with self._connect() as session:
            for name, table in self._open_tables(session).items():
                if views.get(name) in self.awaited and (horizons := self._find_horizons(views[name])):
                    delete_frozen_rows(self._settings, views[name], table, horizons)
                if name in views:
                    table.delete_series(
                        table.find_computed_series(list_computed_keys(views[name], self._subject.field))
                    )
                else:
                    table.delete_rows(table.find_rows())
                if rows := table.find_rows():
                    left.append(Found(name, "rows", len(rows)))
                else:
                    table.delete_series(table.find_series())
        with open_registry(self._settings.registry) as registry:
            for view in self.awaited:
                with open_history(view.result_topic, view.layout, registry) as history:
                    erase_history(self._settings.kafka, history, self._archives)
        if self._settings.storage.url:
            self._unreached_saved_rows = list(self._erase_saved_rows())
        return left

    def _erase_earlier_versions(self) -> None:
        kafka = self._settings.kafka
        for topic in self.earlier_versions.keys() & {step.table.topic for step in self.awaited_tables}:
            if offsets := self.earlier_versions[topic].erase(self._catalog, self._bounds[topic], self._archives):
                listed = read_erased(kafka, [topic])
                new_offsets = {place: np.setdiff1d(own, listed.get(place, own[:0])) for place, own in offsets.items()}
                store_erased(kafka, new_offsets, self._settings.worker.generation, views=self.read_generations())

    def _erase_saved_rows(self) -> Iterator[Remaining]:
        from fluvial.operations.erase.views.saved_rows import SavedRowErasure  # loads DuckDB

        storage = open_storage(self._settings, KafkaAdmin.connect(self._settings.kafka))
        assert storage is not None
        views = {view.name: view for view in self._catalog.views}
        field = self._subject.field
        # A worker or a scan may be saving the first rows of a view just now.
        for name in sorted({*list_saved_views(storage), *(view.name for view in self.awaited)}):
            view = views.get(name)
            columns = id_columns_of_view(view, field) if view else [field]
            erasure = SavedRowErasure(self._settings, storage, name, self._subject, columns)
            folder = ViewFolder(storage, name)
            is_expiring = view is not None and any(table.retention_ms for table in view.tables.values())
            may_be_optional = folder.is_optional or not folder.version
            if view in self.awaited and may_be_optional and not is_expiring and folder.saved is None:
                erasure.discard_optional_rows()
            elif view in self.awaited:
                yield from erasure.follow_view()
            elif view is None or any(table.name in view.tables for table in self._marked):
                self._has_replaced_saved_rows |= folder.saved is not None
                yield from erasure.delete_rows()

    def find_computed_alerts(self) -> frozenset[tuple[str, str]]:
        """Return the view and key of the alerts that name the id in a computed key column.

        The erasure has resolved all of its own, so a key with an active alert is that of a similar id.
        """
        positions = {
            view.declared.rule_name: [view.key.index(name) for name in list_computed_keys(view, self._subject.field)]
            for view in self.awaited
            if view.declared.alert
        }
        if not any(positions.values()):
            return frozenset()
        with self._connect() as session:
            states = StoredAlerts(session).read_states()
        active = {(rule, key) for rule, key, is_active in states if is_active}
        return frozenset(
            (self._catalog.alert_sources[rule], key)
            for rule, key, _ in states
            for position, text in enumerate(parse_key(key))
            if position in positions.get(rule, ()) and (rule, key) not in active and self._subject.is_named_in(text)
        )

    def _choose_awaited(self) -> None:
        deployment = read_deployment(self._settings)
        own = self._catalog.select_views(self._settings.worker.pipelines)
        for view in self._affected:
            rebuild = deployment.rebuilds.get(view.name)
            place = f"view {view.name}, with its state and archives"
            if view not in own:
                self._unreached.append(Remaining(place, UNTIL_INCLUDED))
            elif rebuild is not None and rebuild.status != "done":
                self._unreached.append(Remaining(place, UNTIL_APPLIED))
            else:
                self.awaited.append(view)

    @contextmanager
    def _connect(self) -> Iterator[Any]:
        cassandra = self._settings.cassandra
        with cassandra_errors(), connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
            yield session

    def _open_tables(self, session: Any) -> dict[str, SubjectView]:
        field = self._subject.field
        columns = {view.name: id_columns_of_view(view, field) for view in self._catalog.views}
        return {
            name: SubjectView(session, layout, columns.get(name, [field]), self._subject)
            for name, layout in stored_layouts(session, self._settings.cassandra.keyspace).items()
        }

    async def _mark_origin(self, table: SqlTable, mark: ErasureMark) -> None:
        """Write marks into the own topic of a routed table, from which a rebuild repeats the erasure.

        They come last, so a task that is past them has had its own mark.
        """
        plan = self._catalog.plans()[table.task_topic]
        records = [mark.as_record(plan, partition) for partition in self._bounds[table.topic]]
        async with open_publisher(self._settings.kafka) as publisher:
            await (await publisher.publish_records(table.topic, records))

    async def _mark_tasks(
        self, table: SqlTable, mark: ErasureMark, matcher: RecordMatcher
    ) -> list[tuple[PartitionId, I64]]:
        """Write the mark into each task, and return the id's records that precede it and may not have been searched."""
        topic = table.task_topic
        plan = self._catalog.plans()[topic]
        arrivals: list[tuple[PartitionId, I64]] = []
        async with TopicSource(self._settings.kafka, topic) as source:
            before = await source.read_bounds() if plan.is_routed else self._bounds[topic]
            async with open_publisher(self._settings.kafka) as publisher:
                await (await publisher.publish_records(topic, [mark.as_record(plan, task) for task in before]))
            ends = {task: end for task, (_, end) in (await source.read_bounds()).items()}
            unsearched = {task: (first if plan.is_routed else end, ends[task]) for task, (first, end) in before.items()}
            async for batch in source.read(unsearched):
                task = batch.partition
                records = batch.columns()
                _, previous_end = before[task]
                is_new_mark = (records.value.length < 0) & (records.offset >= previous_end)
                marks = read_erasure_marks(records, np.flatnonzero(is_new_mark))
                ends[task] = next((at for at, other in marks.items() if other == mark), ends[task])
                arrivals += self._search_task(before_offset(records, ends[task]), table, matcher)
        self._mark_offsets |= {(topic, task): ends[task] for task in before}
        return arrivals

    def _search_task(
        self, records: RecordColumns, table: SqlTable, matcher: RecordMatcher
    ) -> list[tuple[PartitionId, I64]]:
        """Return the id's records in a batch of a task, as offsets of the table's own topic."""
        place = (table.task_topic, records.partition)
        if not table.division.is_routed:
            return [(place, records.offset[matcher.in_records(records)])]
        packed, _ = open_packs(records, table.topic)
        has_id = matcher.in_records(packed.records)
        if not table.primary_key:
            numbers = packed.records.offset[has_id] + self._stored.find_event_base(table)
            self.event_numbers[place] = np.append(self.event_numbers.get(place, numbers[:0]), numbers)
        entries = packed.entries[has_id]
        partitions = np.unique(entries["partition"]).tolist()
        return [((table.topic, number), entries["offset"][entries["partition"] == number]) for number in partitions]


def _list_side_topics(view: PlannedView) -> list[str]:
    """Return the topics with a view's shuffled rows and dead letters, also those of its earlier plans."""
    dead_letter_topics = {topic for version in (as_first_plan(view), view) for topic in list_report_topics(version)}
    return sorted({view.shuffle_topic, view.own_shuffle_topic, *dead_letter_topics})
