"""Removing records from an archive, by rewriting the files that contain them."""

from collections.abc import Callable

import pyarrow as pa

from fluvial.archive.locations import storage_at
from fluvial.archive.reader import Place, archived_files, archived_partitions, open_file
from fluvial.archive.rewriting import locked_files, rewrite_file, row_groups
from fluvial.archive.storage import ArchiveFile
from fluvial.columnar.records import Mask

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
    erased = 0
    for partition, file in locked_files(storage_at(place), topic):
        if count := _count(file, topic, partition, select):
            rewrite_file(file, topic, partition, lambda rows: rows.filter(pa.array(~select(rows))))
            erased += count
    return erased


def _count(file: ArchiveFile, topic: str, partition: int, select: SelectRows) -> int:
    parquet, _ = open_file(file, topic, partition)
    with parquet:
        return sum(int(select(group).sum()) for group in row_groups(parquet))
