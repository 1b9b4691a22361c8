"""Compares the rows in Cassandra with SQL over the events, in the same way for fluvial and for Flink."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import duckdb
import pyarrow as pa

Row = Mapping[str, Any]
# Relative errors of sums in another order, and of quantiles from a sketch.
SUM_ERROR, QUANTILE_ERROR = 1e-9, 0.0101
QUANTILES = ("p50", "p95", "p99")
QUOTED_PROBLEMS = 5


class WrongRowsError(Exception):
    """A table differs from SQL; the message has the first differences."""


def query(statement: str, **tables: pa.Table) -> list[dict[str, Any]]:
    """Run a statement in DuckDB."""
    with duckdb.connect() as connection:
        for name, table in tables.items():
            connection.register(name, table)
        cursor = connection.execute(statement)
        names = [column[0] for column in cursor.description]
        return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]


def select_list(row: Row) -> str:
    """Return the CQL that selects the columns of a row of SQL, with times as epoch ms."""
    return ", ".join(
        f"toUnixTimestamp({name}) AS {name}" if name in ("window_start", "window_end") else f'"{name}"' for name in row
    )


def differences(table: str, key: Sequence[str], stored_rows: Sequence[Row], expected_rows: Sequence[Row]) -> str | None:
    """Describe missing, surplus and different rows; None if there are none.

    Only the columns of SQL are compared. Where SQL has a list, each of its items is a correct value.
    """
    stored_by_key = {tuple(row[name] for name in key): row for row in stored_rows}
    problems = []
    for expected in expected_rows:
        identity = tuple(expected[name] for name in key)
        if (stored := stored_by_key.pop(identity, None)) is None:
            problems.append(f"{identity} is missing")
            continue
        problems += [
            f"{identity}: {name} is {stored[name]!r}, SQL has {value!r}"
            for name, value in expected.items()
            if not _agrees(name, stored[name], value)
        ]
    problems += [f"{identity} is not in SQL" for identity in stored_by_key]
    quoted = "; ".join(problems[:QUOTED_PROBLEMS])
    return f"{len(problems):,} differences in {len(expected_rows):,} rows of {table}: {quoted}" if problems else None


def _agrees(column: str, stored: Any, expected: Any) -> bool:
    if isinstance(expected, list):
        return stored in expected
    if isinstance(expected, float) and stored is not None:
        error = QUANTILE_ERROR if column in QUANTILES else SUM_ERROR
        return math.isclose(stored, expected, rel_tol=error, abs_tol=SUM_ERROR)
    return bool(stored == expected)
