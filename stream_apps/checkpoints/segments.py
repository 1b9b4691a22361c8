"""Uploads and restores segments: large parts of a state that never change, and so are stored once, as files.

The checkpoint store calls this for each checkpoint that it writes or loads. In a stored snapshot, a "directory" of files replaces
the segments. It is an ordinary array, so the manifest does not grow with each file. A load downloads none of them. Most segments
of a large state are in `groups`, which are handled as one, each with an array and a link of its own.

Writers share files, so that a rebalance repeats no upload. A file exists as long as it has a link (`links`), or is in the list
of its table (`table_lists`). The order of the checkpoint topic settles races between a partition's previous and current owner:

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
from functools import cached_property, partial
from itertools import count
from typing import Any

import numpy as np

from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.errors import LostFileError, StorageError
from fluvial.stream_apps.checkpoints.groups import StoredGroup
from fluvial.stream_apps.checkpoints.index import RecordKeyIndex
from fluvial.stream_apps.checkpoints.kafka_files import KafkaFiles, is_in_kafka, segment_topic, size_of
from fluvial.stream_apps.checkpoints.links import (
    LinkedNames,
    encode_link,
    link_key,
    list_proven_links,
    read_linked_names,
)
from fluvial.stream_apps.checkpoints.snapshots import FileSource, Immutable, RemoteSegment, SegmentGroup, StoredFile
from fluvial.stream_apps.checkpoints.storage import SHARED_HINT, FileStorage, locate_partition
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX, select_listed, select_tables
from fluvial.stream_apps.upgrade.manifests import pop_kafka_directory

__all__ = ["SegmentStore", "Uploads", "segment_topic"]

log = logging.getLogger(__name__)

# The array of a component that lists its files, as JSON.
DIRECTORY = ":files"
# It begins the name of the array of a group.
GROUP_PREFIX = ":group:"
# So many bytes of segments are compressed at a time, and so many files are uploaded at once.
BATCH_BYTES = 32 << 20
CONCURRENT_UPLOADS = 4
# After a backlog, compressing takes many seconds. A bounded run has little else to do by then.
CONCURRENT_BATCHES = 2
# Of the segments whose files are in the wrong place, one checkpoint moves so many bytes.
MOVED_BYTES = 64 << 20
# Most new files are soon merged, so each gets a link of its own. More than so many small links are combined.
MAX_SMALL_LINKS = 128
FILES_PER_LINK = 2_000

_Components = Mapping[str, Mapping[str, Any]]
_Files = dict[Immutable, StoredFile]
_Part = Immutable | SegmentGroup


@dataclass(frozen=True)
class FileNames:
    """The files of a snapshot: single ones, and groups."""

    singles: frozenset[str] = frozenset()
    groups: tuple[StoredGroup, ...] = ()

    @classmethod
    def of(cls, parts: Collection[StoredFile | StoredGroup]) -> "FileNames":
        """Return the file names of the stored parts of a snapshot."""
        singles = frozenset(part.name for part in parts if isinstance(part, StoredFile))
        return cls(singles, tuple(part for part in parts if isinstance(part, StoredGroup)))

    def __bool__(self) -> bool:
        return bool(self.singles or self.groups)

    def __contains__(self, name: str) -> bool:
        return name in self.singles or name in self._grouped_names

    @cached_property
    def group_links(self) -> Collection[frozenset[str]]:
        """The names that the link of each group has, in the order of the groups."""
        return dict.fromkeys(group.linked_names for group in self.groups)

    @cached_property
    def _grouped_names(self) -> frozenset[str]:
        return frozenset[str]().union(*self.group_links)

    def are_linked(self, links: LinkedNames) -> bool:
        """Return whether some link keeps each of them."""
        doubtful_names = [group.linked_names for group in self.groups if not links.has_link(group.link_value)]
        return not any(map(links.select_unlinked, [self.singles, *doubtful_names]))


@dataclass(slots=True)
class Uploads:
    """What a worker knows about the files of one state, since it has loaded that.

    Attributes:
        partition: the partition of the checkpoint topic that has the state's checkpoints.
        source_partition: the partition of the source topic from which the state is computed.
        claim: the key with the name of the state's newest writer.
        owner: the prefix of the keys of the current writer. In the code of links, "owner" means this text, and not a worker.
        links: the files of its links, by ``owner`` and number. Each link was written while its files could not be removed.
        names: the files of the last stored or loaded snapshot.
        group_folders: the folders for which the last stored snapshot has checked its groups.
        copied_files: how many files the process had uploaded a second time before the last snapshot was stored.
        is_moving: whether further checkpoints are needed until no file is left in the wrong place.
        unmovable_names: files that are lost. They stay in the state, so that only what reads them fails.
        sent_bytes: what the current checkpoint has uploaded.
    """

    partition: int
    source_partition: int
    claim: bytes
    owner: str = ""
    links: dict[tuple[str, int], frozenset[str]] = field(default_factory=dict)
    names: FileNames = field(default_factory=FileNames)
    group_folders: Mapping[StoredGroup, str] = field(default_factory=dict)
    copied_files: int = 0
    is_moving: bool = False
    unmovable_names: set[str] = field(default_factory=set)
    sent_bytes: int = 0

    @property
    def writer(self) -> str:
        """The name of the current writer."""
        return self.owner.rpartition("|")[2]

    def select_links(self, names: FileNames) -> dict[int, frozenset[str]]:
        """Return the links of the current writer that keep one of these groups, or only such single files, by number."""
        return {
            number: part
            for (owner, number), part in self.links.items()
            if owner == self.owner and (part in names.group_links or part <= names.singles)
        }

    def forget_deleted(self, existing_keys: Collection[bytes]) -> None:
        """Forget the links whose keys are not among ``existing_keys``."""
        self.links = {link: names for link, names in self.links.items() if link_key(*link) in existing_keys}


class SegmentStore:
    """Turns segments into files and back.

    Attributes:
        keep: returns the segment of a file in a loaded checkpoint.
        copies_foreign_files: whether the files of backups and previous deployments are all copied at once, not over time.
        concurrent_batches: how many threads compress the files of a large checkpoint.
    """

    def __init__(
        self, checkpoint_topic: str, index: RecordKeyIndex, in_kafka: Sequence[KafkaFiles], storage: FileStorage | None
    ) -> None:
        """``in_kafka`` has an item for each partition of the checkpoint topic."""
        self.keep: Callable[[StoredFile], Immutable] = RemoteSegment
        self.copies_foreign_files = False
        self.concurrent_batches = CONCURRENT_BATCHES
        self._topic = checkpoint_topic
        self._index = index
        self._in_kafka = in_kafka
        self._storage = storage
        self._numbers = count()
        self._copied_files = 0
        self.uploaded_files = 0

    async def store(self, publisher: Publisher, uploads: Uploads, components: _Components) -> _Components:
        """Upload and link all segments. Return the components with a stored file or group in place of each.

        A file that is already stored only needs a link. If that link comes too late, the file is "endangered": it may be removed
        at any time. The loop then uploads it again under a new name.

        What a failed or cancelled call has uploaded is not uploaded again.
        """
        copied_files = self._copied_files
        folders = self._choose_folders(uploads, components)
        unchanged_groups = self._find_unchanged_groups(uploads, folders)
        other_parts = {part: folder for part, folder in folders.items() if part not in unchanged_groups}
        segment_folders = _ungroup(other_parts)
        files = {
            segment: file
            for segment in segment_folders
            if (file := segment.stored_file) is not None and self._can_link(uploads, file)
        }
        if self.copies_foreign_files:
            foreign_folders = {one: folder for one, folder in segment_folders.items() if self._is_foreign(one)}
            files |= await self._upload(publisher, uploads, foreign_folders)
        files |= await self._move(publisher, uploads, segment_folders)
        endangered_names = frozenset[str]()
        while True:
            new_folders = {segment: folder for segment, folder in segment_folders.items() if segment not in files}
            files |= await self._upload(publisher, uploads, new_folders)
            groups = await self._store_groups(publisher, uploads, other_parts, files, endangered_names)
            groups |= unchanged_groups
            stored_parts: dict[_Part, StoredFile | StoredGroup] = {
                part: groups[part] if isinstance(part, SegmentGroup) else files[part] for part in folders
            }
            names = FileNames.of(stored_parts.values())
            endangered_names = await self._adopt(publisher, uploads, names)
            if not endangered_names:
                break
            files = {segment: file for segment, file in files.items() if file.name not in endangered_names}
        uploads.names = names
        uploads.group_folders = {stored: folders[group] for group, stored in groups.items()}
        uploads.copied_files = copied_files
        return replace_segments(components, stored_parts.__getitem__)

    def _find_unchanged_groups(self, uploads: Uploads, folders: Mapping[_Part, str]) -> dict[SegmentGroup, StoredGroup]:
        """Return the groups that this writer has stored and linked, and whose segments need no visit."""
        # A segment that was uploaded again reads its new file, so every group that has it must name that.
        if uploads.is_moving or uploads.copied_files != self._copied_files:
            return {}
        links = set(uploads.select_links(uploads.names).values())
        return {
            part: part.stored
            for part, folder in folders.items()
            if isinstance(part, SegmentGroup) and part.stored is not None
            if uploads.group_folders.get(part.stored) == folder and part.stored.linked_names in links
        }

    async def _store_groups(
        self,
        publisher: Publisher,
        uploads: Uploads,
        parts: Iterable[_Part],
        files: _Files,
        endangered_names: frozenset[str],
    ) -> dict[SegmentGroup, StoredGroup]:
        """Return the stored forms of the groups among some parts. One with other files than before gets a new name."""
        groups = {}
        new_paths = []
        for group in (part for part in parts if isinstance(part, SegmentGroup)):
            group_files = tuple(files[segment] for segment in group.segments)
            stored = group.stored
            if stored is None or stored.files != group_files or not endangered_names.isdisjoint(stored.own_paths):
                name = f"{uploads.writer}-{next(self._numbers)}"
                stored = group.stored = StoredGroup.encode(name, group_files, group.details)
                new_paths += stored.own_paths
            groups[group] = stored
        if new_paths:  # as for an upload, the link precedes the file
            uploads.links |= await self._write_links(publisher, uploads, _divide_names(new_paths, FILES_PER_LINK))
        return groups

    def note_loaded(self, uploads: Uploads, components: _Components) -> None:
        """Take note of the files of a loaded snapshot."""
        folders = self._choose_folders(uploads, components)
        uploads.names = FileNames.of(list(map(stored_form_of, folders)))
        uploads.is_moving = any(self._find_misplaced(uploads, _ungroup(folders)))

    def restore(self, components: Iterable[dict[str, Any]], partition: int) -> set[str]:
        """Replace the directories and groups in the arrays of loaded components by segments. Return the names of their files.

        Raises:
            StorageError: these are in a storage, and this process has none.
        """
        find_source = partial(self._find_source, partition=partition)
        # Forks get the same segment for the same file.
        segments: dict[str, Immutable] = {}
        groups: dict[tuple[str, str], SegmentGroup] = {}

        def keep(file: StoredFile) -> Immutable:
            if file.name not in segments:
                segments[file.name] = self.keep(file)
            return segments[file.name]

        for arrays in components:
            for name, entry in _pop_directory(arrays).items():
                arrays[name] = keep(StoredFile._make((*entry, find_source(entry[0]))))
            for name in [name for name in arrays if name.startswith(GROUP_PREFIX)]:
                stored = StoredGroup.from_array(arrays.pop(name), find_source)
                group = groups.setdefault((stored.folder, stored.name), stored.with_segments(keep))
                arrays[name.removeprefix(GROUP_PREFIX)] = group
        return set(segments)

    def _find_source(self, name: str, partition: int) -> FileSource:
        if is_in_kafka(name):
            return self._in_kafka[partition]
        if self._storage is None:
            raise StorageError(f"storage.url is not set, but a checkpoint needs its file {name}", hint=SHARED_HINT)
        return self._storage

    def _choose_folders(self, uploads: Uploads, components: _Components) -> dict[_Part, str]:
        """Return the table's folder of each segment and group; empty for those that no list has, and without a storage."""
        folders: dict[_Part, str] = {}
        for name, component in {**components, **select_tables(components)}.items():
            folder = ""
            if self._storage is not None and name.startswith(TABLE_PREFIX):
                folder = self._storage.table_folder(name.removeprefix(TABLE_PREFIX), uploads.source_partition)
            for part in component["arrays"].values():
                if isinstance(part, _Part):
                    folders[part] = folders.get(part) or folder  # forks share segments
        return folders

    def _can_link(self, uploads: Uploads, file: StoredFile) -> bool:
        """Return whether the processes that would remove a file read the links of this state."""
        # The last condition is the most expensive, because it collects the file names of all groups.
        return file.name in uploads.names.singles or self._is_in_partition(uploads, file) or file.name in uploads.names

    def _is_foreign(self, segment: Immutable) -> bool:
        file = segment.stored_file
        if self._storage is None or file is None:
            return False
        return not is_in_kafka(file.name) and not self._storage.owns(file.name)

    def _is_in_partition(self, uploads: Uploads, file: StoredFile) -> bool:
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

    async def _adopt(self, publisher: Publisher, uploads: Uploads, names: FileNames) -> frozenset[str]:
        """Give the writer links to exactly these files. Return the endangered ones, whose links came too late to keep them."""
        links = uploads.select_links(names)
        linked_parts = set(links.values())
        new_parts = [part for part in names.group_links if part not in linked_parts]
        links = {number: part for number, part in links.items() if part not in names.group_links}
        small_numbers = [number for number, part in links.items() if len(part) < FILES_PER_LINK // 2]
        combined_numbers = small_numbers if len(small_numbers) > MAX_SMALL_LINKS else []
        for number in combined_numbers:
            del links[number]
        new_parts += _divide_names(sorted(names.singles.difference(*links.values())), FILES_PER_LINK)
        if not new_parts:
            return frozenset()
        new_links = await self._write_links(publisher, uploads, new_parts)
        endangered_names = await self._find_endangered(uploads, frozenset[str]().union(*new_parts))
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
        self, publisher: Publisher, uploads: Uploads, parts: Iterable[frozenset[str]]
    ) -> dict[tuple[str, int], frozenset[str]]:
        links = {(uploads.owner, next(self._numbers)): part for part in parts}
        records = [
            ProducerRecord(link_key(*link), encode_link(part), partition=uploads.partition)
            for link, part in links.items()
        ]
        await (await publisher.publish_records(self._topic, records))
        return links

    async def _upload(self, publisher: Publisher, uploads: Uploads, folders: Mapping[Immutable, str]) -> _Files:
        """Upload segments as new files, also those that already have one. Return the file of each."""
        batches = list(_form_batches(folders, BATCH_BYTES))
        upload_remaining = partial(self._upload_batches, publisher, uploads, folders, iter(batches))
        if len(batches) <= 1 or self._storage is None:  # a file in Kafka has to predict its offset
            return await upload_remaining()
        lanes = [asyncio.create_task(upload_remaining()) for _ in range(self.concurrent_batches)]
        try:
            return {segment: file for files in await asyncio.gather(*lanes) for segment, file in files.items()}
        finally:
            for lane in lanes:
                lane.cancel()
            await asyncio.wait(lanes)

    async def _upload_batches(
        self,
        publisher: Publisher,
        uploads: Uploads,
        folders: Mapping[Immutable, str],
        batches: Iterator[list[Immutable]],
    ) -> _Files:
        files: _Files = {}
        for segments in batches:
            if self._storage is not None:
                await asyncio.to_thread(self._storage.require_marker)
            contents = {}
            for segment in segments:
                content = await asyncio.to_thread(segment.compress)
                contents[self._name_file(uploads, folders[segment], len(content))] = content
            links = await self._write_links(publisher, uploads, _divide_names(list(contents), 1))
            uploads.links |= links
            if self._storage is None:
                new_files = await self._in_kafka[uploads.partition].upload(publisher, contents)
            else:
                new_files = await _put_files(self._storage, contents)
            for segment, file in zip(segments, new_files, strict=True):
                files[segment] = file._replace(size_bytes=segment.size_bytes)
                self._copied_files += segment.stored_file is not None
                segment.mark_stored(files[segment])
                uploads.sent_bytes += file.stored_bytes
                self.uploaded_files += 1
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


def stored_form_of(part: _Part) -> StoredFile | StoredGroup:
    """Return the file of a segment, or the stored form of a group. Raises `ValueError` if the part was never stored."""
    if isinstance(part, Immutable):
        return file_of(part)
    if not isinstance(part.stored, StoredGroup):
        raise ValueError("the group was never stored")
    return part.stored


def replace_segments(
    components: _Components, find_stored: Callable[[_Part], StoredFile | StoredGroup] = stored_form_of
) -> _Components:
    """Return components with a `StoredFile` in place of each segment, and a `StoredGroup` in place of each group."""

    def replace(arrays: Mapping[str, Any]) -> dict[str, Any]:
        return {name: find_stored(part) if isinstance(part, _Part) else part for name, part in arrays.items()}

    return {name: {**component, "arrays": replace(component["arrays"])} for name, component in components.items()}


def with_directory(arrays: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the arrays of a component with a directory in place of their files, and groups under their stored names."""
    entries = {
        name: (part.name, part.checksum, part.size_bytes, part.stored_bytes, part.offset)
        for name, part in arrays.items()
        if isinstance(part, StoredFile)
    }
    groups = {GROUP_PREFIX + name: part for name, part in arrays.items() if isinstance(part, StoredGroup)}
    if not entries and not groups:
        return arrays
    others = {name: part for name, part in arrays.items() if not isinstance(part, StoredFile | StoredGroup)}
    return others | groups | {DIRECTORY: np.frombuffer(json.dumps(entries).encode(), np.uint8)}


def _pop_directory(arrays: dict[str, Any]) -> dict[str, Sequence[Any]]:
    """Remove a directory, and return its entries: the fields of each `StoredFile` without its source."""
    entries = json.loads(arrays.pop(DIRECTORY).tobytes()) if DIRECTORY in arrays else {}
    for part, (name, checksum) in pop_kafka_directory(arrays).items():
        entries[part] = name, checksum, size_of(name), size_of(name), None
    return entries


def _ungroup(folders: Mapping[_Part, str]) -> dict[Immutable, str]:
    segment_folders: dict[Immutable, str] = {}
    for part, folder in folders.items():
        for segment in part.segments if isinstance(part, SegmentGroup) else [part]:
            segment_folders[segment] = segment_folders.get(segment) or folder
    return segment_folders


def _divide_names(names: Sequence[str], files_per_link: int) -> list[frozenset[str]]:
    return [frozenset(names[first : first + files_per_link]) for first in range(0, len(names), files_per_link)]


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
