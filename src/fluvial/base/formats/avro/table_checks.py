"""Evaluates the ``CHECK`` constraints of SQL tables. Importing this loads DuckDB, which tables without them don't need."""

import threading
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, lru_cache, partial
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_arrow import join_time, typed_array
from fluvial.base.formats.avro.sql_types import TableCheck
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.records import Column, Mask, take
from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.formats.quoting import quote_name

_CACHED_QUERIES = 256

_database = cache(connect_duckdb)
_threads = threading.local()


def find_violations(
    table: TableRules, columns: Mapping[str, Column], is_valid: Mask
) -> Iterator[tuple[TableCheck, Mask]]:
    """Yield each check, and which of the valid records break it. Deletions break none."""
    columns = table.split_time(columns)
    rows = np.flatnonzero(is_valid & ~table.find_deletions(columns))
    if not len(rows):
        return
    arrays = {}
    for name in dict.fromkeys(name for check in table.checks for name in check.columns):
        column = join_time(columns, name) if name == table.time else columns[name]
        arrays[name] = typed_array(column if len(rows) == len(column) else take(column, rows), table.types[name])
    types = {name: table.types[name].name for name in arrays}
    for check, failures in zip(table.checks, evaluate_checks(table.checks, pa.table(arrays), types), strict=True):
        is_violated = np.zeros_like(is_valid)
        is_violated[rows] = failures
        # Change data may leave out an unchanged value, which the source database has already checked.
        for name in check.columns:
            is_violated &= ~table.find_unchanged(columns, name, is_violated)
        yield check, is_violated


def evaluate_checks(checks: Sequence[TableCheck], rows: pa.Table, types: Mapping[str, str]) -> list[Mask]:
    """Return for each check the rows in which it is false or raises an error, as a cast can. Null passes, as in SQL."""
    names = list(dict.fromkeys(name for check in checks for name in check.columns))
    rows = rows.select(names)
    if not hasattr(_threads, "open_query"):
        _threads.open_query = lru_cache(_CACHED_QUERIES)(partial(_CheckQuery, _database().cursor()))
    query: _CheckQuery = _threads.open_query(tuple(checks), rows.schema, tuple(types[name] for name in names))
    return query.run(rows)


class _CheckQuery:
    """A reusable DuckDB query for one thread. Building it for each batch would take longer than running it.

    The object is also the query's input: it exports the current rows as an Arrow stream.
    """

    def __init__(self, cursor: Any, checks: Sequence[TableCheck], schema: pa.Schema, types: Sequence[str]) -> None:
        self._rows = self._no_rows = schema.empty_table()
        names = map(quote_name, schema.names)
        columns = (f"{name}::{sql_type} AS {name}" for name, sql_type in zip(names, types, strict=True))
        failures = (
            f"TRY(coalesce(({check.condition})::BOOLEAN, true)) IS NOT true AS __failure{number}"
            for number, check in enumerate(checks)
        )
        self._relation = cursor.from_arrow(self).project(", ".join(columns)).project(", ".join(failures))

    def __arrow_c_schema__(self) -> Any:
        return self._no_rows.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        return self._rows.__arrow_c_stream__()

    def run(self, rows: pa.Table) -> list[Mask]:
        self._rows = rows
        try:
            return [column.to_numpy() for column in self._relation.to_arrow_table().columns]
        finally:
            self._rows = self._no_rows
