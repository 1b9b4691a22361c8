"""Fair queuing of the API's work: no API key takes all slots, and a wait can have a time limit.

A "slot" is the right to run one piece of work, such as a query or a statement.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from fluvial.serving.api.problems import ApiError


class FairQueue:
    """Gives a free slot to the waiting key that holds the fewest, in turns among equal ones. Use it in one event loop.

    A key is the name of an API key. None stands for all clients of an API without keys, and can have all slots.
    ``refuse`` returns the error for work that has waited for ``wait_seconds``.
    """

    def __init__(self, slots: int, wait_seconds: float | None, refuse: Callable[[], ApiError]) -> None:
        self._free_slots = slots
        self._share = max(1, slots - 1)
        self._wait_seconds = wait_seconds
        self._refuse = refuse
        self._running: Counter[str | None] = Counter()
        self._waiting: dict[str | None, deque[asyncio.Event]] = {}

    @asynccontextmanager
    async def slot(self, key: str | None) -> AsyncIterator[None]:
        """Hold a slot during a block; see `acquire`."""
        await self.acquire(key)
        try:
            yield
        finally:
            self.release(key)

    async def acquire(self, key: str | None) -> None:
        """Wait for a slot.

        Raises:
            ApiError: it has waited too long.
        """
        if self._may_run(key):  # then nobody else can be waiting for this slot
            self._occupy(key)
            return
        admitted = asyncio.Event()
        waiting = self._waiting.setdefault(key, deque())
        waiting.append(admitted)
        try:
            async with asyncio.timeout(self._wait_seconds):
                await admitted.wait()
        except BaseException as error:
            if admitted.is_set():
                self.release(key)
            else:
                waiting.remove(admitted)
            if isinstance(error, TimeoutError):
                raise self._refuse() from None
            raise

    def release(self, key: str | None) -> None:
        """Give back a slot of a key, and admit the waiting work that may run now."""
        self._running[key] -= 1
        self._free_slots += 1
        if key in self._waiting:
            self._waiting[key] = self._waiting.pop(key)  # the other keys come first
        while keys := [other for other, waiting in self._waiting.items() if waiting and self._may_run(other)]:
            chosen = min(keys, key=self._running.__getitem__)
            self._occupy(chosen)
            self._waiting[chosen].popleft().set()

    def _may_run(self, key: str | None) -> bool:
        return self._free_slots > 0 and (key is None or self._running[key] < self._share)

    def _occupy(self, key: str | None) -> None:
        self._running[key] += 1
        self._free_slots -= 1
