"""One time limit for many futures, such as the gateway's waits for Kafka.

An `asyncio.timeout` for each would cost a tenth of a request with one event.
"""

import asyncio
from collections import deque

CHECK_SECONDS = 0.1


class Timeouts:
    """Gives futures a `TimeoutError` if they have no result within ``seconds``. Belongs to one event loop."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._deadlines: deque[tuple[float, asyncio.Future[None]]] = deque()

    def watch(self, future: "asyncio.Future[None]") -> None:
        """Start the time of a future."""
        loop = future.get_loop()
        if not self._deadlines:
            loop.call_later(min(CHECK_SECONDS, self.seconds), self._check, loop)
        self._deadlines.append((loop.time() + self.seconds, future))

    def _check(self, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        while self._deadlines:
            deadline, future = self._deadlines[0]
            if not future.done():
                if deadline > now:
                    loop.call_later(min(CHECK_SECONDS, deadline - now), self._check, loop)
                    return
                future.set_exception(TimeoutError())
            self._deadlines.popleft()
