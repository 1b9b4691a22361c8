"""Puts the unchanged records of a table's topic into packs for its tasks, for routers and commands. It needs no Kafka."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns, take_records
from fluvial.base.formats.columnar.strings import compact_strings
from fluvial.base.formats.division import MAX_PACK_BYTES, MAX_PACK_RECORDS
from fluvial.base.formats.packs import GUESSED_HEADER, RECORD_BATCH, Pack, copy_records
from fluvial.base.formats.record_batches import TICK_HEADER, null_value_longs, walk
from fluvial.base.formats.versions import PACK
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.format_header import build_version_header
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.base.transport.truncations import find_truncations
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.routing.keys import TaskChooser
from fluvial.stream_apps.views.routing.merging import SINGLE_RECORD, Merged, RecordMerge
from fluvial.stream_apps.views.routing.whole_batches import replace_whole_batches

# The size limit for the contents of a pack. Only a pack with a single record may exceed it.
CONTENT_BYTES = 512 << 10
# What a pack and Kafka add to a single record, apart from the offsets.
_OVERHEAD_BYTES = 1_024
# What a pack's offsets add for each partition of the table's topic.
_OFFSET_BYTES = 16


class Packer:
    """Makes the consecutive packs of all tasks of a table, from some offsets of its topic on.

    Attributes:
        next_offsets: by partition, the offsets up to which all tasks have got packs.
        schema_id: the registry's id of the schema of packs. Only other programs need it.
        origin_id: Kafka's id of the table's topic, which each pack names.
        max_pack_bytes: the size limit of a pack. A record that would need more becomes a dead letter.
    """

    def __init__(
        self,
        table: SqlTable,
        schema: Mapping[str, Any],
        schemas: SchemaSource,
        first_offsets: Sequence[int],
        generation: int = 0,
    ) -> None:
        self._table = table
        self._tasks = table.division.tasks
        self._chooser = TaskChooser(table, schema, self._tasks)
        self._schemas = schemas
        self._generation = generation
        self.next_offsets = np.array(first_offsets, np.int64)
        self.schema_id = 0
        self.origin_id = ""
        self.max_pack_bytes = MAX_PACK_BYTES

    def pack(self, batches: Iterable[RecordColumns]) -> list[ProducerRecord]:
        """Merge the next batches of any partitions by broker time, and return at least one pack for each task."""
        merge = RecordMerge(self._table.topic, self.next_offsets.tolist())
        for records in batches:
            merge.add(records)
        merge.set_ends(merge.fetched_offsets)
        packs = self.pack_merged(merge.take())
        while merge:
            packs += self.pack_merged(merge.take())
        return packs

    def parse(self, batch: FetchedBatch) -> tuple[RecordColumns, I64 | None]:
        """Return the records of a fetch, with stand-ins for the record batches that can be forwarded whole, and their tasks.

        Raises:
            RegistryUnavailableError: a writer's schema is not known yet.
        """
        if batch.select_encoded is None:
            return batch.columns(), None
        # The other half leaves room for the offsets of partitions that are added before it is packed.
        max_bytes = self._count_free_bytes(len(self.next_offsets)) // 2
        return replace_whole_batches(batch.columns(), batch.select_encoded(), max_bytes, self._chooser, self._schemas)

    def pack_merged(self, merged: Merged, unrouted: int = 0) -> list[ProducerRecord]:
        """Return at least one pack for each task. Marks, and the ticks of old topics, are left out.

        Raises:
            RegistryUnavailableError: a writer's schema is not known yet.
        """
        rows, task_bounds = self._sort_by_task(merged)
        is_sorted = self._tasks == 1 and len(rows) == len(merged.records)
        records = merged.records if is_sorted else take_records(merged.records, rows)
        max_bytes = self._count_free_bytes(len(merged.next_offsets))
        entries, contents, bounds = copy_records(records, merged.partitions[rows], max_bytes)
        is_batch = records.key.length == RECORD_BATCH
        record_bounds, end_offsets = _count_records(records, is_batch)
        start_offsets = np.zeros_like(merged.next_offsets)
        start_offsets[: len(self.next_offsets)] = self.next_offsets
        guess_headers = ((GUESSED_HEADER, b""),) if self._chooser.has_guessed else ()
        headers = (build_version_header(PACK), *guess_headers)
        packs = []
        for task, (task_begin, task_end) in enumerate(pairwise(task_bounds.tolist())):
            first_offsets = start_offsets
            for begin, end in _cut_packs(bounds, record_bounds, task_begin, task_end):
                own_entries = entries[begin:end]
                next_offsets = merged.next_offsets
                if end < task_end:
                    next_offsets = _advance(first_offsets, own_entries["partition"], end_offsets[begin:end])
                own_contents = contents[bounds[begin] : bounds[end]]
                pack = Pack(
                    self._generation, self.origin_id, unrouted, first_offsets, next_offsets, own_entries, own_contents
                )
                packs.append(ProducerRecord(None, pack.encode(self.schema_id), headers, task))
                first_offsets = next_offsets
        self.next_offsets = merged.next_offsets
        self._chooser.has_guessed &= unrouted > 0  # whole batches get their tasks before they wait in the merge
        return packs

    def _count_free_bytes(self, partitions: int) -> int:
        """Return how many bytes of contents fit into a pack."""
        return self.max_pack_bytes - _OVERHEAD_BYTES - _OFFSET_BYTES * partitions

    def _sort_by_task(self, merged: Merged) -> tuple[I64, I64]:
        """Return the rows to pack, and the bounds of each task among them."""
        records = merged.records
        rows = np.flatnonzero(~null_value_longs(records, TICK_HEADER).valid)
        if self._table.has_change_data and len(rows) and find_truncations(records.key[:1])[0]:
            # `RecordMerge` returns the copies of a truncation alone.
            return np.tile(rows, self._tasks), len(rows) * np.arange(self._tasks + 1)
        if self._tasks == 1 or not len(rows):
            return rows, np.array([0, *[len(rows)] * self._tasks])
        tasks = self._choose_tasks(merged)[rows].astype(np.int16)  # for a radix sort
        order = np.argsort(tasks, kind="stable")
        return rows[order], tasks[order].searchsorted(np.arange(self._tasks + 1))

    def _choose_tasks(self, merged: Merged) -> I64:
        single_rows = np.flatnonzero(merged.batch_tasks == SINGLE_RECORD)
        if len(single_rows) == len(merged.records):
            return self._chooser.for_records(merged.records, self._schemas)
        tasks = merged.batch_tasks.copy()
        tasks[single_rows] = self._chooser.for_records(take_records(merged.records, single_rows), self._schemas)
        return tasks


def _count_records(records: RecordColumns, is_batch: Mask) -> tuple[I64, I64]:
    """Return how many records of the origin precede each row, then their total, and the offset after each row's records."""
    counts = np.ones(len(records), np.int64)
    end_offsets = records.offset + 1
    if is_batch.any():
        headers = walk(compact_strings(records.value.take(is_batch)).buffer.tobytes())
        counts[is_batch] = headers.records
        end_offsets[is_batch] = headers.next_offset
    return np.append(0, np.cumsum(counts)), end_offsets


def _cut_packs(byte_bounds: I64, record_bounds: I64, begin: int, end: int) -> Iterator[tuple[int, int]]:
    """Divide the rows from ``begin`` to ``end`` into ranges that each fit into a pack. There is at least one range."""
    while True:
        limits = ((byte_bounds, CONTENT_BYTES), (record_bounds, MAX_PACK_RECORDS))
        fitting_end = min(int(bounds.searchsorted(bounds[begin] + limit, side="right")) - 1 for bounds, limit in limits)
        cut = min(max(fitting_end, begin + 1), end)
        yield begin, cut
        if cut == end:
            return
        begin = cut


def _advance(offsets: I64, partitions: np.ndarray, end_offsets: I64) -> I64:
    next_offsets = offsets.copy()
    np.maximum.at(next_offsets, partitions.astype(np.int64), end_offsets)
    return next_offsets
