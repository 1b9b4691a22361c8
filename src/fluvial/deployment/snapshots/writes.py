"""Records the statements and imports that can be undone, beside the snapshots that precede them.

    writes/ID.KIND.json     one write. ID is its time, in the form of a snapshot's id, so that ids sort by time

An undo takes back a ``DELETE``, an ``INSERT`` or an import by returning to the snapshot before it, so the write's file is removed
with the last such snapshot. All functions block, and raise `StorageError`.
"""

import json
import logging
import re
from collections.abc import Collection
from dataclasses import asdict

from fluvial.deployment.snapshots.model import RecordedWrite
from fluvial.stream_apps.checkpoints.storage import FileStorage

log = logging.getLogger(__name__)

_PATH = re.compile(r".*/(?P<id>[\d-]+)\.(?P<kind>\w+)\.json")


class WriteFolder:
    """The recorded writes in one `FileStorage`. There may be many, so they are selected by their names."""

    def __init__(self, storage: FileStorage) -> None:
        self._storage = storage
        self._folder = f"{storage.root}/writes"

    def add(self, write: RecordedWrite) -> None:
        """Record a write, before its first record is published."""
        path = f"{self._folder}/{write.id}.{write.kind}.json"
        self._storage.put(path, json.dumps(asdict(write)).encode())

    def find(self, write_id: str) -> RecordedWrite | None:
        """Return the write with an id, if there is one."""
        return next(iter(self._read([name for name in self._list() if name["id"] == write_id])), None)

    def list_newest(self, count: int) -> list[RecordedWrite]:
        """Return the last writes, the oldest first."""
        return self._read(self._list()[-count:])

    def list_deletions_since(self, snapshot_id: str) -> list[RecordedWrite]:
        """Return the ``DELETE`` statements after a snapshot, which may be in a backup."""
        return self._read([name for name in self._list() if name["id"] > snapshot_id and name["kind"] == "DELETE"])

    def keep_only_after(self, snapshot_ids: Collection[str]) -> None:
        """Remove the writes that none of the remaining snapshots precedes."""
        oldest_id = min(snapshot_ids, default=None)
        for name in self._list():
            if oldest_id is None or name["id"] < oldest_id:
                self._storage.delete(name.string)

    def _list(self) -> list[re.Match[str]]:
        names = filter(None, map(_PATH.fullmatch, self._storage.list_sizes(self._folder)))
        return sorted(names, key=lambda name: name["id"])

    def _read(self, names: Collection[re.Match[str]]) -> list[RecordedWrite]:
        writes = []
        for name in names:
            try:
                writes.append(RecordedWrite(**json.loads(self._storage.get(name.string) or b"")))
            except ValueError, TypeError:
                log.warning("%s/%s is damaged, so that write cannot be undone", self._storage.url, name.string)
        return writes
