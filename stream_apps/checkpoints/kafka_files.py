"""Uploads, reads and deletes the files of checkpoints in Kafka, where they are stored if ``storage.url`` is not set.

A file is called ``<writer>-<number>-<bytes>``. It is cut into compressed pieces, which are records in a topic of their own. An
"entry" is a record with the file's name. Its presence in the checkpoint topic says that pieces may exist, so that they can be
removed without reading them.
"""

import asyncio
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import numpy as np

from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.errors import CheckpointError, LostFileError, StorageUnavailableError
from fluvial.stream_apps.checkpoints.format import compress_block, decompress_block
from fluvial.stream_apps.checkpoints.index import ReadTopic, write_keys
from fluvial.stream_apps.checkpoints.keys import entry_key
from fluvial.stream_apps.checkpoints.snapshots import StoredFile

# The size of a piece before compression. Changing it would change the stored format.
PIECE_BYTES = 512 << 10
_PIECE_KEY = re.compile(rb"(?P<name>[0-9a-f]+-\d+-\d+)\|\d+")

# Returns the end offset of a partition of the topic with the pieces.
FindEnd = Callable[[int], int]


def segment_topic(checkpoint_topic: str) -> str:
    """Return the topic with the files of a checkpoint topic. Both have the same number of partitions."""
    return f"{checkpoint_topic}.segments"


def is_in_kafka(name: str) -> bool:
    """Return whether the name of a file is not a path in the storage."""
    return "/" not in name


def size_of(name: str) -> int:
    """Return the size of a file in Kafka."""
    return int(name.rpartition("-")[2])


class KafkaFiles:
    """The files in one partition."""

    def __init__(self, checkpoint_topic: str, partition: int, read: ReadTopic, find_end: FindEnd | None) -> None:
        self.partition = partition
        self._checkpoint_topic = checkpoint_topic
        self._topic = segment_topic(checkpoint_topic)
        self._read = read
        self._find_end = find_end
        self._surveyed_offsets: dict[str, int] = {}

    async def upload(self, publisher: Publisher, contents: Mapping[str, bytes]) -> list[StoredFile]:
        """Store files by name."""
        entries = [entry_key(name) for name in contents]
        await write_keys(publisher, self._checkpoint_topic, self.partition, entries, b"1")
        end = await asyncio.to_thread(self._find_end, self.partition) if self._find_end else None
        files = []
        records: list[ProducerRecord] = []
        for name, content in contents.items():
            pieces = await asyncio.to_thread(_cut, content)
            offset = None if end is None else end + len(records)
            files.append(StoredFile(name, _compute_checksum(pieces), len(content), len(content), offset, self))
            for key, piece in zip(_list_piece_keys(name), pieces, strict=True):
                records.append(ProducerRecord(key, piece, partition=self.partition))
        await (await publisher.publish_records(self._topic, records))
        # If the partition's next owner has deleted these entries meanwhile, nobody would find the pieces that were written
        # afterwards.
        await write_keys(publisher, self._checkpoint_topic, self.partition, entries, b"1")
        return files

    def fetch(self, file: StoredFile) -> bytes:
        """Return the verified content of a file. Blocking; raises `StorageUnavailableError` or `LostFileError`."""
        try:
            pieces = self._read_pieces(file.name, self._surveyed_offsets.get(file.name, file.offset))
            if pieces is None:
                self.survey()
                pieces = self._read_pieces(file.name, self._surveyed_offsets.get(file.name))
        except CheckpointError as error:
            raise StorageUnavailableError(error.message, hint=error.hint) from None
        if pieces is None or _compute_checksum(pieces) != file.checksum:
            raise LostFileError(
                f"the file {file.name} in {self._topic}[{self.partition}] is {'damaged' if pieces else 'missing'}",
                hint="run `fluvial apply --rebuild NAME` for its view or table",
            )
        return _join(pieces, file.stored_bytes)

    def survey(self) -> None:
        """Read the whole partition, to find files without a recorded offset or without an entry. Blocking."""
        offsets_by_key: dict[bytes, int] = {}
        for record in self._read({self.partition: (0, None)}):
            if record.value is None:
                offsets_by_key.pop(record.key, None)
            else:
                offsets_by_key[record.key] = record.offset
        offsets: dict[str, int] = {}
        for key, offset in offsets_by_key.items():
            if match := _PIECE_KEY.fullmatch(key):
                offsets.setdefault(match["name"].decode(), offset)
        self._surveyed_offsets = offsets

    @property
    def surveyed_names(self) -> set[str]:
        """The files that the last survey has found."""
        return set(self._surveyed_offsets)

    async def delete(self, publisher: Publisher, names: Collection[str]) -> None:
        """Delete the pieces of files, and then their entries."""
        pieces = [key for name in names for key in _list_piece_keys(name)]
        await write_keys(publisher, self._topic, self.partition, pieces, None)
        entries = [entry_key(name) for name in names]
        await write_keys(publisher, self._checkpoint_topic, self.partition, entries, None)
        for name in names:
            self._surveyed_offsets.pop(name, None)

    def _read_pieces(self, name: str, offset: int | None) -> list[bytes] | None:
        if offset is None:
            return None
        keys = _list_piece_keys(name)
        pieces = {}
        for record in self._read({self.partition: (offset, None)}):
            if record.key in keys and record.value is not None:
                pieces[record.key] = record.value
                if len(pieces) == len(keys):
                    return [pieces[key] for key in keys]
        return None


def _list_piece_keys(name: str) -> list[bytes]:
    return [f"{name}|{begin}".encode() for begin in range(0, size_of(name), PIECE_BYTES)]


def _cut(content: bytes) -> list[bytes]:
    array = np.frombuffer(content, np.uint8)
    begins = range(0, len(array), PIECE_BYTES)
    return [compress_block(array[begin : begin + PIECE_BYTES], shuffled=False) for begin in begins]


def _join(pieces: Sequence[bytes], size: int) -> bytes:
    content = np.empty(size, np.uint8)
    for begin, piece in zip(range(0, size, PIECE_BYTES), pieces, strict=True):
        decompress_block(piece, content[begin : begin + PIECE_BYTES], shuffled=False)
    return content.tobytes()


def _compute_checksum(pieces: Iterable[bytes]) -> int:
    checksum = 0
    for piece in pieces:
        checksum = zlib.crc32(piece, checksum)
    return checksum
