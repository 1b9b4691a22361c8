"""The part of an erasure that concerns views.

mark      each partition of their tables gets an `ErasureMark`
(wait)    workers remove the rows there, and sinks write the consequences
finish    the records of result topics that these changes have outdated are added to the list of erased records
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from fluvial.cassandra import cassandra_errors, connected
from fluvial.columnar.records import I64
from fluvial.columnar.view_layout import PARTITION, ROW_ID
from fluvial.correct.erase.remaining import Found, Remaining, remaining_in_topics
from fluvial.correct.erase.topics import RecordMatcher, Subject, id_columns_of_view
from fluvial.correct.erase.view_tables import SubjectView
from fluvial.declare.topics import DEAD_LETTER_SUFFIX
from fluvial.log.sources import TopicSource
from fluvial.log.versions import version_of
from fluvial.plan.graph import Catalog
from fluvial.plan.views.planned import PlannedView
from fluvial.query.tables import stored_layouts
from fluvial.query.view_versions import VERSION
from fluvial.settings import Settings
from fluvial.stream_apps.operators.views.marks import ErasureMark, read_erasure_marks
from fluvial.transport.deployment import read_deployment
from fluvial.transport.erased import MarkedViews, read_erased, select_records, store_erased, without_erased
from fluvial.transport.groups import GroupProgress
from fluvial.transport.offsets import PartitionId
from fluvial.transport.publisher import Publisher
from fluvial.verify.stores.marks import has_marks_table, read_marks

UNTIL_CHECKPOINTS = "the second checkpoint of each partition from now on, and Kafka's next compaction"
# The first offset and the end of each partition, by topic.
Bounds = Mapping[str, Mapping[int, tuple[int, int]]]


class ViewErasure:
    """Blocking; methods raise a `FluvialError` if a server does not answer.

    Attributes:
        awaited: the views that must have published the erasure before `finish`.
    """

    def __init__(self, settings: Settings, catalog: Catalog, subject: Subject) -> None:
        self._settings = settings
        self._catalog = catalog
        self._subject = subject
        self._bounds: Bounds = {}
        # The views that store the field, each with the topics from which it may have the id.
        self._marked: dict[PlannedView, list[str]] = defaultdict(list)
        self._unreached: list[Remaining] = []
        self.awaited: list[PlannedView] = []

    def find(self, bounds: Bounds, topics_with_id: Collection[str]) -> Iterator[Found]:
        """Yield what views have of the id. ``bounds`` are the records that were searched for it."""
        field = self._subject.field
        self._bounds = bounds
        for view in self._catalog.views:
            for name, topic in view.table_topics.items():
                # Views keep the rows of records that Kafka has deleted.
                has_lost_records = any(first for first, _ in bounds.get(topic, {}).values())
                if topic not in topics_with_id and not has_lost_records:
                    continue
                if field not in view.fields_of(name):
                    place = f"view {view.name}, which has rows of {name} without their {field}"
                    self._unreached.append(Remaining(place, f"`fluvial apply --rebuild {view.name}`"))
                    continue
                self._marked[view].append(topic)
                if has_lost_records:
                    yield Found(f"{name} in the state of {view.name}", "partitions to search", len(bounds[topic]))
        with self._connect() as session:
            tables = self._open_tables(session)
            self._choose_awaited(tables.keys())
            for name, table in tables.items():
                yield Found(name, "rows", len(table.find_rows()))
                yield Found(name, "series", len(table.find_series()))

    def remaining(self, now_ms: int) -> list[Remaining]:
        """Return where views may still have the id after `finish`."""
        kafka = self._settings.kafka
        # Expressions can put the id into any column, and into the reports of their failures.
        topics = [topic for view in self._marked for topic in (view.result_topic, view.shuffle_topic)]
        topics += [topic + DEAD_LETTER_SUFFIX for view in self._marked for topic in view.topics.values()]
        positions = GroupProgress(kafka).positions(self._settings.worker.group, set(topics)) if topics else []
        used_topics = sorted({position.topic for position in positions if position.end})
        checkpoints = [Remaining("older checkpoints of views", UNTIL_CHECKPOINTS)] if self._marked else []
        return [*remaining_in_topics(kafka, dict.fromkeys(used_topics, now_ms)), *checkpoints, *self._unreached]

    def mark(self, matchers: Mapping[str, RecordMatcher]) -> list[tuple[PartitionId, I64]]:
        """Publish the marks. Return the id's records that have arrived between `find` and them: views remove these too."""
        if not self._marked:
            return []
        mark = ErasureMark.of(self._subject.field, self._subject.ids)
        topics = sorted({topic for own in self._marked.values() for topic in own})
        return [part for topic in topics for part in asyncio.run(self._mark_topic(mark, matchers[topic]))]

    def read_generations(self) -> MarkedViews | None:
        """Return the generations of the deployed views. Those of other worker groups are known from their sinks."""
        if not self._catalog.views:
            return None
        keyspace = self._settings.cassandra.keyspace
        with self._connect() as session:
            names = stored_layouts(session, keyspace)
            marks = {name: read_marks(session, keyspace, name) for name in names if has_marks_table(session, keyspace)}
        deployment = read_deployment(self._settings)
        of_sinks = {name: own.generation for name, own in marks.items() if own is not None}
        return MarkedViews(
            self._subject.field, {name: max(deployment.generation(name), of_sinks.get(name, 0)) for name in names}
        )

    def finish(self, matchers: Mapping[str, RecordMatcher]) -> list[Found]:
        """Clean result topics, the catalogue of series and tables without a view. Return the rows that still have the id."""
        kafka = self._settings.kafka
        views = {view.name: view for view in self._catalog.views}
        topics = [view.result_topic for view in views.values() if view.result_topic in self._bounds]
        # Before the tables are read, so that a row which they lack is outdated, and not on its way.
        written = GroupProgress(kafka).positions(self._settings.sink.group, topics) if topics else []
        left = []
        with self._connect() as session:
            for name, table in self._open_tables(session).items():
                if name not in views:
                    table.delete_rows()
                if rows := table.find_rows():
                    left.append(Found(name, "rows", len(rows)))
                else:
                    table.delete_series()
                if name in views and (topic := views[name].result_topic) in topics:
                    ranges = {at.partition: (at.begin, at.committed) for at in written if at.topic == topic}
                    current = {(row[PARTITION], row[ROW_ID], row[VERSION]) for row in rows}
                    outdated = asyncio.run(self._find_outdated(matchers[topic], ranges, current))
                    store_erased(kafka, outdated, self._settings.worker.generation)
        return left

    def _choose_awaited(self, tables: Collection[str]) -> None:
        deployment = read_deployment(self._settings)
        own = self._catalog.select_views(self._settings.worker.pipelines)
        for view in (view for view in self._marked if view.name in tables):
            rebuild = deployment.rebuilds.get(view.name)
            if view not in own:
                self._unreached.append(
                    Remaining(f"view {view.name}", "this command has run with the settings of its workers")
                )
            elif rebuild is not None and rebuild.status != "done":
                self._unreached.append(
                    Remaining(f"view {view.name}", "`fluvial apply` has finished, and this command is repeated")
                )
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

    async def _mark_topic(self, mark: ErasureMark, matcher: RecordMatcher) -> list[tuple[PartitionId, I64]]:
        topic = matcher.topic.name
        plan = self._catalog.plans()[topic]
        searched = self._bounds[topic]
        async with Publisher(self._settings.kafka) as publisher:
            await (await publisher.publish_records(topic, [mark.as_record(plan, partition) for partition in searched]))
        arrivals = []
        async with TopicSource(self._settings.kafka, topic) as source:
            ends = {partition: end for partition, (_, end) in (await source.extent(0)).bounds.items()}
            async for batch in source.read(
                {partition: (end, ends[partition]) for partition, (_, end) in searched.items()}
            ):
                records = batch.columns()
                marks = read_erasure_marks(records, np.flatnonzero(records.value.length < 0))
                ends[batch.partition] = next(
                    (at for at, other in marks.items() if other == mark), ends[batch.partition]
                )
                is_erased = matcher.in_records(records) & (records.offset < ends[batch.partition])
                arrivals.append(((topic, batch.partition), records.offset[is_erased]))
        return arrivals

    async def _find_outdated(
        self, matcher: RecordMatcher, ranges: Mapping[int, tuple[int, int]], current: Collection[tuple[int, int, int]]
    ) -> dict[PartitionId, I64]:
        """Return the id's records in a result topic, except those of the rows that the table has, as of later events."""
        topic = matcher.topic.name
        erased_before = await asyncio.to_thread(read_erased, self._settings.kafka, [topic])
        offsets: dict[PartitionId, list[int]] = defaultdict(list)
        async with TopicSource(self._settings.kafka, topic) as source:
            async for batch in source.read(ranges):
                records = without_erased(batch.columns(), erased_before)
                is_written = records.offset < ranges[batch.partition][1]
                records = select_records(records, np.flatnonzero(matcher.in_records(records) & is_written))
                rows = matcher.decode(records)
                versions = version_of(rows.longs("generation").values, rows.longs("source_offset").values)
                origins = zip(rows.longs("source_partition").values, rows.longs(ROW_ID).values, versions, strict=True)
                offsets[topic, batch.partition] += [
                    offset for offset, origin in zip(records.offset, origins, strict=True) if origin not in current
                ]
        return {place: np.array(own, np.int64) for place, own in offsets.items()}
