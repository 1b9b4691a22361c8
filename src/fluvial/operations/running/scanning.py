"""Reads ranges of a log once, for `fluvial audit` and for the conversion of old pipelines, which examine each record."""

import asyncio
from collections.abc import Callable, Mapping

import numpy as np

from fluvial.base.diagnostics.progress import ProgressMeter, ReportProgress, no_report
from fluvial.base.formats.columnar.records import RecordColumns, before_offset
from fluvial.base.transport.erased import select_records
from fluvial.stream_apps.log.sources import LogSource

# The first offset and the end of each partition.
Ranges = Mapping[int, tuple[int, int]]


def scan_log(
    source: LogSource, ranges: Ranges, add: Callable[[RecordColumns], None], report: ReportProgress = no_report
) -> None:
    """Pass exactly the records in some ranges to ``add``, one batch at a time and none that is empty. Blocking."""
    ranges = {partition: (first, end) for partition, (first, end) in ranges.items() if first < end}
    meter = ProgressMeter(report, source.name, "records", sum(end - first for first, end in ranges.values()))

    async def scan() -> None:
        async with source:
            async for batch in source.read(ranges):
                first, end = ranges[batch.partition]
                records = before_offset(batch.columns(), end)
                if len(records) and records.offset[0] < first:
                    records = select_records(records, np.flatnonzero(records.offset >= first))
                if len(records):
                    await asyncio.to_thread(add, records)  # the next batch is fetched meanwhile
                    meter.add(len(records))

    if ranges:
        asyncio.run(scan())
        meter.finish()
