"""Archives whose times are in microseconds instead of milliseconds, as Apache Iceberg requires.

Iceberg's Java reader, which Spark and Flink use, takes the statistics of a row group as microseconds whatever unit the file
declares. With milliseconds, a filter by time silently skips rows.
"""

import io
from dataclasses import replace

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from fluvial.base.archive.reader import ArchiveError, TimeUnit, archived_files, archived_partitions, open_file
from fluvial.base.archive.rewriting import locked_files, rewrite_file
from fluvial.base.archive.storage import SCHEMA_FILE, ArchiveFile, ArchiveStorage
from fluvial.base.archive.writer import RowFormat
from fluvial.base.formats.columnar.records import EVERY_PARTITION

# About 290,000 years. Records may have any number as their time; beyond this one, it is cut off.
MAX_MS = (2**63 - 1) // 1000


def in_microseconds[Rows: (pa.Table, pa.RecordBatch)](rows: Rows) -> Rows:
    """Return rows with microseconds in all columns that have times in milliseconds."""
    for position, field in enumerate(rows.schema):
        if pa.types.is_timestamp(field.type) and field.type.unit == "ms":
            ms = rows.column(position).cast(pa.int64())
            ms = pc.max_element_wise(pc.min_element_wise(ms, MAX_MS, skip_nulls=False), -MAX_MS, skip_nulls=False)
            kind = pa.timestamp("us", field.type.tz)
            rows = rows.set_column(position, field.with_type(kind), pc.multiply(ms, 1000).cast(kind))
    return rows


def format_in_microseconds(rows: RowFormat) -> RowFormat:
    """Return the same row format with times in microseconds."""
    schema = in_microseconds(rows.schema.empty_table()).schema
    return replace(
        rows, schema=schema, make=lambda records, log_append: in_microseconds(rows.make(records, log_append))
    )


def archived_time_units(storage: ArchiveStorage, topic: str, partitions: range = EVERY_PARTITION) -> set[TimeUnit]:
    """Return the time units of the newest files of a topic's partitions."""
    return {
        _time_unit(archived_files(storage, topic, partition)[-1], topic, partition)
        for partition in archived_partitions(storage, topic)
        if partition in partitions
    }


def convert_to_microseconds(storage: ArchiveStorage, topic: str, partitions: range = EVERY_PARTITION) -> int:
    """Rewrite the files of a topic that have milliseconds, and return their number. It can be interrupted and repeated.

    Raises:
        ArchiveError: a file is damaged, or another process archives the topic.
    """
    converted, previous_partition = 0, None
    for partition, file in locked_files(storage, topic, partitions):
        if partition != previous_partition and (stored := storage.read_beside(file, SCHEMA_FILE)) is not None:
            data = io.BytesIO()
            pq.write_table(in_microseconds(pq.read_schema(io.BytesIO(stored)).empty_table()), data)
            storage.write_beside(file, SCHEMA_FILE, data.getvalue())
        previous_partition = partition
        if _time_unit(file, topic, partition) == "ms":
            rewrite_file(file, topic, partition, in_microseconds)
            converted += 1
    return converted


def milliseconds_error(storage: ArchiveStorage, topic: str) -> ArchiveError:
    """Return the error for files in milliseconds that are meant for an Iceberg table."""
    return ArchiveError(
        f"files of {topic} in {storage} have times in milliseconds, in which Iceberg's filters miss rows",
        hint="repeat the command with --microseconds, which rewrites them",
    )


def _time_unit(file: ArchiveFile, topic: str, partition: int) -> TimeUnit:
    parquet, footer = open_file(file, topic, partition)
    parquet.close()
    return footer.time_unit
