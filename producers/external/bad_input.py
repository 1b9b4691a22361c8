"""Pauses a copier when too many records of its source become dead letters.

Such a bad range pauses all partitions of the source, because the copier merges them by time. The pause lasts until the records
convert, or until an operator passes the range, which accepts its records as dead letters. Bad ranges are stored in the commit
metadata of the copiers' consumer group, so a pause survives a restart.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial

from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.transport.admin import ANSWER_SECONDS, KafkaAdmin, partitions_of
from fluvial.base.transport.bad_ranges import BadRange, BadRangeError
from fluvial.base.transport.commit_notes import read_notes
from fluvial.base.transport.dead_letter_limit import CheckedRecords, DeadLetterLimit, SuspectBatchError, describe_pauses
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.base.transport.look_ahead import look_ahead
from fluvial.base.transport.passed_ranges import PassedRanges
from fluvial.base.transport.reading import read_batch
from fluvial.settings import Settings

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
# Each retry connects again, and converts a fetch of each partition.
RETRY_SECONDS = 15.0


class SourceLimit:
    """Counts the bad records of a source, for the copier with a consumer group. Methods may raise `TransportError`."""

    def __init__(self, settings: Settings, group: str, source: str) -> None:
        self._settings = settings
        self._group = group
        self._source = source
        self._passed = PassedRanges(settings.kafka)
        self._limits: dict[int, DeadLetterLimit] = {}
        self._logged_range: BadRange | None = None
        self._waiting_since = settings.clients.clock()

    async def begin(self, offsets: Mapping[int, int]) -> None:
        """Start counting at these offsets, by partition. A pause continues, even if an earlier copier has begun it."""
        worker = self._settings.worker
        bad_ranges = self._list_bad_ranges() if self._limits else await asyncio.to_thread(self._read_committed)
        limits = {}
        for partition, offset in offsets.items():
            limit = DeadLetterLimit(ratio=worker.dead_letter_ratio, run=worker.dead_letter_run, passed=self._passed)
            limit.examined_before = 0
            if partition in bad_ranges and offset <= bad_ranges[partition].read_offset:
                limit.restore(bad_ranges[partition])
            limits[partition] = limit
        self._limits = limits

    def forget(self) -> None:
        """Drop all counts and bad ranges, because another copier may take over or has done so."""
        self._limits = {}
        self._waiting_since = self._settings.clients.clock()

    async def note(self, batch: CheckedRecords, check: Callable[[FetchedBatch], CheckedRecords], log_end: int) -> None:
        """Count the next batch of a partition, which has records up to ``log_end``.

        If the batch alone does not show whether it begins a bad range, later batches are read. ``check`` converts them, in a
        thread.

        Raises:
            BadRangeError: the copy must not advance beyond this batch.
        """
        partition = batch.records.partition
        limit = self._limits[partition]
        if not batch.errors:
            limit.note(batch)
            return
        try:
            await asyncio.to_thread(limit.note, batch)
        except SuspectBatchError:
            read = partial(read_batch, self._settings.kafka, (self._source, partition))
            await look_ahead(limit, batch, read, check, log_end)
            await asyncio.to_thread(limit.note, batch)

    def find_bad_range(self, partition: int) -> BadRange | None:
        """Return the bad range of a partition."""
        return self._list_bad_ranges().get(partition)

    async def wait_for_retry(self, error: BadRangeError) -> None:
        """Wait until an operator has passed the bad range, or until it is time to convert its records again."""
        if error.bad_range != self._logged_range:
            self._logged_range = error.bad_range
            log.error("%s", error)
        deadline = self._settings.clients.clock() + RETRY_SECONDS
        while self._settings.clients.clock() < deadline and not self._passed.covers(error.bad_range):
            await asyncio.sleep(POLL_SECONDS)
            await asyncio.to_thread(self._passed.refresh)

    async def require_no_other_pause(self) -> None:
        """Raise `BadRangeError` if this copier stands by for one that is paused, and has had the time for a retry."""
        if self._limits or self._settings.clients.clock() < self._waiting_since + RETRY_SECONDS:
            return
        for bad_range in (await asyncio.to_thread(self._read_committed)).values():
            await asyncio.to_thread(self._passed.refresh)
            if not self._passed.covers(bad_range):
                raise BadRangeError(bad_range)

    def describe_pause(self) -> MetricFamily:
        """Return the metric of the paused partitions. Any thread may call this."""
        return describe_pauses(self._group, self._list_bad_ranges().values())

    def _list_bad_ranges(self) -> dict[int, BadRange]:
        return {partition: bad_range for partition, one in self._limits.items() if (bad_range := one.bad_range)}

    def _read_committed(self) -> dict[int, BadRange]:
        kafka = self._settings.kafka
        places = partitions_of(KafkaAdmin.connect(kafka).find_partition_counts([self._source]))
        with closing(CommittedOffsets(kafka, self._group)) as group:
            commits = group.read_commits(places, ANSWER_SECONDS)
        notes = {partition: read_notes(metadata) for (_, partition), (_, metadata) in commits.items()}
        return {partition: one.bad_range for partition, one in notes.items() if one.bad_range}
