"""Finds the record batches of a fetch that a router can forward as they are. It needs no Kafka.

If the number of tasks divides the number of partitions, producers have already sorted their records by task. Such a batch needs
no copy of each record, and no second compression. Its keys are still checked, because a producer may use any partition.

In the merge, one stand-in record takes the place of the batch's records. It has the offset and time of the first record, and the
whole batch as its value.
"""

from dataclasses import replace

import numpy as np

from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns
from fluvial.base.formats.division import MAX_PACK_RECORDS
from fluvial.base.formats.packs import RECORD_BATCH, compact_records
from fluvial.base.formats.record_batches import TICK_HEADER, null_value_longs
from fluvial.base.transport.fetch import EncodedBatches
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.truncations import find_truncations
from fluvial.stream_apps.views.routing.keys import TaskChooser
from fluvial.stream_apps.views.routing.merging import SINGLE_RECORD

# For a batch with fewer records, copying them costs less than the task would spend on opening the batch.
MIN_BATCH_RECORDS = 32
# If the keys of this many first records lead to several tasks, decoding the fetch would most likely be in vain.
SAMPLED_RECORDS = 16


def replace_whole_batches(
    records: RecordColumns, batches: EncodedBatches, max_bytes: int, chooser: TaskChooser, schemas: SchemaSource
) -> tuple[RecordColumns, I64 | None]:
    """Return the arguments of `RecordMerge.add` for a fetch, with stand-ins for some batches of at most ``max_bytes``.

    Raises:
        RegistryUnavailableError: a writer's schema is not known yet.
    """
    first_rows = records.offset.searchsorted(batches.first_offsets)
    counts = np.diff(first_rows, append=len(records))
    is_whole = (counts == batches.counts) & (batches.contents.length <= max_bytes)
    is_whole &= (counts >= MIN_BATCH_RECORDS) & (counts <= MAX_PACK_RECORDS)
    if not is_whole.any() or np.ptp(partition_for(records.key[:SAMPLED_RECORDS], chooser.tasks)):
        return records, None
    tasks = chooser.for_records(records, schemas)
    dividing_rows = np.flatnonzero(_find_dividing_records(records, tasks, first_rows[counts > 0]))
    is_whole[first_rows.searchsorted(dividing_rows, side="right") - 1] = False

    is_remaining = np.repeat(~is_whole, counts)
    is_remaining[first_rows[is_whole]] = True
    remaining_rows = np.flatnonzero(is_remaining)
    remaining = compact_records(records, remaining_rows)
    stand_ins = remaining_rows.searchsorted(first_rows[is_whole])
    contents = batches.contents.take(is_whole)
    remaining.key.length[stand_ins] = RECORD_BATCH
    remaining.value.start[stand_ins] = len(remaining.value.buffer) + contents.start
    remaining.value.length[stand_ins] = contents.length
    remaining.header_start[stand_ins] = -1
    buffer = np.concatenate([remaining.value.buffer, contents.buffer])
    keys = replace(remaining.key, buffer=buffer)
    values = replace(remaining.value, buffer=buffer)

    batch_tasks = np.full(len(remaining), SINGLE_RECORD)
    batch_tasks[stand_ins] = tasks[first_rows[is_whole]]
    return replace(remaining, key=keys, value=values), batch_tasks


def _find_dividing_records(records: RecordColumns, tasks: I64, first_rows: I64) -> Mask:
    """Return which records keep their batches from being forwarded."""
    differs = np.zeros(len(records), np.bool_)
    # With several times in a batch, records of other partitions may belong between its own.
    differs[1:] = (tasks[1:] != tasks[:-1]) | (records.timestamp[1:] != records.timestamp[:-1])
    differs[first_rows] = False
    is_dividing: Mask = differs | null_value_longs(records, TICK_HEADER).valid | find_truncations(records.key)
    return is_dividing
