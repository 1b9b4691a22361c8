"""Runs statements over Arrow tables on one connection to DuckDB, under the limits of the memory meter."""

import logging
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

import duckdb
import pyarrow as pa

from fluvial.stream_apps.isolation.stopwatch import interruptible
from fluvial.stream_apps.views.plan.memory_meter import MAX_VALUE_BYTES, Limits, enforce_limits
from fluvial.stream_apps.views.plan.metering import count_copies, meter_query, meter_query_and_copies, meter_result
from fluvial.stream_apps.views.storage.changes import measure_each_row, measure_rows

log = logging.getLogger(__name__)

# Parsing and binding take a third of the time of a small statement.
CACHED_STATEMENTS = 512
# Without a wider row in its input, the number of a statement's rows bounds the size of its result, unless it collects values.
WIDE_ROW_BYTES = 512
_BINDING_ERRORS = (duckdb.BinderException, duckdb.ParserException, duckdb.TypeMismatchException)
_COLLECTING = re.compile(r'\b(list|array_agg|string_agg|group_concat|listagg|histogram)"?\(')
_VARIABLE_TYPE = re.compile(r"VARCHAR|JSON|BLOB|BIT|MAP|VARIANT|\[")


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


class Session:
    """A connection with its bound statements, for one thread."""

    def __init__(self, cursor: Any) -> None:
        self._cursor = cursor
        self._slots: dict[tuple[int, pa.Schema], _Slot] = {}
        self._bind = lru_cache(CACHED_STATEMENTS)(partial(_bind, cursor))

    def run(self, query: str, inputs: Sequence[pa.Table], types: Mapping[str, str], limits: Limits) -> pa.Table:
        """Like `Workspace.run`, but raise DuckDB's own errors."""
        with interruptible(self._cursor.interrupt):
            return self._run(query, inputs, types, limits)

    def _run(self, query: str, inputs: Sequence[pa.Table], types: Mapping[str, str], limits: Limits) -> pa.Table:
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
                metered = _meter_as_needed(statement, inputs, limits)
                relation = self._bind(statement, metered, ())
                if metered != statement or _can_have_large_result(statement, inputs, limits):
                    relation = self._bind(statement, metered, _list_variable_columns(relation))
            with enforce_limits(limits, sum(map(len, inputs))):
                result = relation.to_arrow_table()
        finally:
            for slot in slots:
                slot.rows = slot.empty
        limits.check_result_rows(len(result))
        return result

    def _find_slot(self, number: int, schema: pa.Schema) -> _Slot:
        slot = self._slots.get((number, schema))
        if slot is None:
            slot = self._slots[number, schema] = _Slot(f"__rows{len(self._slots)}", schema)
            self._cursor.register(slot.name, slot)
        return slot


def _meter_as_needed(statement: str, inputs: Sequence[pa.Table], limits: Limits) -> str:
    """Concatenations are common and usually small, so they are only metered if they could exceed the limits."""
    metered = statement
    with suppress(duckdb.ParserException):  # too deep for a syntax tree
        metered = meter_query(statement)
        copies = count_copies(statement)
        built_bytes = 0 if metered == statement else MAX_VALUE_BYTES
        if copies > 1 and copies * (built_bytes + sum(map(measure_rows, inputs))) > limits.result_bytes:
            return meter_query_and_copies(statement)
    return metered


def _bind(cursor: Any, statement: str, metered: str, measured_columns: tuple[str, ...]) -> Any:
    # Metering nests expressions more deeply. That must not make a valid view lose its rows, so it gets as much as DuckDB accepts.
    with suppress(*_BINDING_ERRORS):
        return cursor.sql(meter_result(metered, measured_columns) if measured_columns else metered)
    with suppress(*_BINDING_ERRORS):
        return cursor.sql(meter_query(statement))
    relation = cursor.sql(statement)
    log.warning("cannot limit the memory of a statement; divide its view into simpler ones: %.300r", statement)
    return relation


def _can_have_large_result(statement: str, inputs: Sequence[pa.Table], limits: Limits) -> bool:
    if limits.result_rows is None and not limits.is_per_vector:
        return False
    has_wide_row = any(measure_each_row(rows).max(initial=0) > WIDE_ROW_BYTES for rows in inputs)
    return has_wide_row or bool(_COLLECTING.search(statement))


def _list_variable_columns(relation: Any) -> tuple[str, ...]:
    columns = zip(relation.columns, relation.types, strict=True)
    return tuple(name for name, sql_type in columns if _VARIABLE_TYPE.search(str(sql_type)))
