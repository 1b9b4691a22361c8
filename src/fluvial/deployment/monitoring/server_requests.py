"""Asks the servers repeatedly and in parallel, and tells a slow server from one that is down.

The observer behind `fluvial status` and the API uses this. A "query" is a function that reads one server's state. If it is late
or times out, a quick probe of the server's address decides whether the server is down or only slow.
"""

import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace

from fluvial.deployment.monitoring.observations import ServerView
from fluvial.deployment.monitoring.servers import SERVER_NAMES, Server, Unreachable, unreachable
from fluvial.errors import FluvialError
from fluvial.settings import Settings

# A longer request continues in the background.
WAIT_SECONDS = 6.0
# The clients have no common error for a timeout, but a refusal is quicker than this.
REFUSAL_SECONDS = 2.0
# A server that answers nothing for so long is down.
MAX_SILENCE_SECONDS = 30.0


class ServerRequests:
    """Runs at most one query for each server at a time. Blocking; not thread-safe. Must be closed."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._pool = ThreadPoolExecutor(len(SERVER_NAMES), "fluvial-look")
        self._requests: dict[Server, Future[ServerView]] = {}
        self._silent_since: dict[Server, float] = {}

    def ask(self, queries: Mapping[Server, Callable[[], ServerView]]) -> tuple[ServerView, ...]:
        """Return the state of each server. A query may raise `FluvialError`."""
        for name, query in queries.items():
            if name not in self._requests or self._requests[name].done():
                self._requests[name] = self._pool.submit(_run, name, query)
        wait(self._requests.values(), WAIT_SECONDS)
        late = [name for name in queries if self._read_answer(name).is_slow]
        missing = {one.server: one for one in unreachable(self._settings, late)}
        return tuple(self._judge(name, missing.get(name)) for name in queries)

    def close(self) -> None:
        """Wait for the running requests."""
        self._pool.shutdown()

    def _read_answer(self, name: Server) -> ServerView:
        if self._requests[name].done():
            return self._requests[name].result()
        return ServerView(name, True, f"reading its state takes over {WAIT_SECONDS:g} s", is_slow=True)

    def _judge(self, name: Server, missing: Unreachable | None) -> ServerView:
        """Return a server's state from its query, and from ``missing``: the failure of the quick probe, if that has failed."""
        server = self._read_answer(name)
        if server.is_slow and missing:
            server = ServerView(name, False, missing.reason, is_slow=missing.is_timeout)
        if server.ok:
            self._silent_since.pop(name, None)
            return server
        now = self._settings.clients.clock()
        silent_seconds = now - self._silent_since.setdefault(name, now)
        return replace(server, is_slow=server.is_slow and silent_seconds < MAX_SILENCE_SECONDS)


def _run(name: Server, query: Callable[[], ServerView]) -> ServerView:
    began = time.monotonic()
    try:
        return query()
    except FluvialError as error:
        return ServerView(name, False, error.message, is_slow=time.monotonic() - began >= REFUSAL_SECONDS)
