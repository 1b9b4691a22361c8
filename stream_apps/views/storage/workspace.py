"""What the views of one process share: a database, a folder for their rows, and the limits of both."""

import threading
import time
from collections.abc import Hashable, Mapping, Sequence
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import duckdb
import pyarrow as pa

from fluvial.base.process_share import read_process_share
from fluvial.base.results.layout import carrier_type
from fluvial.errors import ViewMemoryError
from fluvial.stream_apps.plan.views.carriers import print_carried
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.function_registry import describe_error, install_functions, watch_memory
from fluvial.stream_apps.plan.views.memory_meter import NO_LIMITS, LimitExceededError, StatementLimits
from fluvial.stream_apps.views.storage.cache import Budget, DiskCache
from fluvial.stream_apps.views.storage.sessions import DuckDBSession

# Errors that say nothing about the values. Leaving rows out because of one would make results depend on the machine.
_SYSTEM_ERRORS = (duckdb.IOException, duckdb.InternalException, duckdb.FatalException, duckdb.InterruptException)
MEMORY_HINT = "raise worker.view_memory_mb, or give the view smaller groups; `fluvial explain` shows them"


class ExpressionError(Exception):
    """An expression fails for some value."""


class Workspace:
    """Thread-safe.

    Attributes:
        memory_bytes: the memory limit. DuckDB gets three eighths. Segments and the indexes of files get a sixteenth each, and
            open pages and blocks a thirty-second each. An eighth is for mapped files that stay resident, which the system can
            reclaim. The rest is for the rows of the two refreshes that a worker runs at a time.
    """

    def __init__(self, parent: Path | None, memory_bytes: int, disk_bytes: int) -> None:
        self.cache = DiskCache(parent, disk_bytes, memory_bytes // 16)
        self.memory_bytes = memory_bytes
        self.segment_memory = Budget(memory_bytes // 16)
        self.page_memory = Budget(memory_bytes // 32)
        self.resident_memory = Budget(memory_bytes // 8)
        self.restored_segments = WeakValueDictionary[Hashable, object]()
        # DuckDB must not spill to disk: that reorders rows, so sums of doubles and ties would depend on the limit.
        self._open_database = cache(open_database)
        self._opening_lock = threading.Lock()
        self._retry_lock = threading.Lock()
        self._threads = threading.local()
        self._arrow_types: dict[str, pa.DataType] = {}
        self._empty_tables: dict[bytes, pa.Table] = {}

    def schema_of(self, columns: Sequence[str], types: Mapping[str, str]) -> pa.Schema:
        """Return the schema in which `run` returns columns."""
        for sql_type in {types[column] for column in columns} - self._arrow_types.keys():
            self._arrow_types[sql_type] = self.run(f"SELECT NULL::{carrier_type(sql_type)}", [], types).schema.types[0]
        return pa.schema([(column, self._arrow_types[types[column]]) for column in columns])

    def find_empty_table(self, schema: pa.Schema) -> pa.Table:
        """Return a shared table without rows. Building one would take a third of the time of creating an operator."""
        key = schema.serialize().to_pybytes()
        if key not in self._empty_tables:
            self._empty_tables[key] = schema.empty_table()
        return self._empty_tables[key]

    def run(
        self, query: str, inputs: Sequence[pa.Table], types: Mapping[str, str], limits: StatementLimits = NO_LIMITS
    ) -> pa.Table:
        """Return the result of a query over ``__input0``, ``__input1`` and so on, whose columns have these SQL types.

        Raises:
            ExpressionError: it fails for these rows.
            LimitExceededError: it exceeds the limits for these rows.
            ViewMemoryError: it needs too much memory.
        """
        started = time.thread_time()
        try:
            with watch_memory():
                return self._run_within_memory(query, inputs, types, limits)
        except duckdb.OutOfMemoryException as error:
            raise ViewMemoryError(str(error).splitlines()[0], hint=MEMORY_HINT) from None
        except (LimitExceededError, *_SYSTEM_ERRORS):
            raise
        except duckdb.Error as error:
            raise ExpressionError(describe_error(error)) from None
        finally:
            self._threads.cpu_seconds = self.cpu_seconds + time.thread_time() - started

    @property
    def cpu_seconds(self) -> float:
        """The time that the statements of the calling thread have taken."""
        return getattr(self._threads, "cpu_seconds", 0.0)

    def _run_within_memory(
        self, query: str, inputs: Sequence[pa.Table], types: Mapping[str, str], limits: StatementLimits
    ) -> pa.Table:
        own_bytes = 3 * self.memory_bytes // 8
        if limits.database_bytes is None:
            return self._find_session(own_bytes).run(query, inputs, types, limits)
        with suppress(duckdb.OutOfMemoryException):
            return self._find_session(min(own_bytes, limits.database_bytes)).run(query, inputs, types, limits)
        # Neither other statements nor this worker's settings may decide that a row is left out, so it gets a database of its own.
        with self._retry_lock, closing(open_database(limits.database_bytes)) as database:
            try:
                return DuckDBSession(database, limits.database_bytes).run(query, inputs, types, limits)
            except duckdb.OutOfMemoryException as error:
                if "bad allocation" in str(error):  # the machine lacks the memory
                    raise
                raise LimitExceededError(f"its statement needs more than {limits.database_bytes >> 20:,} MB") from None

    def _find_session(self, database_bytes: int) -> DuckDBSession:
        if not hasattr(self._threads, "sessions"):
            self._threads.sessions = {}
        sessions: dict[int, DuckDBSession] = self._threads.sessions
        if database_bytes not in sessions:
            with self._opening_lock:
                sessions[database_bytes] = DuckDBSession(self._open_database(database_bytes).cursor(), database_bytes)
        install_functions(self._open_database(database_bytes))
        return sessions[database_bytes]


@cache
def open_workspace(cache_dir: str, memory_mb: int, disk_mb: int) -> Workspace:
    """Return the workspace of this process, with its share of a worker's limits. No row depends on that share."""
    processes = read_process_share().processes
    parent = Path(cache_dir) if cache_dir else None
    return Workspace(parent, (memory_mb << 20) // processes, (disk_mb << 20) // processes)


def select_list(expressions: Mapping[str, str], types: Mapping[str, str]) -> str:
    """Return the columns of a ``SELECT`` whose result has the schema of `Workspace.schema_of`."""
    return ", ".join(
        f"{print_carried(text, types[column])} AS {column}" if column in types else f"{text} AS {column}"
        for column, text in expressions.items()
    )


def format_rows(
    workspace: Workspace, rows: pa.Table, columns: Sequence[str], types: Mapping[str, str]
) -> list[dict[str, Any]]:
    """Return the beginnings of some values as texts, for error messages."""
    if not columns:
        return [{}] * len(rows)
    texts = ", ".join(f"left({column}::VARCHAR, 200) AS {column}" for column in columns)
    return list(workspace.run(f"SELECT {texts} FROM __input0", [rows], types).to_pylist())
