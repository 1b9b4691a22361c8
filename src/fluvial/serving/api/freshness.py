"""Tells the API's responses how up to date their views are, and lets requests wait for views.

A `FreshnessObserver` polls offsets in Kafka to find the time through which each view is complete. All requests share one
observer, which only polls while there are requests.
"""

import asyncio
import time
from collections.abc import Collection
from contextlib import suppress

from fluvial.base.formats.parsing.timestamps import datetime_from_ms, iso_millis
from fluvial.errors import PipelineError
from fluvial.serving.api.problems import ApiError
from fluvial.serving.freshness import POLL_SECONDS, FreshnessObserver, find_awaited_views, now_ms
from fluvial.stream_apps.plan.graph import Catalog

COMPLETE_THROUGH_HEADER = "Fluvial-Complete-Through"
# The pause between observations while no request waits, and how long they go on after the last request.
QUIET_POLL_SECONDS = 1.0
LINGER_SECONDS = 60.0
# When polling starts again, a request waits this long for the first observation. Kafka must not delay reads of Cassandra any
# further.
FIRST_ANSWER_SECONDS = 0.5


class FreshnessService:
    """Runs the observer in the background. Use it in the event loop; only `list_headers` may be called from threads."""

    def __init__(self, observer: FreshnessObserver, catalog: Catalog) -> None:
        self._observer = observer
        self._catalog = catalog
        self.views = {view.name for view in catalog.views}
        self._task: asyncio.Task[None] | None = None
        self._observed = asyncio.Event()
        self._is_awaited = asyncio.Event()
        # The names for which requests have waited since the last observation began.
        self._awaited_names: set[str] = set()
        self._wanted_until = 0.0

    async def prepare(self) -> None:
        """Make sure that the observer is polling. If it was not, wait briefly for its first result."""
        if self.views and self._keep_observing():
            with suppress(TimeoutError):
                await asyncio.wait_for(self._observed.wait(), FIRST_ANSWER_SECONDS)

    async def wait(self, tables: Collection[str], seconds: float) -> None:
        """Return when some views and external tables have all that is acknowledged now.

        Raises:
            ApiError: a name is neither a view nor an external table, or the time is up.
        """
        try:
            find_awaited_views(self._catalog, tables)
        except PipelineError as error:
            raise ApiError("bad-parameter", error.message, where="wait", hint="leave wait out") from None
        asked_ms = now_ms()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self._observer.find_stale(tables, asked_ms):
                    self._keep_observing()
                    self._awaited_names.update(tables)
                    self._is_awaited.set()
                    await self._observed.wait()
                    if self._observer.find_blocked(tables, asked_ms):
                        break
        if view := self._observer.find_blocked(tables, asked_ms) or self._observer.find_stale(tables, asked_ms):
            timeout = self._observer.explain_timeout(view, seconds)
            raise ApiError("stale", timeout.message[:300], where="wait", hint=timeout.hint, retry_after_seconds=1)

    def list_headers(self, tables: Collection[str]) -> dict[str, str]:
        """Return the header for a response that is about to read some tables, if all of their views have a known time."""
        times = (self._observer.describe(view).complete_through or 0 for view in self.views.intersection(tables))
        time_ms = min(times, default=0)
        return {COMPLETE_THROUGH_HEADER: iso_millis(datetime_from_ms(time_ms))} if time_ms else {}

    def _keep_observing(self) -> bool:
        """Start the polling, or prolong it. Return whether this call has started it."""
        self._wanted_until = time.monotonic() + LINGER_SECONDS
        if self._task is not None and not self._task.done():
            return False
        self._task = asyncio.create_task(self._observe())
        return True

    async def _observe(self) -> None:
        while time.monotonic() < self._wanted_until:
            self._is_awaited.clear()
            awaited_names, self._awaited_names = self._awaited_names, set()
            await asyncio.to_thread(self._observer.observe, awaited_names)
            self._observed.set()
            self._observed = asyncio.Event()
            await asyncio.sleep(POLL_SECONDS)
            with suppress(TimeoutError):
                async with asyncio.timeout(QUIET_POLL_SECONDS - POLL_SECONDS):
                    await self._is_awaited.wait()
