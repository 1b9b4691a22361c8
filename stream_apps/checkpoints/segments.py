"""The segments of checkpoints: large parts of a state that never change, and so are uploaded once.

Their bytes are in a topic of their own, which only a recovery reads. In a snapshot, a *directory* takes their place. That is an
ordinary array, so the manifest does not grow with each segment.

Writers share segments, so that a rebalance repeats no upload. Like a file, a segment exists as long as it has a *link*. Links are
records of the checkpoint topic, whose order settles races between a partition's former and current owner:

    upload     write a link, then an entry of the inventory, then the pieces
    adopt      write a link, then read the topic; if the link that led to the segment is gone by then, upload it anew
    collect    read the topic, and delete the pieces and then the entry of each segment that has no link
"""

import asyncio
import json
import re
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

import numpy as np

from fluvial.stream_apps.checkpoints.format import pack_block, unpack_block
from fluvial.stream_apps.checkpoints.index import KeyIndex, ReadTopic
from fluvial.stream_apps.checkpoints.snapshots import Immutable
from fluvial.transport.publisher import Delivery, ProducerRecord, Publisher

# The array of a component that lists its segments, as JSON.
DIRECTORY = ":segments"
# Before compression. It is part of the format.
PIECE_BYTES = 512 << 10
IN_FLIGHT_BYTES = 16 << 20
_LINK = b"|@"
_ENTRY = b"segment|"
_PIECE_KEY = re.compile(rb"(?P<segment>[0-9a-f]+-\d+-\d+)\|\d+")

_Components = Mapping[str, Mapping[str, Any]]


def segment_topic(checkpoint_topic: str) -> str:
    """Return the topic with the segments of a checkpoint topic. Both have the same number of partitions."""
    return f"{checkpoint_topic}.segments"


def is_link(key: bytes) -> bool:
    """Return whether a key of the checkpoint topic is that of a link."""
    return _LINK in key


class SegmentInMemory(Immutable):
    """A downloaded segment, for readers without a disk cache."""

    def __init__(self, content: bytes) -> None:
        self.size_bytes = len(content)
        self._content = content

    def read(self) -> bytes:
        return self._content


class Upload(NamedTuple):
    """A segment in Kafka. Its name is ``<writer>-<number>-<bytes>``; ``owner`` begins the keys of a writer with a link to it."""

    name: str
    checksum: int
    owner: str

    @property
    def link(self) -> bytes:
        """The key of that link."""
        return _link_key(self.owner, self.name)


@dataclass(slots=True)
class Uploads:
    """What a worker knows about the segments of one state, through all of its assignments.

    Attributes:
        partition: that of both topics.
        sent_bytes: what the current checkpoint has uploaded.
    """

    partition: int
    by_segment: WeakKeyDictionary[Immutable, Upload] = field(default_factory=WeakKeyDictionary)
    sent_bytes: int = 0

    def list_links(self, components: _Components) -> set[bytes]:
        """Return the links that a stored snapshot needs."""
        return {self.by_segment[segment].link for segment in _segments_of(components)}

    def forget_unlinked(self, existing_keys: Collection[bytes]) -> None:
        """Forget the uploads whose links are deleted, so that they are repeated."""
        for segment, upload in list(self.by_segment.items()):
            if upload.link not in existing_keys:
                del self.by_segment[segment]


class SegmentStore:
    """Uploads, downloads and deletes segments, with a few of them in memory at a time.

    Attributes:
        keep: stores the bytes of a downloaded segment.
    """

    def __init__(self, checkpoint_topic: str, index: KeyIndex, read_segments: ReadTopic) -> None:
        self.keep: Callable[[bytes], Immutable] = SegmentInMemory
        self._checkpoint_topic = checkpoint_topic
        self._topic = segment_topic(checkpoint_topic)
        self._index = index
        self._read_segments = read_segments
        self._numbers = count()
        # By partition: the entries of all segments that the last download has passed.
        self._expected_entries: dict[int, set[bytes]] = {}
        # A recovery that a rebalance has interrupted does not download these again.
        self._downloaded = WeakValueDictionary[str, Immutable]()

    async def store(self, publisher: Publisher, uploads: Uploads, owner: str, components: _Components) -> _Components:
        """Return components with directories instead of segments, when Kafka has these and a writer's links to them.

        What a failed or cancelled call has uploaded is not uploaded again.
        """
        segments = _segments_of(components)
        if not segments:
            return components
        await self._adopt(publisher, uploads, owner, segments)
        await self._upload(publisher, uploads, owner, [one for one in segments if one not in uploads.by_segment])
        return {name: {**part, "arrays": _with_directory(part["arrays"], uploads)} for name, part in components.items()}

    async def _adopt(self, publisher: Publisher, uploads: Uploads, owner: str, segments: Sequence[Immutable]) -> None:
        adopted = {
            segment: upload._replace(owner=owner)
            for segment in segments
            if (upload := uploads.by_segment.get(segment)) is not None and upload.owner != owner
        }
        if not adopted:
            return
        links = [upload.link for upload in adopted.values()]
        await write_keys(publisher, self._checkpoint_topic, uploads.partition, links, b"1")
        uploads.forget_unlinked(await self._index.read_exactly(uploads.partition))
        uploads.by_segment.update({one: upload for one, upload in adopted.items() if one in uploads.by_segment})

    async def _upload(self, publisher: Publisher, uploads: Uploads, owner: str, segments: Sequence[Immutable]) -> None:
        writer = owner.rpartition("|")[2]
        names = [f"{writer}-{next(self._numbers)}-{segment.size_bytes}" for segment in segments]
        links = [_link_key(owner, name) for name in names]
        entries = [_ENTRY + name.encode() for name in names]
        await write_keys(publisher, self._checkpoint_topic, uploads.partition, [*links, *entries], b"1")
        in_flight = deque[tuple[Immutable, Upload, Delivery]]()

        async def wait_until(most_bytes: int) -> None:
            while sum(segment.size_bytes for segment, _, _ in in_flight) > most_bytes:
                segment, upload, delivery = in_flight.popleft()
                await delivery
                uploads.by_segment[segment] = upload

        for segment, name in zip(segments, names, strict=True):
            pieces, checksum = await asyncio.to_thread(_pack, segment)
            records = [
                ProducerRecord(key, piece, partition=uploads.partition)
                for key, piece in zip(_piece_keys(name), pieces, strict=True)
            ]
            delivery = await publisher.publish_records(self._topic, records)
            in_flight.append((segment, Upload(name, checksum, owner), delivery))
            uploads.sent_bytes += sum(map(len, pieces))
            await wait_until(IN_FLIGHT_BYTES)
        await wait_until(0)
        # If a successor has deleted these entries meanwhile, nobody would find the pieces that were written afterwards.
        await write_keys(publisher, self._checkpoint_topic, uploads.partition, entries, b"1")

    async def collect(self, publisher: Publisher, partition: int, keys: Collection[bytes]) -> None:
        """Delete the segments without links. ``keys`` are those of a partition of the checkpoint topic."""
        linked_entries = {_ENTRY + key.partition(_LINK)[2] for key in keys if is_link(key)}
        entries = [key for key in keys if _is_entry(key) and key not in linked_entries]
        pieces = [key for entry in entries for key in _piece_keys(entry.removeprefix(_ENTRY).decode())]
        await write_keys(publisher, self._topic, partition, pieces, None)
        await write_keys(publisher, self._checkpoint_topic, partition, entries, None)
        # A zombie may have written pieces after their entry was deleted. With a new entry, the next call finds them.
        lost_entries = self._expected_entries.pop(partition, set()).difference(keys)
        await write_keys(publisher, self._checkpoint_topic, partition, sorted(lost_entries), b"1")

    def download(self, partition: int, uploads: Iterable[Upload]) -> dict[str, Immutable]:
        """Return segments by name, without those that are missing or damaged. Blocking.

        Raises:
            CheckpointError: the topic cannot be read.
        """
        checksums = {upload.name: upload.checksum for upload in uploads}
        segments = {name: segment for name in checksums if (segment := self._downloaded.get(name)) is not None}
        names_by_key = {key: name for name in checksums.keys() - segments.keys() for key in _piece_keys(name)}
        if not names_by_key:
            return segments
        pieces: dict[bytes, bytes] = {}
        existing_keys: set[bytes] = set()
        for record in self._read_segments({partition: (0, None)}):
            if record.value is None:
                existing_keys.discard(record.key)
                continue
            existing_keys.add(record.key)
            if (name := names_by_key.pop(record.key, None)) is None:
                continue
            pieces[record.key] = record.value
            keys = _piece_keys(name)
            if all(key in pieces for key in keys):
                content = _unpack([pieces.pop(key) for key in keys], _size_of(name), checksums[name])
                if content is not None:
                    segments[name] = self._downloaded[name] = self.keep(content)
        matches = filter(None, map(_PIECE_KEY.fullmatch, existing_keys))
        self._expected_entries[partition] = {_ENTRY + match["segment"] for match in matches}
        return segments


def pop_directory(arrays: dict[str, Any], owner: str) -> dict[str, Upload]:
    """Remove the directory from the arrays of a component, and return its segments by their names in the state."""
    directory = json.loads(arrays.pop(DIRECTORY).tobytes()) if DIRECTORY in arrays else {}
    return {part: Upload(name, checksum, owner) for part, (name, checksum) in directory.items()}


def _with_directory(arrays: Mapping[str, Any], uploads: Uploads) -> Mapping[str, Any]:
    stored = {name: uploads.by_segment[part] for name, part in arrays.items() if isinstance(part, Immutable)}
    if not stored:
        return arrays
    directory = json.dumps({name: (upload.name, upload.checksum) for name, upload in stored.items()})
    others = {name: part for name, part in arrays.items() if name not in stored}
    return others | {DIRECTORY: np.frombuffer(directory.encode(), np.uint8)}


def _segments_of(components: _Components) -> list[Immutable]:
    parts = (part for component in components.values() for part in component["arrays"].values())
    return list(dict.fromkeys(part for part in parts if isinstance(part, Immutable)))  # forks share segments


def _is_entry(key: bytes) -> bool:
    # The chunks and manifests of a topic named "segment" begin alike, but their keys have more parts.
    return key.startswith(_ENTRY) and key.count(b"|") == 1


def _link_key(owner: str, name: str) -> bytes:
    return owner.encode() + _LINK + name.encode()


def _size_of(name: str) -> int:
    return int(name.rpartition("-")[2])


def _piece_keys(name: str) -> list[bytes]:
    return [f"{name}|{begin}".encode() for begin in range(0, _size_of(name), PIECE_BYTES)]


def _pack(segment: Immutable) -> tuple[list[bytes], int]:
    """Return the compressed pieces of a segment, and their checksum."""
    content = np.frombuffer(segment.read(), np.uint8)
    begins = range(0, len(content), PIECE_BYTES)
    pieces = [pack_block(content[begin : begin + PIECE_BYTES], shuffled=False) for begin in begins]
    return pieces, _compute_checksum(pieces)


def _unpack(pieces: Sequence[bytes], size: int, checksum: int) -> bytes | None:
    """Return the bytes of a segment; None if it is damaged."""
    if _compute_checksum(pieces) != checksum:
        return None
    content = np.empty(size, np.uint8)
    for begin, piece in zip(range(0, size, PIECE_BYTES), pieces, strict=True):
        unpack_block(piece, content[begin : begin + PIECE_BYTES], shuffled=False)
    return content.tobytes()


def _compute_checksum(pieces: Iterable[bytes]) -> int:
    checksum = 0
    for piece in pieces:
        checksum = zlib.crc32(piece, checksum)
    return checksum


async def write_keys(
    publisher: Publisher, topic: str, partition: int, keys: Sequence[bytes], value: bytes | None
) -> None:
    """Give keys one value (None deletes them), and wait for the acknowledgement."""
    if keys:
        records = [ProducerRecord(key, value, partition=partition) for key in keys]
        await (await publisher.publish_records(topic, records))
