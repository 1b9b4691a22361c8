"""Fair queuing of statements: no API key takes all slots, and nobody waits without a limit."""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fluvial.serving.api.problems import ApiError

# Waiting statements count against api.max_in_flight, which all keys share.
MAX_WAITING_PER_KEY = 64


class StatementQueue:
    """A free slot goes to the key with the fewest running statements, and in turns among equal ones. For one event loop.

    A key is the name of an API key. None stands for all clients of an API without keys, and can have all slots.
    """

    def __init__(self, slots: int, wait_seconds: float) -> None:
        self._slots = slots
        self._wait_seconds = wait_seconds
        self._running: Counter[str | None] = Counter()
        self._waiting: dict[str | None, deque[asyncio.Event]] = {}

    @asynccontextmanager
    async def slot(self, key: str | None) -> AsyncIterator[None]:
        """Wait for a slot, and hold it during a block.

        Raises:
            ApiError: too many statements of the key wait, or this one has waited too long.
        """
        waiting = self._waiting.setdefault(key, deque())
        if key is not None and len(waiting) >= MAX_WAITING_PER_KEY:
            raise ApiError(
                "busy",
                f"{len(waiting)} statements of the API key are already waiting",
                hint="send fewer at a time",
                retry_after_seconds=1,
            )
        admitted = asyncio.Event()
        waiting.append(admitted)
        try:
            self._admit()
            await self._wait(admitted)
            yield
        finally:
            if admitted.is_set():
                self._running[key] -= 1
                self._waiting[key] = self._waiting.pop(key)  # the other keys come first
                self._admit()
            else:
                waiting.remove(admitted)

    async def _wait(self, admitted: asyncio.Event) -> None:
        try:
            async with asyncio.timeout(self._wait_seconds):
                await admitted.wait()
        except TimeoutError:
            raise ApiError(
                "busy",
                f"the statement has waited {self._wait_seconds:g} s for other statements to end",
                hint="retry later, or raise sql.concurrency or sql.wait_seconds",
                retry_after_seconds=5,
            ) from None

    def _admit(self) -> None:
        share = max(1, self._slots - 1)
        while self._running.total() < self._slots:
            keys = [
                key for key, queue in self._waiting.items() if queue and (key is None or self._running[key] < share)
            ]
            if not keys:
                return
            key = min(keys, key=self._running.__getitem__)
            self._running[key] += 1
            self._waiting[key].popleft().set()
