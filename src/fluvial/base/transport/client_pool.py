"""Reuse Kafka's clients within a command, whose steps would otherwise connect hundreds of times.

A new client starts four threads and opens two connections, perhaps with TLS and a login. That costs this process and the
broker more than the few requests that most clients send.

Each client has one user at a time, because a request that times out fails all others on its connection. The whole pool is
dropped after `REUSE_SECONDS`, so a service keeps no unused connections, and nobody inherits an old token or a long backoff.
librdkafka's clients disconnect when their last reference is dropped.
"""

import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

REUSE_SECONDS = 10.0


@dataclass
class _IdleClients:
    by_key: dict[Hashable, list[Any]] = field(default_factory=lambda: defaultdict(list))


@dataclass(frozen=True)
class Lease:
    """The exclusive use of one client of a pool. It is unrelated to the lease with which a command changes a deployment.

    Attributes:
        is_reused: whether the client has had an earlier user. It may then have outdated metadata of topics.
        key: what the client is filed under when it is released.
        find_pool: returns the idle clients to which it goes back; None if these were dropped, or the pool is not enabled.
    """

    client: Any
    is_reused: bool = False
    key: Hashable = None
    find_pool: Callable[[], _IdleClients | None] = lambda: None

    def release(self) -> None:
        """Offer the client to others; call this at most once. It takes no lock, so the garbage collector may call it."""
        if (idle := self.find_pool()) is not None:
            idle.by_key[self.key].append(self.client)

    def release_with(self, owner: object) -> "weakref.finalize[[], object]":
        """Release the client when its owner is freed, or when the returned function is first called."""
        return weakref.finalize(owner, self.release)


class ClientPool:
    """Keeps idle clients for reuse, but only inside an `enabled` block. Thread-safe."""

    def __init__(self, reuse_seconds: float = REUSE_SECONDS) -> None:
        self._reuse_seconds = reuse_seconds
        self._lock = threading.Lock()
        self._open_blocks = 0
        self._idle: _IdleClients | None = None
        self._expiry: threading.Timer | None = None

    @contextmanager
    def enabled(self) -> Iterator[None]:
        """Reuse clients in all threads during a block. The process must not fork meanwhile."""
        with self._lock:
            self._open_blocks += 1
        try:
            yield
        finally:
            with self._lock:
                self._open_blocks -= 1
                if self._expiry is not None:
                    self._expiry.cancel()
                    self._expiry.join()
                self._drop_clients()

    def lease(self, key: Hashable, connect: Callable[[], Any]) -> Lease:
        """Return an idle client, or else a new one from ``connect``. Clients with equal keys must be interchangeable."""
        with self._lock:
            idle = self._idle
            if idle is None and self._open_blocks:
                idle = self._idle = _IdleClients()
                self._expiry = threading.Timer(self._reuse_seconds, self._drop_clients)
                self._expiry.start()
            if idle is not None and idle.by_key[key]:
                return Lease(idle.by_key[key].pop(), is_reused=True, key=key, find_pool=weakref.ref(idle))
        return Lease(connect()) if idle is None else Lease(connect(), key=key, find_pool=weakref.ref(idle))

    def _drop_clients(self) -> None:
        self._idle = None


# Commands enable it. The library does not, because its caller may fork.
CLIENT_POOL = ClientPool()
# Holds in-memory copies of checkpoint topics instead of clients. Reading such a topic may take longer than a client is kept.
TOPIC_POOL = ClientPool(reuse_seconds=120.0)
