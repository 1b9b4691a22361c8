"""Runs ``DELETE`` on a table of events: reads the table, lets a query select events, and writes the marks that remove them.

Workers apply the deletion marks in the table's task topic. "Lasting" marks go into the table's own topic, and name the events by
their values, so that a later rebuild or restore can repeat the deletion. The statement is also "announced" in a control record.

Each mark is complete in itself. So an interruption leaves a part of the events deleted, and the statement can be repeated.
Lasting marks come first, so that no restore brings back an event that was gone.
"""

import asyncio
import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

import pyarrow as pa

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.erased import AnnouncedDeletion, DeletionPlace, announce_deletions
from fluvial.base.transport.publisher import ProducerRecord, open_publisher
from fluvial.deployment.provision.lease import hold_command_lease
from fluvial.errors import DeletionError, FluvialError, PublishError, TransportError
from fluvial.operations.erase.views.deleted_events import DeletedEvents
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.applied import read_revision
from fluvial.stream_apps.plan.applied_loading import adopt_applied
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.marking import route_acknowledged_records
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader, TablePartition
from fluvial.stream_apps.views.messages.deletion_marks import LASTING_HEADER, DeletionMark
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate
from fluvial.stream_apps.views.tables.completeness import TableLacks
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.views.tables.origin_offsets import find_greatest_offsets
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.shared_state import SOURCE_HISTORY

# Takes all partitions of a table and what they lack. Returns the `ID` and `POSITION` of distinct events.
SelectEvents = Callable[[list[StoredTable], TableLacks], pa.Table]

_REPEAT_HINT = "some events may have been deleted; repeat the statement before you send corrected ones"


@dataclass(frozen=True, slots=True)
class DeletionResult:
    """How many events a statement has removed, and what it could not reach."""

    rows: int
    warnings: tuple[str, ...]


class EventDeletion:
    """Runs one statement, whose marks have the id ``statement``. Blocking."""

    def __init__(self, settings: Settings, catalog: Catalog, name: str) -> None:
        self._settings = settings
        self._catalog = catalog
        self._table = catalog.tables[name]
        self.statement = secrets.token_hex(8)

    def run(self, select_events: SelectEvents) -> DeletionResult:
        """Return when Kafka has acknowledged all marks.

        Raises:
            PublishError: only some of the events may be deleted.
            FluvialError: the table cannot be read, a worker is too old, another command is running, or Kafka denies access.
        """
        with hold_command_lease(self._settings, f"DELETE FROM {self._table.name}"):  # noqa: S608 — only its name
            return self._delete(select_events)

    def _delete(self, select_events: SelectEvents) -> DeletionResult:
        name = self._table.name
        deployment, applied = read_revision(self._settings)
        # The previous holder of the lease may have changed the declarations.
        self._catalog = adopt_applied(self._settings, self._catalog, applied)
        if self._catalog.tables.get(name) != self._table:
            raise DeletionError(
                f"table {name} was changed meanwhile, so nothing was deleted", hint="repeat the statement"
            )
        if deployment.is_sealed:  # a resize would drop the marks that follow its seals
            raise DeletionError(
                "a resize is not finished, so nothing was deleted",
                hint="repeat the statement after `fluvial apply` has finished it",
            )
        self._catalog = self._catalog.with_division(deployment.division)
        self._table = self._catalog.tables[name]
        route_acknowledged_records(self._settings, self._catalog, name)
        with StoredTableReader(self._settings, self._catalog, name) as reader:
            partitions = list(reader.read_tasks().values())
            tables = [partition.table for partition in partitions]
            selected = select_events(tables, reader.find_lacks(tables))
            warnings = tuple(self._list_warnings(tables))
            if not len(selected):
                return DeletionResult(0, warnings)
            events = DeletedEvents(partitions, selected, self.statement)
            plan = self._catalog.plans()[self._table.task_topic]
            marks = [mark.as_record(plan, partition) for partition, mark in events.list_marks()]
            lasting_marks = [mark.as_record(plan, 0, LASTING_HEADER) for mark in events.list_lasting_marks()]
            deletion = self._announce(len(selected), lasting_marks, partitions)
            try:
                asyncio.run(self._publish(self._table.task_topic, marks))
                if deletion.place is not None:
                    place = replace(deletion.place, done_offsets=self._read_origin().end_offsets)
                    announce_deletions(self._settings.kafka, self._table.topic, replace(deletion, place=place))
                rows = self._count_removed(reader)
            except FluvialError as error:
                raise PublishError(error.message, hint=_REPEAT_HINT) from None
        if missed := len(selected) - rows:
            warnings += (f"{missed:,} of the selected events have expired meanwhile",)
        return DeletionResult(rows, warnings)

    def _announce(
        self, events: int, lasting_marks: Sequence[ProducerRecord], partitions: Sequence[TablePartition]
    ) -> AnnouncedDeletion:
        """Record the statement and write its lasting marks, so that an undo and a restore find it."""
        deletion = AnnouncedDeletion(self.statement, self._table.name, events, self._settings.clients.now_ms())
        try:
            announce_deletions(self._settings.kafka, self._table.topic, deletion)
        except TransportError as error:
            error.hint = "nothing was deleted; like `fluvial erase`, DELETE of events needs an administrator of Kafka"
            raise
        if not lasting_marks:
            return deletion
        first_offset = self._read_origin().end_offsets[0]
        asyncio.run(self._publish(self._table.topic, lasting_marks))
        log = self._read_origin()
        seen_offsets = tuple(partition.next_offset for partition in partitions)
        if self._table.division.is_routed:
            seen_offsets = find_greatest_offsets(partition.table.history.origin_offsets for partition in partitions)
        place = DeletionPlace(log.topic_id, (first_offset, log.end_offsets[0]), seen_offsets, log.end_offsets)
        deletion = replace(deletion, place=place)
        announce_deletions(self._settings.kafka, self._table.topic, deletion)
        return deletion

    def _read_origin(self) -> Log:
        return read_logs(self._settings, [self._table.topic])[self._table.topic]

    async def _publish(self, topic: str, marks: Sequence[ProducerRecord]) -> None:
        async with open_publisher(self._settings.kafka) as publisher:
            for mark in marks:
                await (await publisher.publish_records(topic, [mark]))

    def _count_removed(self, reader: StoredTableReader) -> int:
        """Count the removed events by applying the marks as workers do, because an expiry may have come before them."""
        counts = []

        def count_own(update: TableUpdate) -> None:
            mark = update.records.erasure
            if isinstance(mark, DeletionMark) and mark.statement == self.statement and update.erased is not None:
                counts.append(len(update.open_erased()))

        reader.follow_log(count_own)
        return sum(counts)

    def _list_warnings(self, tables: Sequence[StoredTable]) -> Iterator[str]:
        name = self._table.name
        if horizon_ms := max(table.history.horizon_ms for table in tables):
            yield f"the events of {name} before {iso_from_ms(horizon_ms)} have expired, and stay in the results of views"
        for view in sorted(self._find_views_with_private_copies(len(tables))):
            yield (
                f"view {view} still has its own copy of {name} from version 0.3, which may keep deleted events; "
                f"check it with `fluvial audit {view} --recompute`"
            )

    def _find_views_with_private_copies(self, partitions: int) -> set[str]:
        kafka = self._settings.kafka
        worker = self._settings.worker
        topic = kafka.topic(checkpoint_topic(worker.group))
        places = [StateId(self._table.task_topic, number, worker.generation) for number in range(partitions)]
        manifests = CheckpointFollower(kafka, topic, partition_counts(kafka, {topic})[topic], places).poll()
        return {
            view
            for manifest in manifests.values()
            for view, component in manifest.values["components"].items()
            if SOURCE_HISTORY in component
            and any(period.schema_ids is None for period in TableHistory.from_json(component[SOURCE_HISTORY]).periods)
        }
