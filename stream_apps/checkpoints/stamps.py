"""Tells the current storage from its outdated copies: the folder before a move, or a volume that was set back.

The checkpoint store and the readers of tables check this. The "marker" (the file that identifies the deployment's folder) cannot
tell the copies apart, because they have it too.

A process puts a "stamp", a small file with the next number, into its storage, and then names it in the checkpoint topic. A
storage without the newest stamp of that topic is outdated. URLs decide nothing, so machines may mount one folder at different
paths.

    _stamps/NUMBER-TOKEN

Writers with two equal copies may choose the same number. Then the first record counts, and the other writer stops.
"""

import asyncio
import json
import random
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from fluvial.base.formats.versions import STORAGE_REGISTRATION
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.errors import OutdatedStorageError, StorageUnavailableError
from fluvial.stream_apps.checkpoints.index import OffsetSpans, ReadTopic, RecordKeyIndex, StoredRecord
from fluvial.stream_apps.checkpoints.storage import FileStorage

STAMPS = "_stamps"
# A stamp is deleted when another one's number is higher by this much. Only a current storage gets that far ahead:
# the next number alone may be that of a writer that was killed before its record.
KEPT_NUMBERS = 2
_KEY_PREFIX = b"@storage|stamp-"
_PATH = re.compile(r".*/(?P<number>\d+)-[0-9a-f]+")
_PARTITION = 0


class Stamp(NamedTuple):
    """The record of a stamp. ``name`` is that of its file, and ``value`` is JSON with the writer's ``url``."""

    number: int
    name: str
    value: bytes

    @property
    def key(self) -> bytes:
        """The key of its record."""
        return _KEY_PREFIX + self.name.encode()

    def locate(self, storage: FileStorage) -> str:
        """Return the path of its file."""
        return f"{storage.root}/{STAMPS}/{self.name}"


def require_current_storage(storage: FileStorage, read: ReadTopic) -> None:
    """Raise `OutdatedStorageError` if the deployment has gone on without this copy of its folder. Blocking."""
    _require_stamp(storage, _choose_newest(_parse_stamps(read({_PARTITION: (0, None)}))))


class StampWatcher:
    """Checks the storage of a reader that follows the checkpoint topic anyway, without further reads of that topic."""

    def __init__(self, storage: FileStorage | None, read: ReadTopic) -> None:
        self._storage = storage
        self._read = read
        self._newest: Stamp | None = None
        self._checked: Stamp | None = None

    def read(self, spans: OffsetSpans) -> Iterator[StoredRecord]:
        """Yield records of the topic, and note the stamps among them."""
        for record in self._read(spans):
            for stamp in _parse_stamps([record]):
                self._newest = _choose_newest([self._newest or stamp, stamp])
            yield record

    def check(self) -> None:
        """Raise `OutdatedStorageError` if the storage lacks the newest stamp so far. Blocking."""
        if self._storage is None or self._newest == self._checked:
            return
        with suppress(StorageUnavailableError):  # the reader's cache may have all files
            _require_stamp(self._storage, self._newest)
        self._checked = self._newest


class StampWriter:
    """Stamps the storage of one process. Methods raise a `FluvialError` if Kafka or the storage does not answer."""

    def __init__(self, storage: FileStorage, index: RecordKeyIndex, topic: str, rng: random.Random) -> None:
        self._storage = storage
        self._index = index
        self._topic = topic
        self._rng = rng
        self._lock = asyncio.Lock()
        # How many files the process had uploaded at its last stamp; None before the first.
        self._stamped_uploads: int | None = None

    def is_behind(self, uploaded_files: int) -> bool:
        """Return whether some of the files that the process has uploaded are newer than its last stamp."""
        return uploaded_files > (self._stamped_uploads or 0)

    async def renew(self, publisher: Publisher, uploaded_files: int) -> None:
        """Write the first stamp of the process, or one for its further uploads.

        Raises:
            OutdatedStorageError: another copy of the folder is the current one.
        """
        async with self._lock:
            if self._stamped_uploads is not None and not self.is_behind(uploaded_files):
                return
            stamps = await self._read_stamps()
            await asyncio.to_thread(_require_stamp, self._storage, _choose_newest(stamps))
            await self._write_after(publisher, stamps)
            self._stamped_uploads = uploaded_files

    async def adopt(self, publisher: Publisher) -> None:
        """Make this storage the current one, even if it lacks files. All other copies become outdated."""
        await self._write_after(publisher, await self._read_stamps())

    async def _read_stamps(self) -> list[Stamp]:
        records = await self._index.read([_PARTITION])
        return list(_parse_stamps(records[_PARTITION].values()))

    async def _write_after(self, publisher: Publisher, stamps: list[Stamp]) -> None:
        storage = self._storage
        stored_numbers = await asyncio.to_thread(_list_numbers, storage)
        previous = _choose_newest(stamps)
        number = previous.number + 1 if previous else 1
        if _is_ahead(stored_numbers.values(), number - 1):  # as after Kafka was set back
            number = max(stored_numbers.values()) + 1
        name = f"{number}-{self._rng.getrandbits(64):016x}"
        stamp = Stamp(number, name, json.dumps({"url": storage.url}).encode())
        await asyncio.to_thread(storage.put, stamp.locate(storage), stamp.value)

        last_obsolete_number = number - KEPT_NUMBERS
        obsolete_keys = [earlier.key for earlier in stamps if earlier.number <= last_obsolete_number]
        records = [ProducerRecord(stamp.key, stamp.value, partition=_PARTITION)]
        records += [ProducerRecord(key, None, partition=_PARTITION) for key in obsolete_keys]
        await (await publisher.publish_records(self._topic, records))
        newest = _choose_newest(await self._read_stamps())
        if newest != stamp:
            await asyncio.to_thread(_require_stamp, storage, newest)
        for path, stored_number in stored_numbers.items():
            if stored_number <= last_obsolete_number:
                await asyncio.to_thread(storage.delete, path)


def _parse_stamps(records: Iterable[StoredRecord]) -> Iterator[Stamp]:
    for record in records:
        if record.key.startswith(_KEY_PREFIX) and record.value is not None:
            name = record.key.removeprefix(_KEY_PREFIX).decode()
            yield Stamp(int(name.partition("-")[0]), name, record.value)


def _choose_newest(stamps: Iterable[Stamp]) -> Stamp | None:
    """Return the first of those with the highest number."""
    return max(stamps, key=lambda stamp: stamp.number, default=None)


def _list_numbers(storage: FileStorage) -> dict[str, int]:
    """Return the numbers of the stamps in a storage, by path."""
    matches = map(_PATH.fullmatch, storage.list_sizes(f"{storage.root}/{STAMPS}"))
    return {match[0]: int(match["number"]) for match in matches if match}


def _is_ahead(stored_numbers: Iterable[int], number: int) -> bool:
    return max(stored_numbers, default=0) >= number + KEPT_NUMBERS


def _has_reached(storage: FileStorage, stamp: Stamp) -> bool:
    # A network file system may cache listings, so the file is asked for by its name.
    return storage.get(stamp.locate(storage)) is not None or _is_ahead(_list_numbers(storage).values(), stamp.number)


def _require_stamp(storage: FileStorage, stamp: Stamp | None) -> None:
    if stamp is None or _has_reached(storage, stamp):
        return
    storage.require_marker()
    if _has_reached(storage, stamp):  # the directory may have been mounted just now
        return
    url = STORAGE_REGISTRATION.parse(stamp.value, "the checkpoint topic")["url"]
    raise OutdatedStorageError(
        f"storage.url is outdated: {storage} lacks what this deployment has last written to {url}",
        hint="after a move, give all services and commands the new storage.url; if this is the new one, stop the workers "
        "and copy the files again. If the storage was set back, stop the workers and run `fluvial storage restore`, "
        "with a backup if you have one",
    )
