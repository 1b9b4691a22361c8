"""Finds the record batches of a fetch that a router can forward as they are. It needs no Kafka.

If the number of tasks divides that of the partitions, producers have already sorted their records by task. Such a batch needs
no copy of each record, and no second compression. Its keys are still checked, because a producer may use any partition.

In the merge, one *stand-in* takes the place of its records. It has the offset and time of the first, and the batch as its value.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from fluvial.formats.avro.schema import SchemaSource
from fluvial.formats.columnar.records import I64, RecordColumns
from fluvial.formats.division import MAX_PACK_RECORDS
from fluvial.formats.packs import compact_records
from fluvial.stream_apps.views.routing.keys import TaskChooser
from fluvial.stream_apps.views.routing.merging import SINGLE_RECORD
from fluvial.transport.fetch import EncodedBatch
from fluvial.transport.partitioner import partition_for
from fluvial.transport.record_batches import TICK_HEADER, null_value_longs
from fluvial.transport.truncations import find_truncations

# A pack of its own costs more than copying fewer records.
MIN_BATCH_RECORDS = 400
# If the record keys of so many records lead to several tasks, decoding the batch would most likely be in vain.
_SAMPLED_RECORDS = 16


def replace_whole_batches(
    records: RecordColumns, batches: Sequence[EncodedBatch], chooser: TaskChooser, schemas: SchemaSource
) -> tuple[RecordColumns, I64 | None]:
    """Return the arguments of `Merge.add` for a fetch, with stand-ins for some of its batches.

    Raises:
        RegistryUnavailableError: a writer's schema is not known yet.
    """
    candidates = _locate_candidates(records, batches, chooser.tasks)
    tasks = chooser.for_records(records, schemas) if candidates else np.zeros(0, np.int64)
    whole_batches = {
        first_row: batch for first_row, batch in candidates.items() if _is_constant(tasks[_rows_of(first_row, batch)])
    }
    return _insert_stand_ins(records, whole_batches, tasks) if whole_batches else (records, None)


def _locate_candidates(records: RecordColumns, batches: Sequence[EncodedBatch], tasks: int) -> dict[int, EncodedBatch]:
    """Return the batches that can be forwarded if all their keys belong to one task, by their first rows."""
    batches = [batch for batch in batches if MIN_BATCH_RECORDS <= batch.count <= MAX_PACK_RECORDS]
    if not batches:
        return {}
    is_for_router = null_value_longs(records, TICK_HEADER).valid | find_truncations(records.key)
    candidates = {}
    for batch in batches:
        first_row, end_row = records.offset.searchsorted([batch.first_offset, batch.next_offset]).tolist()
        rows = slice(first_row, end_row)
        is_complete = end_row - first_row == batch.count
        # With several times, records of other partitions may belong between its own.
        if not is_complete or not _is_constant(records.timestamp[rows]) or is_for_router[rows].any():
            continue
        if _is_constant(partition_for(records.key[rows][:_SAMPLED_RECORDS], tasks)):
            candidates[first_row] = batch
    return candidates


def _insert_stand_ins(
    records: RecordColumns, batches: Mapping[int, EncodedBatch], tasks: I64
) -> tuple[RecordColumns, I64]:
    """``batches`` is by their first rows, and ``tasks`` by row."""
    is_remaining = np.ones(len(records), np.bool_)
    for first_row, batch in batches.items():
        is_remaining[first_row + 1 : first_row + batch.count] = False
    remaining_rows = np.flatnonzero(is_remaining)
    remaining = compact_records(records, remaining_rows)
    first_rows = list(batches)
    stand_ins = remaining_rows.searchsorted(first_rows)

    parts = [remaining.value.buffer, *(np.frombuffer(batch.content, np.uint8) for batch in batches.values())]
    bounds = np.cumsum(list(map(len, parts)))
    remaining.value.start[stand_ins] = bounds[:-1]
    remaining.value.length[stand_ins] = np.diff(bounds)
    remaining.key.length[stand_ins] = -1
    remaining.header_start[stand_ins] = -1
    buffer = np.concatenate(parts)
    keys = replace(remaining.key, buffer=buffer)
    values = replace(remaining.value, buffer=buffer)

    batch_tasks = np.full(len(remaining), SINGLE_RECORD)
    batch_tasks[stand_ins] = tasks[first_rows]
    return replace(remaining, key=keys, value=values), batch_tasks


def _rows_of(first_row: int, batch: EncodedBatch) -> slice:
    return slice(first_row, first_row + batch.count)


def _is_constant(numbers: I64) -> bool:
    return bool((numbers == numbers[0]).all())
