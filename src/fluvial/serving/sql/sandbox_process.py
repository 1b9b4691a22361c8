"""The program of a sandbox: DuckDB without access to files, network, extensions or settings. See `fluvial.serving.sql.sandbox`.

Its parent supplies the rows of all tables. It runs as a script and imports little of fluvial, so that it starts quickly. Messages
are tuples that begin with their kind:

| from the parent | answer |
|---|---|
| ``define``, name of a Python function, types of its parameters and result | none |
| ``parse``, statement | ``json``, syntax tree |
| ``plan``, statement, zone, DDL of empty tables | ``json``, optimized plan |
| ``run``, statement, schemas by table, DDL of views, types | ``rows``, an Arrow stream, at least once; then ``done`` |

During ``run`` it sends ``read``, table, number of the scan, and gets an Arrow stream or None. Any answer can be ``error``.
At any time it may send ``call``, name, an Arrow stream of arguments, and gets one of results or the message of an error.
"""

import itertools
import os
import resource
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.ipc

from fluvial.base.formats.duckdb_connections import connect_duckdb, create_arrow_function
from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.stream_apps.plan.views.built_in_macros import BUILT_IN_MACROS, CREATE_BUILT_IN_MACROS

BATCH_ROWS = 20_000
# For the stack of a thread, and the memory that allocators reserve for it.
THREAD_BYTES = 64 << 20
# Statements are planned on empty tables. These optimizers would conclude that the real ones are empty too, or hide a scan's
# columns and conditions.
DISABLED_OPTIMIZERS = (
    "statistics_propagation",
    "compressed_materialization",
    "row_group_pruner",
    "partitioned_execution",
    "late_materialization",
    "type_pushdown",
    "scalar_fn_pushdown",
)
# The name of the table is `fluvial.serving.sql.statements.FilledTable.name`.
FILL_GAPS = """CREATE MACRO fill_gaps(table_name, method, max_age := '', step := '') AS TABLE
    FROM query_table('"' || table_name || ' ' || method || ' ' || max_age || ' ' || step || '"')"""
_INTEGERS = {f"{sign}{size}" for sign in ("", "U") for size in ("TINYINT", "SMALLINT", "INTEGER", "BIGINT")}
_PLAIN_ITEMS = {*_INTEGERS, "BOOLEAN", "FLOAT", "DOUBLE", "VARCHAR"}
_PLAIN = {*_PLAIN_ITEMS, *(f"{item}[]" for item in _PLAIN_ITEMS), "DATE", "TIMESTAMP", "TIMESTAMP WITH TIME ZONE"}


class Parent:
    """The connection to the parent, which DuckDB's threads share."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._lock = threading.Lock()

    def receive(self) -> Any:
        """Wait for the next request."""
        return self._connection.recv()

    def send(self, *message: Any) -> None:
        """Send an answer."""
        with self._lock:
            self._connection.send(message)

    def ask(self, *message: Any) -> Any:
        """Send a request and return its answer."""
        with self._lock:
            self._connection.send(message)
            return self._connection.recv()


class RemoteTable:
    """A table whose rows the parent reads, again for each scan. Columns that the statement does not use are null."""

    _scans = itertools.count()

    def __init__(self, parent: Parent, name: str, schema: pa.Schema) -> None:
        self._parent = parent
        self._name = name
        self._schema = schema

    def __arrow_c_schema__(self) -> Any:
        return self._schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        return pa.RecordBatchReader.from_batches(self._schema, self._batches(next(self._scans))).__arrow_c_stream__()

    def _batches(self, scan: int) -> Iterator[pa.RecordBatch]:
        while (answer := self._parent.ask("read", self._name, scan)) is not None:
            rows, stream = answer
            batch = pa.ipc.open_stream(stream).read_next_batch()
            columns = dict(zip(batch.schema.names, batch.columns, strict=True))
            arrays = [columns[f.name] if f.name in columns else pa.nulls(rows, f.type) for f in self._schema]
            yield pa.RecordBatch.from_arrays(arrays, schema=self._schema)


class RemoteFunctionError(Exception):
    """A Python function has failed in the parent."""


def call_in_parent(parent: Parent, name: str, columns: Sequence[pa.ChunkedArray], kind: pa.DataType) -> pa.ChunkedArray:
    """Return the results of a Python function."""
    arguments = pa.record_batch({str(number): column.combine_chunks() for number, column in enumerate(columns)})
    answer = parent.ask("call", name, encode(arguments.schema, arguments))
    if isinstance(answer, str):
        raise RemoteFunctionError(answer)
    return pa.ipc.open_stream(answer).read_all().column(0).cast(kind)


def open_database(memory_bytes: int, threads: int) -> Any:
    """Return a database in memory, of whose settings only the time zone can change."""
    optimizers = quote_text(",".join(DISABLED_OPTIMIZERS))
    setup = f"SET disabled_optimizers = {optimizers}; {CREATE_BUILT_IN_MACROS} {FILL_GAPS}; SET allowed_configs = ['TimeZone']"
    return connect_duckdb(f"{memory_bytes}B", threads=threads, setup=setup)


def limit_process(memory_bytes: int, threads: int) -> None:
    """Limit the memory that DuckDB does not count, such as that of one huge list; write no files and no core dump."""
    for limit in (resource.RLIMIT_FSIZE, resource.RLIMIT_CORE):
        resource.setrlimit(limit, (0, 0))
    statistics = Path("/proc/self/statm")
    if statistics.exists():
        in_use = int(statistics.read_text().split()[5]) * resource.getpagesize()
        most = in_use + 2 * memory_bytes + threads * THREAD_BYTES
        inherited = resource.getrlimit(resource.RLIMIT_DATA)[1]
        most = most if inherited == resource.RLIM_INFINITY else min(most, inherited)
        resource.setrlimit(resource.RLIMIT_DATA, (most, most))


def exit_with_parent(parent_id: int) -> None:
    """End the process when its parent has died, also in the middle of a statement."""
    while os.getppid() == parent_id:
        time.sleep(1)
    os._exit(1)


def output_type(kind: str, types: str) -> str:
    """Return the SQL type in which a column of the type ``kind`` is returned.

    Arrow has no 128-bit integers, which all sums of integers are. Unless ``types`` is "exact", types that CSV and JSON lack
    become text; with "plain", decimals that fit become doubles.
    """
    if kind in ("HUGEINT", "UHUGEINT"):
        return "BIGINT"
    if types == "exact" or kind in _PLAIN:
        return kind
    if kind.startswith("DECIMAL") and not kind.endswith("]"):
        precision = int(kind.removeprefix("DECIMAL(").partition(",")[0])
        return "DOUBLE" if types == "plain" and precision <= sys.float_info.dig else kind
    return "TIMESTAMP" if kind in ("TIMESTAMP_S", "TIMESTAMP_MS", "TIMESTAMP_NS") else "VARCHAR"


def run(parent: Parent, cursor: Any, statement: str, schemas: Mapping[str, bytes], views: str, types: str) -> None:
    """Send the rows of a statement. Temporary views hide the empty tables."""
    for name, schema in schemas.items():
        cursor.register(name, RemoteTable(parent, name, pa.ipc.read_schema(pa.py_buffer(schema))))
    if views:
        cursor.execute(views)
    relation = cursor.sql(statement)
    kinds = [str(kind) for kind in relation.types]
    if any(output_type(kind, types) != kind for kind in kinds):
        columns = (
            f"#{number}"
            + ("" if output_type(kind, types) == kind else f"::{output_type(kind, types)}")
            + " AS "
            + quote_name(name)
            for number, (name, kind) in enumerate(zip(relation.columns, kinds, strict=True), 1)
        )
        relation = relation.project(", ".join(columns))
    with relation.to_arrow_reader(BATCH_ROWS) as reader:
        first = next(reader, None)
        parent.send("rows", encode(reader.schema, first))
        for batch in reader if first is not None else ():
            parent.send("rows", encode(reader.schema, batch))


def encode(schema: pa.Schema, batch: pa.RecordBatch | None) -> bytes:
    """Return an Arrow stream with one batch or none."""
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, schema) as stream:
        if batch is not None:
            stream.write_batch(batch)
    return bytes(sink.getvalue())


def serve(parent: Parent, database: Any) -> None:
    """Answer requests. Each statement has a transaction that is never committed, in which ``now()`` does not change."""
    cursor = database.cursor()
    while True:
        kind, statement, *arguments = parent.receive()
        try:
            if kind == "define":
                parameters, result = arguments
                if statement.lower() in BUILT_IN_MACROS:
                    database.execute(f"DROP MACRO {statement}").fetchall()
                create_arrow_function(
                    database, statement, parameters, result, partial(call_in_parent, parent, statement)
                )
            elif kind == "parse":
                cursor.close()
                cursor = database.cursor()
                call = f"json_serialize_sql({quote_text(statement)}, skip_null := true)"
                parent.send("json", cursor.execute(f"SELECT {call}").fetchall()[0][0])
            elif kind == "plan":
                zone, tables = arguments
                set_zone = "" if zone == "UTC" else f"SET SESSION TimeZone = {quote_text(zone)};"
                call = f"json_serialize_plan({quote_text(statement)}, optimize := true)"
                parent.send("json", cursor.execute(f"{set_zone} BEGIN; {tables} SELECT {call}").fetchall()[0][0])
            else:
                run(parent, cursor, statement, *arguments)
                cursor.close()
                parent.send("done")
        except (duckdb.Error, pa.ArrowException, OSError, MemoryError) as error:
            cursor.close()
            parent.send("error", type(error).__name__, str(error))


def main() -> None:
    """Serve the parent at the file descriptor of the first argument, until it closes the connection."""
    descriptor, parent_id, memory_bytes, threads = map(int, sys.argv[1:])
    threading.Thread(target=exit_with_parent, args=(parent_id,), daemon=True).start()
    database = open_database(memory_bytes, threads)
    limit_process(memory_bytes, threads)
    try:
        serve(Parent(Connection(descriptor)), database)
    except EOFError, ConnectionError:
        os._exit(0)


if __name__ == "__main__":
    main()
