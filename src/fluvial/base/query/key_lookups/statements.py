"""Executes the prepared SELECTs of lookups, in an event loop or in a thread that waits for them.

A lookup is written as a coroutine, so that the API and blocking callers share its code. With `BlockingSession` it is never
suspended, so `run_blocking` needs no event loop for it.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from fluvial.base.cassandra import prepare_cached
from fluvial.base.cassandra.loop_connections import find_loop_connections
from fluvial.base.query.cells import RawPage, RawProtocol, execute_raw
from fluvial.base.query.key_lookups.decoding import UnusualValueError


class BlockingSession:
    """A session of the driver whose methods block."""

    # The most keys of a lookup. It is low because one key is read after another.
    max_keys = 8

    def __init__(self, session: Any) -> None:
        self.driver = session

    async def call[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Return the result of a blocking function."""
        return work(*arguments)

    async def gather[T](self, read: Callable[[Any], Coroutine[Any, Any, T]], keys: Sequence[Any]) -> list[T]:
        """Return the result for each key."""
        return [await read(key) for key in keys]

    async def execute(self, statement: Any) -> RawPage:
        """Return the only page of a bound statement."""
        page: RawPage = execute_raw(self.driver, statement).result().current_rows[0]
        return page


class LoopSession(BlockingSession):
    """A session whose methods let the event loop go on."""

    max_keys = 50

    async def call[T](self, work: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.to_thread(work, *arguments)

    async def gather[T](self, read: Callable[[Any], Coroutine[Any, Any, T]], keys: Sequence[Any]) -> list[T]:
        return [await read(keys[0])] if len(keys) == 1 else await asyncio.gather(*map(read, keys))

    async def execute(self, statement: Any) -> RawPage:
        response = await find_loop_connections(self.driver).try_read(self.driver, statement, RawProtocol.decode_message)
        pages: list[RawPage] = response.parsed_rows if response else await self._execute_in_driver(statement)
        return pages[0]

    async def _execute_in_driver(self, statement: Any) -> Any:
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Any] = loop.create_future()

        def take(result: Any) -> None:
            if not answer.done():
                answer.set_result(result)

        def pass_on(result: Any) -> None:
            with suppress(RuntimeError):  # the loop has been closed
                loop.call_soon_threadsafe(take, result)

        execute_raw(self.driver, statement).add_callbacks(pass_on, pass_on)
        result = await answer
        if isinstance(result, BaseException):
            raise result
        return result


class Select:
    """One statement, which is prepared at its first use. It must have a LIMIT or a single row: there is no paging."""

    def __init__(self, session: BlockingSession, cql: str) -> None:
        self._session = session
        self._cql = cql
        self._prepared: Any = None

    async def execute(self, values: Sequence[Any], level: int | None) -> RawPage:
        """Return its rows, read at a consistency ``level``; None means that of the session.

        Raises:
            UnusualValueError: the table has another key by now.
            DRIVER_ERRORS: Cassandra does not answer.
        """
        prepared = self._prepared or await self._session.call(prepare_cached, self._session.driver, self._cql)
        try:
            statement = prepared.bind(values)
        except TypeError:
            self._prepared = None
            raise UnusualValueError from None
        self._prepared = prepared
        statement.fetch_size = None
        if level is not None:
            statement.consistency_level = level
        return await self._session.execute(statement)


def run_blocking[T](lookup: Coroutine[Any, Any, T]) -> T:
    """Return the result of a lookup in a `BlockingSession`."""
    try:
        lookup.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a blocking lookup was suspended")
