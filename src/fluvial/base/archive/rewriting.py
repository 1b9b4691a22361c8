"""Replacing the files of an archive by ones with changed rows. The offsets that each file covers stay the same.

Erasures use it to remove records, and the conversion for Iceberg to change the unit of times.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from fluvial.base.archive.reader import RECORDS, archived_files, archived_partitions, open_file, verify
from fluvial.base.archive.storage import ArchiveFile, ArchiveStorage, Extent
from fluvial.base.archive.writer import RAW, ChecksummedFile, parquet_writer
from fluvial.base.formats.columnar.records import EVERY_PARTITION


def locked_files(
    storage: ArchiveStorage, topic: str, partitions: range = EVERY_PARTITION
) -> Iterator[tuple[int, ArchiveFile]]:
    """Yield the files of a topic with their partitions, while no archiver can write them.

    Raises:
        ArchiveError: another process archives the topic.
    """
    archived = [partition for partition in archived_partitions(storage, topic) if partition in partitions]
    if not archived:
        return
    with storage.locked(topic, partitions):
        for partition in archived:
            storage.remove_unfinished(topic, partition)
            for file in archived_files(storage, topic, partition):
                yield partition, file


def rewrite_file(file: ArchiveFile, topic: str, partition: int, change: Callable[[pa.Table], pa.Table]) -> None:
    """Replace a file by one with what ``change`` returns for each row group. Readers see the old or the new file.

    Raises:
        ArchiveError: the file is damaged, or cannot be replaced.
    """
    storage = file.storage
    with storage.fetched(file) as local:
        verify(local)
        parquet, footer = open_file(local, topic, partition)
        data = storage.begin(topic, partition)
        try:
            with parquet:
                output = ChecksummedFile(data)
                rows, latest_ms = 0, -1
                schema = change(parquet.schema_arrow.remove_metadata().empty_table()).schema
                repeated = RAW.repeated if footer.content == RECORDS else None
                with parquet_writer(output, footer.content, schema, repeated) as writer:
                    for group in map(change, row_groups(parquet)):
                        if group.num_rows:
                            writer.write_table(group)
                            rows += group.num_rows
                            latest = pc.max(group["timestamp"]).cast(pa.timestamp("ms", tz="UTC"))
                            latest_ms = max(latest_ms, latest.value)
                    writer.add_key_value_metadata(replace(footer, rows=rows).metadata())
            extent = Extent(max(footer.follows, 0), file.first, file.next, output.crc, latest_ms)
            storage.replace(file, data, topic, partition, extent)
        except BaseException:
            storage.discard(data)
            raise


def row_groups(parquet: pq.ParquetFile, columns: list[str] | None = None) -> Iterator[pa.Table]:
    """Yield the row groups of a file, with some or all columns."""
    for number in range(parquet.metadata.num_row_groups):
        yield parquet.read_row_group(number, columns=columns)
