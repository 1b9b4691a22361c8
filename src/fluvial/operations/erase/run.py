"""One erasure: find what is stored under some ids in Kafka, Cassandra and archives, and then erase it.

`fluvial erase` calls `Erasure.find`, asks the user, and calls `erase`. That writes erasure marks for the workers, rewrites
archives, and puts the records on the list of erased records, because Kafka cannot delete single ones. The command waits until
workers and sinks have processed the marks, and then calls `finish` and `remove_replaced_files`. `remaining` says where the ids
stay.

The "subject" is the ids with their field. A record of a result topic is "outdated" once a later one has replaced its row. A
"report" is a dead letter about a row that a view has left out.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np

from fluvial.base.archive.erasing import count_archived, erase_archived
from fluvial.base.archive.reader import Place
from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.formats.division import remove_division_number
from fluvial.base.query.tables import CATALOGUE, FORMER_CATALOGUE, stored_layouts
from fluvial.base.transport.admin import existing_topics, partition_counts
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.erased import (
    ERASED_TOPIC,
    NOTHING_ERASED,
    read_erased,
    read_outdated,
    select_records,
    store_erased,
    without_erased,
)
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
from fluvial.operations.erase.alerts import StoredAlerts
from fluvial.operations.erase.archives import find_missing_archives, list_archives
from fluvial.operations.erase.id_fields import ErasureError, as_sql_values, require_id_field
from fluvial.operations.erase.remaining import (
    Found,
    Remaining,
    describe_trimming,
    list_server_copies,
    remaining_in_topics,
)
from fluvial.operations.erase.topics import RecordMatcher, Subject, searched_topics
from fluvial.operations.erase.views.checkpointed_rows import CheckpointedRows
from fluvial.operations.erase.views.run import ViewErasure
from fluvial.producers.convert.privacy import has_pseudonyms, stored_ids
from fluvial.producers.external.erased_ids import store_erased_ids
from fluvial.serving.alerts.stored import TABLE as ALERTS_TABLE
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.segments import segment_topic
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep

# A mark takes up to 45 bytes for each id, and must fit into one record of a table's topic.
MAX_STORED_IDS = 20_000
_SERVICE_TABLES = (ALERTS_TABLE, CATALOGUE, FORMER_CATALOGUE, "schema_migrations", "store_marks")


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
        snapshot_types: Iterable[str] = (),
    ) -> None:
        """Prepare the erasure. ``archives`` are rewritten in addition to those of the settings.

        ``snapshot_types`` are the SQL types that the field has in snapshots.

        Raises:
            ErasureError: the field is neither a key of events nor a column that can have ids, or these are too many.
            SettingsError: pseudonyms of the values cannot be computed.
            FluvialError: Kafka does not answer.
        """
        self._stored = CheckpointedRows(settings, catalog, name)
        if catalog.tables and not self._stored.types:
            self._stored.read_checkpoints()  # only these know a column that is no longer declared
        self.column_types = list(self._stored.types.values() or snapshot_types)
        require_id_field(catalog, name, self.column_types)
        self._settings = settings
        self._catalog = catalog
        self._subject = Subject(name, self._list_stored_ids(name, [values] if isinstance(values, str) else values))
        self._archives = list_archives(settings, archives)
        self._topics = searched_topics(catalog, name)
        self._erased_before = NOTHING_ERASED
        self._outdated_before = OffsetBitmaps()
        self._offsets: dict[PartitionId, list[I64]] = defaultdict(list)
        # The topics that have a record of the subject, even if it was erased before.
        self._topics_with_id: set[str] = set()
        self._event_offsets: dict[PartitionId, I64] = {}
        self._existing_topics: frozenset[str] = frozenset()
        self._unsearched_tables: list[str] = []
        self._has_alerts = False
        self._archived: list[tuple[Place, str]] = []
        self._searched: dict[str, Mapping[int, tuple[int, int]]] = {}
        self._views = ViewErasure(settings, catalog, self._subject, self._archives, self._stored)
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
                self._find_in_cassandra(report),
                *(self._views.find(self._searched, self._topics_with_id, report) if self._has_views else ()),
                *self._find_in_archives(matchers, report),
            ]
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
        # Rebuilds take a generation, and then read this list. An erasure writes the list, and then reads their generations.
        # So each of them either ignores the records, or writes below the tombstones.
        offsets = {place: np.unique(np.concatenate(parts)) for place, parts in self._offsets.items()}
        store_erased(kafka, offsets, self._settings.worker.generation, views=self._views.read_generations())
        if self._has_alerts:
            self._delete_alerts()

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
        """The stored tables that workers must rewrite, followed by the awaited views."""
        return [*self._views.awaited_tables, *self._views.awaited]

    def remove_replaced_files(self) -> list[Remaining]:
        """Remove the files that workers have replaced, after `finish`. Return what has to stay for now.

        Raises:
            FluvialError: Kafka or the storage does not answer.
        """
        return self._views.remove_replaced_files()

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
        published_ms = {topic.name: now_ms for topic in self._topics if topic.name in self._topics_with_id}
        published_ms |= dict.fromkeys(self._list_legacy_topics(), now_ms)
        places = [
            *remaining_in_topics(self._settings.kafka, published_ms),
            *(one for one in dict.fromkeys(self._views.remaining(now_ms)) if one.place not in published_ms),
            *self._stored.list_undeclared(),
            *(
                Remaining(f"Cassandra table {name}, which no view writes", "you delete its rows with CQL, or drop it")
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

    def _list_legacy_topics(self) -> list[str]:
        """Return the topics in which an upgraded deployment can have copies of late events. Nothing reads them."""
        names = (f"{topic.name}.late" for topic in self._topics if topic.name in self._catalog.event_topics)
        return [name for name in names if name in self._existing_topics]

    @contextmanager
    def _matchers(self) -> Iterator[dict[str, RecordMatcher]]:
        with open_registry(self._settings.registry) as registry:
            observers = {topic: versions.add_events for topic, versions in self._views.earlier_versions.items()}
            yield {
                topic.name: RecordMatcher(
                    topic, self._subject, self._catalog.views, registry, self._event_offsets, observers.get(topic.name)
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
            bounds = self._searched[matcher.topic.name] = await source.read_bounds()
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
            if self._has_views and records.topic in self._catalog.event_topics:
                place = (records.topic, records.partition)
                self._event_offsets[place] = np.append(
                    self._event_offsets.get(place, records.offset[:0]), records.offset
                )
        records = select_records(records, np.flatnonzero(~self._outdated_before.contains(records)))
        records = without_erased(records, self._erased_before)
        if len(records) and not matcher.topic.view_fields:  # `finish` lists those, when they are outdated
            self._offsets[records.topic, records.partition].append(records.offset)
        return len(records)

    # --- Cassandra

    def _find_in_cassandra(self, report: ReportProgress) -> Found:
        """Return the alerts, and note which other tables there are."""
        report(ProgressUpdate("tables", ALERTS_TABLE))
        with self._connect() as session:
            of_views = stored_layouts(session, session.keyspace)
            tables = session.cluster.metadata.keyspaces[session.keyspace].tables
            alerts = StoredAlerts(session).find(self._subject, self._catalog.views)
        self._has_views = self._has_views or bool(of_views)
        self._has_alerts = bool(alerts)
        self._unsearched_tables = [
            name
            for name, table in sorted(tables.items())
            if name not in of_views and name not in _SERVICE_TABLES and self._subject.field in table.columns
        ]
        return Found(ALERTS_TABLE, "rows", len(alerts))

    def _delete_alerts(self) -> None:
        deployment = read_deployment(self._settings)
        generation = max(map(deployment.generation, [ALERTS_TABLE, *self._catalog.alert_sources.values()]))
        with self._connect() as session:
            alerts = StoredAlerts(session)
            alerts.delete(alerts.find(self._subject, self._catalog.views), generation)

    @contextmanager
    def _connect(self) -> Iterator[Any]:
        cassandra = self._settings.cassandra
        with cassandra_errors(), connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
            yield session

    # --- archives

    def _find_in_archives(self, matchers: dict[str, RecordMatcher], report: ReportProgress) -> Iterator[Found]:
        for place in self._archives:
            for topic, matcher in matchers.items():
                report(ProgressUpdate("archive", f"{topic} in {place}"))
                if count := count_archived(place, topic, matcher.in_archived):
                    self._archived.append((place, topic))
                    yield Found(f"{topic} in {place}", "archived records", count)
