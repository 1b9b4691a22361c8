"""Reads checkpoints: one pass through the topic to find them, then only the blocks that the newest ones need.

The checkpoint store loads states through this module, and commands and monitoring read manifests with it. Memory is limited to
the returned arrays and some megabytes of fetched records. Ledgers can be followed, reading only new records. A "place" is a
`StateId`: a partition of a source topic in one generation.
"""

import json
import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial
from typing import Any

from fluvial.base.transport.admin import count_partitions, partition_counts
from fluvial.base.transport.client_pool import CLIENT_POOL
from fluvial.base.transport.ranges import LARGE_FETCHES, ReadOptions, read_range
from fluvial.errors import CheckpointError, TransportError, UnknownFormatError
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.checkpoints.format import (
    Manifest,
    StoredBlock,
    decode_manifest,
    decompress_block,
    digest,
    empty_array,
)
from fluvial.stream_apps.checkpoints.index import OffsetSpans, ReadTopic, StoredRecord
from fluvial.stream_apps.checkpoints.kafka_files import segment_topic
from fluvial.stream_apps.checkpoints.keys import MANIFEST, StateId, checkpoint_topic, index_chunks
from fluvial.stream_apps.checkpoints.links import LINKS, link_key
from fluvial.stream_apps.checkpoints.recent_reads import read_partitions
from fluvial.stream_apps.checkpoints.segments import SegmentStore
from fluvial.stream_apps.upgrade.manifests import list_file_links

log = logging.getLogger(__name__)

READ_TIMEOUT_SECONDS = 60.0
REUSED_MANIFESTS = 32


@dataclass(frozen=True, slots=True)
class StoredManifest:
    """A manifest in the topic, and its writer."""

    key: bytes
    writer: str
    manifest: Manifest

    def keys(self, place: StateId) -> dict[bytes, int]:
        """Return the numbers of its chunks by record key."""
        return index_chunks(place, self.writer, self.manifest.chunks())

    def links(self, place: StateId) -> set[bytes]:
        """Return the keys of its links. There are none if the manifest does not list them."""
        return {link_key(place.prefix + self.writer, number) for number in self.manifest.values.get(LINKS, ())}

    def list_records(self, place: StateId) -> set[bytes]:
        """Return the keys of all records that its checkpoint consists of."""
        return {self.key, *self.keys(place), *self.links(place)}


@dataclass(slots=True)
class StoredCheckpoints:
    """The topic's records of one place: the newest offset of each key that is not deleted, and the manifests.

    ``obsolete`` has the keys that are left of the same partition in lower generations.
    """

    place: StateId
    keys: dict[bytes, int] = field(default_factory=dict)
    manifests: dict[bytes, StoredManifest] = field(default_factory=dict)
    obsolete: set[bytes] = field(default_factory=set)
    # The writers and values of manifests, by key.
    _encoded: dict[bytes, tuple[str, bytes]] = field(default_factory=dict)

    def complete(self) -> list[StoredManifest]:
        """Return the manifests whose records all exist, newest first. A rebuild sets the offset back, in a new revision."""
        there = [m for m in self.manifests.values() if m.list_records(self.place) <= self.keys.keys()]
        there.reverse()  # of equal offsets, the later manifest counts

        def progress(stored: StoredManifest) -> tuple[int, int, int]:
            values = stored.manifest.values
            # While a view is paused, only the other components advance.
            live_offset = max((one.get("next_offset", 0) for one in values.get("components", {}).values()), default=0)
            return values.get("revision", 0), stored.manifest.next_offset, live_offset

        return sorted(there, key=progress, reverse=True)

    def take(self, writer: str, what: str, record: StoredRecord) -> None:
        """Add a record; ``what`` is the last part of its key. After the last record, call `decode_manifests`."""
        key = record.key
        self.manifests.pop(key, None)
        self._encoded.pop(key, None)
        if record.value is None:
            self.keys.pop(key, None)
            return
        self.keys[key] = record.offset
        if what.startswith(MANIFEST):
            self._encoded[key] = (writer, record.value)

    def decode_manifests(self) -> None:
        """Decode the new manifests. Until Kafka compacts the topic, it has thousands that later ones replace."""
        # The steps of a command share the decoded manifests. The cache is in the pool, so that a service does not keep it for
        # long.
        lease = CLIENT_POOL.lease(Manifest, lambda: lru_cache(REUSED_MANIFESTS)(decode_manifest))
        decode = lease.client
        lease.release()  # it is thread-safe
        for key, (writer, value) in self._encoded.items():
            try:
                self.manifests[key] = StoredManifest(key, writer, decode(value, str(self.place)))
            except UnknownFormatError:
                raise
            except CheckpointError as e:
                log.warning("%s: %s", self.place, e)
        self._encoded.clear()


@dataclass(frozen=True, slots=True)
class LoadedCheckpoint:
    """A loaded snapshot, the keys of all its records, and the offset of its manifest."""

    snapshot: dict[str, Any]
    keys: frozenset[bytes]
    manifest_offset: int
    manifest: Manifest


def scan(
    read: ReadTopic, at: Mapping[StateId, int], before: Mapping[StateId, StoredCheckpoints] | None = None
) -> dict[StateId, StoredCheckpoints]:
    """Return the records of each place; ``at`` maps places to partitions of the topic. Blocking.

    ``before`` has earlier results to extend, if ``read`` continues after them.

    Raises:
        CheckpointError: the topic cannot be read.
    """
    by_place = {place: before[place] if before else StoredCheckpoints(place) for place in at}
    by_prefix = {place.prefix: by_place[place] for place in at}
    by_partition = {f"{place.topic}|{place.partition}": by_place[place] for place in at}
    for record in read(dict.fromkeys(at.values(), (0, None))):
        head, _, what = record.key.decode(errors="replace").rpartition("|")
        prefix, _, writer = head.rpartition("|")
        here = by_prefix.get(f"{prefix}|")
        if here is not None:
            here.take(writer, what, record)
            continue
        partition, _, generation = prefix.rpartition("|")
        successor = by_partition.get(partition)
        if successor is not None and generation.isdecimal() and int(generation) < successor.place.generation:
            if record.value is None:
                successor.obsolete.discard(record.key)
            else:
                successor.obsolete.add(record.key)
    for stored in by_place.values():
        stored.decode_manifests()
    return by_place


def group_by_place(records: Iterable[StoredRecord]) -> list[StoredCheckpoints]:
    """Return the checkpoints of all places among some records."""
    checkpoints: dict[StateId, StoredCheckpoints] = {}

    @cache
    def find_checkpoints(topic: str, partition: str, generation: str) -> StoredCheckpoints:
        place = StateId(topic, int(partition), int(generation))
        return checkpoints.setdefault(place, StoredCheckpoints(place))

    for record in records:
        match record.key.decode(errors="replace").split("|"):
            case [topic, partition, generation, writer, part] if partition.isdecimal() and generation.isdecimal():
                find_checkpoints(topic, partition, generation).take(writer, part, record)
    for stored in checkpoints.values():
        stored.decode_manifests()
    return list(checkpoints.values())


def select_newest(checkpoints: Iterable[StoredCheckpoints]) -> dict[StateId, Manifest]:
    """Return the newest complete manifest of each place that has one."""
    return {stored.place: newest.manifest for stored in checkpoints for newest in stored.complete()[:1]}


def read_snapshots(
    read: ReadTopic,
    at: Mapping[StateId, int],
    by_place: Mapping[StateId, StoredCheckpoints],
    segments: SegmentStore | None = None,
) -> dict[StateId, LoadedCheckpoint]:
    """Return the newest complete and undamaged snapshot of each place. Blocking.

    ``at`` maps places to partitions of the topic, and ``by_place`` is the result of `scan`. With ``segments``, the files that a
    snapshot names become segments in its arrays.

    Raises:
        CheckpointError: the topic cannot be read.
    """
    left = {place: f.complete() for place, f in by_place.items()}
    done: dict[StateId, LoadedCheckpoint] = {}
    for place, f in by_place.items():
        for m in f.manifests.values():
            if m not in left[place]:
                log.warning(
                    "%s: ignoring the checkpoint at offset %d: chunks are missing", place, m.manifest.next_offset
                )
    while any(left.values()):
        trying = {place: _Assembly(place, listed.pop(0)) for place, listed in left.items() if listed}
        _fill(read, at, by_place, list(trying.values()))
        for place, a in trying.items():
            if segments is not None and a.is_complete and a.error is None:
                _add_segments(segments, at[place], by_place[place], a)
            error = a.error or (None if a.is_complete else "chunks are missing")
            if error is None:
                keys = {*a.listed.keys(place), a.listed.key, *a.links}
                offset = by_place[place].keys[a.listed.key]
                done[place] = LoadedCheckpoint(a.snapshot(), frozenset(keys), offset, a.listed.manifest)
                left[place] = []
            else:
                log.warning("%s: ignoring the checkpoint at offset %d: %s", place, a.listed.manifest.next_offset, error)
    return done


class _Assembly:
    """A snapshot that is being assembled from chunks."""

    def __init__(self, place: StateId, listed: StoredManifest) -> None:
        self.place = place
        self.listed = listed
        self.error: str | None = None
        self.arrays: dict[str, dict[str, Any]] = {}
        self.links = listed.links(place)
        self._blocks: dict[int, tuple[StoredBlock, list[Any], bool]] = {}
        self._pieces: dict[int, bytes] = {}
        try:
            for component, arrays in listed.manifest.arrays.items():
                self.arrays[component] = {name: empty_array(stored) for name, stored in arrays.items()}
                for name, stored in arrays.items():
                    row = 0
                    for b in stored.blocks:
                        out = self.arrays[component][name][row : row + b.rows]
                        if b.chunk not in self._blocks:
                            self._blocks |= dict.fromkeys(b.chunks, (b, list[Any](), stored.shuffled))
                        self._blocks[b.chunk][1].append(out)
                        row += b.rows
        except CheckpointError as e:
            self.error = str(e)

    @property
    def is_complete(self) -> bool:
        return not self._blocks

    def take(self, number: int, value: bytes) -> None:
        """Add a chunk. Once a block has all its chunks, verify it, and decompress it into each array that has it."""
        if self.error is not None or number not in self._blocks:
            return
        block, (out, *equal_blocks), shuffled = self._blocks[number]
        self._pieces[number] = value
        if any(n not in self._pieces for n in block.chunks):
            return
        pieces = [self._pieces.pop(n) for n in block.chunks]
        for n in block.chunks:
            del self._blocks[n]
        try:
            if digest(pieces) != block.digest:
                raise CheckpointError("a block is damaged: wrong digest", hint="an older checkpoint or the log is used")
            decompress_block(b"".join(pieces), out, shuffled)
            for equal_block in equal_blocks:
                equal_block[:] = out
        except CheckpointError as e:
            self.error = str(e)

    def snapshot(self) -> dict[str, Any]:
        values: dict[str, Any] = json.loads(json.dumps(self.listed.manifest.values))
        values.pop(LINKS, None)
        for name, component in values["components"].items():
            component["arrays"] = self.arrays[name]
        return values


def _fill(
    read: ReadTopic, at: Mapping[StateId, int], by_place: Mapping[StateId, StoredCheckpoints], trying: list[_Assembly]
) -> None:
    """Read the chunks of the snapshots in ``trying``, and give each chunk to its assembly."""
    chunk_targets: dict[bytes, tuple[_Assembly, int, int]] = {}
    spans: dict[int, tuple[int, int]] = {}
    for a in trying:
        for key, number in a.listed.keys(a.place).items():
            offset = by_place[a.place].keys[key]
            partition = at[a.place]
            chunk_targets[key] = (a, number, offset)
            low, high = spans.get(partition, (offset, offset))
            spans[partition] = (min(low, offset), max(high, offset))
    for record in read(spans):
        target = chunk_targets.get(record.key)
        if target is not None and record.value is not None and record.offset == target[2]:
            target[0].take(target[1], record.value)


def _add_segments(store: SegmentStore, partition: int, stored: StoredCheckpoints, assembly: _Assembly) -> None:
    names = store.restore(assembly.arrays.values(), partition)
    if LINKS not in assembly.listed.manifest.values:
        owner = assembly.place.prefix + assembly.listed.writer
        assembly.links = list_file_links(owner, names)
        if not assembly.links <= stored.keys.keys():
            assembly.error = "links to its files are missing"


def read_topic(kafka: KafkaSettings, topic: str, spans: Mapping[int, tuple[int, int | None]]) -> Iterator[StoredRecord]:
    """Yield the records of partitions, each from a first through a last offset (None: the end). Blocking.

    Raises:
        CheckpointError: the topic cannot be read.
    """
    read = partial(_fetch_records, kafka, topic)
    if set(spans.values()) == {(0, None)} and not topic.endswith(segment_topic("")):
        return read_partitions(read, (kafka, topic), spans)
    return read(spans)


def _fetch_records(kafka: KafkaSettings, topic: str, spans: OffsetSpans) -> Iterator[StoredRecord]:
    ranges = {partition: (first, None if last is None else last + 1) for partition, (first, last) in spans.items()}
    # Both topics are read in the name of one group, which permissions list.
    options = ReadOptions(f"{topic.removesuffix(segment_topic(''))}-reader", LARGE_FETCHES, READ_TIMEOUT_SECONDS)
    try:
        for partition, record in read_range(kafka, topic, ranges, options):
            yield StoredRecord(partition, record.offset, record.key or b"", record.value)
    except TransportError as e:
        raise CheckpointError(e.message, hint=f"run `fluvial init`; {e.hint}") from None


def read_all_checkpoints(settings: Settings) -> list[StoredCheckpoints]:
    """Return the checkpoints of all topics, also of those that are no longer declared. Blocking.

    Raises:
        TransportError, CheckpointError: Kafka does not answer.
    """
    name = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    partitions = range(count_partitions(settings.kafka, name))
    return group_by_place(read_topic(settings.kafka, name, dict.fromkeys(partitions, (0, None))))


def read_newest_manifests(settings: Settings) -> dict[StateId, Manifest]:
    """Return the newest complete manifest of each place in the workers' generation, also for undeclared topics. Blocking."""
    current = (one for one in read_all_checkpoints(settings) if one.place.generation == settings.worker.generation)
    return select_newest(current)


class CheckpointFollower:
    """Keeps the newest manifest of some places, and reads only new records at each poll. Blocking and not thread-safe."""

    def __init__(
        self,
        kafka: KafkaSettings,
        topic: str,
        partitions: int,
        places: Iterable[StateId],
        read: ReadTopic | None = None,
    ) -> None:
        """``partitions`` is the topic's partition count; ``read`` replaces reading from Kafka."""
        self._read = read or partial(read_topic, kafka, topic)
        self._at = {place: place.partition % partitions for place in places}
        self._by_place = {place: StoredCheckpoints(place) for place in self._at}
        self._next: dict[int, int] = {}
        self._newest: dict[StateId, Manifest] = {}
        self._has_new_records = False

    def poll(self) -> dict[StateId, Manifest]:
        """Return the newest complete manifest of each place that has one.

        Raises:
            CheckpointError: the topic cannot be read.
        """
        scan(self._read_new, self._at, self._by_place)
        if self._has_new_records:
            self._newest = select_newest(self._by_place.values())
            self._has_new_records = False
        return dict(self._newest)

    def _read_new(self, spans: Mapping[int, tuple[int, int | None]]) -> Iterator[StoredRecord]:
        for record in self._read({p: (self._next.get(p, 0), None) for p in spans}):
            self._has_new_records = True
            yield record
            self._next[record.partition] = record.offset + 1


def follow_checkpoints(settings: Settings, topics: Iterable[str]) -> CheckpointFollower:
    """Return a follower for all partitions of some topics, in the generation of the workers. Blocking.

    Raises:
        ProvisioningError, TransportError: a topic is missing, or Kafka does not answer.
    """
    names = list(topics)
    checkpoints = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    counts = partition_counts(settings.kafka, {*names, checkpoints})
    places = [StateId(name, number, settings.worker.generation) for name in names for number in range(counts[name])]
    return CheckpointFollower(settings.kafka, checkpoints, counts[checkpoints], places)
