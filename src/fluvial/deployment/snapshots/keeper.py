"""Takes and removes the snapshots in ``storage.url``, for workers and commands.

A snapshot shares the files of stored rows with the checkpoints. It keeps them from deletion as a checkpoint does, by links, so
workers need not look at snapshots before they remove files. The folder of snapshots is authoritative: missing links are written
again, and those without a snapshot are deleted.

Earlier snapshots may contain an erased id. So an erasure either removes all snapshots, or keeps them and records what their
restore must erase (a `KeptErasure`).
"""

from collections import defaultdict
from collections.abc import Iterable

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.transport.admin import count_partitions
from fluvial.base.transport.messages import write_records
from fluvial.deployment.snapshots.capture import ERASURE_KEY, capture_snapshot, read_erasure_number
from fluvial.deployment.snapshots.folder import SnapshotFolder
from fluvial.deployment.snapshots.kept_erasures import (
    ErasureChain,
    ErasureScope,
    KeptErasure,
    KeptErasureFolder,
    KeptErasureTopic,
)
from fluvial.deployment.snapshots.model import SnapshotSummary
from fluvial.deployment.snapshots.writes import WriteFolder
from fluvial.errors import FluvialError, StorageError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.links import encode_link, link_key
from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.checkpoints.segments import FILES_PER_LINK
from fluvial.stream_apps.checkpoints.set_back import refuse_set_back_kafka
from fluvial.stream_apps.checkpoints.storage import FileStorage, choose_link_partition
from fluvial.stream_apps.checkpoints.store import CheckpointStore

_LINK_PREFIX = "@snapshot|"


def open_keeper(settings: Settings) -> "SnapshotKeeper | None":
    """Return the keeper of a deployment's snapshots; None without ``storage.url``, or if it has no folder there. Blocking."""
    topic = settings.kafka.topic(checkpoint_topic(settings.worker.group))
    if not settings.storage.url or not (partitions := count_partitions(settings.kafka, topic)):
        return None
    store = open_checkpoints(settings)
    if store.storage is None or not store.storage.has_marker():
        return None
    store.check_storage()
    return SnapshotKeeper(settings, store, store.storage, partitions)


class SnapshotKeeper:
    """The snapshots of a deployment. Several processes may have one. Blocking; methods raise `FluvialError`."""

    def __init__(self, settings: Settings, store: CheckpointStore, storage: FileStorage, partitions: int) -> None:
        self.folder = SnapshotFolder(storage)
        self._settings = settings
        self._store = store
        self._partitions = partitions
        self._erasure_stores = (KeptErasureFolder(storage), KeptErasureTopic(settings.kafka, store.topic))

    def take(self, reason: str) -> SnapshotSummary | None:
        """Take a snapshot. Return None if they are switched off, or no table is stored."""
        if not self._settings.storage.snapshot_days:
            return None
        with lease_files(self._settings):  # until the links are written
            return self._capture_and_link(reason)

    def _capture_and_link(self, reason: str) -> SnapshotSummary | None:
        storage = self.folder.storage
        snapshot = capture_snapshot(self._settings, self._store, reason)
        if not snapshot.summary.tables:
            return None
        refuse_set_back_kafka(self._settings, storage, snapshot.deployment, snapshot.logs)
        if not all(map(storage.owns, snapshot.files)):
            raise StorageError(f"workers have not moved all files to {storage} yet", hint="let them run")
        self.folder.begin(snapshot, storage.root)
        try:
            self._write_links(snapshot.summary.id, snapshot.files)
            self.folder.finish(snapshot.summary)
            # A later erasure finds the snapshot in the folder. One that has overtaken it may have ended already.
            if read_erasure_number(self._settings, self._store) > snapshot.summary.erasure_number:
                raise StorageError("an erasure has run meanwhile", hint="repeat the command when it has ended")
        except FluvialError:
            self.folder.delete([snapshot.summary.id])
            self._settle_links()
            raise
        return snapshot.summary

    def remove_expired(self) -> None:
        """Remove the snapshots that are too old. Workers then remove the files that nothing else needs."""
        if expired_ids := self.folder.list_expired(
            self._settings.clients.now_ms(), self._settings.storage.snapshot_days
        ):
            self.folder.delete(expired_ids)
            self._settle_links()

    def remove_for_erasure(self) -> None:
        """Remove all snapshots. Also raise the erasure number, which invalidates those that are being taken or are in backups."""
        # First, so that no record of an interrupted command can stand for this erasure.
        for erasure_store in self._erasure_stores:
            erasure_store.delete([record.number for record in erasure_store.read()])
        self._write_erasure_number(self._choose_erasure_number(read_erasure_number(self._settings, self._store)))
        self.folder.delete(self.folder.list_ids())
        self.folder.delete_fragments()
        self._settle_links()

    def keep_through_erasure(self, scope: ErasureScope) -> None:
        """Raise the erasure number but keep the snapshots, by recording what a restore of them must erase."""
        previous_number = read_erasure_number(self._settings, self._store)
        record = KeptErasure(self._choose_erasure_number(previous_number), previous_number, scope)
        # Before the number, because workers remove the snapshots if that has no record.
        for erasure_store in self._erasure_stores:
            erasure_store.add(record)
        self._write_erasure_number(record.number)

    def read_erasure_chain(self) -> ErasureChain:
        """Return the unbroken series of recorded erasures that leads to the present erasure number."""
        number = read_erasure_number(self._settings, self._store)  # first, because its record precedes it
        return ErasureChain((record for store in self._erasure_stores for record in store.read()), number)

    def _choose_erasure_number(self, previous_number: int) -> int:
        return max(self._settings.clients.now_ms(), previous_number + 1)

    def _write_erasure_number(self, number: int) -> None:
        write_records(self._settings.kafka, self._store.topic, {ERASURE_KEY: b"%d" % number}, 0)

    def _remove_expired_erasures(self, now_ms: int) -> None:
        """Remove the records that neither a snapshot here nor an unexpired one in a backup can need."""
        expired_ms = now_ms - int(self._settings.storage.snapshot_days * DAY_MS)
        last_number = min([expired_ms, *(summary.erasure_number for summary in self.folder.list_summaries())])
        for store in self._erasure_stores:
            store.delete([record.number for record in store.read() if record.number <= last_number])

    def tend(self) -> None:
        """Remove the snapshots that have expired or may have erased ids, and the records that only they need. Repair links."""
        days = self._settings.storage.snapshot_days
        self.folder.delete(self.folder.list_before_erasure(self.read_erasure_chain().first_number))
        now_ms = self._settings.clients.now_ms()
        needed_ids = self.folder.list_last_before_outage(now_ms) if days else set()
        self.folder.delete(self.folder.list_expired(now_ms, days) - needed_ids)
        self._settle_links()
        WriteFolder(self.folder.storage).keep_only_after(self.folder.list_ids())
        self._remove_expired_erasures(now_ms)

    def take_if_due(self) -> int:
        """Take the daily snapshot, and return when the next one is due or any expires (epoch ms)."""
        days = self._settings.storage.snapshot_days
        summaries = self.folder.list_summaries()
        if not summaries or summaries[-1].taken_ms + DAY_MS <= self._settings.clients.now_ms():
            summaries += filter(None, [self.take("daily")])
        last_ms = summaries[-1].taken_ms if summaries else self._settings.clients.now_ms()
        return min([last_ms + DAY_MS, *(summary.compute_expiry_ms(days) for summary in summaries)])

    def _name_owner(self, snapshot_id: str) -> str:
        """Return the prefix of a snapshot's links. It has the partition count, which decides where each file's link goes."""
        return f"{_LINK_PREFIX}{snapshot_id}/{self._partitions}"

    def _write_links(self, snapshot_id: str, paths: Iterable[str]) -> None:
        paths_by_partition = defaultdict(list)
        for path in sorted(paths):
            paths_by_partition[choose_link_partition(path, self._partitions)].append(path)
        owner = self._name_owner(snapshot_id)
        for partition, own_paths in paths_by_partition.items():
            links = {
                link_key(owner, first).decode(): encode_link(own_paths[first : first + FILES_PER_LINK])
                for first in range(0, len(own_paths), FILES_PER_LINK)
            }
            write_records(self._settings.kafka, self._store.topic, links, partition)

    def _settle_links(self) -> None:
        """Make the links match the folder: write those that a snapshot lacks, and delete those of removed snapshots."""
        # The topic before the folder: a snapshot that is being taken is in the folder before it has links.
        links = self._read_links()
        ids_by_owner = {self._name_owner(snapshot_id): snapshot_id for snapshot_id in self.folder.list_ids()}
        self.folder.storage.require_marker()  # an unmounted directory looks empty
        for owner in sorted(ids_by_owner.keys() - links.values()):  # as after Kafka was set back
            snapshot_id = ids_by_owner[owner]
            self._write_links(snapshot_id, (file.name for file in self.folder.read_files(snapshot_id)))
        tombstones = defaultdict[int, dict[str, None]](dict)
        for (partition, key), owner in links.items():
            if owner not in ids_by_owner:
                tombstones[partition][key] = None
        for partition, values in tombstones.items():
            write_records(self._settings.kafka, self._store.topic, values, partition)

    def _read_links(self) -> dict[tuple[int, str], str]:
        """Return the owners of the links of snapshots, by partition and key."""
        spans = dict.fromkeys(range(self._partitions), (0, None))
        exists = {
            (record.partition, record.key.decode()): record.value is not None
            for record in read_topic(self._settings.kafka, self._store.topic, spans)
            if record.key.startswith(_LINK_PREFIX.encode())
        }
        return {(partition, key): key.rpartition("|")[0] for partition, key in exists if exists[partition, key]}
