"""Keeps readers away from a view whose Cassandra table does not have its present rows.

While `fluvial apply` switches to an edited view, its table can have only some rows, or two versions of each. The table of a
removed view has outdated ones. Many readers have nothing but Cassandra, so `apply` records a *read block* there.

Readers check after they have read. They trust the absence of a block for `LEASE_SECONDS`, so that lookups need no further
request. In turn, `apply` waits that long before it touches the rows.
"""

import math
import time
from collections.abc import Callable, Iterable, Iterator
from threading import Lock
from typing import Any, Literal, NamedTuple
from weakref import WeakKeyDictionary

from fluvial.base.cassandra import DRIVER_ERRORS, prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.query.plan import QueryError, QueryTable
from fluvial.base.query.tables import CATALOGUE, catalogues_of, no_answer

LEASE_SECONDS = 0.5
# The blocks are rows of the catalogue of series, a table that every reader may read. No view can have this name.
_PARTITION = ("#read-blocks", 0)

# "pending" blocks nobody yet. It notes that a view must be blocked later, also by the next `apply` after an interruption.
BlockState = Literal["pending", "switching", "removed"]


class ReadBlock(NamedTuple):
    """One recorded `BlockState` of a view. A view can have several at once."""

    view: str
    state: str


class SwitchingViewError(QueryError):
    """`fluvial apply` is replacing the rows of a view."""


class RemovedViewError(QueryError):
    """A view is not declared any more, so its rows are outdated."""


def read_blocks(session: Any, keyspace: str) -> set[ReadBlock]:
    """Return all blocks of a keyspace. Blocking; raises `DRIVER_ERRORS`."""
    if CATALOGUE not in catalogues_of(session, keyspace):
        return set()
    cql = f"SELECT series FROM {protect_name(keyspace)}.{CATALOGUE} WHERE table_name = ? AND shard = ?"  # noqa: S608 (quoted)
    return {ReadBlock(*row[0].rsplit(",", 1)) for row in session.execute(prepare_cached(session, cql).bind(_PARTITION))}


def add_blocks(session: Any, keyspace: str, views: Iterable[str], state: BlockState) -> None:
    """Record a state of some views. Blocking; raises `DRIVER_ERRORS`."""
    cql = f"INSERT INTO {protect_name(keyspace)}.{CATALOGUE} (table_name, shard, series) VALUES (?, ?, ?)"  # noqa: S608 (quoted)
    for view in views if CATALOGUE in catalogues_of(session, keyspace) else ():
        session.execute(prepare_cached(session, cql), (*_PARTITION, f"{view},{state}"))


def delete_blocks(session: Any, keyspace: str, blocks: Iterable[ReadBlock]) -> None:
    """Remove some results of `read_blocks`. Blocking; raises `DRIVER_ERRORS`."""
    cql = f"DELETE FROM {protect_name(keyspace)}.{CATALOGUE} WHERE table_name = ? AND shard = ? AND series = ?"  # noqa: S608
    for block in blocks:
        session.execute(prepare_cached(session, cql), (*_PARTITION, ",".join(block)))


class _KnownBlocks:
    """What one process has last read of a keyspace, and when it began that request."""

    def __init__(self) -> None:
        self.lock = Lock()
        self.read_at = -math.inf
        self.states: dict[str, str] = {}


_known_by_cluster = WeakKeyDictionary[Any, dict[str, _KnownBlocks]]()


def _find_known(session: Any, keyspace: str) -> _KnownBlocks:
    by_keyspace = _known_by_cluster.setdefault(session.cluster, {})
    return by_keyspace.get(keyspace) or by_keyspace.setdefault(keyspace, _KnownBlocks())


def is_known_readable(session: Any, table: QueryTable) -> bool:
    """Return whether `require_readable` would return without a request."""
    known = _find_known(session, table.keyspace)
    return time.monotonic() < known.read_at + LEASE_SECONDS and table.name not in known.states


def require_readable(session: Any, table: QueryTable) -> None:
    """Check that the rows which were just read of a view were its present ones. Blocking.

    Raises:
        SwitchingViewError, RemovedViewError: they may not have been.
        QueryError: Cassandra does not answer.
    """
    if is_known_readable(session, table):
        return
    known = _find_known(session, table.keyspace)
    asked_at = time.monotonic()
    with known.lock:
        # A known block is read again, so that it ends at once. Threads that wait here share the next request.
        if known.read_at < asked_at and not is_known_readable(session, table):
            began_at = time.monotonic()
            try:
                blocks = read_blocks(session, table.keyspace)
            except DRIVER_ERRORS as error:
                raise no_answer(table.name, error) from None
            known.states = {view: state for view, state in blocks if state != "pending"}
            known.read_at = began_at
        state = known.states.get(table.name)
    if state == "removed":
        raise RemovedViewError(
            f"view {table.name} was removed, so its rows are outdated",
            hint="declare it again and run `fluvial apply`, or read its last rows with CQL",
        )
    if state is not None:
        raise SwitchingViewError(
            f"the rows of view {table.name} are being replaced",
            hint="try again in a moment. If no `fluvial apply` is running, run it to finish the change",
        )


def read_unless_blocked[Part](parts: Iterable[Part], check: Callable[[], None]) -> Iterator[Part]:
    """Yield the parts of a long read, with a ``check`` such as `require_readable` before and after each is read."""
    check()
    for part in parts:
        check()
        yield part
    check()
