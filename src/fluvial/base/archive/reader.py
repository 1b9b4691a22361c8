"""Read the archived records of a partition, in the same form as from Kafka; and find and check the files that it has.

In a local folder, a file is ``topic=T/partition=N/log_date=D/<first>-<next>-<crc>.parquet``. Its name says that it holds every
committed record from offset ``first`` up to, not including, ``next``; ``crc`` is the CRC-32 (zlib's) of its bytes.

for records in read_archive(Path("/archive"), "iot.readings", 3, start=18_000):
    ...                                              # a RecordColumns, offsets ascending from one to the next
"""

import mmap
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from fluvial.base.archive.cells import RECORD, from_arrow
from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.storage import ArchiveError, ArchiveFile, ArchiveStorage
from fluvial.base.formats.columnar.records import RecordColumns, Spans
from fluvial.base.formats.versions import ARCHIVE_FILE

__all__ = [
    "ArchiveError",
    "ArchiveFile",
    "Footer",
    "TimeUnit",
    "archived_bounds",
    "archived_files",
    "archived_gaps",
    "archived_partitions",
    "check_chain",
    "damaged_file",
    "files_covering",
    "open_file",
    "read_archive",
    "time_unit_of",
    "verify",
]

TimeUnit = Literal["ms", "us"]
RECORDS, EVENTS, RESULTS = "records", "events", "results"
# The `Footer.follows` of a partition's first file.
NOTHING = -1
_PREFIX = "fluvial."

# An archive: its path or URL, or its opened storage.
Place = str | Path | ArchiveStorage


def archived_partitions(directory: Place, topic: str) -> list[int]:
    """Return the partitions of a topic that the archive has files of, ascending."""
    storage = storage_at(directory)
    return [p for p in storage.partitions(topic) if archived_files(storage, topic, p)]


def archived_files(directory: Place, topic: str, partition: int) -> list[ArchiveFile]:
    """Return a partition's finished files in offset order.

    Raises:
        ArchiveError: two files have the same offsets.
    """
    files = storage_at(directory).files(topic, partition)
    for a, b in pairwise(files):
        if b.first < a.next:
            raise ArchiveError(
                f"{a.location} and {b.name} both have the offsets {b.first} to {min(a.next, b.next) - 1}",
                hint="one of them was copied there, or written for another topic of that name; move it away",
            )
    return files


def files_covering(files: Sequence[ArchiveFile], start: int, end: int | None) -> list[ArchiveFile]:
    """Return the files with offsets between ``start`` and ``end`` (exclusive; None: the archive's end)."""
    return [f for f in files if f.next > start and (end is None or f.first < end)]


@dataclass(frozen=True, slots=True)
class Footer:
    """The metadata in a file.

    ``content`` is `RECORDS`, `EVENTS` (decoded) or `RESULTS` (of a view). ``follows`` is the end of the archive when the file
    was started: its own ``first``, less if a gap was accepted, `NOTHING` for the first file. A gap is a range of offsets that
    Kafka had deleted before they were archived. ``topic_id`` is Kafka's id, which differs if a topic is recreated; empty if the
    brokers have none.
    """

    content: str
    topic: str
    topic_id: str
    partition: int
    first: int
    next: int
    follows: int
    rows: int
    time_unit: TimeUnit = "ms"

    def metadata(self) -> dict[str, str]:
        """Return the key-value metadata for Parquet."""
        values: dict[str, Any] = {
            "content": self.content, "topic": self.topic, "topic_id": self.topic_id,
            "partition": self.partition, "first_offset": self.first, "next_offset": self.next,
            "follows_offset": self.follows, "records": self.rows,
        }  # fmt: skip
        return {_PREFIX + name: str(value) for name, value in ARCHIVE_FILE.add_version(values).items()}


def time_unit_of(schema: pa.Schema) -> TimeUnit:
    """Return the unit of the times in a file with these columns."""
    return "us" if schema.field("timestamp").type.unit == "us" else "ms"


def open_file(file: ArchiveFile, topic: str, partition: int) -> tuple[pq.ParquetFile, Footer]:
    """Open a file and read its footer. The caller closes the file. Its bytes are not verified: see `verify`.

    Raises:
        ArchiveError: it is damaged, or does not match its name and folder.
    """
    try:
        parquet = pq.ParquetFile(file.local or file.storage.reading(file), pre_buffer=False)
    except (pa.ArrowException, OSError) as e:
        raise damaged_file(file, e) from None
    try:
        return parquet, _footer(parquet, file, topic, partition)
    except BaseException:
        parquet.close()
        raise


def verify(file: ArchiveFile) -> None:
    """Compare the bytes of a local file with its checksum.

    Raises:
        ArchiveError: they differ, or cannot be read.
    """
    try:
        with file.path.open("rb") as opened_file, mmap.mmap(opened_file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            actual_crc = zlib.crc32(data)
    except (OSError, ValueError) as e:
        raise damaged_file(file, e) from None
    if actual_crc != file.crc:
        raise damaged_file(file, f"the CRC-32 of its bytes is {actual_crc:08x}")


def damaged_file(file: ArchiveFile, why: object) -> ArchiveError:
    """Return the error of a file that cannot be read."""
    return ArchiveError(
        f"{file.location} is damaged: {why}",
        hint="restore it from a copy; or, if Kafka still has its offsets, move it and all later ones of its folder away "
        "and run `fluvial archive` again",
    )


def _footer(parquet: pq.ParquetFile, file: ArchiveFile, topic: str, partition: int) -> Footer:
    try:
        metadata = {k.decode(): v.decode() for k, v in (parquet.metadata.metadata or {}).items()}
        said = {name.removeprefix(_PREFIX): value for name, value in metadata.items() if name.startswith(_PREFIX)}
        ARCHIVE_FILE.require_known(said, file.location)  # first, because another format may lack the other fields
        footer = Footer(
            said["content"], said["topic"], said["topic_id"], int(said["partition"]), int(said["first_offset"]),
            int(said["next_offset"]), int(said["follows_offset"]), int(said["records"]),
            time_unit_of(parquet.schema_arrow),
        )  # fmt: skip
    except KeyError, ValueError:
        raise damaged_file(file, "it does not have the footer of an archive file") from None
    expected, actual = (
        (topic, partition, file.first, file.next),
        (footer.topic, footer.partition, footer.first, footer.next),
    )
    if expected != actual:
        raise ArchiveError(
            f"{file.location} contains {footer.topic}[{footer.partition}] from {footer.first} to {footer.next - 1}",
            hint="move it back to its own name and folder",
        )
    if parquet.metadata.num_rows != footer.rows:
        raise damaged_file(file, f"it has {parquet.metadata.num_rows} rows, not {footer.rows}")
    return footer


def check_chain(files: list[ArchiveFile], topic: str, partition: int) -> list[tuple[int, int]]:
    """Check that each file continues the previous one. Return the accepted gaps, as (first missing offset, end of the gap).

    Raises:
        ArchiveError: a file is missing between two others.
    """
    gaps = []
    for a, b in pairwise(files):
        if a.next == b.first:
            continue
        parquet, footer = open_file(b, topic, partition)
        parquet.close()
        if footer.follows != a.next:
            raise ArchiveError(
                f"{b.folder} has no file with the offsets {a.next} to {b.first - 1}",
                hint=f"restore the missing file; {b.name} was written after one that ended at {footer.follows - 1}",
            )
        gaps.append((a.next, b.first))
    return gaps


CHUNK_ROWS = 100_000


def archived_bounds(directory: Place, topic: str, partition: int) -> tuple[int, int]:
    """Return the archived offsets of a partition: the first, and the one after the last.

    Raises:
        ArchiveError: there are none, or two files have the same offsets.
    """
    files = _files(directory, topic, partition)
    return files[0].first, files[-1].next


def archived_gaps(directory: Place, topic: str, partition: int) -> list[tuple[int, int]]:
    """Return the offsets that were deleted before they were archived, as (first missing offset, first offset after them).

    Raises:
        ArchiveError: the archive does not have the partition, or a file is missing.
    """
    return check_chain(_files(directory, topic, partition), topic, partition)


def read_archive(
    directory: Place, topic: str, partition: int, *, start: int = 0, end: int | None = None
) -> Iterator[RecordColumns]:
    """Yield the archived records of a partition with ``start`` ≤ offset < ``end``, in offset order.

    ``end`` None means the end of the archive. If the log no longer had ``start`` when the archive was started, reading starts at
    the first archived offset, like Kafka's "earliest". Each yielded batch starts at the ``next_offset`` of the previous one, and
    the last one's is ``end`` (also if it has no rows). It yields at most `CHUNK_ROWS` rows at a time.

    Raises:
        ArchiveError: the archive lacks some of these offsets, or a file is damaged; all records before that are correct.
    """
    files = _files(directory, topic, partition)
    end = files[-1].next if end is None else end
    if end > files[-1].next:
        raise ArchiveError(
            f"the archive of {topic}[{partition}] in {directory} ends at {files[-1].next - 1}, "
            f"{end - files[-1].next} offsets short",
            hint="run `fluvial archive` first, or choose an earlier end",
        )
    _check_begin(files[0], topic, partition, start)
    covering_files = files_covering(files, start, end)
    for first, after in check_chain(covering_files, topic, partition):
        raise ArchiveError(
            f"{topic}[{partition}] has no offsets {first} to {after - 1} in {directory}: they were deleted from Kafka "
            "before they were archived",
            hint=f"read up to {first}, and from {after} on",
        )
    for f in covering_files:
        yield from _read(f, topic, partition, start, end)


def _files(directory: Place, topic: str, partition: int) -> list[ArchiveFile]:
    files = archived_files(directory, topic, partition)
    if not files:
        known = ", ".join(map(str, archived_partitions(directory, topic)))
        raise ArchiveError(
            f"{directory} has no archive of {topic}[{partition}]",
            hint=f"it has the partitions {known}" if known else f"fluvial archive {topic} --to {directory}",
        )
    return files


def _check_begin(first: ArchiveFile, topic: str, partition: int, start: int) -> None:
    if start >= first.first:
        return
    parquet, footer = open_file(first, topic, partition)
    parquet.close()
    if footer.follows != NOTHING:
        raise ArchiveError(
            f"{first.folder} has no file with the offsets {start} to {first.first - 1}: its first file follows "
            f"one that ended at {footer.follows - 1}",
            hint=f"restore the earlier files, or start at {first.first}",
        )


def _read(file: ArchiveFile, topic: str, partition: int, start: int, end: int) -> Iterator[RecordColumns]:
    """Yield a file's records between two offsets; the last batch ends where the file does."""
    last: RecordColumns | None = None
    for records in _pieces(file, topic, partition):
        chosen = _between(records, start, end)
        if not len(chosen):
            continue
        if last is not None:
            yield last
        last = chosen
    if last is None:
        nothing = np.zeros(0, np.int64)
        spans = Spans(np.zeros(0, np.uint8), nothing, nothing)
        last = RecordColumns(topic, partition, nothing, nothing, spans, spans, nothing, 0)
    yield replace(last, next_offset=min(file.next, end))


def _pieces(file: ArchiveFile, topic: str, partition: int) -> Iterator[RecordColumns]:
    with file.storage.fetched(file) as local:
        yield from _local_pieces(local, topic, partition)


def _local_pieces(file: ArchiveFile, topic: str, partition: int) -> Iterator[RecordColumns]:
    verify(file)
    parquet, footer = open_file(file, topic, partition)
    with parquet:
        if footer.content != RECORDS:
            raise ArchiveError(
                f"{file.location} contains decoded {footer.content}",
                hint="use an archive made without --decoded and --results",
            )
        before = file.first - 1
        for group in range(parquet.metadata.num_row_groups):
            try:
                table: pa.Table = parquet.read_row_group(group)
                if footer.time_unit == "us":
                    table = table.cast(RECORD)
            except (pa.ArrowException, OSError) as e:
                raise damaged_file(file, e) from None
            if not table.schema.equals(RECORD):
                raise damaged_file(file, "it does not have the columns of an archive")
            for at in range(0, table.num_rows, CHUNK_ROWS):
                records = from_arrow(table.slice(at, CHUNK_ROWS), topic, partition)
                if (np.diff(records.offset, prepend=before) <= 0).any() or records.offset[-1] >= file.next:
                    raise damaged_file(file, "its offsets do not ascend within its range")
                before = int(records.offset[-1])
                yield records


def _between(records: RecordColumns, start: int, end: int) -> RecordColumns:
    a, b = np.searchsorted(records.offset, [start, end])
    if a == 0 and b == len(records):
        return records
    rows = np.arange(a, b)
    return RecordColumns(
        records.topic,
        records.partition,
        records.offset[rows],
        records.timestamp[rows],
        records.key.take(rows),
        records.value.take(rows),
        records.header_start[rows],
        int(records.offset[b - 1]) + 1 if b > a else start,
    )
