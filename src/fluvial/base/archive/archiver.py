"""The archiver, which copies topics into Parquet files: from the end of the archive to the end of the log, or continuously.

It has one `PartitionWriter` for each partition, and decides when a file is finished. Several archivers can share a topic, each
with its own range of partitions. It leaves out erased records, and the outdated ones: replaced rows of result topics that an
erasure has listed. A gap stops the archiver unless the user accepts it with ``--from-available``.
"""

import asyncio
import io
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.parquet as pq

from fluvial.base.archive.erasing import OutdatedFilter
from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.microseconds import archived_time_units, format_in_microseconds, milliseconds_error
from fluvial.base.archive.reader import RECORDS, Place, TimeUnit, archived_files, archived_partitions, open_file
from fluvial.base.archive.storage import SCHEMA_FILE, ArchiveError, ArchiveFile, ArchiveStorage, unwritable_archive
from fluvial.base.archive.writer import FILE_BYTES, GROUP_BYTES, RAW, PartitionWriter, RowFormat
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.base.formats.columnar.records import EVERY_PARTITION
from fluvial.base.transport.admin import KafkaAdmin, partition_counts
from fluvial.base.transport.erased import NOTHING_ERASED, read_erased, read_outdated, without_erased
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.gaps import AcceptedGaps, Gap
from fluvial.base.transport.offset_bitmaps import OffsetBitmaps
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.reading import LogReader, OffsetGoneError, open_log_reader
from fluvial.settings import KafkaSettings


def show_new_columns(storage: ArchiveStorage, topic: str, schema: pa.Schema, own: range = EVERY_PARTITION) -> None:
    """Make all columns of ``schema`` visible to readers of the archived events, if older files lack some.

    pyarrow, pandas and DuckDB take the columns from the first file, and omit others silently. So an empty file with all columns
    is put before it. Only the archiver whose ``own`` partitions include the first file does that.
    """
    partitions = sorted(archived_partitions(storage, topic), key=str)
    if not partitions or partitions[0] not in own:
        return
    first = archived_files(storage, topic, partitions[0])[0]
    if (stored := storage.read_beside(first, SCHEMA_FILE)) is not None:
        known = pq.read_schema(io.BytesIO(stored))
    else:
        parquet, _ = open_file(first, topic, partitions[0])
        with parquet:
            known = parquet.schema_arrow
    added = [field for field in schema if field.name not in known.names]
    if added:
        data = io.BytesIO()
        pq.write_table(pa.schema([*known.remove_metadata(), *added]).empty_table(), data)
        storage.write_beside(first, SCHEMA_FILE, data.getvalue())


def selected_partitions(counts: Mapping[str, int], partitions: range) -> list[PartitionId]:
    """Return the (topic, partition) pairs whose partition is in a range, given the number of partitions of each topic.

    Raises:
        ArchiveError: there are none.
    """
    selected = [(topic, p) for topic, count in counts.items() for p in range(count) if p in partitions]
    if counts and not selected:
        raise ArchiveError(
            f"there is no partition {partitions.start} in {', '.join(counts)}", hint="correct --partitions"
        )
    return selected


# Adds the finished files of a topic to a catalogue, such as that of Apache Iceberg.
RegisterFiles = Callable[[ArchiveStorage, str], object]

POLL_SECONDS = 0.25
# The records of all partitions that wait to become a row group.
MEMORY_BYTES = 256 << 20


@dataclass(frozen=True, slots=True)
class FileRolling:
    """Limits after which a file is completed: bytes before compression, and seconds since its first record.

    By default, small files wait longer. They cannot be merged afterwards: no store can replace several files at once, so
    readers of a folder would see records twice or not at all.
    """

    file_bytes: int = FILE_BYTES
    file_seconds: float | None = None

    def seconds(self, file_bytes: int) -> float:
        """Return the age at which a file of this size is completed."""
        if self.file_seconds is not None:
            return self.file_seconds
        return 300.0 if file_bytes >= GROUP_BYTES else 3600.0


@dataclass(slots=True)
class ArchiveCounts:
    """Counts for one topic: records and files written, their size, and deleted offsets that were accepted."""

    topic: str
    records: int = 0
    files: int = 0
    bytes: int = 0
    skipped: int = 0


class Archiver:
    """Archives topics into a directory or object store. `archived` has the counts by topic."""

    def __init__(
        self,
        kafka: KafkaSettings,
        topics: Sequence[str],
        directory: Place,
        *,
        partitions: range = EVERY_PARTITION,
        rows: Mapping[str, RowFormat] | None = None,
        time_unit: TimeUnit = "ms",
        from_available: AcceptedGaps | None = None,
        rolling: FileRolling | None = None,
        register: RegisterFiles | None = None,
        report: ReportProgress = no_report,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Create an archiver, without connecting.

        ``rows`` says by topic how records become rows; the default is raw records. ``from_available`` has the accepted gaps.
        ``register`` is called in a thread when a topic has new files, and once at the start. An archive whose times are in
        microseconds keeps that unit, whatever ``time_unit`` is.
        """
        self._kafka = kafka
        self._partitions = partitions
        self._rows = {topic: (rows or {}).get(topic, RAW) for topic in topics}
        self._time_unit = time_unit
        self._storage = storage_at(directory)
        self._from_available = from_available or AcceptedGaps()
        self._rolling = rolling or FileRolling()
        self._register = register
        self._unregistered = set(topics)
        self._report = report
        self._clock = clock
        self._writers: dict[PartitionId, PartitionWriter] = {}
        self._started: dict[PartitionId, float] = {}
        self._goals: dict[PartitionId, int] = {}
        self._first: dict[PartitionId, int] = {}
        self._ids: Mapping[str, str] = {}
        self._erased = NOTHING_ERASED
        self._outdated = OutdatedFilter(self._storage, OffsetBitmaps())
        self._pool = ThreadPoolExecutor(2, "fluvial-archive")
        self.archived = {topic: ArchiveCounts(topic) for topic in dict.fromkeys(topics)}

    async def run(self, stop: asyncio.Event, *, follow: bool) -> None:
        """Archive the current log, or with ``follow`` continue until ``stop``. All written files are then complete.

        Raises:
            ProvisioningError: a topic does not exist.
            ArchiveError: an archive cannot be continued or written, or records were deleted before they were archived.
            TransportError: Kafka does not answer, or the log is corrupt.
        """
        with ExitStack() as held:
            for topic in self.archived:
                held.enter_context(self._storage.locked(topic, self._partitions))
            counts = await asyncio.to_thread(partition_counts, self._kafka, set(self.archived))
            admin = KafkaAdmin.connect(self._kafka)
            self._ids = await asyncio.to_thread(admin.topic_ids, list(self.archived))
            self._erased = await asyncio.to_thread(read_erased, self._kafka, list(self.archived))
            outdated = await asyncio.to_thread(read_outdated, self._kafka, list(self.archived))
            self._outdated = OutdatedFilter(self._storage, outdated)
            for topic in self.archived:
                await self._in_thread(self._choose_time_unit, topic)
            await self._open(selected_partitions(counts, self._partitions))
            for topic, rows in self._rows.items():
                if rows.content != RECORDS:
                    await self._in_thread(show_new_columns, self._storage, topic, rows.schema, self._partitions)
            async with open_log_reader(self._kafka, self.archived) as reader:
                try:
                    await self._begin(reader)
                    await self._copy(reader, stop, follow)
                    await self._finish_all()
                    await self._register_files()
                except OffsetGoneError as e:
                    await self._finish_all()
                    first, end = (await reader.bounds([e.place]))[e.place]
                    raise self._missing_records([Gap(*e.place, e.offset, first, end)]) from None
                finally:
                    self._pool.shutdown()
                    for writer in self._writers.values():
                        writer.abandon()

    def _choose_time_unit(self, topic: str) -> None:
        units = archived_time_units(self._storage, topic, self._partitions)
        if self._time_unit == "us" and "ms" in units:
            raise milliseconds_error(self._storage, topic)
        if self._time_unit == "us" or "us" in units:
            self._rows[topic] = format_in_microseconds(self._rows[topic])

    async def _open(self, places: Iterable[PartitionId]) -> None:
        for place in places:
            self._writers[place] = await self._in_thread(self._new_writer, *place)

    def _new_writer(self, topic: str, partition: int) -> PartitionWriter:
        return PartitionWriter(
            self._storage,
            topic,
            partition,
            topic_id=self._ids.get(topic, ""),
            rows=self._rows[topic],
            file_bytes=self._rolling.file_bytes,
        )

    async def _begin(self, reader: LogReader) -> None:
        bounds = await reader.bounds(self._writers)
        gaps = []
        for place, writer in self._writers.items():
            first, end = bounds[place]
            self._goals[place] = end
            if writer.next_offset is None:
                writer.begin(first)
            elif not first <= writer.next_offset <= end:
                gap = Gap(*place, writer.next_offset, first, end)
                if self._from_available.accepts(gap):
                    writer.begin(first)
                    self.archived[place[0]].skipped += gap.lost
                else:
                    gaps.append(gap)
            self._first[place] = writer.next_offset or 0
        if gaps:
            raise self._missing_records(gaps)
        reader.start({place: self._first[place] for place in self._writers})

    async def _copy(self, reader: LogReader, stop: asyncio.Event, follow: bool) -> None:
        left = {place for place, goal in self._goals.items() if follow or self._first[place] < goal}
        while left and not stop.is_set():
            batches = await reader.fetch(POLL_SECONDS)
            for written in await asyncio.gather(*(self._in_thread(self._write, b) for b in batches)):
                self._count(written)
            await self._limit_memory()
            for b in batches:
                place = (b.topic, b.partition)
                if not follow and b.next_offset >= self._goals[place]:
                    left.discard(place)
                    reader.stop(place)
            await self._finish_old()
            await self._register_files()
            if follow:
                await self._add_partitions(reader)
            self._show(follow)

    async def _limit_memory(self) -> None:
        """Write row groups early if there are many partitions."""
        while sum(w.waiting_bytes for w in self._writers.values()) > MEMORY_BYTES:
            largest = max(self._writers.values(), key=lambda w: w.waiting_bytes)
            await self._in_thread(largest.write_group)

    async def _add_partitions(self, reader: LogReader) -> None:
        """Include partitions that were added to the topics."""
        added = {(t, p) for t in self.archived for p in reader.partitions(t) if p in self._partitions}
        added -= self._writers.keys()
        if added:
            await self._finish_all()
            await self._open(sorted(added))
            await self._begin(reader)

    def _write(self, batch: FetchedBatch) -> tuple[PartitionId, int, list[ArchiveFile]]:
        place = (batch.topic, batch.partition)
        records = self._outdated.apply(without_erased(batch.columns(), self._erased))
        self._started.setdefault(place, self._clock())
        finished = self._writers[place].write(records, batch.log_append_time(records.offset))
        return place, len(records), finished

    def _count(self, written: tuple[PartitionId, int, list[ArchiveFile]]) -> None:
        place, records, finished = written
        to = self.archived[place[0]]
        to.records += records
        if finished:
            self._unregistered.add(place[0])
            self._started.pop(place, None)
            if self._writers[place].unfinished_bytes:  # the next day's file
                self._started[place] = self._clock()
        to.files += len(finished)
        to.bytes += sum(file.size for file in finished)

    async def _register_files(self) -> None:
        while self._register and self._unregistered:
            await self._in_thread(self._register, self._storage, self._unregistered.pop())

    async def _finish_old(self) -> None:
        now = self._clock()
        limits = {p: self._rolling.seconds(self._writers[p].unfinished_bytes) for p in self._started}
        await self._finish([p for p, started in self._started.items() if now - started >= limits[p]])

    async def _finish_all(self) -> None:
        await self._finish(list(self._writers))

    async def _finish(self, places: Sequence[PartitionId]) -> None:
        finished = await asyncio.gather(*(self._in_thread(self._writers[p].finish_file) for p in places))
        for place, file in zip(places, finished, strict=True):
            self._count((place, 0, [file] if file else []))

    def _show(self, follow: bool) -> None:
        for topic, done in self.archived.items():
            mine = [p for p in self._writers if p[0] == topic]
            total = sum(max(self._goals[p] - self._first[p], 0) for p in mine)
            if follow or not total:
                self._report(ProgressUpdate(topic, f"{done.records:,} records in {done.files} finished files"))
            else:
                at = sum(min(self._writers[p].next_offset or 0, self._goals[p]) - self._first[p] for p in mine)
                self._report(ProgressUpdate(topic, f"{done.records:,} records", at, total))

    def _missing_records(self, gaps: Sequence[Gap]) -> ArchiveError:
        said = "; ".join(
            f"{g.topic}[{g.partition}] is archived up to offset {g.wanted - 1}, "
            f"but the log now has offsets {g.first} to {g.end - 1}"
            + (f": {g.lost} offsets were deleted before they were archived" if g.lost else "")
            for g in gaps
        )
        if any(not g.lost for g in gaps):
            return ArchiveError(said, hint="the topic was recreated or truncated: archive it into another directory")
        names = " ".join(dict.fromkeys(g.topic for g in gaps))
        accepted = " ".join(f"--from-available {g.choice}" for g in gaps)
        if self._partitions != EVERY_PARTITION:
            accepted += f" --partitions {self._partitions[0]}-"
            accepted += "" if self._partitions.stop == EVERY_PARTITION.stop else str(self._partitions[-1])
        return ArchiveError(
            said, hint=f"to accept the gap, run fluvial archive {names} --to {self._storage} {accepted}"
        )

    async def _in_thread[R](self, call: Callable[..., R], *args: object) -> R:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._pool, call, *args)
        except OSError as e:
            raise unwritable_archive(self._storage, e) from None
