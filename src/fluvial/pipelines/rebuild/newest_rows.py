"""Find the rows that a rebuild has published more than once. A sink would write their incomplete versions first."""

import asyncio
from collections.abc import AsyncIterator

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.records import I64, RecordColumns, before_offset
from fluvial.base.transport.erased import select_records
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.repair.ranges import combine, find, hash_keys
from fluvial.sinks.rows import result_timestamps
from fluvial.stream_apps.log.sources import LogSource


def row_versions(pipeline: PlannedPipeline, decoder: Decoder, records: RecordColumns) -> I64:
    """Return int64[3, n]: a hash of the primary key, the write timestamp and the offset of the rows and deletions."""
    rows = decoder.decode(records)
    codes = hash_keys(key_spans(rows.columns, pipeline.key))
    if not pipeline.window.keeps_only_newest:
        codes = combine(codes, rows.longs("window_start").values)
    versions: I64 = np.stack([codes, result_timestamps(rows.columns, 0).written, records.offset])[:, rows.ok]
    return versions


def newest_of_several(versions: I64) -> I64:
    """Return the ascending offsets of the newest `row_versions` of the primary keys that also have an older one."""
    codes, timestamps, offsets = versions[:, np.lexsort((versions[1], versions[0]))]
    is_first, is_last = np.ones((2, len(codes)), np.bool_)
    is_first[1:] = is_last[:-1] = codes[1:] != codes[:-1]
    newest_offsets: I64 = offsets[is_last][timestamps[is_last] > timestamps[is_first]]
    return np.sort(newest_offsets)


async def read_newest_of_several(
    source: LogSource, pipeline: PlannedPipeline, decoder: Decoder, partition: int, stretch: tuple[int, int]
) -> AsyncIterator[RecordColumns]:
    """Yield those records from an offset range of a result topic. This takes 24 bytes per record, and as much for sorting.

    Raises:
        TransportError, RegistryUnavailableError: a server does not answer.
    """
    parts = [np.zeros((3, 0), np.int64)]
    async for batch in source.read({partition: stretch}):
        records = before_offset(batch.columns(), stretch[1])
        parts.append(await asyncio.to_thread(row_versions, pipeline, decoder, records))
    offsets = newest_of_several(np.concatenate(parts, axis=1))
    if len(offsets):
        async for batch in source.read({partition: (int(offsets[0]), int(offsets[-1]) + 1)}):
            records = batch.columns()
            if len(rows := np.flatnonzero(find(offsets, records.offset) >= 0)):
                yield select_records(records, rows)
