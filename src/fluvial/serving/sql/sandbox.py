"""Controls sandboxes: child processes in which DuckDB runs the statements of users, one at a time.

DuckDB's own limits do not hold for everything: one huge list exceeds its memory limit, and is not interrupted. A process can be
limited and killed. It also has no credentials, and its crash does not end a service.

`fluvial.serving.sql.sandbox_process` is the child's program, and lists the messages. A statement is parsed, planned and run in
three requests. While it runs, the child asks this process for the rows of tables and the results of Python functions.
"""

import itertools
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Literal

import pyarrow as pa
import pyarrow.ipc

from fluvial.base.formats.duckdb_extensions import explain_missing_extension
from fluvial.base.formats.parsing.duckdb_json import parse_duckdb_json
from fluvial.base.query.scan_turns import SCAN_TURNS
from fluvial.serving.sandbox_start import start_sandbox
from fluvial.serving.sql.errors import LimitError, StatementError
from fluvial.serving.sql.functions import answer_call
from fluvial.stream_apps.declare.sql.functions import Function

# plain: types that CSV and JSON lack become DOUBLE or VARCHAR. Decimals stay if a double could round them.
# decimals: like plain, but all decimals stay.
Types = Literal["exact", "plain", "decimals"]
ReadTable = Callable[[str], Iterator[pa.RecordBatch]]

POLL_SECONDS = 0.05
MAX_MESSAGE_LENGTH = 1_000
_FUNCTION_FAILURE = "while executing the UDF: RemoteFunctionError: "
_OUT_OF_MEMORY = ("OutOfMemory", "MemoryError", "Out of Memory", "bad_alloc", "bad allocation")


class Deadline:
    """The time that a statement has left. Another thread can set ``cancelled``."""

    def __init__(self, seconds: float, cancelled: threading.Event | None = None) -> None:
        self._seconds = seconds
        self._cancelled = cancelled
        self._end = time.monotonic() + seconds

    def check(self) -> None:
        """Check that the statement may continue. It first waits if other scans must have their turn.

        Raises:
            LimitError: it was cancelled, or its time is up.
        """
        SCAN_TURNS.give_way()
        if self._cancelled is not None and self._cancelled.is_set():
            raise LimitError("the statement was cancelled")
        if time.monotonic() > self._end:
            raise LimitError(
                f"the statement has exceeded its time limit of {self._seconds:g} s",
                hint="select fewer keys or a shorter range, or raise sql.timeout_seconds",
            )

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Do not count the time of a block."""
        began = time.monotonic()
        yield
        self._end += time.monotonic() - began


class Sandbox:
    """One process. Its methods raise `StatementError` and `LimitError`; afterwards it can only be used if `is_idle`."""

    def __init__(self, memory_mb: int, functions: Sequence[Function[..., Any]] = ()) -> None:
        """Start the process, without waiting for it."""
        self._memory_mb = memory_mb
        self._is_answering = False
        self._process, self._connection = start_sandbox(memory_mb)
        self._functions = {function.name: function for function in functions}
        for name, function in self._functions.items():
            parameters = [parameter.sql for parameter in function.signature.parameters]
            self._connection.send(("define", name, parameters, function.signature.result.sql))

    @property
    def is_idle(self) -> bool:
        """Whether it can take another statement."""
        return not self._is_answering and self._process.poll() is None

    def parse(self, statement: str, deadline: Deadline) -> Any:
        """Begin a statement, and return DuckDB's syntax trees or its error."""
        return self._ask_json(deadline, "parse", statement)

    def plan(self, statement: str, zone: str, tables: str, deadline: Deadline) -> Any:
        """Return the optimized plan or DuckDB's error. ``tables`` is the DDL of all tables that the statement may use."""
        return self._ask_json(deadline, "plan", statement, zone, tables)

    def run(
        self,
        statement: str,
        schemas: Mapping[str, pa.Schema],
        views: str,
        types: Types,
        read: ReadTable,
        deadline: Deadline,
    ) -> Iterator[pa.Table]:
        """Yield the result of the planned statement in parts, at least one.

        Args:
            schemas: the tables whose rows this process supplies, by name.
            views: DDL of temporary views over these tables.
            read: returns the batches of a table. It runs in this thread, once for each scan.
        """
        self._send(("run", statement, {name: bytes(s.serialize()) for name, s in schemas.items()}, views, types))
        scans: dict[int, Iterator[pa.RecordBatch]] = {}
        # DuckDB needs about as long to prepare a statement as Cassandra for the rows of a chart, so the two overlap.
        started = {name: _read_ahead(read(name)) for name in schemas} if len(schemas) == 1 else {}
        while True:
            kind, *content = self._receive(deadline)
            if kind == "done":
                self._is_answering = False
                return
            if kind == "rows":
                with deadline.paused():
                    yield pa.ipc.open_stream(content[0]).read_all()
                continue
            table, scan = content
            if scan not in scans:
                scans[scan] = started.pop(table) if table in started else read(table)
            batch = next(scans[scan], None)
            self._send(None if batch is None else (batch.num_rows, _encode(batch)))

    def kill(self) -> None:
        """End the process. Another thread may be using it."""
        self._process.kill()

    def close(self) -> None:
        """End the process and release its resources."""
        self._process.kill()
        self._process.wait()
        self._connection.close()

    def _ask_json(self, deadline: Deadline, *request: str) -> Any:
        self._send(request)
        _, text = self._receive(deadline)
        self._is_answering = False
        return parse_duckdb_json(text)

    def _send(self, message: Any) -> None:
        self._is_answering = True
        try:
            self._connection.send(message)
        except ConnectionError:
            raise self._ended() from None

    def _receive(self, deadline: Deadline) -> Any:
        while (message := self._wait_for_message(deadline))[0] == "call":
            _, name, arguments = message
            results = answer_call(self._functions[name], pa.ipc.open_stream(arguments).read_all())
            self._send(results if isinstance(results, str) else _encode(pa.record_batch({"result": results})))
        if message[0] != "error":
            return message
        _, kind, text = message
        if any(sign in kind or sign in text[:100] for sign in _OUT_OF_MEMORY):
            raise self._out_of_memory("has exceeded")
        # After these, DuckDB refuses all statements.
        self._is_answering = kind in ("FatalException", "InternalException") or text.startswith(("FATAL", "INTERNAL"))
        if extension := explain_missing_extension(text):
            raise StatementError(extension.problem, hint=extension.hint)
        text = text.rpartition(_FUNCTION_FAILURE)[2]
        raise StatementError(text.partition("\n\nLINE ")[0][:MAX_MESSAGE_LENGTH], hint="correct the statement")

    def _wait_for_message(self, deadline: Deadline) -> Any:
        deadline.check()
        try:
            while not self._connection.poll(POLL_SECONDS):
                deadline.check()
            return self._connection.recv()
        except EOFError, OSError:
            raise self._ended() from None

    def _ended(self) -> LimitError:
        return self._out_of_memory(f"has ended DuckDB's process (status {self._process.wait()}), probably by exceeding")

    def _out_of_memory(self, what: str) -> LimitError:
        return LimitError(
            f"the statement {what} its memory limit of {self._memory_mb:,} MB",
            hint="sort, join or group fewer rows, or raise sql.memory_mb",
        )


class SandboxPool:
    """Starts sandboxes when they are needed, and keeps up to ``size`` idle ones. Thread-safe."""

    def __init__(self, memory_mb: int, size: int, functions: Sequence[Function[..., Any]] = ()) -> None:
        self._functions = functions
        self._memory_mb = memory_mb
        self._size = size
        self._idle: list[Sandbox] = []
        self._busy: set[Sandbox] = set()
        self._lock = threading.Lock()

    @contextmanager
    def borrow(self) -> Iterator[Sandbox]:
        """Provide a sandbox for one statement."""
        with self._lock:
            while self._idle and not self._idle[-1].is_idle:
                self._idle.pop().close()
            sandbox = self._idle.pop() if self._idle else Sandbox(self._memory_mb, self._functions)
            self._busy.add(sandbox)
        try:
            yield sandbox
        finally:
            with self._lock:
                self._busy.remove(sandbox)
                if sandbox.is_idle and len(self._idle) < self._size:
                    self._idle.append(sandbox)
                else:
                    sandbox.close()

    def close(self) -> None:
        """End all processes. Statements that are running fail."""
        with self._lock:
            self._size = 0
            for sandbox in self._busy:
                sandbox.kill()
            while self._idle:
                self._idle.pop().close()


def _read_ahead(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Read the first batch now, and return all."""
    return itertools.chain(list(itertools.islice(batches, 1)), batches)


def _encode(batch: pa.RecordBatch) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema) as stream:
        stream.write_batch(batch)
    return bytes(sink.getvalue())
