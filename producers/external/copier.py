"""The copier, which copies one external topic into a topic of fluvial, exactly once.

Each Kafka transaction has a portion of events and dead letters, and the "position": the source's offsets after their records.
After any failure, the copier forgets what it has in memory, fences the previous producer with its transactional id, and continues
from the last committed position.

Several copiers may run for one topic. They elect the active one, and the others stand by. A copier is "suspended" while
`fluvial apply` replaces its copy, or has deployed another declaration. It pauses at a bad range.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple, NoReturn

from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.avro.schema import DatumWriter, RegistryUnavailableError
from fluvial.base.transport.admin import RIGHTS_HINT, KafkaAdmin, TopicShape
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.dead_letter_limit import CheckedRecords
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.base.transport.election import Election
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.gaps import AcceptedGaps
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.reading import LogReader, is_topic_denied, open_log_reader
from fluvial.base.transport.transactions import TransactionalPublisher
from fluvial.errors import (
    CREATION_HINT,
    CorruptRecordBatchError,
    FluvialError,
    ProvisioningError,
    PublishError,
    TransportError,
)
from fluvial.producers.external.bad_input import SourceLimit
from fluvial.producers.external.conversion import Conversion, Converter
from fluvial.producers.external.erased_ids import ErasedIdFilter, read_erased_ids
from fluvial.producers.external.history import CopyDeclaration
from fluvial.producers.external.positions import CopyPosition, read_position
from fluvial.producers.external.progress import CopyCounts, CopyProgress, offsets_between
from fluvial.producers.external.resuming import continue_history, resume
from fluvial.producers.external.start_time import find_start_offsets
from fluvial.producers.external.tasks import cancel_all, first_of
from fluvial.producers.external.time_order import Portion, TimeOrder
from fluvial.producers.external.vanished_fields import VanishedFields
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import SOURCE_SUFFIX
from fluvial.stream_apps.plan.copy_names import copier_id, letter_topic, position_topic

log = logging.getLogger(__name__)

FETCH_BYTES = 1 << 20
# The compiled loops release the GIL.
CONVERTING_THREADS = 2
# Without a backlog, transactions are at least this far apart: each writes a marker to every partition that it has used.
COMMIT_SECONDS = 0.2
# Readers of the event topic wait at most this long for the open transaction of a copier that is gone and has no successor.
TRANSACTION_SECONDS = 60.0
# How often the topics are checked for new partitions, and the position for a change by `fluvial apply`.
WATCH_SECONDS = 5.0
# How often the source is asked for its end offsets, for the metrics of the lag.
ENDS_SECONDS = 1.0
RETRY_SECONDS = 2.0
# A fenced transaction succeeds at the next attempt, one that Kafka refuses never does.
MAX_FAILED_TRANSACTIONS = 5


class CopySuspendedError(FluvialError):
    """`fluvial apply` is replacing a copy, or has deployed another declaration of it."""


@dataclass(frozen=True, slots=True)
class _Session:
    """The connections and the state of a copier between two failures."""

    publisher: TransactionalPublisher
    reader: LogReader
    election: Election
    shapes: Mapping[str, TopicShape]
    position: CopyPosition
    order: TimeOrder
    progress: CopyProgress


class _Converted(NamedTuple):
    """A batch of the source, its conversion, and its records and errors in the form that the limit of dead letters takes."""

    batch: FetchedBatch
    conversion: Conversion
    checked: CheckedRecords


class Copier:
    """Copies one topic while it is the active one of that topic's copiers.

    Attributes:
        counts: the numbers of events, dead letters and skipped records, for metrics.
        progress: how far the copy has come, or None while the copier stands by, reconnects or is paused.
        limit: pauses the copy at a bad range.
    """

    def __init__(
        self, settings: Settings, converter: Converter, letter_writer: DatumWriter, accepted: AcceptedGaps
    ) -> None:
        """``letter_writer`` encodes dead letters. ``accepted`` are the gaps in the source that an operator allows it to skip."""
        self.topic, self.source = converter.topic.name, converter.source.topic
        self.counts = CopyCounts(converter, settings.clients.now_ms)
        self.progress: CopyProgress | None = None
        self._kafka = settings.kafka
        self._converter = converter
        self._declared = CopyDeclaration.of(converter.topic, converter.schema)
        self._letter_writer = letter_writer
        self._accepted = accepted
        self._id = copier_id(settings.kafka, self.topic)
        self.limit = SourceLimit(settings, self._id, self.source)
        self._vanished = VanishedFields(self.source, converter.source.format)
        self._is_bounded = False
        self._letter_topic = letter_topic(self.topic)
        self._admin = KafkaAdmin.connect(settings.kafka)
        self._failure: str | None = None
        self._failed_transactions = 0
        self._has_warned = False
        self._suspension: str | None = None

    def check_topics(self) -> dict[str, TopicShape]:
        """Return the id and the partition count of each topic that the copier uses. Blocking.

        Raises:
            ProvisioningError: a topic does not exist.
            TransportError: Kafka does not answer, or denies access.
        """
        own = (self.topic, self._letter_topic, position_topic(self.topic))
        shapes = self._admin.topic_shapes((self.source, *own))
        if self.source not in shapes:
            raise ProvisioningError(
                f"topic {self.source}, the source of {self.topic}, does not exist",
                hint="correct the name, or start its producer first: fluvial does not create topics of other systems",
            )
        if missing := [name for name in own if name not in shapes]:
            raise ProvisioningError(f"topic {missing[0]} does not exist", hint=CREATION_HINT)
        return shapes

    def not_ready_reason(self) -> str | None:
        """Return why the copier is not ready, or None. One that stands by for another copier is ready."""
        return self._suspension or (self._failure and f"copying {self.source} has failed: {self._failure}")

    async def run(self) -> NoReturn:
        """Copy until cancelled. It waits for servers that are unavailable.

        Raises:
            FluvialError: it cannot continue without an operator.
        """
        while True:
            try:
                await self._take_part()
            except CopySuspendedError as e:
                log.warning("%s. `fluvial plan` shows the state of the deployment", e.message)
                self._suspension = e.message
            # Outside the group, so that a copier with the deployed declaration is elected.
            while self._suspension:
                await asyncio.sleep(RETRY_SECONDS)
                with suppress(CopySuspendedError, TransportError):
                    await self._read_own_position()
                    self._suspension = None

    async def _read_own_position(self) -> CopyPosition | None:
        """Return the stored position, or raise `CopySuspendedError` if this copier must not continue it."""
        stored = await read_position(self._kafka, self.topic)
        if stored is not None and (reason := stored.history.standby_reason(self._declared)):
            raise CopySuspendedError(f"{self.source} is not copied into {self.topic}: {reason}", hint=APPLY_HINT)
        if stored is not None and not self._has_warned and stored.history.differing_from(self._declared):
            self._has_warned = True
            log.warning("the events of %s were copied by another declaration: %s", self.topic, APPLY_HINT)
        return stored

    async def _take_part(self) -> NoReturn:
        """Take part in the election, and copy whenever this copier is the active one."""
        async with Election(self._kafka, self._id, self.source, self.limit.find_bad_range) as election:
            while True:
                self._failure = None
                self.limit.forget()
                work = [self._keep_copying(election)] if election.is_active else []
                await first_of(election.wait_for_change(), *work)

    async def catch_up(self, report: Callable[[int], None]) -> None:
        """Run until this copier or another one has copied the current records.

        ``report`` gets the number of offsets that remain.

        Raises:
            FluvialError: it cannot continue without an operator, as at a bad range.
        """
        self._is_bounded = True
        shapes = await asyncio.to_thread(self.check_topics)
        await first_of(self._take_part(), self._wait_until_copied(shapes, report))

    async def _wait_until_copied(self, shapes: Mapping[str, TopicShape], report: Callable[[int], None]) -> None:
        async with open_log_reader(self._kafka, {self.source}) as reader:
            _, ends = await self._bounds(reader, shapes)
        ids = shapes[self.source].id, shapes[self.topic].id
        while True:
            if self.progress is not None:
                offsets = self.progress.offsets
            else:
                stored = await self._read_own_position()
                offsets = stored.offsets if stored and (stored.source_id, stored.topic_id) == ids else {}
                await self.limit.require_no_other_pause()
            report(remaining := offsets_between(offsets, ends))
            if offsets and not remaining:
                return
            await asyncio.sleep(COMMIT_SECONDS if self.progress else 1.0)

    async def _keep_copying(self, election: Election) -> NoReturn:
        """Copy, and start again from the stored position after a pause or a transient failure."""
        while True:
            try:
                await self._copy_until_change(election)
            except BadRangeError as e:
                election.repeat_report()
                if self._is_bounded:
                    raise
                await self.limit.wait_for_retry(e)
            except (PublishError, TransportError, RegistryUnavailableError) as e:
                self._failed_transactions += isinstance(e, PublishError)
                if isinstance(e, CorruptRecordBatchError) or self._failed_transactions >= MAX_FAILED_TRANSACTIONS:
                    raise
                if is_topic_denied(e):
                    raise ProvisioningError(
                        f"Kafka denies the copier a topic: {e.__cause__}", hint=RIGHTS_HINT
                    ) from None
                self._failure = e.message
                log.warning("copying %s continues from its last transaction: %s", self.source, e.message)
                await asyncio.sleep(RETRY_SECONDS)

    async def _copy_until_change(self, election: Election) -> None:
        """Copy until a topic gets more partitions or is recreated."""
        shapes = await asyncio.to_thread(self.check_topics)
        await self._read_own_position()  # a suspended copier must stop here, before its producer fences `fluvial apply`
        erasures = await asyncio.to_thread(read_erased_ids, self._kafka, self._converter.topic)
        self._converter = self._converter.without_erased(ErasedIdFilter(erasures, shapes[self.source].id))
        async with (
            TransactionalPublisher(self._kafka, self._id, timeout_seconds=TRANSACTION_SECONDS) as publisher,
            open_log_reader(self._kafka, {self.source}, partition_bytes=FETCH_BYTES) as reader,
        ):
            # Only now is the last transaction of the predecessor committed or aborted.
            stored = await self._read_own_position()
            firsts, ends = await self._bounds(reader, shapes)
            current = CopyPosition(self.source, shapes[self.source].id, shapes[self.topic].id, firsts)
            source = self._converter.source
            start_offsets = await asyncio.to_thread(find_start_offsets, self._admin, source, ends)
            position = resume(stored, current, ends, source.start, self._accepted, start_offsets)
            position = replace(position, history=continue_history(stored, position, self._declared))
            self._converter.adopt_encodings(position.encodings)
            self._vanished.restore(position.vanished_fields, self._converter.absent_fields.paths)
            position = replace(position, vanished_fields=self._vanished.paths)
            reader.start({(self.source, partition): offset for partition, offset in position.offsets.items()})
            await self.limit.begin(position.offsets)
            order = TimeOrder(position.offsets, ends)
            session = _Session(publisher, reader, election, shapes, position, order, CopyProgress())
            # A changed history is stored with the first records that it concerns.
            if stored is None or not stored.history.declarations or replace(position, history=stored.history) != stored:
                await self._commit(session, Portion(None, (), position.offsets))
            session.progress.note_commit(position.offsets)
            election.report(position.offsets)
            log.info(
                "copying %s into %s: %d offsets to go", self.source, self.topic, offsets_between(position.offsets, ends)
            )
            self.progress, self._failure = session.progress, None
            try:
                await first_of(self._copy(session), self._follow_ends(session), self._watch(shapes))
            finally:
                self.progress = None

    async def _bounds(
        self, reader: LogReader, shapes: Mapping[str, TopicShape]
    ) -> tuple[dict[int, int], dict[int, int]]:
        """Return the first offset and the end of each partition of the source."""
        bounds = await reader.bounds((self.source, partition) for partition in range(shapes[self.source].partitions))
        return {p: first for (_, p), (first, _) in bounds.items()}, {p: end for (_, p), (_, end) in bounds.items()}

    async def _copy(self, session: _Session) -> NoReturn:
        """Fetch and convert the next records while the previous ones are being committed."""
        portion = None
        while True:
            started = self._kafka.clients.clock()
            next_portion = asyncio.create_task(self._next_portion(session))
            try:
                if portion is not None:
                    await self._commit(session, portion)
                portion = await next_portion
            finally:
                await cancel_all([next_portion])
            if portion is not None and not session.order.has_backlog:
                await self._commit(session, portion)
                portion = None
                await asyncio.sleep(started + COMMIT_SECONDS - self._kafka.clients.clock())

    async def _next_portion(self, session: _Session) -> Portion | None:
        places = [(self.source, partition) for partition in session.order.partitions_to_fetch()]
        batches = await session.reader.fetch(COMMIT_SECONDS, places) if places else []
        shares = [share for i in range(CONVERTING_THREADS) if (share := batches[i::CONVERTING_THREADS])]
        converted = await asyncio.gather(*(asyncio.to_thread(self._convert, share) for share in shares))
        conversions = [one for share in converted for one in share]
        for batch, _, checked in conversions:
            await self.limit.note(checked, lambda later: self._convert([later])[0].checked, batch.log_end)
        return await asyncio.to_thread(self._merge, session, conversions)

    def _convert(self, batches: Sequence[FetchedBatch]) -> list[_Converted]:
        converted = []
        for batch in batches:
            records = batch.columns()
            conversion = self._converter.convert(records)
            checked = CheckedRecords(replace(records, topic=self.topic + SOURCE_SUFFIX), conversion.errors)
            converted.append(_Converted(batch, conversion, checked))
        return converted

    def _merge(self, session: _Session, converted: Sequence[_Converted]) -> Portion | None:
        for batch, conversion, _ in converted:
            self.counts.note_conversion(conversion)
            self._vanished.note(conversion.fields)
            session.order.add(batch.partition, conversion.events, conversion.letters, batch.next_offset, batch.log_end)
        return session.order.take()

    async def _commit(self, session: _Session, portion: Portion) -> None:
        publisher = session.publisher
        await publish_portion(
            publisher, self.topic, session.shapes[self.topic].partitions, portion, self._letter_writer
        )
        # The position follows the acknowledgement of its events, so that no stray commit request can store it without them.
        await publisher.flush()
        position = replace(
            session.position,
            offsets=portion.offsets,
            encodings=self._converter.encodings,
            vanished_fields=self._vanished.paths,
        )
        await publisher.publish_records(position_topic(self.topic), [position.as_record()])
        await publisher.flush()
        failpoints.hit("copier.before-commit")
        await publisher.commit()
        failpoints.hit("copier.after-commit")
        self._failed_transactions = 0
        self.counts.note_commit(portion)
        session.progress.note_commit(portion.offsets)
        session.election.report(portion.offsets)

    async def _follow_ends(self, session: _Session) -> NoReturn:
        while True:
            asked_ms = self._kafka.clients.now_ms()
            _, ends = await self._bounds(session.reader, session.shapes)
            session.progress.note_ends(asked_ms, ends)
            await asyncio.sleep(ENDS_SECONDS)

    async def _watch(self, shapes: Mapping[str, TopicShape]) -> None:
        """Return when a topic has been recreated or has more partitions. Raise `CopySuspendedError` on a suspension."""
        while True:
            await asyncio.sleep(WATCH_SECONDS)
            if await asyncio.to_thread(self.check_topics) != shapes:
                return
            await self._read_own_position()


async def publish_portion(
    publisher: Publisher, topic: str, partitions: int, portion: Portion, letter_writer: DatumWriter
) -> None:
    """Pass the events and dead letters of the copy ``topic`` to a publisher."""
    if portion.events is not None:
        events = portion.events.spread_over(partitions)
        await publisher.publish(topic, events.keys, events.values)
    letters = [ProducerRecord(letter.key, letter_writer.write(letter.fields)) for letter in portion.letters]
    await publisher.publish_records(letter_topic(topic), letters)
