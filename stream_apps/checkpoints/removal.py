"""Garbage collection of stored files: removes those that have no link and are in no list of a table or view.

Workers run it in the background, and commands that must remove files at once call it too. A "sweep" examines the "candidates"
(files that may be unused) and deletes those that are due. A "survey" lists the storage to find further candidates. A "lease" is a
record that postpones all removals.

Checkpoints never depend on a clock: no worker links an unused file again. But a query may still read one, and a worker that has
lost its partition may have to copy one that it has evicted. So a file must be unused for a grace period first. Longer readers
hold a lease.
"""

import asyncio
import json
import logging
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from math import ceil, inf

from fluvial.base.transport.publisher import Publisher
from fluvial.stream_apps.checkpoints.index import RecordKeyIndex, RecordsByKey, write_keys
from fluvial.stream_apps.checkpoints.kafka_files import KafkaFiles, is_in_kafka
from fluvial.stream_apps.checkpoints.leases import has_expired, is_lease
from fluvial.stream_apps.checkpoints.links import LinkedNames
from fluvial.stream_apps.checkpoints.storage import FileStorage, choose_link_partition, locate_partition
from fluvial.stream_apps.checkpoints.table_lists import LISTS, KnownGroups, select_listed
from fluvial.stream_apps.checkpoints.view_lists import select_saved

log = logging.getLogger(__name__)

GRACE_SECONDS = 300.0
# How often a worker looks for files that are due.
SWEEP_SECONDS = 30.0
# How often it lists the storage, for the files that crashed and previous owners have left.
SURVEY_SECONDS = 3_600.0
# A bounded run may be shorter than the grace period. Under this key, it tells the next run since when files are unused.
_NOTE_KEY = b"@unused|since"
MAX_NOTED_FILES = 20_000


class FileRemover:
    """Finds and deletes unused files. Any process may sweep any partition of the checkpoint topic."""

    def __init__(
        self,
        topic: str,
        index: RecordKeyIndex,
        in_kafka: Sequence[KafkaFiles],
        storage: FileStorage | None,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
    ) -> None:
        self.grace_seconds = GRACE_SECONDS
        self._topic = topic
        self._index = index
        self._in_kafka = in_kafka
        self._storage = storage
        self._clock = clock
        self._wall_clock = wall_clock
        # By partition: the files that may be unused, and since when each sweep has found them so.
        self._candidates = defaultdict[int, set[str]](set)
        self._unused_since: dict[int, dict[str, float]] = {}
        self._surveyed_at: dict[int, float] = {}
        # By folder: the candidates that its list needs. They cause no request until a new list or a survey adds candidates there.
        self._listed_names: dict[str, set[str]] = {}
        self._known_groups: KnownGroups = {}
        self._links = defaultdict[int, LinkedNames](LinkedNames)

    def add_candidates(self, partition: int, names: Iterable[str]) -> None:
        """Let the next sweep examine some files."""
        storage = self._storage
        for name in names:
            if is_in_kafka(name) or (storage and storage.owns(name)):
                self._candidates[partition].add(name)
                self._listed_names.pop(locate_partition(name)[0], None)

    def read_links(self, partition: int, records: RecordsByKey) -> LinkedNames:
        """Return what the links among the records of a partition keep. The next call changes the result."""
        self._links[partition].update(records)
        return self._links[partition]

    def request_survey(self, partition: int) -> None:
        """Let the next sweep list the storage, because a previous owner's candidates are unknown."""
        self._surveyed_at.pop(partition, None)

    async def purge(self, publisher: Publisher) -> list[str]:
        """Remove all unused files without a grace period. Return those that a lease or a damaged link keeps."""
        self._surveyed_at.clear()
        return await self._sweep(publisher, range(len(self._in_kafka)), grace_seconds=0)

    async def sweep(self, publisher: Publisher, partitions: Collection[int]) -> None:
        """Remove the files whose grace period has ended.

        Raises:
            FluvialError: Kafka or the storage does not answer. The next sweep continues.
        """
        # Without sweeps, a file may have been used again unnoticed.
        self._unused_since = {partition: self._unused_since.get(partition, {}) for partition in partitions}
        for revoked_partition in self._links.keys() - partitions:
            del self._links[revoked_partition]
            self._known_groups.clear()
        await self._sweep(publisher, partitions, self.grace_seconds)

    async def leave_notes(self, publisher: Publisher) -> None:
        """Record in the checkpoint topic since when files are unused, so that other processes continue their grace periods."""
        for partition, times in list(self._unused_since.items()):
            clock_start = self._wall_clock() - self._clock()
            oldest_names = sorted(sorted(times), key=times.__getitem__)[:MAX_NOTED_FILES]
            if note := {name: ceil(clock_start + times[name]) for name in oldest_names}:
                value = zlib.compress(json.dumps(note).encode())
                await write_keys(publisher, self._topic, partition, [_NOTE_KEY], value)

    def _read_note(self, records: RecordsByKey) -> dict[str, float]:
        if _NOTE_KEY not in records:
            return {}
        try:
            note = json.loads(zlib.decompress(records[_NOTE_KEY].value or b""))
        except zlib.error:  # the grace periods begin again
            return {}
        clock_start = self._wall_clock() - self._clock()
        return {name: since - clock_start for name, since in note.items()}

    async def _sweep(self, publisher: Publisher, partitions: Collection[int], grace_seconds: float) -> list[str]:
        """Delete the candidates that nothing has needed for ``grace_seconds``. Return those that are due, but must stay."""
        # Read the files first, then the lists, then the links: a link precedes its file, and a writer links a listed file before
        # it reads the list.
        await self._survey(partitions)
        examined = {number: self._candidates[number] | self._in_kafka[number].surveyed_names for number in partitions}
        listed_names = await self._select_listed(set().union(*examined.values()))
        remaining_names = []
        for partition, (records, entered_names) in (await self._index.read_with_entries(partitions)).items():
            links = self.read_links(partition, records)
            unlinked_names = links.select_unlinked(examined[partition])
            names = (unlinked_names | links.select_unlinked(entered_names)) - listed_names
            self._candidates[partition] -= examined[partition] - unlinked_names
            self._unused_since[partition] = self._read_note(records) | self._unused_since.get(partition, {})
            due_names = self._select_due(partition, names, grace_seconds)
            leases = [record for record in records.values() if is_lease(record.key)]
            if due_names and links.has_damaged_link:
                log.warning("unused files stay until a damaged link in %s[%d] is replaced", self._topic, partition)
                remaining_names += due_names
            elif all(has_expired(lease, self._wall_clock()) for lease in leases):
                await write_keys(publisher, self._topic, partition, [lease.key for lease in leases], None)
                await self._delete(publisher, partition, due_names)
            else:
                remaining_names += due_names
        return remaining_names

    def _select_due(self, partition: int, unused_names: Iterable[str], grace_seconds: float) -> list[str]:
        now = self._clock()
        earlier_times = self._unused_since.get(partition, {})
        times = self._unused_since[partition] = {name: min(earlier_times.get(name, now), now) for name in unused_names}
        return sorted(name for name, since in times.items() if now - since >= grace_seconds)

    async def _select_listed(self, names: set[str]) -> set[str]:
        if self._storage is None or not names:
            return set()
        folders = {name: locate_partition(name)[0] for name in names}
        # If `add_candidates` drops one of these sets during the read, the outdated answer is dropped with it.
        names_by_folder = {folder: self._listed_names.setdefault(folder, set()) for folder in folders.values()}
        unknown_names = {name for name in names if name not in names_by_folder[folders[name]]}
        for name in await asyncio.to_thread(self._read_lists, self._storage, unknown_names):
            names_by_folder[folders[name]].add(name)
        return {name for name in names if name in names_by_folder[folders[name]]}

    def _read_lists(self, storage: FileStorage, names: set[str]) -> set[str]:
        return select_listed(storage, names, self._known_groups) | select_saved(storage, names)

    async def _survey(self, partitions: Collection[int]) -> None:
        storage = self._storage
        now = self._clock()
        due_partitions = [
            number for number in partitions if now - self._surveyed_at.get(number, -inf) >= SURVEY_SECONDS
        ]
        if storage is None or not due_partitions:
            return
        if storage.was_marked:
            await asyncio.to_thread(storage.require_marker)
        table_folders = await asyncio.to_thread(storage.list_table_folders)
        for folder in [*table_folders, *map(storage.state_folder, due_partitions), storage.views_folder]:
            partition = choose_link_partition(folder, len(self._in_kafka))
            if partition in due_partitions:
                self.add_candidates(partition, await asyncio.to_thread(storage.list_sizes, folder))
        self._surveyed_at |= dict.fromkeys(due_partitions, now)

    async def _delete(self, publisher: Publisher, partition: int, names: Sequence[str]) -> None:
        await self._in_kafka[partition].delete(publisher, list(filter(is_in_kafka, names)))
        # A list may have been written during the sweep, and the links of its checkpoint deleted. So the lists are read again,
        # except for old lists themselves, which a new list never needs.
        data_names = {name for name in names if not name.startswith(f"{locate_partition(name)[0]}/{LISTS}/")}
        for name in sorted(set(names) - await self._select_listed(data_names)):
            if self._storage is not None and not is_in_kafka(name):
                await asyncio.to_thread(self._storage.delete, name)
            self._candidates[partition].discard(name)
