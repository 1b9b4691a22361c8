"""Turns the records of a table's topic into packs for its tasks. It needs no Kafka."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np

from fluvial.formats.avro.schema import SchemaSource
from fluvial.formats.columnar.records import I64, RecordColumns
from fluvial.formats.division import MAX_PACK_BYTES
from fluvial.formats.packs import MAX_PACK_RECORDS, Pack, copy_records
from fluvial.stream_apps.views.declare.definitions import SqlTable
from fluvial.stream_apps.views.routing.keys import TaskChooser
from fluvial.stream_apps.views.routing.merging import Merge, Merged
from fluvial.transport.publisher import ProducerRecord
from fluvial.transport.record_batches import TICK_HEADER, null_value_longs
from fluvial.transport.truncations import find_truncations

# Only a pack with a single record has more contents.
CONTENT_BYTES = 512 << 10
# What a pack and Kafka add to a single record, apart from the offsets.
_OVERHEAD_BYTES = 1_024


class Packer:
    """Makes the consecutive packs of all tasks of a table, from some offsets of its topic on.

    Attributes:
        next_offsets: all tasks have got packs up to these.
        schema_id: that of packs in the registry. Only other programs need it.
        origin_id: see `PACK_SCHEMA`.
        max_pack_bytes: a record that would need more becomes a dead letter.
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
        """Like `pack_merged`, for the next batches of any partitions."""
        merge = Merge(self._table.topic, self.next_offsets.tolist())
        for records in batches:
            merge.add(records)
        merge.set_ends(merge.fetched_offsets)
        packs = self.pack_merged(merge.take())
        while merge:
            packs += self.pack_merged(merge.take())
        return packs

    def pack_merged(self, merged: Merged, unrouted: int = 0) -> list[ProducerRecord]:
        """Return at least one pack for each task. Ticks and marks are left out.

        Raises:
            RegistryUnavailableError: a writer's schema is not known yet.
        """
        rows, task_bounds = self._sort_by_task(merged.records)
        max_bytes = self.max_pack_bytes - _OVERHEAD_BYTES - 2 * merged.next_offsets.nbytes
        records = (
            merged.records if self._tasks == 1 and len(rows) == len(merged.records) else _take(merged.records, rows)
        )
        entries, contents, bounds = copy_records(records, merged.partitions[rows], max_bytes)
        start_offsets = np.zeros_like(merged.next_offsets)
        start_offsets[: len(self.next_offsets)] = self.next_offsets
        packs = []
        for task, (task_begin, task_end) in enumerate(pairwise(task_bounds.tolist())):
            first_offsets = start_offsets
            for begin, end in _cut_packs(bounds, task_begin, task_end):
                own_entries = entries[begin:end]
                next_offsets = merged.next_offsets if end == task_end else _advance(first_offsets, own_entries)
                own_contents = contents[bounds[begin] : bounds[end]]
                pack = Pack(
                    self._generation, self.origin_id, unrouted, first_offsets, next_offsets, own_entries, own_contents
                )
                packs.append(ProducerRecord(None, pack.encode(self.schema_id), partition=task))
                first_offsets = next_offsets
        self.next_offsets = merged.next_offsets
        return packs

    def _sort_by_task(self, records: RecordColumns) -> tuple[I64, I64]:
        """Return the rows to pack, and the bounds of each task among them."""
        rows = np.flatnonzero(~null_value_longs(records, TICK_HEADER).valid)
        if self._table.has_change_data and len(rows) and find_truncations(records.key[:1])[0]:
            # `Merge` returns the copies of a truncation alone.
            return np.tile(rows, self._tasks), len(rows) * np.arange(self._tasks + 1)
        if self._tasks == 1 or not len(rows):
            return rows, np.array([0, *[len(rows)] * self._tasks])
        tasks = self._chooser.for_records(records, self._schemas)[rows].astype(np.int16)  # for a radix sort
        order = np.argsort(tasks, kind="stable")
        return rows[order], tasks[order].searchsorted(np.arange(self._tasks + 1))


def _take(records: RecordColumns, rows: I64) -> RecordColumns:
    return replace(
        records,
        offset=records.offset[rows],
        timestamp=records.timestamp[rows],
        key=records.key.take(rows),
        value=records.value.take(rows),
        header_start=records.header_start[rows],
    )


def _cut_packs(bounds: I64, begin: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield at least one range of rows."""
    while True:
        fitting_end = int(bounds.searchsorted(bounds[begin] + CONTENT_BYTES, side="right")) - 1
        cut = min(max(fitting_end, begin + 1), begin + MAX_PACK_RECORDS, end)
        yield begin, cut
        if cut == end:
            return
        begin = cut


def _advance(offsets: I64, entries: np.ndarray) -> I64:
    next_offsets = offsets.copy()
    np.maximum.at(next_offsets, entries["partition"].astype(np.int64), entries["offset"] + 1)
    return next_offsets
