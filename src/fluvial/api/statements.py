"""Runs the SQL statements of all clients of one process, a few at a time."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pyarrow as pa

from fluvial.api.problems import ApiError
from fluvial.api.queries import unavailable
from fluvial.errors import FluvialError
from fluvial.query.plan import NoAnswerError, QueryTooLargeError
from fluvial.sql import Database, ForbiddenTableError, Options, StatementError, TooMuchToReadError, UnknownTableError


class StatementRunner:
    """Statements have threads of their own, so that long ones do not delay queries by key.

    A result is complete before it is sent, so a slow client holds neither a thread nor a process.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self._threads = ThreadPoolExecutor(database.settings.concurrency, "sql")

    async def run(self, statement: str, options: Options, max_rows: int | None = None) -> tuple[pa.Table, str]:
        """Return the rows of a statement, at most ``max_rows``, and their zone. Cancelling the task stops the statement.

        Raises:
            ApiError: it is refused or fails.
        """
        cancelled = threading.Event()
        arguments = (statement, replace(options, cancelled=cancelled), max_rows)
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, self.database.collect, *arguments)
        except FluvialError as error:
            raise _problem(error) from error
        finally:
            cancelled.set()

    def close(self) -> None:
        """End all statements, and their processes."""
        self.database.close()
        self._threads.shutdown(cancel_futures=True)


def _problem(error: FluvialError) -> ApiError:
    match error:
        case TooMuchToReadError():
            return ApiError("too-much", error.message, where="max_read", hint=error.hint, estimate=error.sufficient)
        case QueryTooLargeError():
            kind = "too-much"
        case UnknownTableError():
            kind = "unknown-table"
        case ForbiddenTableError():
            kind = "forbidden"
        case StatementError():
            kind = "bad-sql"
        case NoAnswerError():
            return unavailable(error, "the statement's tables")
        case _:
            return ApiError("unavailable", error.message[:300], hint=error.hint, retry_after_seconds=5)
    return ApiError(kind, error.message, where="sql", hint=error.hint)
