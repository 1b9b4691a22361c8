"""What a table should contain, as plain SQL over all events. It knows nothing about partitions, order or watermarks."""

import math
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache
from typing import Any

import duckdb
import pyarrow as pa

Row = Mapping[str, Any]

# Relative errors: of sums in another order, and of three standard errors of HyperLogLog.
SUM_ERROR, DISTINCT_ERROR = 1e-9, 0.05


@cache
def _database() -> duckdb.DuckDBPyConnection:
    """Opening a database takes longer than most statements. Each cursor has its own registered tables."""
    return duckdb.connect(config={"threads": 1})


def query(statement: str, **tables: Sequence[Row] | pa.Table) -> list[dict[str, Any]]:
    """Run a statement over tables of rows."""
    with _database().cursor() as connection:
        for name, rows in tables.items():
            connection.register(name, rows if isinstance(rows, pa.Table) else pa.Table.from_pylist(list(rows)))
        cursor = connection.execute(statement)
        names = [column[0] for column in cursor.description]
        return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]


def differences(key: Sequence[str], rows: Iterable[Row], expected: Iterable[Row]) -> list[str]:
    """Compare the rows of a table with those of SQL, in the columns that these have."""
    rows = list(rows)
    actual = {_identity(key, row): row for row in rows}
    problems = ["two rows have the same key and window"] * (len(actual) < len(rows))
    for row in expected:
        identity = _identity(key, row)
        if identity not in actual:
            problems.append(f"missing: {row}")
            continue
        stored = actual.pop(identity)
        problems += [
            f"{identity}: {name} is {stored[name]!r}, SQL has {value!r}"
            for name, value in row.items()
            if not _agree(name, _plain(stored[name]), _plain(value))
        ]
    return [*problems, *(f"not in SQL: {row}" for row in actual.values())]


def _identity(key: Sequence[str], row: Row) -> tuple[Any, ...]:
    return tuple(_plain(row[name]) for name in (*key, "window_start"))


def _plain(value: Any) -> Any:
    """Return times as epoch ms. Cassandra's driver returns them without a zone."""
    return round(value.replace(tzinfo=value.tzinfo or UTC).timestamp() * 1000) if isinstance(value, datetime) else value


def _agree(column: str, stored: Any, expected: Any) -> bool:
    if column == "distinct":
        return abs(stored - expected) <= DISTINCT_ERROR * expected
    if isinstance(expected, float) and stored is not None:
        return math.isclose(stored, expected, rel_tol=SUM_ERROR, abs_tol=SUM_ERROR)
    return stored == expected
