"""One erasure: find what is stored under some ids in Kafka, Cassandra and archives, and then erase it."""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

import numpy as np

from fluvial.base.archive.erasing import count_archived, erase_archived
from fluvial.base.archive.reader import Place
from fluvial.base.cassandra import DRIVER_ERRORS, cassandra_errors, connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.formats.division import remove_division_number
from fluvial.base.query import describe_table, describe_tables
from fluvial.base.query.tables import CATALOGUE, no_answer
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.transport.admin import existing_topics, partition_counts
from fluvial.base.transport.deployment import DeploymentRecord, read_deployment
from fluvial.base.transport.erased import (
    ERASED_TOPIC,
    NOTHING_ERASED,
    ErasedWindows,
    read_erased,
    read_outdated,
    select_records,
    store_erased,
    without_erased,
)
from fluvial.base.transport.messages import write_records
from fluvial.base.transport.offset_bitmaps import OffsetBitmaps
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.provision.key_fingerprints import require_pseudonym_keys
from fluvial.deployment.provision.topics import (
    KEEP_DEAD_LETTERS,
    KEEP_RECORDS,
    KEEP_RECORDS_AND_TIMES,
    required_retentions,
)
from fluvial.deployment.snapshots.kept_erasures import ErasureScope
from fluvial.operations.erase.archives import find_missing_archives, list_archives
from fluvial.operations.erase.engine import EraseFacet
from fluvial.operations.erase.id_fields import ErasureError, as_sql_values, require_id_field
from fluvial.operations.erase.remaining import (
    UNTIL_COMPACTION,
    UNTIL_REDECLARED,
    UNTIL_REPROCESSING,
    Found,
    Remaining,
    date_text,
    describe_trimming,
    list_server_copies,
    remaining_in_topics,
)
from fluvial.operations.erase.tables import ErasedTableRows, ExpectedRows, SubjectTables
from fluvial.operations.erase.topics import RecordMatcher, Subject, searched_topics
from fluvial.operations.erase.views.checkpointed_rows import CheckpointedRows
from fluvial.operations.erase.views.run import ViewErasure
from fluvial.producers.convert.privacy import has_pseudonyms, stored_ids
from fluvial.producers.external.erased_ids import store_erased_ids
from fluvial.serving.alerts.stored import TABLE as ALERTS_TABLE
from fluvial.settings import Settings
from fluvial.sinks.scans import lifetime_of, table_lifetimes
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.checkpoints.segments import segment_topic
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.digests import SELECT_OF
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.lineage import upstream_topics
from fluvial.stream_apps.plan.outlines import PipelineOutline
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX, TableStep

# A mark takes up to 45 bytes for each, and must fit into one record of a table's topic.
MAX_STORED_IDS = 20_000


class Erasure:
    """Finds and erases what is stored under some values of a field, such as ``author_id``. Blocking.

    Attributes:
        column_types: the SQL types that the field has in tables.
    """

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        name: str,
        values: str | Collection[str],
        archives: Sequence[Place] = (),
        former_types: Iterable[str] = (),
    ) -> None:
        """Prepare the erasure. ``archives`` are rewritten in addition to those of the settings.

        ``former_types`` are those that the field has in snapshots.

        Raises:
            ErasureError: the field is neither a key of events nor a column that can have ids, or these are too many.
            SettingsError: pseudonyms of the values cannot be computed.
            FluvialError: Kafka does not answer.
        """
        self._stored = CheckpointedRows(settings, catalog, name)
        if catalog.tables and not self._stored.types:
            self._stored.read_checkpoints()  # only these know a column that is no longer declared
        self.column_types = list(self._stored.types.values() or former_types)
        require_id_field(catalog, name, self.column_types)
        self._settings = settings
        self._catalog = catalog
        self._subject = Subject(name, self._list_stored_ids(name, [values] if isinstance(values, str) else values))
        self._archives = list_archives(settings, archives)
        self._topics = searched_topics(catalog, name)
        self._erased_before = NOTHING_ERASED
        self._outdated_before = OffsetBitmaps()
        self._deployment = DeploymentRecord(settings.worker.generation)
        self._offsets: dict[PartitionId, list[I64]] = defaultdict(list)
        # Also by records that were erased before.
        self._topics_with_id: set[str] = set()
        self._event_offsets: dict[PartitionId, I64] = {}
        self._existing_topics: frozenset[str] = frozenset()
        self._ids_in_use: set[bytes] = set()
        self._expected = ExpectedRows(name)
        self._tables: list[ErasedTableRows] = []
        self._unsearched_tables: list[str] = []
        self._archived: list[tuple[Place, str]] = []
        # The record keys of its versions, by the topic of each lookup.
        self._version_keys: dict[str, list[str]] = defaultdict(list)
        self._searched: dict[str, Mapping[int, tuple[int, int]]] = {}
        self._views = ViewErasure(settings, catalog, self._subject, self._archives, self._stored)
        self._aggregates = catalog.load_facet(EraseFacet).new_aggregate_erasure(
            settings, catalog, self._subject, self._archives
        )
        self._has_views = bool(catalog.tables)

    def _list_stored_ids(self, name: str, values: Collection[str]) -> frozenset[str]:
        if has_pseudonyms(self._settings.gateway, name):
            require_pseudonym_keys(self._settings)
        ids = self._list_forms(name, values)
        if len(ids) > MAX_STORED_IDS:
            raise ErasureError(
                f"one command erases at most {MAX_STORED_IDS:,} ids, but with pseudonyms and spellings these are {len(ids):,}",
                hint=f"split the file into parts of {len(values) * MAX_STORED_IDS // len(ids):,} ids or fewer",
            )
        return frozenset(ids)

    def _list_forms(self, name: str, values: Collection[str]) -> set[str]:
        ids = set(stored_ids(self._settings.gateway, name, *values))
        return ids | {text for value in values for text in as_sql_values(self.column_types, value)}

    def has_matched(self, value: str) -> bool:
        """Return whether `find` has met one of the values, in any of its spellings or pseudonyms."""
        return not self._subject.matched_ids.isdisjoint(self._list_forms(self._subject.field, [value]))

    def find(self, report: ReportProgress = no_report) -> list[Found]:
        """Return what is stored and not erased yet, place by place.

        Raises:
            FluvialError: a server does not answer, or an archive is damaged.
        """
        self._catalog = self._catalog.with_division(self._views.prepare())
        self._existing_topics = existing_topics(self._settings.kafka)
        checkpoints = self._settings.kafka.topic(checkpoint_topic(self._settings.worker.group))
        # Without tables, the user may lack the permission to read checkpoints.
        if self._catalog.tables or segment_topic(checkpoints) in self._existing_topics:
            self._stored.read_checkpoints()
        self._topics = searched_topics(self._catalog, self._subject.field, self._stored.types)
        self._erased_before = read_erased(self._settings.kafka)
        self._outdated_before = read_outdated(self._settings.kafka)
        with self._matchers() as matchers:
            places = [
                *self._find_in_kafka(matchers, report),
                *self._find_in_tables(report),
                *(self._views.find(self._searched, self._topics_with_id, report) if self._has_views else ()),
                *self._find_in_archives(matchers, report),
            ]
        shortened = [topic for topic, bounds in self._searched.items() if any(first for first, _ in bounds.values())]
        places += self._aggregates.find(self._topics_with_id, shortened)
        return [place for place in places if place.count]

    def require_possible(self) -> None:
        """Raise what `erase` would refuse to begin with, so that no snapshot is removed for nothing. Call `find` first."""
        kafka = self._settings.kafka
        partition_counts(kafka, {kafka.topic(ERASED_TOPIC)})  # fails if the topic is missing
        self._views.refuse_unfinished_operation()

    def erase(self, report: ReportProgress = no_report) -> None:
        """Erase what `find` has found. If this is interrupted, repeat both. With tables, `finish` must follow.

        Raises:
            ProvisioningError: Kafka has no topic for the list of erased records.
            FluvialError: a server does not answer, or another process archives one of the topics.
        """
        kafka = self._settings.kafka
        self.require_possible()
        store_erased_ids(kafka, self._catalog, self._subject.field, self._subject.ids)
        with self._matchers() as matchers:
            for place, topic in self._archived:
                report(ProgressUpdate("archive", f"{topic} in {place}"))
                erase_archived(place, topic, matchers[topic].in_archived)
            for partition, arrivals in self._views.mark(matchers):
                self._offsets[partition].append(np.setdiff1d(arrivals, self._erased_before.get(partition, ())))
        self._event_offsets |= self._views.event_numbers
        for topic, keys in self._version_keys.items():
            write_records(kafka, topic, dict.fromkeys(keys))
        # Replays and rebuilds take a generation, and then read this list. An erasure writes the list, and then reads their
        # generations. So each of them either ignores the records, or writes below the tombstones.
        offsets = {place: np.unique(np.concatenate(parts)) for place, parts in self._offsets.items()}
        store_erased(kafka, offsets, self._settings.worker.generation, views=self._views.read_generations())
        self._deployment = read_deployment(self._settings)
        store_erased(kafka, NOTHING_ERASED, self._settings.worker.generation, self._delete_rows(report))
        self._aggregates.erase(max(self._settings.clients.now_ms(), self._expected.newest_ms))

    @property
    def marked_tables(self) -> list[str]:
        """The tables that may have, or may have had, the id."""
        return self._views.marked_tables

    @property
    def scope(self) -> ErasureScope:
        """What a restore needs to repeat the erasure, after `find`."""
        return self._views.scope

    @property
    def awaited_views(self) -> Sequence[PlannedView]:
        """The views whose workers and sinks must catch up between `erase` and `finish`."""
        return self._views.awaited

    @property
    def awaited_steps(self) -> Sequence[TableStep | PlannedView]:
        """The names of the awaited views, after those of the stored tables that workers must rewrite."""
        return [*self._views.awaited_tables, *self._views.awaited]

    def remove_former_files(self) -> list[Remaining]:
        """Remove the files that workers have replaced, after `finish`. Return what has to stay for now.

        Raises:
            FluvialError: Kafka or the storage does not answer.
        """
        return self._views.remove_former_files()

    def finish(self) -> list[Found]:
        """Erase what views have left behind. Return the rows of their tables that still have the id.

        Raises:
            FluvialError: a server does not answer.
        """
        if not self._has_views:
            return []
        if self._views.awaited:
            self._erase_alerts_and_reports()
        return self._views.finish()

    def _erase_alerts_and_reports(self) -> None:
        """Erase the alerts and reports that views have published since `find`, or that only now turn out to be the id's."""
        self._subject = replace(self._subject, computed_alerts=self._views.find_computed_alerts())
        has_alerts = any(view.declared.alert for view in self._views.awaited)
        names = {topic.name for topic in self._topics if topic.has_reports or (topic.is_alerts and has_alerts)}
        with self._matchers() as matchers:
            for name in sorted(names & self._existing_topics):
                asyncio.run(self._read_topic(matchers[name], no_report))
                for place in self._archives:
                    if count_archived(place, name, matchers[name].in_archived):
                        erase_archived(place, name, matchers[name].in_archived)
        offsets = {
            place: np.unique(np.concatenate(parts)) for place, parts in self._offsets.items() if place[0] in names
        }
        store_erased(self._settings.kafka, offsets, self._settings.worker.generation)
        if has_alerts:
            self._delete_alerts()

    def _delete_alerts(self) -> None:
        cassandra = self._settings.cassandra
        with cassandra_errors(), connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
            tables = SubjectTables(session, self._subject, self._catalog.select_results())
            lifetime = lifetime_of(ALERTS_TABLE, table_lifetimes(self._catalog.engine.pipelines, self._settings.sink))
            if rows := tables.find(describe_table(session, cassandra.keyspace, ALERTS_TABLE), lifetime):
                tables.delete(rows, rows.newest_ms, self._generation_of(ALERTS_TABLE))

    @property
    def may_be_unfinished(self) -> bool:
        """Whether Kafka has records of the id. Even if all are listed as erased, that run may have ended before the tables."""
        return bool(self._topics_with_id)

    def remaining(self) -> list[Remaining]:
        """Return where the id remains after `erase`, according to `find`.

        Raises:
            TransportError: Kafka does not answer.
        """
        now_ms = self._settings.clients.now_ms()
        with_id = [topic for topic in self._topics if topic.name in self._topics_with_id]
        published_ms = {topic.name: now_ms for topic in with_id if not topic.lookup_field}
        published_ms |= dict.fromkeys(self._topics_of_open_windows(), now_ms + self._longest_open_ms())
        open_ms = self._aggregates.open_ms
        for name in self._aggregates.list_topics():
            if name in self._existing_topics:
                published_ms[name] = now_ms + open_ms
        places = [
            *remaining_in_topics(self._settings.kafka, published_ms),
            *(Remaining(topic.name, UNTIL_COMPACTION) for topic in with_id if topic.lookup_field),
            *self._list_checkpoints_of_pipelines(),
            *(one for one in dict.fromkeys(self._views.remaining(now_ms)) if one.place not in published_ms),
            *self._stored.list_undeclared(),
            *self._aggregates.remaining(),
            *(
                Remaining(f"column {self._subject.field} of {name}", "its rows expire, or you erase them by their key")
                for name in self._unsearched_tables
            ),
            *find_missing_archives(self._archives),
            *list_server_copies(map(str, [self._settings.storage.url, *self._archives])),
            *(
                Remaining(topic.source.topic, "the system that owns this topic deletes it")
                for topic in self._catalog.external_topics()
                if topic.source is not None and topic.name in self._topics_with_id
            ),
        ]
        # If such a topic still has a retention, the next start of a worker removes that.
        kafka = self._settings.kafka
        trimmed_topics = required_retentions(self._catalog, kafka, self._settings.worker.group)
        return [
            replace(one, until=describe_trimming(kafka, one.place, published_ms.get(one.place, now_ms)))
            if trimmed_topics.get(remove_division_number(one.place))
            in (KEEP_RECORDS, KEEP_RECORDS_AND_TIMES, KEEP_DEAD_LETTERS)
            else one
            for one in places
        ]

    def _list_checkpoints_of_pipelines(self) -> list[Remaining]:
        """List the checkpoints of pipelines. They keep the names of keys whose records have expired, so they may have the id."""
        topic = self._settings.kafka.topic(checkpoint_topic(self._settings.worker.group))
        if self._catalog.engine.pipelines:
            return [Remaining(topic, UNTIL_REPROCESSING)]
        has_pipelines = any(
            not name.startswith(TABLE_PREFIX)
            and SELECT_OF + name not in stored.manifest.values.get("declared", {}).get(name, {})
            for checkpoints in read_all_checkpoints(self._settings)
            for stored in checkpoints.complete()
            for name in stored.manifest.values["components"]
        )
        return [Remaining(topic, UNTIL_REDECLARED)] if has_pipelines else []

    def repeat_after(self) -> str | None:
        """Return the date after which to erase again, if windows that are open can lead to records that nothing ignores."""
        result_topics = {pipeline.result_topic for pipeline in self._catalog.engine.pipelines}
        result_topics -= {table.topic for view in self._catalog.views for table in view.tables.values()}
        if not self._offsets or result_topics.issuperset(self._topics_of_open_windows()):
            return None
        return date_text(self._settings.clients.now_ms() + self._longest_open_ms())

    @contextmanager
    def _matchers(self) -> Iterator[dict[str, RecordMatcher]]:
        with open_registry(self._settings.registry) as registry:
            pipelines = self._catalog.select_results()
            observers = {topic: versions.add_events for topic, versions in self._views.earlier_versions.items()}
            yield {
                topic.name: RecordMatcher(
                    topic, self._subject, pipelines, registry, self._event_offsets, observers.get(topic.name)
                )
                for topic in self._topics
            }

    # --- Kafka

    def _find_in_kafka(self, matchers: dict[str, RecordMatcher], report: ReportProgress) -> Iterator[Found]:
        for topic, matcher in matchers.items():
            if topic in self._existing_topics:
                yield Found(topic, "records in Kafka", asyncio.run(self._read_topic(matcher, report)))

    async def _read_topic(self, matcher: RecordMatcher, report: ReportProgress) -> int:
        count = 0
        async with TopicSource(self._settings.kafka, matcher.topic.name) as source:
            bounds = self._searched[matcher.topic.name] = (await source.extent(0)).bounds
            done = 0
            total = sum(end - first for first, end in bounds.values())
            async for batch in source.read(bounds):
                count += await asyncio.to_thread(self._add_records, matcher, await asyncio.to_thread(batch.columns))
                done += batch.next_offset - batch.first_offset
                report(ProgressUpdate(matcher.topic.name, "reading", min(done, total), total))
        return count

    def _add_records(self, matcher: RecordMatcher, records: RecordColumns) -> int:
        """Note the subject's records of a batch; return the number of those that were not erased before."""
        records = select_records(records, np.flatnonzero(matcher.in_records(records)))
        if len(records):
            self._topics_with_id.add(records.topic)
            topic = matcher.topic
            if not (topic.lookup_field or topic.wraps or topic.has_reports or topic.is_alerts or topic.view_fields):
                self._add_windows(matcher, records)
            if self._has_views and records.topic in self._catalog.event_topics:
                place = (records.topic, records.partition)
                self._event_offsets[place] = np.append(
                    self._event_offsets.get(place, records.offset[:0]), records.offset
                )
        records = select_records(records, np.flatnonzero(~self._outdated_before.contains(records)))
        records = without_erased(records, self._erased_before)
        if len(records) and not matcher.topic.view_fields:  # `finish` lists those, when they are outdated
            self._offsets[records.topic, records.partition].append(records.offset)
            if matcher.topic.lookup_field:
                self._version_keys[records.topic] += [
                    (key or b"").decode(errors="replace") for key in records.key.tolist()
                ]
        return len(records)

    def _add_windows(self, matcher: RecordMatcher, records: RecordColumns) -> None:
        events = matcher.decode(records)
        self._ids_in_use |= matcher.ids_in(events)
        readers = {pipeline.source: pipeline.event_time for pipeline in self._catalog.engine.pipelines}
        event_topics = {name: topic.event_time for name, topic in self._catalog.event_topics.items()}
        readers |= {rekey.topic: rekey.event_time for rekey in self._catalog.engine.rekeys}
        time_field = (readers | event_topics).get(records.topic, "window_start")
        is_valid = events.ok
        if records.topic in event_topics:
            # An event far in the future has no window, and must not hide the id's rows until then.
            latest_ms = records.timestamp + int(self._settings.worker.max_ahead_seconds * 1000)
            is_valid = is_valid & (events.longs(time_field).values <= latest_ms)
        rows = np.flatnonzero(is_valid)
        for pipeline in self._catalog.engine.pipelines:
            topics = {pipeline.result_topic, *upstream_topics(pipeline, self._catalog.engine.pipelines)}
            topics -= set(pipeline.copy_topics[:-1])  # among both sides of a join, the right one lacks the key
            if self._subject.field in pipeline.key and records.topic in topics:
                offsets = records.offset if records.topic == pipeline.source else None
                if records.topic == pipeline.result_topic:
                    offsets = events.longs("source_offset").values
                self._expected.add(pipeline, events.columns, rows, time_field, offsets)

    def _affected_pipelines(self) -> list[PipelineOutline]:
        """Return the pipelines whose rows are computed from records with the id."""
        return [
            p
            for p in self._catalog.engine.pipelines
            if self._topics_with_id.intersection(upstream_topics(p, self._catalog.engine.pipelines))
        ]

    def _topics_of_open_windows(self) -> list[str]:
        """Return the topics to which workers may still publish the id, when its windows close."""
        pipelines = [pipeline for pipeline in self._affected_pipelines() if self._subject.field in pipeline.key]
        topics = {pipeline.result_topic for pipeline in pipelines}
        topics |= {rekey.topic for rekey in self._catalog.engine.rekeys if rekey.source in topics}
        has_alerts = any(
            rule.pipeline == pipeline.name for rule in self._catalog.engine.alerts for pipeline in pipelines
        )
        return [
            topic.name
            for topic in self._topics
            if topic.name in self._existing_topics and (topic.name in topics or (topic.is_alerts and has_alerts))
        ]

    def _longest_open_ms(self) -> int:
        """Return for how long the windows of a key stay open without further events."""
        keyed = (pipeline for pipeline in self._catalog.engine.pipelines if self._subject.field in pipeline.key)
        return max((pipeline.idle_timeout_ms for pipeline in keyed), default=0)

    # --- Cassandra

    def _find_in_tables(self, report: ReportProgress) -> Iterator[Found]:
        cassandra = self._settings.cassandra
        lifetimes = table_lifetimes(self._catalog.engine.pipelines, self._settings.sink)
        with connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
            tables = SubjectTables(session, self._subject, self._catalog.select_results())
            for table in describe_tables(session, cassandra.keyspace):
                if isinstance(table, ViewQueryTable):
                    self._has_views = True
                    continue
                report(ProgressUpdate("tables", table.name))
                try:
                    rows = tables.find(table, lifetime_of(table.name, lifetimes))
                except DRIVER_ERRORS as e:
                    raise no_answer(table.name, e) from None
                if rows is not None:
                    rows.keys |= self._expected.keys[table.name]
                    self._tables.append(rows)
                elif self._subject.field in table.cell_types and table.name not in self._catalog.results:
                    self._unsearched_tables.append(table.name)
        yield from (Found(rows.table.name, "rows", rows.count) for rows in self._tables)
        yield Found(CATALOGUE, "series", sum(len(rows.series) for rows in self._tables))

    def _delete_rows(self, report: ReportProgress) -> dict[str, ErasedWindows]:
        """Delete the rows of all tables. Return the same deletions by result topic, for rows that are published later."""
        cassandra = self._settings.cassandra
        windows = {}
        until_ms = max([self._expected.newest_ms, *(rows.newest_ms for rows in self._tables)])
        result_topics = {pipeline.name: pipeline.result_topic for pipeline in self._catalog.engine.pipelines}
        with connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
            tables = SubjectTables(session, self._subject, self._catalog.select_results())
            for rows in self._tables:
                report(ProgressUpdate("tables", rows.table.name))
                rows.expect(self._expected.offsets[rows.table.name], self._generation_of(rows.table.name))
                try:
                    generation = tables.delete(rows, until_ms, self._generation_of(rows.table.name))
                except DRIVER_ERRORS as e:
                    raise no_answer(rows.table.name, e) from None
                topic = result_topics.get(rows.table.name)
                if topic in self._topics_of_open_windows() and self._ids_in_use:
                    windows[str(topic)] = ErasedWindows.of(self._subject.field, self._ids_in_use, until_ms, generation)
        return windows

    def _generation_of(self, table: str) -> int:
        """Return the highest generation in which workers write a table."""
        pipelines = [*self._catalog.alert_sources.values()] if table == ALERTS_TABLE else []
        return max(map(self._deployment.generation, [table, *pipelines]))

    # --- archives

    def _find_in_archives(self, matchers: dict[str, RecordMatcher], report: ReportProgress) -> Iterator[Found]:
        for place in self._archives:
            for topic, matcher in matchers.items():
                report(ProgressUpdate("archive", f"{topic} in {place}"))
                if count := count_archived(place, topic, matcher.in_archived):
                    self._archived.append((place, topic))
                    yield Found(f"{topic} in {place}", "archived records", count)
