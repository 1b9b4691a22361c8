"""Removing records from an archive, by rewriting the files that contain them, and keeping them out of new files.

`fluvial erase` rewrites the files. The archiver uses `OutdatedFilter` for outdated records: the records of a result topic that
newer ones have replaced, and that an erasure has listed although Kafka still has them.
"""

from collections.abc import Callable, Iterable

import numpy as np
import pyarrow as pa

from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import RECORDS, Place, archived_files, archived_partitions, open_file
from fluvial.base.archive.rewriting import locked_files, rewrite_file, row_groups
from fluvial.base.archive.storage import ArchiveFile, ArchiveStorage
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns
from fluvial.base.transport.deletions import is_deletion
from fluvial.base.transport.erased import select_records
from fluvial.base.transport.offset_bitmaps import OffsetBitmaps
from fluvial.base.transport.offsets import PartitionId

# Returns which rows of a file are to be removed.
SelectRows = Callable[[pa.Table], Mask]


def count_archived(place: Place, topic: str, select: SelectRows) -> int:
    """Return how many archived records of a topic are selected.

    Raises:
        ArchiveError: a file is damaged.
    """
    storage = storage_at(place)
    return sum(
        _count(file, topic, partition, select)
        for partition in archived_partitions(storage, topic)
        for file in archived_files(storage, topic, partition)
    )


def erase_archived(place: Place, topic: str, select: SelectRows) -> int:
    """Remove the selected records of a topic; return their number.

    The other records, and the offsets that each file covers, stay exactly as they are. Readers see either the old or the
    new file. No archiver of the topic may be running.

    Raises:
        ArchiveError: a file is damaged, or another process archives the topic.
    """
    files = locked_files(storage_at(place), topic)
    return sum(erase_from_file(file, topic, partition, select) for partition, file in files)


def erase_from_file(file: ArchiveFile, topic: str, partition: int, select: SelectRows) -> int:
    """Remove the selected records from one file, and return their number. The caller has locked its partition."""
    if count := _count(file, topic, partition, select):
        rewrite_file(file, topic, partition, lambda rows: rows.filter(pa.array(~select(rows))))
    return count


class OutdatedFilter:
    """Keeps outdated records out of an archive. Blocking; one thread at a time may use it for each partition.

    An outdated record that deletes a row is still archived if the archive already has its record key, as it does if the erasure
    has not rewritten this archive. The record reveals nothing new there, and without it, the archived row would seem to exist.
    """

    def __init__(self, storage: ArchiveStorage, outdated: OffsetBitmaps) -> None:
        self._storage = storage
        self._outdated = outdated
        self._archived_keys: dict[PartitionId, I64] = {}

    def apply(self, records: RecordColumns) -> RecordColumns:
        """Return the records to archive."""
        is_omitted = self._outdated.contains(records)
        if not is_omitted.any():
            return records
        if len(deletions := np.flatnonzero(is_omitted & is_deletion(records))):
            place = (records.topic, records.partition)
            if place not in self._archived_keys:
                self._archived_keys[place] = self._read_key_hashes(*place)
            archived = self._archived_keys[place]
            hashes = _hash_keys(records.key.take(deletions).tolist())
            is_omitted[deletions] = archived.searchsorted(hashes, "left") == archived.searchsorted(hashes, "right")
        return select_records(records, np.flatnonzero(~is_omitted))

    def _read_key_hashes(self, topic: str, partition: int) -> I64:
        hashes = [_hash_keys([])]
        for file in archived_files(self._storage, topic, partition):
            parquet, footer = open_file(file, topic, partition)
            with parquet:
                keys = parquet.read(["key" if footer.content == RECORDS else "record_key"]).column(0)
            hashes.append(_hash_keys(keys.unique().to_pylist()))
        return np.unique(np.concatenate(hashes))


def _hash_keys(keys: Iterable[bytes | None]) -> I64:
    return np.fromiter(map(hash, keys), np.int64)


def _count(file: ArchiveFile, topic: str, partition: int, select: SelectRows) -> int:
    parquet, _ = open_file(file, topic, partition)
    with parquet:
        return sum(int(select(group).sum()) for group in row_groups(parquet))
