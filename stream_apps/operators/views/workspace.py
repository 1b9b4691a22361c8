"""What the views of one process share: a database, a folder for their rows, and the limits of both."""

import re
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa

from fluvial.columnar.view_layout import carrier_type
from fluvial.plan.views.database import open_database
from fluvial.plan.views.memory_meter import (
    NO_LIMITS,
    LimitExceededError,
    Limits,
    enforce_limits,
)
from fluvial.plan.views.metering import meter_query, meter_result
from fluvial.stream_apps.operators.views.cache import Budget, DiskCache, ViewResourceError
from fluvial.stream_apps.operators.views.changes import measure_each_row

# Errors that say nothing about the values. Leaving rows out because of one would make results depend on the machine.
_SYSTEM_ERRORS = (duckdb.IOException, duckdb.InternalException, duckdb.FatalException, duckdb.InterruptException)
# Parsing and binding take a third of the time of a small statement.
CACHED_STATEMENTS = 512
# Without a wider row in its input, the number of a statement's rows bounds the size of its result, unless it collects values.
WIDE_ROW_BYTES = 512
_COLLECTING = re.compile(r'\b(list|array_agg|string_agg|group_concat|listagg|histogram)"?\(')
_VARIABLE_TYPE = re.compile(r"VARCHAR|JSON|BLOB|BIT|MAP|VARIANT|\[")
MEMORY_HINT = "raise worker.view_memory_mb, or give the view smaller groups; `fluvial explain` shows them"


class ExpressionError(Exception):
    """An expression fails for some value."""


class _Slot:
    """A table that is registered once and gets other rows for each statement. Registering costs as much as a small query."""

    def __init__(self, name: str, schema: pa.Schema) -> None:
        self.name = name
        self.empty = schema.empty_table()
        self.rows = self.empty

    def __arrow_c_schema__(self) -> Any:
        return self.rows.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        return self.rows.__arrow_c_stream__()


class Workspace:
    """Thread-safe.

    Attributes:
        memory_bytes: the limit. DuckDB gets three eighths, and segments a sixteenth. The rest is for the rows of the two
            refreshes that a worker runs at a time.
    """

    def __init__(self, parent: Path | None, memory_bytes: int, disk_bytes: int) -> None:
        self.cache = DiskCache(parent, disk_bytes)
        self.memory_bytes = memory_bytes
        self.segment_memory = Budget(memory_bytes // 16)
        # It must not spill to disk: that reorders rows, so sums of doubles and ties would depend on the limit.
        self._database = open_database(3 * memory_bytes // 8)
        self._threads = threading.local()
        self._arrow_types: dict[str, pa.DataType] = {}

    def schema_of(self, columns: Sequence[str], types: Mapping[str, str]) -> pa.Schema:
        """Return the schema in which `run` returns columns."""
        for sql_type in {types[column] for column in columns} - self._arrow_types.keys():
            self._arrow_types[sql_type] = self.run(f"SELECT NULL::{carrier_type(sql_type)}", [], types).schema.types[0]
        return pa.schema([(column, self._arrow_types[types[column]]) for column in columns])

    def run(
        self, query: str, inputs: Sequence[pa.Table], types: Mapping[str, str], limits: Limits = NO_LIMITS
    ) -> pa.Table:
        """Return the result of a query over ``__input0``, ``__input1`` and so on, whose columns have these SQL types.

        Raises:
            ExpressionError: it fails for these rows.
            LimitExceededError: it exceeds the limits for these rows.
            ViewResourceError: it needs too much memory.
        """
        thread = self._threads
        if not hasattr(thread, "cursor"):
            thread.cursor = self._database.cursor()
            thread.slots = {}
            thread.bind = lru_cache(CACHED_STATEMENTS)(partial(_bind, thread.cursor))
        started = time.thread_time()
        if limits.result_rows is not None:
            # Rounded up, so that there are few different statements.
            query = f"FROM ({query}) LIMIT {1 << limits.result_rows.bit_length()}"
        slots = [self._find_slot(number, rows.schema) for number, rows in enumerate(inputs)]
        tables = []
        for number, (slot, rows) in enumerate(zip(slots, inputs, strict=True)):
            slot.rows = rows
            columns = ", ".join(f"{name}::{types[name]} AS {name}" for name in rows.schema.names)
            tables.append(f"__input{number} AS (SELECT {columns} FROM {slot.name})")
        statement = f"WITH {', '.join(tables)} {query}" if tables else query
        try:
            # Apart from the execution, so that it does not matter whether the statement is in the cache.
            with enforce_limits(limits):
                relation = thread.bind(statement, ())
                if _can_have_large_result(statement, inputs, limits):
                    relation = thread.bind(statement, _list_variable_columns(relation))
            with enforce_limits(limits, sum(map(len, inputs))):
                result = relation.to_arrow_table()
        except duckdb.OutOfMemoryException as error:
            raise ViewResourceError(str(error).splitlines()[0], hint=MEMORY_HINT) from None
        except (LimitExceededError, *_SYSTEM_ERRORS):
            raise
        except duckdb.Error as error:
            raise ExpressionError(str(error).splitlines()[0]) from None
        finally:
            for slot in slots:
                slot.rows = slot.empty
            thread.cpu_seconds = self.cpu_seconds + time.thread_time() - started
        limits.check_result_rows(len(result))
        return result

    @property
    def cpu_seconds(self) -> float:
        """The time that the statements of the calling thread have taken."""
        return getattr(self._threads, "cpu_seconds", 0.0)

    def count_fitting_rows(self, row_bytes: int) -> int:
        """Return the most rows that a refresh can have if it cannot divide them. They are copied while they are sorted."""
        return self.memory_bytes // 8 // max(row_bytes, 1)

    def _find_slot(self, number: int, schema: pa.Schema) -> _Slot:
        slots: dict[tuple[int, pa.Schema], _Slot] = self._threads.slots
        slot = slots.get((number, schema))
        if slot is None:
            slot = slots[number, schema] = _Slot(f"__rows{len(slots)}", schema)
            self._threads.cursor.register(slot.name, slot)
        return slot


def _bind(cursor: Any, statement: str, measured_columns: tuple[str, ...]) -> Any:
    # Metering renames unnamed columns, and nests expressions more deeply. That must not make a valid view lose its rows.
    with suppress(duckdb.BinderException, duckdb.ParserException):
        metered = meter_query(statement)
        return cursor.sql(meter_result(metered, measured_columns) if measured_columns else metered)
    return cursor.sql(statement)


def _can_have_large_result(statement: str, inputs: Sequence[pa.Table], limits: Limits) -> bool:
    if meter_query(statement) != statement:
        return True
    if limits.result_rows is None and not limits.is_per_vector:
        return False
    has_wide_row = any(measure_each_row(rows).max(initial=0) > WIDE_ROW_BYTES for rows in inputs)
    return has_wide_row or bool(_COLLECTING.search(statement))


def _list_variable_columns(relation: Any) -> tuple[str, ...]:
    columns = zip(relation.columns, relation.types, strict=True)
    return tuple(name for name, sql_type in columns if _VARIABLE_TYPE.search(str(sql_type)))


@cache
def open_workspace(cache_dir: str, memory_mb: int, disk_mb: int) -> Workspace:
    """Return the workspace of this process, for the settings of its workers."""
    return Workspace(Path(cache_dir) if cache_dir else None, memory_mb << 20, disk_mb << 20)


def select_list(expressions: Mapping[str, str], types: Mapping[str, str]) -> str:
    """Return the columns of a ``SELECT`` whose result has the schema of `Workspace.schema_of`."""
    return ", ".join(
        f"CAST({text} AS {carrier_type(types[column])}) AS {column}" if column in types else f"{text} AS {column}"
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
