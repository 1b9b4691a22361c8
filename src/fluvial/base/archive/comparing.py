"""Comparing an archive with the log: ``fluvial archive --verify``."""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa

from fluvial.base.archive.archiver import selected_partitions
from fluvial.base.archive.cells import RECORD, to_arrow
from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import Place, archived_files, check_chain, read_archive
from fluvial.base.archive.storage import ArchiveStorage
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.base.formats.columnar.records import EVERY_PARTITION, I64, RecordColumns
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.erased import read_erased, read_outdated, select_records, without_erased
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.settings import KafkaSettings

_SCHEMA = RECORD.remove(RECORD.get_field_index("timestamp_type"))


@dataclass(slots=True)
class Comparison:
    """The result for one topic, in records or offsets.

    ``equal`` records are the same in both. ``archived_only`` were removed from the log by compaction. ``waiting`` offsets are
    not archived yet. ``differences`` describe the first error of each partition.
    """

    topic: str
    equal: int = 0
    archived_only: int = 0
    waiting: int = 0
    differences: list[str] = field(default_factory=list)


class _ArchivedRows:
    """The archived records of a partition between two offsets, taken in ranges of ascending offsets."""

    def __init__(self, storage: ArchiveStorage, place: PartitionId, start: int, end: int) -> None:
        self._parts = self._read(storage, place, start, end)
        self._rows: list[pa.RecordBatch] = []
        self._next = start

    def until(self, end: int) -> pa.Table:
        """Return the rows after those that were returned before, up to an offset."""
        while self._next < end and (part := next(self._parts, None)) is not None:
            self._rows.append(_comparable(part))
            self._next = part.next_offset
        rows = pa.Table.from_batches(self._rows, _SCHEMA)
        count = int(np.searchsorted(_offsets(rows), end))
        self._rows = rows.slice(count).to_batches()
        return rows.slice(0, count)

    @staticmethod
    def _read(storage: ArchiveStorage, place: PartitionId, start: int, end: int) -> Iterator[RecordColumns]:
        gaps = check_chain(archived_files(storage, *place), *place)
        begins = [start, *(after for _, after in gaps if start < after < end)]
        ends = [*(first for first, after in gaps if start < after < end), end]
        for a, b in zip(begins, ends, strict=True):
            if a < b:
                yield from read_archive(storage, *place, start=a, end=b)


async def compare_with_log(
    kafka: KafkaSettings,
    topics: Sequence[str],
    directory: Place,
    report: ReportProgress = no_report,
    partitions: range = EVERY_PARTITION,
) -> list[Comparison]:
    """Compare all archived records that the log still has, by offset, timestamp, key, value and headers.

    Raises:
        ProvisioningError: a topic does not exist.
        ArchiveError: a file is damaged or missing.
        TransportError: Kafka does not answer.
    """
    storage = storage_at(directory)
    comparisons = {topic: Comparison(topic) for topic in topics}
    counts = await asyncio.to_thread(partition_counts, kafka, set(comparisons))
    erased = await asyncio.to_thread(read_erased, kafka, list(comparisons))
    outdated = await asyncio.to_thread(read_outdated, kafka, list(comparisons))
    places = selected_partitions(counts, partitions)
    async with open_log_reader(kafka, comparisons) as reader:
        bounds = await reader.bounds(places)
        ranges: dict[str, dict[int, tuple[int, int]]] = {topic: {} for topic in topics}
        for place in places:
            first, end = bounds[place]
            files = await asyncio.to_thread(archived_files, storage, *place)
            await asyncio.to_thread(check_chain, files, *place)
            archived = files[-1].next if files else first
            to = comparisons[place[0]]
            to.waiting += max(end - max(archived, first), 0)
            if not first <= archived <= end:
                to.differences.append(
                    f"{place[0]}[{place[1]}] is archived up to offset {archived - 1}, the log has {first} to {end - 1}"
                )
            start = max(first, files[0].first if files else first)
            end = min(archived, end)
            if start < end:
                ranges[place[0]][place[1]] = start, end
        for topic, comparison in comparisons.items():
            rows = {at: _ArchivedRows(storage, (topic, at), *offsets) for at, offsets in ranges[topic].items()}
            async for batch in read_batches(reader, topic, ranges[topic]):
                if batch.partition not in rows:
                    continue  # only the first difference of a partition is reported
                end = min(batch.next_offset, ranges[topic][batch.partition][1])
                records = without_erased(await asyncio.to_thread(batch.columns), erased)
                records = select_records(records, np.flatnonzero(~outdated.contains(records)))
                if difference := await asyncio.to_thread(_compare, comparison, rows[batch.partition], records, end):
                    comparison.differences.append(difference)
                    del rows[batch.partition]
                report(ProgressUpdate(topic, f"{comparison.equal:,} equal records"))
    return list(comparisons.values())


def _compare(to: Comparison, rows: _ArchivedRows, log: RecordColumns, end: int) -> str:
    """Count the records of a batch below ``end``. Return a description of the first difference, empty if there is none."""
    archived = rows.until(end)
    logged_rows = pa.Table.from_batches([_comparable(log)], _SCHEMA)
    logged_rows = logged_rows.slice(0, int(np.searchsorted(_offsets(logged_rows), end)))
    have, want = _offsets(archived), _offsets(logged_rows)
    where = f"{log.topic}[{log.partition}]"
    missing = want[~np.isin(want, have)]
    if len(missing):
        return f"{where}@{missing[0]} is missing in the archive"
    same = archived.take(np.searchsorted(have, want))
    if not same.equals(logged_rows):
        first = next(i for i in range(len(want)) if not same.slice(i, 1).equals(logged_rows.slice(i, 1)))
        return f"{where}@{want[first]} differs from the log"
    to.equal += len(want)
    to.archived_only += len(have) - len(want)
    return ""


def _comparable(records: RecordColumns) -> pa.RecordBatch:
    return to_arrow(records, np.zeros(len(records), np.bool_)).drop_columns(["timestamp_type"])


def _offsets(rows: pa.Table) -> I64:
    offsets: I64 = rows["offset"].to_numpy()
    return offsets
