"""Writing a partition's archive: complete files, one after the other, without a gap or an overlap.

The archiver has one `PartitionWriter` for each partition. Rows are raw records or, for analysis, events as typed columns; a
`RowFormat` converts them. They wait in memory until they fill a Parquet row group. A file is finished, and becomes visible, when
it is large enough, when the day of its records ends, or when the archiver asks for that.
"""

import contextlib
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import IO, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from fluvial.base.archive.cells import MAX_BYTES, RECORD, to_arrow
from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import (
    EVENTS,
    NOTHING,
    RECORDS,
    RESULTS,
    ArchiveError,
    ArchiveFile,
    Footer,
    Place,
    archived_files,
    check_chain,
    open_file,
    verify,
)
from fluvial.base.archive.storage import Extent
from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns
from fluvial.base.formats.durations import DAY_MS

FILE_BYTES = 256 << 20
# The size of the unit that a reader decompresses at once.
GROUP_BYTES = 32 << 20


class ChecksummedFile:
    """A file that is written sequentially, and the CRC-32 of its bytes."""

    closed = False

    def __init__(self, file: IO[bytes]) -> None:
        self.file = file
        self.crc = 0

    def write(self, data: Any) -> int:
        self.crc = zlib.crc32(data, self.crc)
        return self.file.write(data)

    def flush(self) -> None:
        self.file.flush()

    def tell(self) -> int:
        return self.file.tell()

    def close(self) -> None:
        """Stop writing. The storage closes the file itself."""
        self.closed = True


@dataclass(slots=True)
class _OpenFile:
    """A file that is being written.

    ``first_record`` is the offset and timestamp of its first record, ``latest`` the latest timestamp (epoch ms). Both are None
    without records.
    """

    file: ChecksummedFile
    parquet: pq.ParquetWriter
    first: int
    first_record: tuple[int, int] | None = None
    latest: int | None = None
    rows: int = 0
    bytes: int = 0


@dataclass(frozen=True, slots=True)
class RowFormat:
    """Converts records to rows of ``schema``, whose first columns are ``offset`` and ``timestamp``.

    ``make`` gets the records, and a mask of those whose timestamp the broker has set. ``content`` is `RECORDS` (raw),
    `EVENTS` (decoded) or `RESULTS` (rows of a view). ``repeated`` has the columns, as Parquet names them, whose values repeat.
    They get a dictionary encoding.
    """

    content: str
    schema: pa.Schema
    make: Callable[[RecordColumns, Mask], pa.RecordBatch]
    repeated: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        """Check the conditions that readers rely on."""
        assert self.content in (RECORDS, EVENTS, RESULTS)
        assert self.schema.names[:2] == ["offset", "timestamp"]


RAW = RowFormat(RECORDS, RECORD, to_arrow, ("key", "timestamp_type", "headers.list.element.key"))


def parquet_writer(
    file: ChecksummedFile, content: str, schema: pa.Schema, repeated: Sequence[str] | None
) -> pq.ParquetWriter:
    """Return a writer for an archive file. The ``repeated`` columns get a dictionary encoding; None means all columns."""
    raw = content == RECORDS
    return pq.ParquetWriter(
        pa.PythonFile(file, "w"),
        schema,
        compression="zstd",
        compression_level=1,
        use_dictionary=True if repeated is None else list(repeated),
        # This encoding is small, but Spark before 3.3 cannot read it. Events are for analysis, so all their columns have
        # statistics too.
        column_encoding={"offset": "DELTA_BINARY_PACKED", "timestamp": "DELTA_BINARY_PACKED"} if raw else None,
        write_statistics=["offset", "timestamp"] if raw else True,
        write_page_checksum=True,
    )


class PartitionWriter:
    """Appends records to the archive of one partition. Not thread-safe.

    `next_offset` is the offset to write next, None while the archive is empty. `waiting_bytes` is the memory of records that
    are not in the current file yet. Only finished files count: the next writer removes unfinished files of a dead process, and
    writes their records again. Run only one writer per partition.
    """

    def __init__(
        self,
        directory: Place,
        topic: str,
        partition: int,
        *,
        topic_id: str = "",
        rows: RowFormat = RAW,
        file_bytes: int = FILE_BYTES,
    ) -> None:
        """Find the end of the archive, and remove unfinished files.

        ``topic_id`` is Kafka's id, empty if it is unknown. ``rows`` is the row format. ``file_bytes`` is the approximate size
        of a file before compression.

        Raises:
            ArchiveError: files are missing, the last one is damaged, or they belong to another topic with the same name.
        """
        self.topic = topic
        self.partition = partition
        self._topic_id = topic_id
        self._rows = rows
        self.next_offset: int | None = None
        self._storage = storage_at(directory)
        self._file_bytes = file_bytes
        self._open: _OpenFile | None = None
        self._waiting: list[pa.RecordBatch] = []
        self.waiting_bytes = 0
        self._follows = NOTHING
        files = archived_files(self._storage, topic, partition)
        self._dated = bool(files[-1].date) if files else self._storage.has_date_folders()
        self._last_date = files[-1].date if files else ""
        if files:
            check_chain(files, topic, partition)
            if files[-1].local:  # uploads are complete or do not exist
                verify(files[-1])
            parquet, footer = open_file(files[-1], topic, partition)
            parquet.close()
            if topic_id and footer.topic_id and footer.topic_id != topic_id:
                raise ArchiveError(
                    f"{files[-1].folder} is of an earlier topic {topic}, which was deleted: the ids are {footer.topic_id} "
                    f"and {topic_id}",
                    hint="archive the new topic into another directory",
                )
            if footer.content != rows.content:
                raise ArchiveError(
                    f"{files[-1].folder} contains {footer.content}, not {rows.content}",
                    hint="use separate directories for raw records, decoded events and results",
                )
            self.next_offset = self._follows = files[-1].next
        self._storage.remove_unfinished(topic, partition)

    def begin(self, offset: int) -> None:
        """Set the offset of the first records: the log's first one, or the one after deleted records that the user skips."""
        self.next_offset = offset

    def write(self, records: RecordColumns, log_append: Mask) -> list[ArchiveFile]:
        """Add the next records. Finish and return files that are large enough then, or whose day has ended.

        ``log_append`` is true where the broker set the timestamp.
        """
        assert self.next_offset is not None, "begin first"
        assert not len(records) or records.offset[0] >= self.next_offset, "records that the archive has"
        finished: list[ArchiveFile | None] = []
        days = records.timestamp // DAY_MS
        at = 0
        while (end := self._end_of_day(days, at)) < len(records):
            self._add(records, log_append, slice(at, end), int(records.offset[end]))
            finished.append(self.finish_file())
            at = end
        self._add(records, log_append, slice(at, len(records)), records.next_offset)
        if self._open is not None and self._open.bytes >= self._file_bytes:
            finished.append(self.finish_file())
        return [file for file in finished if file]

    def _end_of_day(self, days: I64, at: int) -> int:
        """Return the first row from ``at`` on of a later day than all records of the current file."""
        if not self._dated or at == len(days):
            return len(days)
        newest = days[at] if self._open is None or self._open.latest is None else self._open.latest // DAY_MS
        later = np.flatnonzero(days[at:] > newest)
        return at + int(later[0]) if len(later) else len(days)

    def _add(self, records: RecordColumns, log_append: Mask, rows: slice, next_offset: int) -> None:
        if self._open is None:
            assert self.next_offset is not None
            self._open = self._begin_file(self.next_offset)
        part, log_append = _rows(records, rows), log_append[rows]
        if len(part):
            latest = int(part.timestamp.max())
            if self._open.latest is None:
                self._open.first_record = int(part.offset[0]), int(part.timestamp[0])
            self._open.latest = latest if self._open.latest is None else max(latest, self._open.latest)
        for piece in _pieces(part):
            batch = self._rows.make(_rows(part, piece), log_append[piece])
            self._open.rows += batch.num_rows
            self._open.bytes += batch.nbytes
            self._waiting.append(batch)
            self.waiting_bytes += batch.nbytes
            if self.waiting_bytes >= GROUP_BYTES:
                self.write_group()
        self.next_offset = next_offset

    @property
    def unfinished_bytes(self) -> int:
        """The size, before compression, of written records that are not in a finished file yet."""
        return self._open.bytes if self._open else 0

    def write_group(self) -> None:
        """Write the records that are in memory as a row group of the current file."""
        if self._open is not None and self._waiting:
            self._open.parquet.write_table(pa.Table.from_batches(self._waiting, self._rows.schema))
        self._waiting, self.waiting_bytes = [], 0

    def finish_file(self) -> ArchiveFile | None:
        """Finish the current file durably and return it; None if there is none.

        An archive with date folders does not begin before there is a record, whose date it needs.

        Raises:
            ArchiveError: another archiver has continued the archive.
        """
        if self._open is None or (self._dated and self._follows == NOTHING and self._open.first_record is None):
            return None
        done, after = self._open, self.next_offset
        assert after is not None
        self.write_group()
        footer = Footer(
            self._rows.content,
            self.topic,
            self._topic_id,
            self.partition,
            done.first,
            after,
            self._follows,
            done.rows,
        )
        done.parquet.add_key_value_metadata(footer.metadata())
        done.parquet.close()
        date = self._date(done)
        latest = -1 if done.latest is None else done.latest
        extent = Extent(max(self._follows, 0), done.first, after, done.file.crc, latest)
        failpoints.hit("archive.before-publish")
        file = self._storage.publish(done.file.file, self.topic, self.partition, date, extent)
        failpoints.hit("archive.after-publish")
        self._open, self._follows, self._last_date = None, after, date
        return file

    def _date(self, done: _OpenFile) -> str:
        """Return the date of a file's folder: that of its first record.

        All archivers must choose the same date for the file at a given place, whatever Kafka has deleted in the meantime.
        Only the record at exactly that offset is certain; without it, the previous file's date is used.
        """
        if not self._dated:
            return ""
        if done.first_record is None or (self._follows not in (NOTHING, done.first_record[0])):
            return self._last_date
        date = str(np.datetime64(done.first_record[1] // DAY_MS, "D"))
        return self._storage.first_date(self.topic, self.partition, date) if self._follows == NOTHING else date

    def abandon(self) -> None:
        """Remove the unfinished file."""
        if self._open is not None:
            with contextlib.suppress(OSError):  # the disk may be full: removing the file frees space
                self._open.parquet.close()
            with contextlib.suppress(OSError):
                self._open.file.file.close()
            self._storage.discard(self._open.file.file)
            self.next_offset = self._open.first
            self._open, self._waiting, self.waiting_bytes = None, [], 0

    def _begin_file(self, first: int) -> _OpenFile:
        file = ChecksummedFile(self._storage.begin(self.topic, self.partition))
        return _OpenFile(file, parquet_writer(file, self._rows.content, self._rows.schema, self._rows.repeated), first)


def _pieces(records: RecordColumns) -> list[Any]:
    """Return slices of the rows that stay below the size limit of Arrow's arrays."""
    end = np.maximum(records.key.length, 0) + np.maximum(records.value.length, 0)
    total = np.cumsum(end + 64)
    if not len(total) or total[-1] < MAX_BYTES // 2:
        return [slice(0, len(records))]
    cuts = np.flatnonzero(np.diff(total // (MAX_BYTES // 4))) + 1
    return [slice(a, b) for a, b in zip([0, *cuts], [*cuts, len(records)], strict=True)]


def _rows(r: RecordColumns, rows: slice) -> RecordColumns:
    if rows == slice(0, len(r)):
        return r
    chosen = np.arange(rows.start, rows.stop)
    return RecordColumns(
        r.topic, r.partition, r.offset[chosen], r.timestamp[chosen], r.key.take(chosen), r.value.take(chosen),
        r.header_start[chosen], r.next_offset,
    )  # fmt: skip
