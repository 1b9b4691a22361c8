"""The segments of checkpoints: large parts of a state that never change, and so are uploaded once, as files.

In a stored snapshot, a *directory* takes their place. That is an ordinary array, so the manifest does not grow with each file.
A load downloads none of them.

Writers share files, so that a rebalance repeats no upload. A file exists as long as it has a link (`links`), or is in the list
of its table (`table_lists`). The order of the checkpoint topic settles races between a partition's former and current owner:

    upload     write a link, then the file
    adopt      write a link, then read the topic; if nothing else keeps the file by then, copy it under a new name
    remove     read the topic, and delete the files that nothing has kept for a while (`removal`)
"""

import asyncio
import json
import logging
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import numpy as np

from fluvial.errors import LostFileError, StorageError
from fluvial.stream_apps.checkpoints.index import KeyIndex
from fluvial.stream_apps.checkpoints.kafka_files import KafkaFiles, is_in_kafka, segment_topic, size_of
from fluvial.stream_apps.checkpoints.links import link_key, list_proven_links, pack_link, read_linked_names
from fluvial.stream_apps.checkpoints.snapshots import FileSource, Immutable, RemoteSegment, StoredFile
from fluvial.stream_apps.checkpoints.storage import SHARED_HINT, FileStorage, locate_partition
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX, select_listed, select_tables
from fluvial.transport.publisher import ProducerRecord, Publisher

__all__ = ["SegmentStore", "Uploads", "segment_topic"]

log = logging.getLogger(__name__)

# The array of a component that lists its files, as JSON, and that of 0.3.
DIRECTORY = ":files"
RELEASED_DIRECTORY = ":segments"
# So many bytes of segments are packed at a time, and so many files are uploaded at once.
BATCH_BYTES = 32 << 20
CONCURRENT_UPLOADS = 4
# Of the segments whose files are in the wrong place, one checkpoint moves so many bytes.
MOVED_BYTES = 64 << 20
# Most new files are soon merged, so each gets a link of its own. More than so many small links are combined.
MAX_SMALL_LINKS = 128
FILES_PER_LINK = 2_000

_Components = Mapping[str, Mapping[str, Any]]
_Files = dict[Immutable, StoredFile]


@dataclass(slots=True)
class Uploads:
    """What a worker knows about the files of one state, since it has loaded that.

    Attributes:
        partition: that of the checkpoint topic.
        source_partition: that of the state.
        claim: the key with the name of the state's newest writer.
        owner: begins the keys of the current writer.
        links: the files of its links, by owner and number. Each link was written while its files could not be removed.
        names: the files of the last stored or loaded snapshot.
        is_moving: whether further checkpoints are needed until no file is left in the wrong place.
        unmovable_names: files that are lost. They stay in the state, so that only what reads them fails.
        sent_bytes: what the current checkpoint has uploaded.
    """

    partition: int
    source_partition: int
    claim: bytes
    owner: str = ""
    links: dict[tuple[str, int], frozenset[str]] = field(default_factory=dict)
    names: frozenset[str] = frozenset()
    is_moving: bool = False
    unmovable_names: set[str] = field(default_factory=set)
    sent_bytes: int = 0

    @property
    def writer(self) -> str:
        """The name of the current writer."""
        return self.owner.rpartition("|")[2]

    def select_links(self, names: frozenset[str]) -> dict[int, frozenset[str]]:
        """Return the links of the current writer that keep only these files, by number."""
        return {number: part for (owner, number), part in self.links.items() if owner == self.owner and part <= names}

    def forget_deleted(self, existing_keys: Collection[bytes]) -> None:
        """Forget all other links."""
        self.links = {link: names for link, names in self.links.items() if link_key(*link) in existing_keys}


class SegmentStore:
    """Turns segments into files and back.

    Attributes:
        keep: returns the segment of a file in a loaded checkpoint.
    """

    def __init__(
        self, checkpoint_topic: str, index: KeyIndex, in_kafka: Sequence[KafkaFiles], storage: FileStorage | None
    ) -> None:
        """``in_kafka`` has an item for each partition of the checkpoint topic."""
        self.keep: Callable[[StoredFile], Immutable] = RemoteSegment
        self._topic = checkpoint_topic
        self._index = index
        self._in_kafka = in_kafka
        self._storage = storage
        self._numbers = count()

    async def store(self, publisher: Publisher, uploads: Uploads, components: _Components) -> _Components:
        """Return components with a `StoredFile` for each segment, when these exist and the writer has links to them.

        What a failed or cancelled call has uploaded is not uploaded again.
        """
        folders = self._choose_folders(uploads, components)
        files = {
            segment: file
            for segment in folders
            if (file := segment.stored_file) is not None and self._can_link(uploads, file)
        }
        files |= await self._move(publisher, uploads, folders)
        while True:
            new_folders = {segment: folder for segment, folder in folders.items() if segment not in files}
            files |= await self._upload(publisher, uploads, new_folders)
            names = frozenset(file.name for file in files.values())
            endangered_names = await self._adopt(publisher, uploads, names)
            if not endangered_names:
                break
            files = {segment: file for segment, file in files.items() if file.name not in endangered_names}
        uploads.names = names
        return replace_segments(components, files.__getitem__)

    def note_loaded(self, uploads: Uploads, components: _Components) -> None:
        """Take note of the files of a loaded snapshot."""
        folders = self._choose_folders(uploads, components)
        uploads.names = frozenset(segment.stored_file.name for segment in folders if segment.stored_file)
        uploads.is_moving = any(self._find_misplaced(uploads, folders))

    def pop_directory(self, arrays: dict[str, Any], partition: int) -> dict[str, StoredFile]:
        """Remove the directory from the arrays of a component, and return its files by their names in the state.

        Raises:
            StorageError: they are in a storage, and this process has none.
        """
        entries = json.loads(arrays.pop(DIRECTORY).tobytes()) if DIRECTORY in arrays else {}
        if RELEASED_DIRECTORY in arrays:
            for part, (name, checksum) in json.loads(arrays.pop(RELEASED_DIRECTORY).tobytes()).items():
                entries[part] = name, checksum, size_of(name), size_of(name), None
        return {
            part: StoredFile._make((*entry, self._find_source(entry[0], partition))) for part, entry in entries.items()
        }

    def _find_source(self, name: str, partition: int) -> FileSource:
        if is_in_kafka(name):
            return self._in_kafka[partition]
        if self._storage is None:
            raise StorageError(f"storage.url is not set, but a checkpoint needs its file {name}", hint=SHARED_HINT)
        return self._storage

    def _choose_folders(self, uploads: Uploads, components: _Components) -> dict[Immutable, str]:
        """Return the table's folder of each segment; empty for those that no list has, and without a storage."""
        folders: dict[Immutable, str] = {}
        for name, component in {**components, **select_tables(components)}.items():
            folder = ""
            if self._storage is not None and name.startswith(TABLE_PREFIX):
                folder = self._storage.table_folder(name.removeprefix(TABLE_PREFIX), uploads.source_partition)
            for part in component["arrays"].values():
                if isinstance(part, Immutable):
                    folders[part] = folders.get(part) or folder  # forks share segments
        return folders

    def _can_link(self, uploads: Uploads, file: StoredFile) -> bool:
        """Return whether those who would remove a file read the links of this state."""
        if file.name in uploads.names:
            return True
        if isinstance(file.source, KafkaFiles):
            return file.source.partition == uploads.partition
        has_same_url = isinstance(file.source, FileStorage) and self._storage and file.source.url == self._storage.url
        return bool(has_same_url) and locate_partition(file.name)[1] % len(self._in_kafka) == uploads.partition

    def _find_misplaced(self, uploads: Uploads, folders: Mapping[Immutable, str]) -> Iterator[Immutable]:
        if self._storage is None:
            return
        for segment, folder in folders.items():
            file = segment.stored_file
            if file is None or file.name in uploads.unmovable_names:
                continue
            if not file.name.startswith(f"{folder or self._storage.root}/"):
                yield segment

    async def _move(self, publisher: Publisher, uploads: Uploads, folders: Mapping[Immutable, str]) -> _Files:
        """Copy some files from Kafka, from the folder of a deleted checkpoint topic, or from a view to its table."""
        segments = next(_form_batches(self._find_misplaced(uploads, folders), MOVED_BYTES), [])
        uploads.is_moving = bool(segments)
        files: _Files = {}
        for segment in segments:
            try:
                files |= await self._upload(publisher, uploads, {segment: folders[segment]})
            except LostFileError as error:
                log.warning("cannot move a file to storage.url: %s", error)
                uploads.unmovable_names.add(file_of(segment).name)
        return files

    async def _adopt(self, publisher: Publisher, uploads: Uploads, names: frozenset[str]) -> frozenset[str]:
        """Give the writer links to exactly these files. Return those that may be removed nevertheless."""
        links = uploads.select_links(names)
        small_numbers = [number for number, part in links.items() if len(part) < FILES_PER_LINK // 2]
        combined_numbers = small_numbers if len(small_numbers) > MAX_SMALL_LINKS else []
        for number in combined_numbers:
            del links[number]
        adopted_names = names.difference(*links.values())
        if not adopted_names:
            return frozenset()
        new_links = await self._write_links(publisher, uploads, sorted(adopted_names), FILES_PER_LINK)
        endangered_names = await self._find_endangered(uploads, adopted_names)
        uploads.links |= {link: part for link, part in new_links.items() if part.isdisjoint(endangered_names)}
        if not endangered_names:
            for number in combined_numbers:
                uploads.links.pop((uploads.owner, number), None)
        return endangered_names

    async def _find_endangered(self, uploads: Uploads, names: frozenset[str]) -> frozenset[str]:
        """Return the files that nothing has kept until their new links were written."""
        own_links = [part for (owner, _), part in uploads.links.items() if owner == uploads.owner]
        if not names.difference(*own_links):
            # Nobody deletes the links of a writer that is not fenced, and this read is much shorter than an exact one.
            claim = (await self._index.read([uploads.partition]))[uploads.partition].get(uploads.claim)
            if claim is not None and claim.value == uploads.writer.encode():
                return frozenset()
        records = await self._index.read_exactly(uploads.partition)
        keys = list_proven_links(records) | {link_key(*link) for link in uploads.links}
        names -= read_linked_names(records[key] for key in keys if key in records)
        if self._storage is None or not names:
            return names
        names = frozenset(name for name in names if is_in_kafka(name) or self._storage.owns(name))
        return names - await asyncio.to_thread(select_listed, self._storage, names)

    async def _write_links(
        self, publisher: Publisher, uploads: Uploads, names: Sequence[str], files_per_link: int
    ) -> dict[tuple[str, int], frozenset[str]]:
        links = {
            (uploads.owner, next(self._numbers)): frozenset(names[first : first + files_per_link])
            for first in range(0, len(names), files_per_link)
        }
        records = [
            ProducerRecord(link_key(*link), pack_link(part), partition=uploads.partition)
            for link, part in links.items()
        ]
        await (await publisher.publish_records(self._topic, records))
        return links

    async def _upload(self, publisher: Publisher, uploads: Uploads, folders: Mapping[Immutable, str]) -> _Files:
        files: _Files = {}
        for segments in _form_batches(folders, BATCH_BYTES):
            if self._storage is not None:
                await asyncio.to_thread(self._storage.require_marker)
            contents = {}
            for segment in segments:
                content = await asyncio.to_thread(segment.pack)
                contents[self._name_file(uploads, folders[segment], len(content))] = content
            uploads.links |= await self._write_links(publisher, uploads, list(contents), files_per_link=1)
            if self._storage is None:
                new_files = await self._in_kafka[uploads.partition].upload(publisher, contents)
            else:
                new_files = await _put_files(self._storage, contents)
            for segment, file in zip(segments, new_files, strict=True):
                files[segment] = file._replace(size_bytes=segment.size_bytes)
                segment.mark_stored(files[segment])
                uploads.sent_bytes += file.stored_bytes
        return files

    def _name_file(self, uploads: Uploads, folder: str, size: int) -> str:
        stem = f"{uploads.writer}-{next(self._numbers)}"
        if self._storage is None:
            return f"{stem}-{size}"
        return f"{folder or self._storage.state_folder(uploads.partition)}/{stem}.parquet"


def file_of(segment: Immutable) -> StoredFile:
    """Return the file of a segment that was uploaded or loaded."""
    if segment.stored_file is None:
        raise ValueError("the segment has no file")
    return segment.stored_file


def replace_segments(components: _Components, find_file: Callable[[Immutable], StoredFile]) -> _Components:
    """Return components with a `StoredFile` in place of each segment."""

    def replace(arrays: Mapping[str, Any]) -> dict[str, Any]:
        return {name: find_file(part) if isinstance(part, Immutable) else part for name, part in arrays.items()}

    return {name: {**component, "arrays": replace(component["arrays"])} for name, component in components.items()}


def with_directory(arrays: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the arrays of a component with a directory in place of their files."""
    entries = {
        name: (part.name, part.checksum, part.size_bytes, part.stored_bytes, part.offset)
        for name, part in arrays.items()
        if isinstance(part, StoredFile)
    }
    if not entries:
        return arrays
    others = {name: part for name, part in arrays.items() if name not in entries}
    return others | {DIRECTORY: np.frombuffer(json.dumps(entries).encode(), np.uint8)}


async def _put_files(storage: FileStorage, contents: Mapping[str, bytes]) -> list[StoredFile]:
    def put(name: str) -> StoredFile:
        content = contents[name]
        storage.put(name, content)
        return StoredFile(name, zlib.crc32(content), len(content), len(content), None, storage)

    names = list(contents)
    files: list[StoredFile] = []
    for first in range(0, len(names), CONCURRENT_UPLOADS):
        group = names[first : first + CONCURRENT_UPLOADS]
        files += await asyncio.gather(*(asyncio.to_thread(put, name) for name in group))
    # If a directory was unmounted meanwhile, the files went to the disk below it.
    await asyncio.to_thread(storage.require_marker)
    return files


def _form_batches(segments: Iterable[Immutable], batch_bytes: int) -> Iterator[list[Immutable]]:
    batch: list[Immutable] = []
    size = 0
    for segment in segments:
        batch.append(segment)
        size += segment.size_bytes
        if size >= batch_bytes:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
