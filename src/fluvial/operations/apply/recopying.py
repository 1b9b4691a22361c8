"""The part of `fluvial apply` that replaces the copy of an external topic, or continues it with another declaration.

The "position" of a copy is a control record with the offsets that copiers have reached in the source, and the history of the
declarations that they have used.

From `Recopying.suspend` to `Recopying.release`, the position is still that of the previous copy, but flagged as being replaced.
So copiers stand by, and after an interruption the next plan begins the new copy again.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.reading import open_log_reader
from fluvial.base.transport.registry import open_registry
from fluvial.base.transport.transactions import TransactionalPublisher
from fluvial.deployment.changes import ChangeError, UnfinishedError
from fluvial.deployment.provision.alterations import replace_schema
from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
from fluvial.deployment.provision.topics import delete_topics
from fluvial.errors import PublishError
from fluvial.operations.apply.changes import CopyChange, NewCopy
from fluvial.operations.running.waiting import POLL_SECONDS, STOP_SECONDS
from fluvial.producers.external.conversion import Converter, new_converter
from fluvial.producers.external.copier import FETCH_BYTES, TRANSACTION_SECONDS, publish_portion
from fluvial.producers.external.erased_ids import ErasedIdFilter, read_erased_ids
from fluvial.producers.external.history import CopyDeclaration
from fluvial.producers.external.positions import CopyPosition, read_position
from fluvial.producers.external.progress import CopyCounts, offsets_between
from fluvial.producers.external.time_order import TimeOrder
from fluvial.services.external import new_letter_writer
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX, Topic
from fluvial.stream_apps.plan.copy_names import copier_id, letter_topic, position_topic
from fluvial.stream_apps.plan.graph import Catalog


def keep_copy(settings: Settings, catalog: Catalog, change: CopyChange) -> None:
    """Record that a copy keeps its events, and where copiers with the current declaration continue it. Blocking.

    Raises:
        SchemaError: its events cannot be read with the new schema.
        FluvialError: a server fails.
    """
    topic = change.topic
    declared = CopyDeclaration.of(topic, catalog.schema_of(topic.name))
    with open_registry(settings.registry) as registry:
        registry.register(f"{topic.name}-value", catalog.schema_of(topic.name))

    def accept(position: CopyPosition) -> CopyPosition:
        history = position.history.including(declared).retiring_all_but(declared)
        accepted = tuple(other.digest for other in history.declarations if other.digest != declared.digest)
        history = replace(history, accepted=accepted, is_assumed=False)
        skipped = 0 if change.forgets_gaps else position.skipped
        skipped += offsets_between(position.offsets, change.first_offsets)
        offsets = dict(position.offsets)
        for partition, first in change.first_offsets.items():
            offsets[partition] = max(first, offsets.get(partition, 0))
        return replace(position, history=history, offsets=offsets, skipped=skipped)

    asyncio.run(_update_position(settings, topic.name, accept))


class Recopying:
    """Replaces one copy. Call its methods in their order; they block, and raise a `FluvialError` if a server fails."""

    def __init__(
        self, settings: Settings, catalog: Catalog, topic: Topic, planned: NewCopy, report: ReportProgress
    ) -> None:
        assert topic.source is not None
        self._settings = settings
        self._catalog = catalog
        self._topic = topic
        self._source = topic.source.topic
        self._planned = planned
        self._report = report
        self._admin = KafkaAdmin.connect(settings.kafka)
        self._first_offsets = dict(enumerate(planned.source.first_offsets))
        self._offsets = self._first_offsets
        self._encodings: dict[str, str] = {}

    def suspend(self) -> None:
        """Return when all copiers stand by.

        Raises:
            UnfinishedError: one does not.
        """

        def begin(position: CopyPosition) -> CopyPosition:
            return replace(position, history=replace(position.history, is_being_replaced=True))

        asyncio.run(_update_position(self._settings, self._topic.name, begin))
        deadline = self._settings.clients.clock() + STOP_SECONDS
        while hosts := self._admin.describe_group(copier_id(self._settings.kafka, self._topic.name)).members.values():
            if self._settings.clients.clock() > deadline:
                raise UnfinishedError(
                    f"copiers of {self._topic.name} do not notice the change: on {', '.join(sorted(hosts))}",
                    hint="stop those of an earlier version; then run `fluvial apply` again",
                )
            self._report(ProgressUpdate(self._topic.name, "waiting until its copiers stand by"))
            self._settings.clients.sleep(POLL_SECONDS)
        # Copiers that record no history overwrite the flag as long as they run.
        asyncio.run(_update_position(self._settings, self._topic.name, begin))

    def delete(self) -> None:
        """Delete the previous copy. Its dead letters go too: a redrive would count their records twice."""
        name = self._topic.name
        with open_registry(self._settings.registry) as registry:
            replace_schema(registry, f"{name}-value", self._catalog.schema_of(name))
        delete_topics(self._admin.client, [name, name + DEAD_LETTER_SUFFIX, letter_topic(name)])

    def fill(self) -> None:
        """Copy the current records of the source into the topics, which must have been created again."""
        claim_pseudonym_keys(self._settings, [self._topic.name])
        erased = ErasedIdFilter(read_erased_ids(self._settings.kafka, self._topic), self._planned.source.topic_id)
        with open_registry(self._settings.registry) as registry:
            converter = new_converter(self._settings, self._catalog, registry, self._topic).without_erased(erased)
            asyncio.run(self._copy(converter, new_letter_writer(registry, self._topic.name)))
        self._encodings = converter.encodings
        self._report(ProgressUpdate.finished(self._topic.name, "copied"))

    def release(self) -> None:
        """Let copiers with the current declaration continue the new copy."""
        name = self._topic.name
        declared = CopyDeclaration.of(self._topic, self._catalog.schema_of(name))
        topic_id = self._admin.topic_shapes([name])[name].id

        def finish(old: CopyPosition) -> CopyPosition:
            if not old.history.is_being_replaced:
                raise ChangeError(
                    f"another process has written to the new copy {name}",
                    hint=f"stop copiers of an earlier version; then run `fluvial apply --rebuild {name}`",
                )
            history = old.history.retiring_all_but(declared).restarted(declared, self._first_offsets)
            return CopyPosition(
                self._source, self._planned.source.topic_id, topic_id, self._offsets, history, encodings=self._encodings
            )

        asyncio.run(_update_position(self._settings, name, finish))

    async def _copy(self, converter: Converter, letter_writer: DatumWriter) -> None:
        kafka = self._settings.kafka
        name = self._topic.name
        shapes = await asyncio.to_thread(self._admin.topic_shapes, [name])
        counts = CopyCounts(converter, kafka.clients.now_ms)
        async with (
            _new_publisher(self._settings, name) as publisher,
            open_log_reader(kafka, {self._source}, partition_bytes=FETCH_BYTES) as reader,
        ):
            starts = {(self._source, partition): offset for partition, offset in self._offsets.items()}
            ends = {partition: end for (_, partition), (_, end) in (await reader.bounds(starts)).items()}
            reader.start(starts)
            order = TimeOrder(self._offsets, ends)
            while remaining := offsets_between(self._offsets, ends):
                self._report(ProgressUpdate(name, f"{remaining:,} records to copy"))
                places = [(self._source, partition) for partition in order.partitions_to_fetch()]
                for batch in await reader.fetch(POLL_SECONDS, places) if places else ():
                    conversion = await asyncio.to_thread(converter.convert, batch.columns())
                    counts.note_conversion(conversion)
                    order.add(batch.partition, conversion.events, conversion.letters, batch.next_offset, batch.log_end)
                if (portion := order.take()) is not None:
                    await publish_portion(publisher, name, shapes[name].partitions, portion, letter_writer)
                    await publisher.commit()
                    self._offsets = dict(portion.offsets)
                    failpoints.hit("apply.amid-new-copy")


def _new_publisher(settings: Settings, topic: str) -> TransactionalPublisher:
    """Return a publisher that fences the copiers of a topic."""
    return TransactionalPublisher(settings.kafka, copier_id(settings.kafka, topic), timeout_seconds=TRANSACTION_SECONDS)


async def _update_position(settings: Settings, topic: str, update: Callable[[CopyPosition], CopyPosition]) -> None:
    """Store an updated position. Until that is committed, any copier that starts or takes over fences the transaction."""
    deadline = settings.clients.clock() + STOP_SECONDS
    updated = None
    while True:
        publisher = _new_publisher(settings, topic)
        try:
            async with publisher:
                position = await read_position(settings.kafka, topic)
                if position is None:
                    raise ChangeError(
                        f"{position_topic(topic)} has lost its records meanwhile", hint="run `fluvial plan`"
                    )
                if position != updated:  # the previous attempt may have been committed
                    updated = update(position)
                    await publisher.publish_records(position_topic(topic), [updated.as_record()])
                    await publisher.commit()
                return
        except PublishError:
            if not publisher.is_fenced:
                raise
        if settings.clients.clock() > deadline:
            raise UnfinishedError(
                f"copiers of {topic} keep interrupting the change of its position",
                hint="stop them; then run `fluvial apply` again",
            )
