"""Where the repairs of a worker read: Kafka, the archive, and the table of replays."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import numpy as np

from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import archived_bounds, archived_gaps, archived_partitions, first_since
from fluvial.base.cassandra import close, connect
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.transport.erased import NOTHING_ERASED, ErasedOffsets, read_erased
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.paths import local_path, object_url
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.repair.erased import erased_for
from fluvial.pipelines.repair.slices import Offsets, StartRange, Surroundings
from fluvial.settings import Settings
from fluvial.stream_apps.log.replays import REFUSED, MissingReplaysError, ReplayRecord, ReplayRecords
from fluvial.stream_apps.log.sources import ArchiveSource, TopicSource
from fluvial.stream_apps.plan.graph import Catalog

# Most slices are small, and a fetch is parsed as a whole.
FETCH_BYTES = 512 << 10
# In a range of so many offsets, the fixed cost of each batch matters more than the surplus of the last one.
LONG_RANGE_OFFSETS = 200_000
LONG_RANGE_FETCH_BYTES = 2 << 20
# The tombstones of an erasure hide what a repair writes for its ids meanwhile.
ERASED_SECONDS = 10.0


class ServerLog:
    """Implements `RepairLog`. It connects when the first repair needs it."""

    def __init__(self, settings: Settings, catalog: Catalog) -> None:
        self._settings = settings
        self._catalog = catalog
        archive = settings.worker.archive
        self._archive = storage_at(object_url(archive) or local_path(archive).resolve()) if archive else None
        self._connections = AsyncExitStack()
        self._idle_sources = defaultdict[tuple[str, int], list[TopicSource]](list)
        self._looking_up = asyncio.Lock()
        self._session: Any = None
        self._first_offsets: dict[tuple[str, int], int] = {}
        self._topics_with_erasures: set[str] = set()
        self._erased: dict[str, ErasedOffsets] = {}
        self._erased_expire_at = -np.inf
        self._replay_counts: dict[str, int] = {}

    async def surroundings(self, pipeline: PlannedPipeline, partition: int) -> Surroundings:
        """Return what can be read, what is erased, and what replays have written."""
        topic = pipeline.source
        async with self._borrow_source(topic) as source:
            first, end = await source.bounds(partition)
        self._first_offsets[topic, partition] = first
        archived = await asyncio.to_thread(self._archived, topic, partition) if first else []
        available = _joined([*((begin, min(after, first)) for begin, after in archived), (first, end)])
        async with self._looking_up:
            replays = await asyncio.to_thread(self._replays, pipeline)
            if len(replays) != self._replay_counts.get(pipeline.name, 0):
                # Repairs write in the new replay's generation, which the tombstones of an earlier erasure do not cover.
                self._replay_counts[pipeline.name] = len(replays)
                self._erased_expire_at = -np.inf
            erased = await asyncio.to_thread(self._erased_for, pipeline)
        return Surroundings(
            available,
            erased.get((topic, partition), np.zeros(0, np.int64)),
            [_start_range(replay) for replay in replays if replay.into_result_topic and replay.status != REFUSED],
        )

    async def seek(self, topic: str, partition: int, timestamp_ms: int) -> int:
        """Return the greatest offset before which all records are known to be older than a timestamp."""
        async with self._borrow_source(topic) as source:
            extent = await source.extent(timestamp_ms)
        first, end = extent.bounds[partition]
        since = extent.since[partition]
        if (offset := end if since is None else since[0]) > first:
            return offset
        archived = await asyncio.to_thread(self._archived, topic, partition)
        if not archived or self._archive is None:
            return 0
        since = await asyncio.to_thread(first_since, self._archive, topic, partition, timestamp_ms)
        offset = archived[-1][1] if since is None else since[0]
        # Records that are missing right before it may be newer.
        return max((min(after, offset) for begin, after in archived if begin < offset), default=0)

    async def read(self, topic: str, partition: int, offsets: Offsets) -> AsyncGenerator[FetchedBatch]:
        """Yield the records of a range: from the archive those that Kafka no longer has."""
        begin, end = offsets
        if self._archive is not None and begin < (first := self._first_offsets[topic, partition]):
            async for batch in ArchiveSource(self._archive, topic).read({partition: (begin, min(first, end))}):
                yield batch
            begin = first
        fetch_bytes = LONG_RANGE_FETCH_BYTES if end - begin >= LONG_RANGE_OFFSETS else FETCH_BYTES
        # This fails if retention has deleted some of them since the job began.
        async with self._borrow_source(topic, fetch_bytes) as source:
            async for batch in source.read({partition: (begin, end)}):
                yield batch

    async def close(self) -> None:
        """Disconnect."""
        await self._connections.aclose()
        if self._session is not None:
            await asyncio.to_thread(close, self._session)

    @asynccontextmanager
    async def _borrow_source(self, topic: str, fetch_bytes: int = FETCH_BYTES) -> AsyncIterator[TopicSource]:
        """Yield a source that no other job is reading."""
        if idle := self._idle_sources[topic, fetch_bytes]:
            source = idle.pop()
        else:
            source = TopicSource(self._settings.kafka, topic, fetch_bytes=fetch_bytes)
            await self._connections.enter_async_context(source)
        try:
            yield source
        finally:
            idle.append(source)

    def _archived(self, topic: str, partition: int) -> list[Offsets]:
        if self._archive is None or partition not in archived_partitions(self._archive, topic):
            return []
        first, end = archived_bounds(self._archive, topic, partition)
        edges = [first, *(edge for gap in archived_gaps(self._archive, topic, partition) for edge in gap), end]
        return list(zip(edges[::2], edges[1::2], strict=True))

    def _erased_for(self, pipeline: PlannedPipeline) -> ErasedOffsets:
        """Return the records to ignore. Reading them takes longer than most repairs, and most topics have none."""
        if self._settings.clients.clock() > self._erased_expire_at:
            self._topics_with_erasures = {topic for topic, _ in read_erased(self._settings.kafka)}
            self._erased = {}
            self._erased_expire_at = self._settings.clients.clock() + ERASED_SECONDS
        if pipeline.source in self._topics_with_erasures and pipeline.name not in self._erased:
            self._erased[pipeline.name] = erased_for(self._settings, self._catalog, pipeline)
        return self._erased.get(pipeline.name, NOTHING_ERASED)

    def _replays(self, pipeline: PlannedPipeline) -> list[ReplayRecord]:
        if self._session is None:
            self._session = connect(self._settings.cassandra, "read")
        try:
            return ReplayRecords(self._session, self._settings.cassandra.keyspace).of(pipeline.name)
        except MissingReplaysError:
            return []


def _start_range(replay: ReplayRecord) -> StartRange:
    begin = ms_from_datetime(replay.range_begin)
    end = ms_from_datetime(replay.range_end)
    return StartRange(begin, end, replay.generation, is_kept=replay.across_partitions)


def _joined(ranges: Iterable[Offsets]) -> list[Offsets]:
    """Return ascending ranges without the empty ones, and with adjacent ones combined."""
    joined: list[Offsets] = []
    for begin, end in ranges:
        if joined and begin == joined[-1][1] and begin < end:
            joined[-1] = joined[-1][0], end
        elif begin < end:
            joined.append((begin, end))
    return joined
