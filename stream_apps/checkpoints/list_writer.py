"""Writes the table lists of a partition after its checkpoints, at a limited rate: object stores charge for each request.

The checkpoint store calls this. The list with the highest version counts. A checkpoint is "confirmed" once its worker has seen
that no other worker has taken over the partition.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from fluvial.errors import FluvialError, LostFileError, StorageError
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.table_lists import (
    LISTS,
    ListedTable,
    choose_newest_list,
    read_list,
    replace_lists,
    write_list,
)

# Under traffic, a partition gets lists at this interval.
LIST_SECONDS = 30.0


@dataclass(slots=True)
class ListWriter:
    """Writes the lists of one partition when they are due.

    ``pending`` has the tables of the last confirmed or loaded checkpoint, until the storage has their lists.
    """

    pending: Sequence[ListedTable] = ()
    _written_at: float = -inf

    def hurry(self) -> None:
        """Let the next lists be written at once."""
        self._written_at = -inf

    async def write_if_due(self, storage: FileStorage, now: float) -> list[str]:
        """Write the pending lists if they are due. Return the paths of the earlier lists, which may be unused now.

        Raises:
            StorageError: a list cannot be written. The lists stay pending.
        """
        tables = self.pending
        if not tables or now < self._written_at + LIST_SECONDS:
            return []
        paths = await asyncio.to_thread(_write_lists, storage, tables)
        if self.pending is tables:
            self.pending = ()
            self._written_at = now
        return paths


def _write_lists(storage: FileStorage, tables: Sequence[ListedTable]) -> list[str]:
    paths: list[str] = []
    for table in tables:
        folder = storage.table_folder(table.name, table.partition)
        if not table.is_in_folder(folder):
            continue  # its files are still being moved into that folder
        earlier_paths = storage.list_sizes(f"{folder}/{LISTS}")
        if not earlier_paths:  # otherwise, the storage is evidently there
            storage.require_marker()
        paths += earlier_paths
        _, newest_version = choose_newest_list(earlier_paths)
        if newest_version < table.version:
            _write_list(storage, table)
        elif newest_version > table.version and _is_rebuilt_since_list(storage, folder, table):
            replace_lists(storage, table)  # Kafka was set back, and with it the offsets from which versions follow
    return paths


def _is_rebuilt_since_list(storage: FileStorage, folder: str, table: ListedTable) -> bool:
    generation = table.component.get("generation", 0)
    try:
        listed = read_list(storage, folder) if generation else None
    except LostFileError:
        return False
    return listed is not None and listed.component["generation"] < generation


def _write_list(storage: FileStorage, table: ListedTable) -> None:
    try:
        write_list(storage, table)
    except FluvialError:
        raise
    except Exception as error:  # the checkpoint is confirmed, so the worker can go on
        raise StorageError(f"cannot write the list of table {table.name}[{table.partition}]: {error!r}") from error
