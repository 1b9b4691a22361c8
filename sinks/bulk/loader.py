"""Decides whether the sink bulk-loads a backlog of rows, and performs the load.

A load builds an SSTable, Cassandra's data file, and streams it directly to the replicas, which is faster than CQL. Rows count as
stored only if all replicas have them, and the ring (the assignment of tokens to nodes) was the same before and after. Otherwise
the sink writes them with CQL. That is harmless for the replicas that have them, because the write timestamps are the same.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from fluvial.base.cassandra import DRIVER_ERRORS
from fluvial.sinks.bulk.ring import read_ring
from fluvial.sinks.bulk.schema import NotLoadedError, TableSchema, read_schema
from fluvial.sinks.bulk.sstable import SSTable, build_sstable
from fluvial.sinks.bulk.streaming import stream_sstable
from fluvial.sinks.rows import InsertPlan, RowBatches

log = logging.getLogger(__name__)

# Each stream becomes an SSTable, which a node must compact. From `SMALL_STREAM_ROWS` on, that still costs less than CQL, unless
# the compaction rewrites a large file each time. Such a table only gets small streams for the occasional burst, such as the end
# of a backfill: at most `SMALL_STREAMS` in `SMALL_STREAM_SECONDS`. Rows are counted per node.
SMALL_STREAM_ROWS = 2_000
LARGE_STREAM_ROWS = 50_000
SMALL_STREAMS = 16
SMALL_STREAM_SECONDS = 120.0
# For so long after a failure, CQL is used without another attempt.
PAUSE_SECONDS = 60.0
# Before its last answer, a node parses the megabytes in its socket's buffers and syncs the files.
REQUEST_TIMEOUTS_PER_STEP = 3


class BulkLoader:
    """Streams the rows of one table. Use it in one event loop."""

    def __init__(self, session: Any, plan: InsertPlan, timeout_seconds: float, clock: Callable[[], float]) -> None:
        self._session = session
        self._plan = plan
        self._timeout_seconds = REQUEST_TIMEOUTS_PER_STEP * timeout_seconds
        self._clock = clock
        self._share_of_node = 1.0
        self._merges_small_files = False
        self._stream_times = deque([-math.inf] * SMALL_STREAMS, SMALL_STREAMS)
        self._paused_until = -math.inf
        self._logged_reason = ""
        self._building = asyncio.Lock()

    def accepts(self, rows: int) -> bool:
        """Return whether that many rows should be streamed now."""
        now = self._clock()
        allows_small = self._merges_small_files or now >= self._stream_times[0] + SMALL_STREAM_SECONDS
        least_rows = SMALL_STREAM_ROWS if allows_small else LARGE_STREAM_ROWS
        return now >= self._paused_until and rows * self._share_of_node >= least_rows

    async def try_load(self, slices: Sequence[RowBatches], now_ms: int) -> bool:
        """Stream rows, and return whether all of their replicas have stored them. Their times to live count from ``now_ms``."""
        filled_slices = [batches for batches in slices if batches.rows]
        row_count = sum(batches.rows for batches in slices)
        return await self.try_stream(row_count, partial(build_sstable, filled_slices, now_ms=now_ms))

    async def try_stream(self, row_count: int, build: Callable[[TableSchema], SSTable]) -> bool:
        """Stream the SSTable that ``build`` creates in a thread, and return whether all replicas have stored it.

        Nothing is built unless the loader `accepts` ``row_count`` rows now.
        """
        if not self.accepts(row_count):
            return False
        self._stream_times.append(self._clock())
        try:
            await self._load(build)
        except (NotLoadedError, *DRIVER_ERRORS) as error:
            self._paused_until = self._clock() + PAUSE_SECONDS
            if str(error) != self._logged_reason:
                self._logged_reason = str(error)
                log.warning("the backlog of %s is written with CQL, which is slower: %s", self._plan.name, error)
            return False
        self._logged_reason = ""
        return True

    async def _load(self, build: Callable[[TableSchema], SSTable]) -> None:
        ring = await asyncio.to_thread(read_ring, self._session, self._plan.keyspace)
        self._share_of_node = ring.share_of_node
        schema = await asyncio.to_thread(read_schema, self._session, self._plan)
        self._merges_small_files = schema.merges_small_files
        async with self._building:  # sorting takes several times the memory of the finished file
            sstable = await asyncio.to_thread(build, schema)
        streams = [
            stream_sstable(node, schema.id, sstable.select(is_replica), self._timeout_seconds)
            for node, is_replica in ring.assign(sstable.tokens).items()
        ]
        for error in await asyncio.gather(*streams, return_exceptions=True):
            if error is not None:
                raise error
        if await asyncio.to_thread(read_ring, self._session, self._plan.keyspace) != ring:
            raise NotLoadedError("the ring has changed")
