"""Evaluates the ``CHECK`` constraints of SQL tables. Importing this loads DuckDB, which tables without them don't need."""

import threading
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.formats.avro.sql_arrow import join_time, typed_array
from fluvial.formats.avro.sql_types import TableCheck
from fluvial.formats.avro.tables import TableRules
from fluvial.formats.columnar.records import Column, Mask, take
from fluvial.formats.quoting import quote_name
from fluvial.storage.duckdb_connections import connect_duckdb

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
        # The database has checked the value that it leaves out of a change.
        for name in check.columns:
            is_violated &= ~table.find_unchanged(columns, name, is_violated)
        yield check, is_violated


def evaluate_checks(checks: Sequence[TableCheck], rows: pa.Table, types: Mapping[str, str]) -> list[Mask]:
    """Return for each check in which rows it is false, or fails as a cast can. Null passes, as in SQL."""
    names = list(dict.fromkeys(name for check in checks for name in check.columns))
    typed_columns = ", ".join(f"{quote_name(name)}::{types[name]} AS {quote_name(name)}" for name in names)
    failures = ", ".join(f"{select_failure(check.condition)} AS failure{number}" for number, check in enumerate(checks))
    relation = _find_cursor().from_arrow(rows.select(names)).project(typed_columns).project(failures)
    return [column.to_numpy() for column in relation.to_arrow_table().columns]


def select_failure(condition: str) -> str:
    """Return the expression that says whether a row breaks a condition. It never fails itself."""
    return f"TRY(coalesce(({condition})::BOOLEAN, true)) IS NOT true"


def _find_cursor() -> Any:
    if not hasattr(_threads, "cursor"):
        _threads.cursor = _database().cursor()
    return _threads.cursor
