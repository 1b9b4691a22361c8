"""Reads the records of a view's tables into its `ViewReference`, from the archive and from the log."""

import asyncio
from collections.abc import Mapping

import numpy as np

from fluvial.avro.decoder import Decoder
from fluvial.columnar.records import before_offset
from fluvial.declare.views import SqlTable
from fluvial.diagnostics.progress import ProgressMeter, ReportProgress
from fluvial.engine.layout import EVENT
from fluvial.log.bounds import Log, read_logs
from fluvial.log.sources import ArchiveSource, LogSource, TopicSource, archived_ranges
from fluvial.plan.plans import TopicPlan
from fluvial.settings import Settings
from fluvial.stream_apps.operators.views.decoding import events_to_arrow
from fluvial.stream_apps.validation import validate_records
from fluvial.transport.deployment import Rebuild
from fluvial.transport.erased import read_erased, without_erased
from fluvial.verify.view_reference import ViewReference


class TableInput:
    """Reads one table. Blocking; methods raise a `FluvialError` if Kafka, the registry or the archive fails."""

    def __init__(
        self, settings: Settings, table: SqlTable, plan: TopicPlan, decoder: Decoder, report: ReportProgress
    ) -> None:
        self._settings = settings
        self._table = table
        self._plan = plan
        self._decoder = decoder
        self._report = report
        self._log = self._read_log()
        self._erased = read_erased(settings.kafka, [table.topic])

    def read_history(self, reference: ViewReference, rebuild: Rebuild | None) -> int:
        """Add what the view has read until this object was created. Return how many offsets of that are gone."""
        topic = self._table.topic
        starts = next(
            (dict(enumerate(t.first_offsets)) for t in (rebuild.tables if rebuild else ()) if t.topic == topic), {}
        )
        archive = self._settings.worker.archive or (rebuild.archive if rebuild else "")
        archived = archived_ranges(archive, topic, self._log) if archive and any(self._log.first_offsets) else {}
        in_archive = {}
        in_log = {}
        gone = 0
        for partition, (first, end) in enumerate(zip(self._log.first_offsets, self._log.end_offsets, strict=True)):
            start = starts.get(partition, 0)
            available = archived[partition][0] if partition in archived else first
            gone += max(available - start, 0)
            in_archive[partition] = (max(start, available), first)
            in_log[partition] = (max(start, first), end)
        if archived:
            asyncio.run(self._read(ArchiveSource(archive, topic), in_archive, reference))
        asyncio.run(self._read(TopicSource(self._settings.kafka, topic), in_log, reference))
        return gone

    def read_news(self, reference: ViewReference) -> int:
        """Add the records that have arrived since, and return the number of events among them."""
        ranges = dict(enumerate(zip(self._log.end_offsets, self._read_log().end_offsets, strict=False)))
        return asyncio.run(self._read(TopicSource(self._settings.kafka, self._table.topic), ranges, reference))

    def _read_log(self) -> Log:
        return read_logs(self._settings, [self._table.topic])[self._table.topic]

    async def _read(self, source: LogSource, ranges: Mapping[int, tuple[int, int]], reference: ViewReference) -> int:
        ranges = {partition: (first, end) for partition, (first, end) in ranges.items() if first < end}
        if not ranges:
            return 0
        schema = reference.schema_of(self._table.name)
        max_ahead_ms = int(self._settings.worker.max_ahead_seconds * 1000)
        meter = ProgressMeter(self._report, source.name, "records", sum(end - first for first, end in ranges.values()))
        count = 0
        async with source:
            async for fetched in source.read(ranges):
                first, end = ranges[fetched.partition]
                records = without_erased(before_offset(fetched.columns(), end), self._erased)
                batch, _ = validate_records(
                    records,
                    self._decoder.decode(records),
                    self._plan,
                    max_ahead_ms=max_ahead_ms,
                    upstream_partitions=len(self._plan.upstream_topics),
                )
                rows = np.flatnonzero((batch.kind == EVENT) & (batch.offset >= first))
                if len(rows):
                    reference.add_records(
                        self._table.name, events_to_arrow(self._table, batch.events, rows, schema), fetched.partition
                    )
                count += len(rows)
                meter.add(len(records))
        meter.finish()
        return count
