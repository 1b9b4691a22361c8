"""Limits how much work the API does at a time, and shares that capacity fairly among API keys.

Each kind of work has a number of "slots", each for one piece of work at a time, and API keys take turns in them. A "lane" here is
the threads of one kind of work. In this module, ``key`` is always the name of an API key, or None for callers without one.

| work | runs in | slots |
|---|---|---|
| lookups of a few rows of a view | the event loop | `LOOKUP_SLOTS` |
| other queries for given keys of a view | threads | ``api.threads`` |
| scans, searches and exports | further threads | half as many |
| SQL statements | processes, see `api.statements` | ``sql.concurrency`` |

`Capacity` also refuses requests if too many are open, which means waiting, running or being sent.
"""

import asyncio
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import Any

from starlette.requests import ClientDisconnect, Request

from fluvial.base.query.cancellation import run_cancellable
from fluvial.base.query.scan_turns import SCAN_TURNS
from fluvial.serving.api.fair_queue import FairQueue
from fluvial.serving.api.problems import ApiError

# Enough to hide Cassandra's latency. With more, lookups would queue in Cassandra, which is not fair to API keys.
LOOKUP_SLOTS = 64
WAIT_SECONDS = 60.0
# One API key, or all scans together, may have this many times as many open requests as there is room left. The scans of one API
# key may only have as many as there is room left.
_SHARE = 3


def count_scan_threads(threads: int) -> int:
    """Return the number of slots for scans. It is at least two, because one API key may not take all slots."""
    return max(2, threads // 2)


class ThreadShare:
    """The threads for one kind of work, which are a part of a pool."""

    def __init__(self, pool: ThreadPoolExecutor, queue: FairQueue) -> None:
        self.pool = pool
        self._queue = queue

    async def run[T](self, key: str | None, work: Callable[..., T], *arguments: Any) -> T:
        """Run blocking work for an API key. Cancelling the task stops it before its next read.

        Raises:
            ApiError: it has waited too long.
        """
        await self._queue.acquire(key)
        loop = asyncio.get_running_loop()
        cancelled = threading.Event()

        def release(_: object) -> None:
            with suppress(RuntimeError):  # the process is exiting
                loop.call_soon_threadsafe(self._queue.release, key)

        running = self.pool.submit(run_cancellable, cancelled, partial(work, *arguments))
        # Cancelled work keeps its slot for as long as it keeps its thread.
        running.add_done_callback(release)
        try:
            return await asyncio.wrap_future(running)
        finally:
            cancelled.set()


class ScanLane(ThreadShare):
    """The threads for scans, which also take turns with SQL statements while there are lookups."""

    async def run[T](self, key: str | None, work: Callable[..., T], *arguments: Any) -> T:
        """Run a scan for an API key in a thread. It competes with other scans and statements for `SCAN_TURNS`."""
        return await super().run(key, SCAN_TURNS.run, partial(work, *arguments))


class LookupQueue(FairQueue):
    """The slots for lookups."""

    async def acquire(self, key: str | None) -> None:
        """Wait for a slot, after noting that there are lookups, so that scans make room for them."""
        SCAN_TURNS.note_lookup()
        await super().acquire(key)


class Capacity:
    """The slots of one API.

    ``pool`` has the threads for both queries and scans, and ``threads`` is the number for queries. ``max_open`` limits the open
    requests.
    """

    def __init__(self, pool: ThreadPoolExecutor, threads: int, max_open: int) -> None:
        self.lookups = LookupQueue(LOOKUP_SLOTS, WAIT_SECONDS, _refuse_waiting)
        self.queries = ThreadShare(pool, FairQueue(threads, WAIT_SECONDS, _refuse_waiting))
        # A stream waits for each of its chunks, and must not end because others are slow.
        self.scans = ScanLane(pool, FairQueue(count_scan_threads(threads), None, _refuse_waiting))
        self._max_open = max_open
        self._open: Counter[tuple[bool, str | None]] = Counter()
        self._subscribers: Counter[str | None] = Counter()

    @property
    def open_count(self) -> int:
        """The queries that are waiting, running, or being sent."""
        return self._open.total()

    def open(self, key: str | None, *, is_scan: bool) -> AbstractContextManager[None]:
        """Count a query during a ``with`` block. Statements count as scans, and lookups don't count.

        Raises:
            ApiError: there are too many open queries, too many scans, or too many of this API key.
        """
        free = self._max_open - self.open_count
        if free <= 0:
            raise _refuse_more(f"{self.open_count:,} queries are running")
        scans = sum(count for (are_scans, _), count in self._open.items() if are_scans)
        if is_scan and scans >= _SHARE * free:
            raise _refuse_more(f"{scans:,} scans and statements are running")
        own_scans = self._open[True, key]
        own = own_scans + self._open[False, key]
        if key is not None and (own >= _SHARE * free or (is_scan and own_scans >= free)):
            raise _refuse_more(f"{own:,} queries of the API key are running")
        return _counting(self._open, (is_scan, key))

    def subscribe(self, key: str | None, free: int) -> AbstractContextManager[None]:
        """Count a client of live rows during a ``with`` block. ``free`` is the number of clients that still fit.

        Raises:
            ApiError: its API key has too many.
        """
        if key is not None and self._subscribers[key] >= _SHARE * free > 0:
            raise _refuse_more(f"the API key has {self._subscribers[key]:,} live streams")
        return _counting(self._subscribers, key)


@contextmanager
def _counting[T](counts: Counter[T], kind: T) -> Iterator[None]:
    counts[kind] += 1
    try:
        yield
    finally:
        counts[kind] -= 1


def _refuse_more(reason: str) -> ApiError:
    return ApiError("busy", reason, retry_after_seconds=1, hint="retry later, or send fewer at a time")


def _refuse_waiting() -> ApiError:
    return _refuse_more(f"the query has waited {WAIT_SECONDS:g} s for other queries to end")


async def run_while_connected[T](request: Request, work: Awaitable[T]) -> T:
    """Return the result of some work, or cancel it when the client disconnects.

    Raises:
        ClientDisconnect: the client has disconnected.
    """
    working = asyncio.ensure_future(work)
    waiting = asyncio.ensure_future(_wait_for_disconnect(request))
    try:
        await asyncio.wait((working, waiting), return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            raise ClientDisconnect
        return working.result()
    finally:
        working.cancel()
        waiting.cancel()


async def _wait_for_disconnect(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass
