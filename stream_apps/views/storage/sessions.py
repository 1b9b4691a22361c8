"""Runs the statements of a `Workspace` over Arrow tables on one connection to DuckDB, under the limits of the memory meter."""

import logging
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa

from fluvial.stream_apps.plan.views.memory_meter import MAX_VALUE_BYTES, StatementLimits, enforce_limits
from fluvial.stream_apps.plan.views.metering import count_copies, meter_query, meter_query_and_copies, meter_result
from fluvial.stream_apps.views.storage.changes import measure_each_row, measure_rows
from fluvial.stream_apps.views.storage.prepared_statements import BINDING_ERRORS, PreparedStatements
from fluvial.stream_apps.worker.isolation.stopwatch import interruptible

log = logging.getLogger(__name__)

# A session keeps one plan for each such share of its database's memory limit. A plan takes only a small part of the share.
DATABASE_BYTES_PER_PLAN = 384 << 10
# If no input row is wider than this, the row count of a result bounds its size, unless the statement collects values.
WIDE_ROW_BYTES = 512
_PLACEHOLDER = re.compile(r"FROM __rows(\d+)")
_COLLECTING = re.compile(r'\b(list|array_agg|string_agg|group_concat|listagg|histogram)"?\(')
_VARIABLE_TYPE = re.compile(r"VARCHAR|JSON|BLOB|BIT|MAP|VARIANT|\[")


class _Slot:
    """A table that is registered once and gets other rows for each statement. Registering costs as much as a small query."""

    def __init__(self, schema: pa.Schema) -> None:
        self.empty = schema.empty_table()
        self.rows = self.empty

    def __arrow_c_schema__(self) -> Any:
        return self.rows.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        return self.rows.__arrow_c_stream__()


@dataclass(frozen=True, slots=True, eq=False)
class _Source:
    """A slot, and the query that reads it for as long as the relation exists."""

    slot: _Slot
    columns: list[str]
    query: str
    relation: Any


class _BoundStatement(NamedTuple):
    """A statement that DuckDB accepts, and the columns of its result whose values vary in size."""

    text: str
    variable_columns: tuple[str, ...]


class DuckDBSession:
    """A connection with its prepared statements, for one thread."""

    def __init__(self, cursor: Any, database_bytes: int) -> None:
        capacity = max(1, database_bytes // DATABASE_BYTES_PER_PLAN)
        self._cursor = cursor
        self._sources: dict[tuple[int, bytes], _Source] = {}
        self._bind = lru_cache(2 * capacity)(partial(_bind, cursor))
        self._write_template = lru_cache(capacity)(_write_template)
        self._insert_sources = lru_cache(2 * capacity)(_insert_sources)
        self._prepared = PreparedStatements(cursor, capacity)

    def run(
        self, query: str, inputs: Sequence[pa.Table], types: Mapping[str, str], limits: StatementLimits
    ) -> pa.Table:
        """Return the result of a query over ``__input0``, ``__input1`` and so on. Errors of DuckDB are raised unchanged."""
        with interruptible(self._cursor.interrupt):
            return self._run(query, inputs, types, limits)

    def _run(
        self, query: str, inputs: Sequence[pa.Table], types: Mapping[str, str], limits: StatementLimits
    ) -> pa.Table:
        if limits.result_rows is not None:
            # Rounded up, so that there are few different statements.
            query = f"FROM ({query}) LIMIT {1 << limits.result_rows.bit_length()}"
        sources = tuple(self._find_source(number, rows.schema) for number, rows in enumerate(inputs))
        sql_types = tuple(types[name] for source in sources for name in source.columns)
        statement = self._complete(self._write_template(query, sources, sql_types), sources, inputs, limits)
        result = self._execute(statement, [source.slot for source in sources], inputs, limits)
        limits.check_result_rows(len(result))
        return result

    def _find_source(self, number: int, schema: pa.Schema) -> _Source:
        key = number, schema.serialize().to_pybytes()  # faster than the hash of a schema
        if key not in self._sources:
            slot = _Slot(schema)
            # ``register`` would create a view, and DuckDB keeps no plan that reads a view.
            relation = self._cursor.from_arrow(slot)
            self._sources[key] = _Source(slot, schema.names, relation.sql_query(), relation)
        return self._sources[key]

    def _complete(
        self, template: str, sources: tuple[_Source, ...], inputs: Sequence[pa.Table], limits: StatementLimits
    ) -> str:
        """Return the final text of a statement, with its sources, and with the calls that measure large values if it needs any.

        Sources have random names, so the metered statement is cached without them.
        """
        statement = self._insert_sources(template, sources)
        metered = self._insert_sources(_meter_as_needed(template, inputs, limits), sources)
        if metered == statement and not _can_have_large_result(statement, inputs, limits):
            return statement
        # Apart from the execution, so that it does not matter whether the statement is in the cache.
        with enforce_limits(limits):
            variable_columns = self._bind(statement, metered, ()).variable_columns
            return self._bind(statement, metered, variable_columns).text

    def _execute(
        self, statement: str, slots: Sequence[_Slot], inputs: Sequence[pa.Table], limits: StatementLimits
    ) -> pa.Table:
        self._prepared.prepare(statement)
        for slot, rows in zip(slots, inputs, strict=True):
            slot.rows = rows
        try:
            result = self._prepared.execute(statement, limits, sum(map(len, inputs)))
        finally:
            for slot in slots:
                slot.rows = slot.empty
        self._prepared.release_memory(statement, (*inputs, result))
        return result


def _write_template(query: str, sources: Sequence[_Source], sql_types: Sequence[str]) -> str:
    """Return a query with the definitions of its inputs. ``sql_types`` has the type of each column of each input."""
    remaining_types = iter(sql_types)
    tables = []
    for number, source in enumerate(sources):
        columns = ", ".join(f"{name}::{next(remaining_types)} AS {name}" for name in source.columns)
        tables.append(f"__input{number} AS (SELECT {columns} FROM __rows{number})")
    return f"WITH {', '.join(tables)} {query}" if tables else query


def _insert_sources(template: str, sources: Sequence[_Source]) -> str:
    if not sources:
        return template
    # The placeholders come first. What looks like one further on is a text of the user.
    return _PLACEHOLDER.sub(lambda match: f"FROM ({sources[int(match[1])].query})", template, count=len(sources))


def _meter_as_needed(statement: str, inputs: Sequence[pa.Table], limits: StatementLimits) -> str:
    """Return a statement with calls that measure the values which it builds, so that the memory limits apply.

    Concatenations are common and usually small, so they are only metered if they could exceed the limits.
    """
    metered = statement
    with suppress(duckdb.ParserException):  # too deep for a syntax tree
        metered = meter_query(statement)
        copies = count_copies(statement)
        built_bytes = 0 if metered == statement else MAX_VALUE_BYTES
        if copies > 1 and copies * (built_bytes + sum(map(measure_rows, inputs))) > limits.result_bytes:
            return meter_query_and_copies(statement)
    return metered


def _bind(cursor: Any, statement: str, metered: str, measured_columns: tuple[str, ...]) -> _BoundStatement:
    # Metering nests expressions more deeply. That must not make a valid view lose its rows, so a statement gets only as much
    # metering as DuckDB accepts.
    with suppress(*BINDING_ERRORS):
        return _describe(cursor, meter_result(metered, measured_columns) if measured_columns else metered)
    with suppress(*BINDING_ERRORS):
        return _describe(cursor, meter_query(statement))
    unmetered = _describe(cursor, statement)
    log.warning("cannot limit the memory of a statement; divide its view into simpler ones: %.300r", statement)
    return unmetered


def _can_have_large_result(statement: str, inputs: Sequence[pa.Table], limits: StatementLimits) -> bool:
    if limits.result_rows is None and not limits.is_per_vector:
        return False
    has_wide_row = any(measure_each_row(rows).max(initial=0) > WIDE_ROW_BYTES for rows in inputs)
    return has_wide_row or bool(_COLLECTING.search(statement))


def _describe(cursor: Any, statement: str) -> _BoundStatement:
    relation = cursor.sql(statement)
    columns = zip(relation.columns, relation.types, strict=True)
    return _BoundStatement(statement, tuple(name for name, sql_type in columns if _VARIABLE_TYPE.search(str(sql_type))))
