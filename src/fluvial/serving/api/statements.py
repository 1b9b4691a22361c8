"""Runs the SQL statements of all clients of one process, a few at a time."""

import asyncio
import logging
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial

import pyarrow as pa

from fluvial.base.archive.storage import ArchiveError
from fluvial.base.query.key_lookups.rows import LookupRows
from fluvial.base.query.plan import NoAnswerError, QueryTooLargeError
from fluvial.base.query.scan_turns import SCAN_TURNS
from fluvial.base.query.views.read_blocks import RemovedViewError
from fluvial.errors import FluvialError
from fluvial.serving.api.fair_queue import FairQueue
from fluvial.serving.api.problems import ApiError
from fluvial.serving.api.queries import unavailable
from fluvial.serving.api.result_budget import Reservation, ResultBudget
from fluvial.serving.sql import (
    Database,
    ForbiddenTableError,
    Options,
    StatementError,
    TooMuchToReadError,
    UnknownTableError,
)
from fluvial.serving.sql.archives import NotArchivedError
from fluvial.serving.sql.views.lookup_text import Dialect

log = logging.getLogger(__name__)


class StatementRunner:
    """Statements have threads of their own, so that long ones do not delay queries by key.

    A result is complete before it is sent, so a slow client holds neither a thread nor a process, only a part of ``results``.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self._replaced: list[Database] = []
        self.queue = FairQueue(database.settings.concurrency, database.settings.wait_seconds, self._refuse_waiting)
        self.results = ResultBudget(database.settings.memory_mb << 20)
        self._threads = ThreadPoolExecutor(database.settings.concurrency, "sql")

    def _refuse_waiting(self) -> ApiError:
        return ApiError(
            "busy",
            f"the statement has waited {self.database.settings.wait_seconds:g} s for other statements to end",
            hint="retry later, or raise sql.concurrency or sql.wait_seconds",
            retry_after_seconds=5,
        )

    async def look_up(
        self,
        statement: str,
        options: Options,
        max_rows: int | None,
        turn: AbstractAsyncContextManager[None],
        dialect: Dialect = "duckdb",
    ) -> LookupRows | None:
        """Return the rows of a statement that only reads a few rows of a view by key; None for any other statement.

        It runs in the event loop and waits for no other statement, only for ``turn``, a slot for lookups.

        Raises:
            ApiError: it is refused or fails.
        """
        self.check_max_read(options.max_read)
        try:
            return await self.database.look_up(statement, options, max_rows, dialect, turn)
        except ApiError:
            raise
        except FluvialError as error:
            raise _problem(error, None) from error

    async def run(
        self, statement: str, options: Options, reservation: Reservation, max_rows: int | None = None
    ) -> tuple[pa.Table, str]:
        """Return the rows of a statement, at most ``max_rows``, and their zone. Cancelling the task stops the statement.

        Raises:
            ApiError: it is refused or fails.
        """
        self.check_max_read(options.max_read)
        cancelled = threading.Event()
        ceiling = self.database.settings.max_read_ceiling
        options = replace(options, cancelled=cancelled, max_read_ceiling=ceiling, reserve=reservation.resize)
        try:
            return await self._run_in_slot(
                reservation.key, partial(self.database.collect, statement, options, max_rows)
            )
        finally:
            cancelled.set()

    async def list_results(self, statement: str, options: Options, key: str | None) -> list[str]:
        """Return the views and external tables that a statement reads. ``key`` is the name of the caller's API key."""
        return await self._run_in_slot(key, partial(self.database.list_results, statement, options))

    async def _run_in_slot[T](self, key: str | None, work: Callable[[], T]) -> T:
        async with self.queue.slot(key):
            try:
                return await asyncio.get_running_loop().run_in_executor(self._threads, SCAN_TURNS.run, work)
            except ApiError:
                raise
            except FluvialError as error:
                raise _problem(error, self.database.settings.max_read_ceiling) from error

    def replace_database(self, database: Database) -> None:
        """Run further statements in a database with changed declarations.

        The previous database is closed when the statements that have already arrived must have ended.
        """
        self._replaced.append(self.database)
        self.database = database
        longest_seconds = database.settings.wait_seconds + database.settings.timeout_seconds
        asyncio.get_running_loop().call_later(longest_seconds, lambda: self._replaced.pop(0).close())

    def check_max_read(self, max_read: int | None) -> None:
        """Check the number of rows that a client allows itself to read.

        Raises:
            ApiError: the operator allows fewer.
        """
        ceiling = self.database.settings.max_read_ceiling
        if max_read and ceiling and max_read > ceiling:
            raise ApiError(
                "too-much",
                f"max_read is {max_read:,}; this server allows at most {ceiling:,}",
                where="max_read",
                hint="lower it, or ask the operator to raise sql.max_read_ceiling",
            )

    def close(self) -> None:
        """End all statements, and their processes."""
        for database in (*self._replaced, self.database):
            database.close()
        self._threads.shutdown(cancel_futures=True)


def _problem(error: FluvialError, max_read_ceiling: int | None) -> ApiError:
    """Return the API's error for a failed statement."""
    match error:
        case TooMuchToReadError():
            estimate = None if max_read_ceiling and error.sufficient > max_read_ceiling else error.sufficient
            return ApiError("too-much", error.message, where="max_read", hint=error.hint, estimate=estimate)
        case QueryTooLargeError():
            kind = "too-much"
        case UnknownTableError() | NotArchivedError() | RemovedViewError():
            kind = "unknown-table"
        case ForbiddenTableError():
            kind = "forbidden"
        case StatementError():
            kind = "bad-sql"
        case NoAnswerError():
            return unavailable(error, "the statement's tables")
        case ArchiveError():
            log.warning("api: %s", error)  # it names files of the server
            return ApiError(
                "unavailable", "an archive cannot be read", hint="see the log of the API", retry_after_seconds=5
            )
        case _:
            return ApiError("unavailable", error.message[:300], hint=error.hint, retry_after_seconds=5)
    position = error.position if isinstance(error, StatementError) else None
    return ApiError(kind, error.message, where="sql", hint=error.hint, position=position)
