"""Checkpoints in Kafka: a compacted topic of chunks and manifests, written in the background and read on assignment.

Workers save and recover their partitions here. A "place" is a `StateId`: a source partition in one generation. The arrays of its
snapshot are cut into "blocks", which are stored in chunks, and its segments are uploaded as files. After a checkpoint, the store
also writes the table lists and a "stamp" (a small file that tells the current storage from older copies).

A checkpoint is a cache of a function of the log, so any valid one can be used, even an old one or one of a previous owner. Only
changed blocks are written. A manifest, written after all chunks are acknowledged, locates every block. Two manifests
alternate, so that the previous one stays readable until the next is complete; then chunks that neither needs are deleted.

Every recovery starts a new *writer*, whose first checkpoint is complete: only `segments` pass from writer to writer. A worker
cannot know whether it still owns a partition, so writers fence each other, through the order of the topic:

    claim      before anything else, write the writer's name under the state's one claim key
    send       write the chunks, then the manifest
    confirm    read the topic; if the claim has another name, this writer is fenced: start again as a new one
    clean up   delete what that read has shown, except for the last two checkpoints, and those of others that are ahead

So a writer only deletes records of writers that are fenced for good, and has seen all checkpoints that these have confirmed. A
confirmed checkpoint is only deleted in favour of one that continues it or covers as much, however late a zombie's records
arrive. A zombie can fence the owner, which costs the owner one complete checkpoint.
"""

import asyncio
import logging
import random
import time
from collections import deque
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import chain, takewhile
from typing import Any, NamedTuple

from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.housekeeping import optional_step
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.publisher import Delivery, ProducerRecord, Publisher
from fluvial.errors import CheckpointError, FluvialError, OutdatedStorageError, PublishError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.format import (
    Manifest,
    StoredArray,
    StoredBlock,
    block_hashes,
    compress_block,
    digest,
    encode_manifest,
)
from fluvial.stream_apps.checkpoints.groups import StoredGroup
from fluvial.stream_apps.checkpoints.index import ReadTopic, RecordKeyIndex, RecordsByKey, StoredRecord, write_keys
from fluvial.stream_apps.checkpoints.kafka_files import KafkaFiles, segment_topic
from fluvial.stream_apps.checkpoints.keys import DIVISION, SHARES_BLOCKS, StateId, chunk_key, claim_key, manifest_key
from fluvial.stream_apps.checkpoints.links import LINKS, link_key, read_linked_names
from fluvial.stream_apps.checkpoints.list_writer import ListWriter
from fluvial.stream_apps.checkpoints.reading import (
    LoadedCheckpoint,
    StoredCheckpoints,
    group_by_place,
    read_snapshots,
    read_topic,
    scan,
    select_newest,
)
from fluvial.stream_apps.checkpoints.registration import register_storage, require_same_storage
from fluvial.stream_apps.checkpoints.removal import FileRemover
from fluvial.stream_apps.checkpoints.segments import SegmentStore, Uploads, replace_segments, with_directory
from fluvial.stream_apps.checkpoints.snapshots import Blocks, Immutable, SegmentGroup, blocks_of
from fluvial.stream_apps.checkpoints.stamps import StampWriter, require_current_storage
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.table_lists import (
    ListedTable,
    drop_lists,
    find_table,
    format_version,
    list_tables_of,
    select_tables,
)

__all__ = [
    "CheckpointStats",
    "CheckpointStore",
    "ReadTopic",
    "StateId",
    "StoredRecord",
]

log = logging.getLogger(__name__)


# The number and the bytes of each chunk.
_Chunks = list[tuple[int, bytes]]

CHUNK_BYTES = 900_000
# The bytes of snapshots to load at a time. A snapshot and the state that is restored from it are in memory together.
LOADED_BYTES = 100 << 20
# Bytes that are compressed at a time, and bytes that may wait for their acknowledgement.
BATCH_BYTES = 2 << 20
IN_FLIGHT_BYTES = 8 << 20
# How often a checkpoint is written or read while another worker interferes.
MAX_ATTEMPTS = 5


@dataclass(frozen=True, slots=True)
class CheckpointStats:
    """Statistics of a checkpoint: blocks, changed blocks, stored bytes and CPU seconds."""

    blocks: int
    changed: int
    bytes: int
    cpu_seconds: float


class _SentCheckpoint(NamedTuple):
    """A checkpoint that Kafka has acknowledged. ``keys`` are those of its manifest, chunks and links.

    ``tables`` is its snapshot without the other components, and with files in place of segments.
    """

    manifest_key: bytes
    encoded_manifest: bytes
    keys: frozenset[bytes]
    tables: Mapping[str, Any]


@dataclass(slots=True)
class _WriterState:
    """What a worker knows about the checkpoints of one state, since it has loaded that.

    Variables of this type are called ``line``. ``known`` and ``known_groups`` have the blocks and groups of the last sent
    checkpoint, which are not sent again. ``seed`` is that of the hashes of blocks, and ``chunks`` is the number of the next
    chunk.

    Attributes:
        loaded_through: the state replaces the manifests up to this offset of the topic, even if they cover more: it may have a
            new operator that starts at offset 0.
        previous_keys: the record keys of the last confirmed or loaded checkpoint.
        writer: the current writer's name; empty before its claim, and when it is fenced.
        turn: the slot for the next manifest. The other one has the last confirmed manifest.
    """

    uploads: Uploads
    loaded_through: int = -1
    previous_keys: frozenset[bytes] = frozenset()
    writer: str = ""
    seed: int = 0
    chunks: int = 0
    known: Mapping[Hashable, StoredBlock] = field(default_factory=dict)
    known_groups: Mapping[StoredGroup, StoredArray] = field(default_factory=dict)
    turn: int = 0
    unconfirmed: _SentCheckpoint | None = None
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    lists: ListWriter = field(default_factory=ListWriter)

    def has_rival(self, place: StateId, records: RecordsByKey) -> bool:
        """Return whether another writer has been active since the load, and this one has not fenced it."""
        claim = records.get(claim_key(place))
        if claim is not None and claim.value == self.writer.encode():
            return False
        prefix = place.prefix.encode()
        return any(key.startswith(prefix) and record.offset > self.loaded_through for key, record in records.items())

    def list_writers_ahead(self, stored: StoredCheckpoints) -> list[str]:
        """Return the writers with checkpoints that cover more than those of this one."""
        better_manifests = takewhile(lambda manifest: manifest.writer != self.writer, stored.complete())
        return [other.writer for other in better_manifests if stored.keys[other.key] > self.loaded_through]

    def confirm(self, sent: _SentCheckpoint, stored: StoredCheckpoints, records: RecordsByKey) -> list[bytes] | None:
        """Compare a checkpoint with a later read of the topic. Return the keys to delete, or None if the writer is fenced."""
        self.unconfirmed = None
        claim = claim_key(stored.place)
        own_keys = {claim, *sent.keys}
        if (
            not own_keys <= records.keys()
            or records[claim].value != self.writer.encode()
            or records[sent.manifest_key].value != sent.encoded_manifest
        ):
            self.writer = ""
            return None
        needed_keys = own_keys | self.previous_keys
        self.previous_keys = sent.keys
        self.turn = 1 - self.turn
        self.uploads.forget_deleted(needed_keys)
        writers_ahead = tuple(f"{stored.place.prefix}{writer}|".encode() for writer in self.list_writers_ahead(stored))
        unneeded_keys = [key for key in stored.keys if key not in needed_keys and not key.startswith(writers_ahead)]
        # Nothing reads a lower generation again, and its state may have ids that were erased since.
        return [*unneeded_keys, *sorted(stored.obsolete)]


class CheckpointStore:
    """Reads and writes the checkpoints of one worker group."""

    def __init__(
        self,
        kafka: KafkaSettings,
        topic: str,
        partitions: int,
        read: ReadTopic | None = None,
        rng: random.Random = random.SystemRandom(),  # noqa: B008 -- it has no state
        cpu_clock: Callable[[], float] = time.thread_time,
        *,
        read_segments: ReadTopic | None = None,
        storage: FileStorage | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """``partitions`` is the topic's partition count; ``read`` replaces reading from Kafka, ``rng`` makes unique keys."""
        self.topic = topic
        self._read = read or partial(read_topic, kafka, topic)
        self._partitions = partitions
        self._rng = rng
        self._cpu_clock = cpu_clock
        self._lines: dict[StateId, _WriterState] = {}
        self._index = RecordKeyIndex(self._read)
        self._clock = clock
        self.storage = storage
        connect = cache(partial(KafkaAdmin.connect, kafka))
        find_end = None if read else partial(_find_end, connect, segment_topic(topic))
        read_segments = read_segments or read or partial(read_topic, kafka, segment_topic(topic))
        in_kafka = [KafkaFiles(topic, partition, read_segments, find_end) for partition in range(partitions)]
        self.segments = SegmentStore(topic, self._index, in_kafka, storage)
        self.remover = FileRemover(topic, self._index, in_kafka, storage, clock, kafka.clients.wall_clock)
        self._stamps = StampWriter(storage, self._index, topic, rng) if storage else None
        self._is_round_stamped = False

    async def write(
        self, publisher: Publisher, place: StateId, next_offset: int, snapshot: Mapping[str, Any]
    ) -> CheckpointStats:
        """`send` and `confirm` a snapshot of everything before ``next_offset``.

        Raises:
            PublishError: not everything was acknowledged; the previous checkpoint stays.
            CheckpointError: the topic cannot be read, or another process keeps writing this state.
        """
        for _ in range(MAX_ATTEMPTS):
            stats = await self.send(publisher, place, next_offset, snapshot)
            if not await self.confirm(publisher, [place]):
                return stats
        raise contested_error(place)

    async def send(
        self, publisher: Publisher, place: StateId, next_offset: int, snapshot: Mapping[str, Any]
    ) -> CheckpointStats:
        """Return when Kafka has acknowledged a checkpoint. Until it is confirmed, another writer may delete parts of it.

        Raises:
            PublishError: not everything was acknowledged; the previous checkpoint stays.
            CheckpointError: the topic cannot be read.
            StorageError: a file cannot be stored; the previous checkpoint stays.
        """
        line = self._lines.setdefault(place, self._new_line(place))
        uploads = line.uploads
        async with line.lock:
            line.unconfirmed = None
            if not line.writer:
                await self._claim(publisher, place, line)
            uploads.sent_bytes = 0
            uploads.owner = place.prefix + line.writer
            if _has_segments(snapshot):
                await self.register_storage(publisher)
            components = await self.segments.store(publisher, uploads, snapshot["components"])
            await self._stamp_first_upload(publisher)
            link_numbers = sorted(uploads.select_links(uploads.names))
            writing = _Writing(line, {**snapshot, "components": components}, self._cpu_clock)
            await self._chunks(publisher, place, line, writing)
            failpoints.hit("checkpoint.between-chunks-and-manifest")
            values = {k: v for k, v in snapshot.items() if k != "components"}
            parts = snapshot["components"].items()
            values["components"] = {n: {k: v for k, v in p.items() if k != "arrays"} for n, p in parts}
            if link_numbers:
                values[LINKS] = link_numbers
            manifest = Manifest(next_offset, values, writing.arrays)
            encoded = encode_manifest(manifest)
            key = manifest_key(place, line.writer, line.turn)
            await write_keys(publisher, self.topic, self._at(place), [key], encoded)
            chunks = [chunk_key(place, line.writer, number) for number in manifest.chunks()]
            links = [link_key(uploads.owner, number) for number in link_numbers]
            tables = {**values, "components": select_tables(components)}
            line.unconfirmed = _SentCheckpoint(key, encoded, frozenset({key, *chunks, *links}), tables)
            line.known = writing.known
            line.known_groups = writing.known_groups
            failpoints.hit("checkpoint.between-manifest-and-clean-up")
            size = uploads.sent_bytes + writing.bytes + len(encoded)
            return CheckpointStats(writing.blocks, writing.changed, size, writing.cpu_seconds)

    async def _stamp_first_upload(self, publisher: Publisher) -> None:
        """Stop before a manifest names files in an outdated storage. The further uploads until `confirm` share one stamp."""
        if self._stamps and self._stamps.is_behind(self.segments.uploaded_files) and not self._is_round_stamped:
            await self._stamps.renew(publisher, self.segments.uploaded_files)
            self._is_round_stamped = True

    async def _claim(self, publisher: Publisher, place: StateId, line: _WriterState) -> None:
        writer = f"{self._rng.getrandbits(64):016x}"
        await write_keys(publisher, self.topic, self._at(place), [claim_key(place)], writer.encode())
        line.writer = writer
        line.seed = self._rng.getrandbits(64)
        line.known = {}
        line.known_groups = {}

    async def _chunks(self, publisher: Publisher, place: StateId, line: _WriterState, writing: "_Writing") -> None:
        """Compress the changed blocks in a thread, publish their chunks, and wait until Kafka has acknowledged all."""
        waiting: list[tuple[Delivery, int]] = []
        batches = writing.form_batches()
        while (batch := await asyncio.to_thread(writing.timed, lambda: next(batches, None))) is not None:
            partition = self._at(place)
            records = [
                ProducerRecord(chunk_key(place, line.writer, n), piece, partition=partition) for n, piece in batch
            ]
            waiting.append((await publisher.publish_records(self.topic, records), sum(len(p) for _, p in batch)))
            failpoints.hit("checkpoint.amid-chunks")
            while sum(size for _, size in waiting) > IN_FLIGHT_BYTES:
                await waiting.pop(0)[0]
        for delivery, _ in waiting:
            await delivery

    async def confirm(self, publisher: Publisher, places: Iterable[StateId]) -> list[StateId]:
        """Confirm the sent checkpoints with one read, and delete what they replace. Return the places that need another one.

        Raises:
            CheckpointError: the topic cannot be read. The checkpoints stay unconfirmed.
            OutdatedStorageError: the deployment uses another copy of the storage.
        """
        self._is_round_stamped = False
        lines = {place: self._lines[place] for place in places if place in self._lines}
        fenced_places = await self._confirm(publisher, lines)
        await self._stamp_round(publisher, lines.values())
        await self._write_lists(publisher, lines.values())
        return fenced_places

    async def _stamp_round(self, publisher: Publisher, lines: Iterable[_WriterState]) -> None:
        """Write a stamp for the remaining uploads. The first lists of a process get one too, which outdates a moved folder."""
        uploaded_files = self.segments.uploaded_files
        has_lists = any(line.lists.pending for line in lines)
        if self._stamps is None or not (has_lists or self._stamps.is_behind(uploaded_files)):
            return
        try:
            await self.register_storage(publisher)
            await self._stamps.renew(publisher, uploaded_files)
        except OutdatedStorageError:
            raise
        except FluvialError as error:
            log.warning("the storage gets its stamp with a later checkpoint: %s", error)

    async def _confirm(self, publisher: Publisher, lines: Mapping[StateId, _WriterState]) -> list[StateId]:
        sent = {place: line.unconfirmed for place, line in lines.items() if line.unconfirmed is not None}
        if not sent:
            return []
        at = {place: self._at(place) for place in sent}
        records = await self._index.read(sorted(set(at.values())))
        all_records = chain.from_iterable(by_key.values() for by_key in records.values())
        stored = await asyncio.to_thread(scan, lambda _: all_records, at)
        fenced_places = []
        unneeded_keys: dict[bytes, int] = {}
        for place, checkpoint in sent.items():
            if lines[place].unconfirmed is not checkpoint:  # confirmed or replaced during the read
                continue
            keys = lines[place].confirm(checkpoint, stored[place], records[at[place]])
            if keys is None:
                log.info("%s: another worker has written a checkpoint, so the next one is complete", place)
                fenced_places.append(place)
                continue
            unneeded_keys |= dict.fromkeys(keys, at[place])
            if not lines[place].list_writers_ahead(stored[place]):
                manifest_offset = stored[place].keys[checkpoint.manifest_key]
                lines[place].lists.pending = self._list_tables(place, checkpoint.tables, manifest_offset)
        try:
            await self._clean_up(publisher, unneeded_keys, records)
        except (PublishError, CheckpointError) as e:
            log.warning("old checkpoints stay until the next one: %s", e)
        return fenced_places

    async def _clean_up(
        self, publisher: Publisher, partition_by_key: Mapping[bytes, int], records: dict[int, RecordsByKey]
    ) -> None:
        """Delete keys. The files of the links among them may be unused now."""
        tombstones = [ProducerRecord(key, None, partition=partition) for key, partition in partition_by_key.items()]
        try:
            await (await publisher.publish_records(self.topic, tombstones))
        finally:
            for key, partition in partition_by_key.items():
                self.remover.add_candidates(partition, read_linked_names([records[partition][key]]))

    def hurry_lists(self, place: StateId) -> None:
        """Let the next `confirm` write the lists of a state's tables, however recent the last ones are."""
        if place in self._lines:
            self._lines[place].lists.hurry()

    async def _write_lists(self, publisher: Publisher, lines: Iterable[_WriterState]) -> None:
        with optional_step(log, "the lists of the tables' files stay behind their checkpoints for now"):
            for line in lines:
                if self.storage is not None and line.lists.pending:
                    await self.register_storage(publisher)
                    earlier_paths = await line.lists.write_if_due(self.storage, self._clock())
                    self.remover.add_candidates(line.uploads.partition, earlier_paths)

    def _list_tables(self, place: StateId, snapshot: Mapping[str, Any], manifest_offset: int) -> list[ListedTable]:
        if self.storage is None or place.is_seed:
            return []
        # All divisions share the folders, and a worker of the previous one may still write a checkpoint.
        version = format_version(place.generation + snapshot.get(DIVISION, 0), self._partitions, manifest_offset)
        return list_tables_of(snapshot, place.topic, place.partition, version)

    def load_listed_table(self, name: str, partition: int, topic_id: str) -> ListedTable | None:
        """Return a table's partition from its list. If it was restored, it may be of another ``topic_id``. Blocking.

        Raises:
            StorageError: the storage does not answer, or the list is damaged.
        """
        table = find_table(self.storage, name, partition, topic_id) if self.storage else None
        return table.with_segments(self.segments.keep) if table else None

    def drop_listed_table(self, name: str, first_partition: int = 0) -> None:
        """Delete the lists of a table, so that its files are removed once no checkpoint has them. Blocking."""
        if self.storage is not None:
            drop_lists(self.storage, name, first_partition)

    def check_storage(self) -> None:
        """Refuse a storage that is not the one of this deployment, or that has been set back to an older copy."""
        require_same_storage(self.storage, self._read)
        self.refuse_outdated_storage()

    def refuse_outdated_storage(self) -> None:
        """Raise `OutdatedStorageError` if the storage has been set back to an older copy. Blocking."""
        if self.storage is not None:
            require_current_storage(self.storage, self._read)

    async def adopt_storage(self, publisher: Publisher) -> None:
        """Accept the storage as it is now, although it is outdated. All other copies of it become outdated."""
        if self._stamps is not None:
            await self._stamps.adopt(publisher)

    async def register_storage(self, publisher: Publisher) -> None:
        """Record in Kafka which storage the deployment uses. Only the first call contacts a server."""
        if self.storage is not None and not self.storage.was_marked:
            token = f"{self._rng.getrandbits(64):016x}"
            await register_storage(self.storage, self._read, publisher, self.topic, token)

    def is_moving_files(self, place: StateId) -> bool:
        """Return whether a state needs further checkpoints to move its files, even if it does not change."""
        return place in self._lines and self._lines[place].uploads.is_moving

    async def find_unlinked(self, places: Iterable[StateId]) -> list[StateId]:
        """Return the states with files that will be removed, because another writer has replaced their checkpoints.

        Raises:
            CheckpointError: the topic cannot be read.
        """
        names = {place: self._lines[place].uploads.names for place in places if place in self._lines}
        partitions = sorted({self._at(place) for place in names if names[place]})
        if not partitions:
            return []
        records = await self._index.read(partitions)
        unlinked_places = []
        for place in filter(names.get, names):
            by_key = records[self._at(place)]
            line = self._lines[place]
            if line.has_rival(place, by_key):  # a suspended process may have missed its deletions
                by_key = await self._index.read_exactly(self._at(place))
            links = self.remover.read_links(self._at(place), by_key)
            if line.uploads.names is names[place] and not names[place].are_linked(links):
                unlinked_places.append(place)
        return unlinked_places

    async def remove_unused_files(self, publisher: Publisher, places: Iterable[StateId]) -> None:
        """Remove the files that have been unused for the grace period, in the checkpoint partitions of these states."""
        await self.remover.sweep(publisher, sorted(set(map(self._at, places))))

    def load(self, places: Iterable[StateId]) -> dict[StateId, dict[str, Any]]:
        """Return the newest valid snapshot of each place that has one. Blocking: run it in a thread.

        Raises:
            CheckpointError: the topic cannot be read. Damaged checkpoints are only logged, and older ones used.
        """
        return {place: s for group in self.load_in_groups(places) for place, s in group.items() if s is not None}

    def load_in_groups(self, places: Iterable[StateId]) -> Iterator[dict[StateId, dict[str, Any] | None]]:
        """Yield the newest valid snapshots, about `LOADED_BYTES` at a time, with None for places without one. Blocking."""
        at = {place: self._at(place) for place in places}
        left = deque(scan(self._index.scan, at).values())
        while left:
            group = {}
            size = 0
            while left and size < LOADED_BYTES:
                next_checkpoints = left.popleft()
                group[next_checkpoints.place] = next_checkpoints
                size += max((m.manifest.array_bytes() for m in next_checkpoints.manifests.values()), default=0)
            yield self._load(at, group)

    def _load(
        self, at: Mapping[StateId, int], by_place: Mapping[StateId, StoredCheckpoints]
    ) -> dict[StateId, dict[str, Any] | None]:
        by_place, chosen = self._read_newest(at, by_place)
        for place in by_place:
            line = self._lines[place] = self._new_line(place)
            line.loaded_through = max(by_place[place].keys.values(), default=-1)
            self.remover.request_survey(at[place])
            if place in chosen:
                line.previous_keys = chosen[place].keys
                snapshot = chosen[place].snapshot
                self.segments.note_loaded(line.uploads, snapshot["components"])
                # Its writer may have ended before the lists, and an idle partition gets no further checkpoint.
                tables = {**snapshot, "components": replace_segments(select_tables(snapshot["components"]))}
                line.lists.pending = self._list_tables(place, tables, chosen[place].manifest_offset)
        return {place: chosen[place].snapshot if place in chosen else None for place in by_place}

    def _read_newest(
        self, at: Mapping[StateId, int], scanned: Mapping[StateId, StoredCheckpoints]
    ) -> tuple[dict[StateId, StoredCheckpoints], dict[StateId, LoadedCheckpoint]]:
        """Return the last scan of each place, and its snapshot. A previous owner may replace a checkpoint while it is read."""
        stored = dict(scanned)
        loaded: dict[StateId, LoadedCheckpoint] = {}
        for _ in range(MAX_ATTEMPTS):
            stored |= scanned
            loaded |= read_snapshots(self._read, at, scanned, self.segments)
            failed_at = {
                place: at[place]
                for place, newest in select_newest(scanned.values()).items()
                if place not in loaded or loaded[place].manifest is not newest
            }
            rescanned = scan(self._read, failed_at) if failed_at else {}
            scanned = {place: now for place, now in rescanned.items() if now.keys != stored[place].keys}
            if not scanned:
                return stored, loaded
        raise contested_error(next(iter(scanned)))

    def list_known_manifests(self) -> dict[StateId, Manifest]:
        """Return the newest manifests of all topics, in the partitions that loads have read. Blocking."""
        return select_newest(group_by_place(self._index.list_known_records()))

    def ledgers(self, places: Iterable[StateId]) -> dict[StateId, tuple[int, Mapping[str, Mapping[str, int]]]]:
        """Return the covered offset and the ledger of the newest checkpoint, by place. Blocking."""
        return {place: (m.next_offset, m.ledger) for place, m in self.read_manifests(places).items()}

    def read_manifests(self, places: Iterable[StateId]) -> dict[StateId, Manifest]:
        """Return the newest manifest of each place that has one, without taking it over. Blocking."""
        return select_newest(scan(self._read, {place: self._at(place) for place in places}).values())

    def _new_line(self, place: StateId) -> _WriterState:
        return _WriterState(Uploads(self._at(place), place.partition, claim_key(place)))

    def _at(self, place: StateId) -> int:
        """Return the partition of the checkpoint topic that has the records of a place."""
        return place.partition % self._partitions


def _find_end(connect: Callable[[], KafkaAdmin], topic: str, partition: int) -> int:
    return connect().end_offsets([(topic, partition)])[topic, partition]


def _has_segments(snapshot: Mapping[str, Any]) -> bool:
    parts = (part for component in snapshot["components"].values() for part in component["arrays"].values())
    return any(isinstance(part, Immutable | SegmentGroup) for part in parts)


def contested_error(place: StateId) -> CheckpointError:
    """Return the error for a state whose checkpoint another process has disturbed `MAX_ATTEMPTS` times."""
    return CheckpointError(
        f"another process keeps writing checkpoints of {place}",
        hint="look for a worker that has lost its connection to the group, or for a second `fluvial apply`, and stop it",
    )


class _Writing:
    """A checkpoint that is being written: its blocks, and which of them to send."""

    def __init__(self, line: _WriterState, snapshot: Mapping[str, Any], cpu_clock: Callable[[], float]) -> None:
        self._line = line
        self._cpu_clock = cpu_clock
        self._snapshot = snapshot
        self._shares_blocks = SHARES_BLOCKS in snapshot
        self.known: dict[Hashable, StoredBlock] = {}
        self.arrays: dict[str, dict[str, StoredArray]] = {}
        self.known_groups: dict[StoredGroup, StoredArray] = {}
        self._batch: _Chunks = []
        self._batch_bytes = 0
        self.blocks = 0
        self.changed = 0
        self.bytes = 0
        self.cpu_seconds = 0.0

    def timed[T](self, call: Callable[[], T]) -> T:
        """Return the result of ``call`` and count its CPU time."""
        before = self._cpu_clock()
        try:
            return call()
        finally:
            self.cpu_seconds += self._cpu_clock() - before

    def form_batches(self) -> Iterator[_Chunks]:
        """Yield the chunks to send, some megabytes at a time."""
        for component, state in self._snapshot["components"].items():
            arrays = self.arrays[component] = {}
            for name, part in with_directory(state["arrays"]).items():
                if isinstance(part, StoredGroup):
                    arrays[name] = yield from self._add_group(part)
                else:
                    arrays[name] = yield from self._add_array(blocks_of(part), (component, name))
                self.blocks += len(arrays[name].blocks)
        if self._batch:
            yield self._batch

    def _add_group(self, group: StoredGroup) -> Generator[_Chunks, None, StoredArray]:
        array = self.known_groups.get(group) or self._line.known_groups.get(group)
        if array is None:
            array = yield from self._add_array(blocks_of(group.to_array()), group.name)
        self.known_groups[group] = array
        return array

    def _add_array(self, parts: Blocks, name: Hashable) -> Generator[_Chunks, None, StoredArray]:
        """Describe an array for the manifest, and yield the chunks of the blocks whose hashes the last checkpoint lacks."""
        layout = (parts.array.dtype.str, parts.array.shape[1:], parts.shuffled)
        bounds = parts.bounds.tolist()
        blocks = []
        for i, mark in enumerate(block_hashes(parts, self._line.seed).tolist()):
            rows = bounds[i + 1] - bounds[i]
            key = (mark, rows, layout, None if self._shares_blocks else (name, i))
            block = self.known.get(key) or self._line.known.get(key)
            if block is None:
                pieces = self._compress(parts, i)
                block = StoredBlock(rows, self._line.chunks, len(pieces), digest(pieces))
                self._line.chunks += len(pieces)
                self._batch += enumerate(pieces, block.chunk)
                self._batch_bytes += parts.block(i).nbytes
            self.known[key] = block
            blocks.append(block)
            if self._batch_bytes >= BATCH_BYTES:
                yield self._batch
                self._batch = []
                self._batch_bytes = 0
        return StoredArray(parts.array.dtype.str, parts.array.shape, parts.shuffled, tuple(blocks))

    def _compress(self, parts: Blocks, number: int) -> list[bytes]:
        data = compress_block(parts.block(number), parts.shuffled)
        self.changed += 1
        self.bytes += len(data)
        return [data[begin : begin + CHUNK_BYTES] for begin in range(0, len(data), CHUNK_BYTES)]
