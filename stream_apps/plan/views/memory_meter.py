"""Counts the memory of the values that a statement builds, which DuckDB's own limit does not cover.

The module `metering` rewrites a statement so that it calls ``__reserve`` with the size of a large value before it builds the
value. This module defines that function, and `enforce_limits` makes the statement fail once the sizes exceed a limit. Sizes
follow from the arguments, never from the allocator or the machine, so all workers reject the same rows.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa

# The limits of one row in one step. They decide results, so no setting changes them.
MAX_VALUE_BYTES = 64 << 20
MAX_RESULT_BYTES = 128 << 20
MAX_RESULT_ROWS = 1 << 22
MAX_DATABASE_BYTES = 384 << 20
# A recursive query over tables may take so many iterations, and one more for each row that it reads.
MAX_ITERATIONS = 100_000
# DuckDB computes an expression for so many rows at a time.
VECTOR_ROWS = 2048

# A sort key has about the size of a value of any type. Without the empty text, a short one would be an integer.
BYTES_FORMULA = """coalesce(CASE
    WHEN typeof({value}) IN ('VARCHAR', 'JSON') THEN strlen({value}::VARCHAR)
    ELSE octet_length(create_sort_key({value}, 'ASC NULLS LAST', '', 'ASC NULLS LAST'))
END, 0)::DOUBLE"""
# Every branch must bind for every type, which is why a map is cast to a text first.
_MACROS = rf"""
CREATE MACRO __bytes(value) AS {BYTES_FORMULA.format(value="value")};

CREATE MACRO __item_bytes(value) AS coalesce(list_max(list_transform(CASE
    WHEN regexp_matches(typeof(value), '(VARCHAR|JSON|BLOB|\]|\))\[\d*\]$') THEN TRY_CAST(value AS VARCHAR[])
    WHEN typeof(value) LIKE 'MAP(%' THEN map_values(TRY_CAST(value::VARCHAR AS MAP(VARCHAR, VARCHAR)))
END, lambda __text: strlen(__text))), 0)::DOUBLE;

CREATE MACRO __number(value) AS
coalesce(TRY_CAST(value AS DOUBLE), epoch(TRY_CAST(value AS TIMESTAMPTZ)), epoch(TRY_CAST(value AS INTERVAL)));
"""

_thread = threading.local()


class LimitExceededError(duckdb.Error):  # type: ignore[misc]
    """A statement builds larger values, or a larger result, than its caller allows. It may succeed with fewer rows."""


class Allocation(IntEnum):
    """Where a statement builds a value: for each row, for each item in a lambda, once as a constant, or in its result."""

    ROW = 0
    LAMBDA = 1
    CONSTANT = 2
    RESULT = 3


@dataclass(frozen=True, slots=True)
class StatementLimits:
    """What one statement may build.

    Attributes:
        value_bytes: the size of the values that its expressions build.
        result_bytes: the size of its result.
        result_rows: the rows of its result, if it multiplies rows.
        database_bytes: the memory that DuckDB itself counts, such as hash tables. None: what the process has.
        iterations: the number of iterations of all its recursive queries together.
        is_per_vector: whether ``value_bytes`` applies to each vector, for input that cannot be divided. Otherwise it applies to
            the sum, so a row that passes with others also passes alone.
    """

    value_bytes: int = MAX_VALUE_BYTES
    result_bytes: int = MAX_RESULT_BYTES
    result_rows: int | None = None
    database_bytes: int | None = MAX_DATABASE_BYTES
    iterations: int = MAX_RESULT_ROWS
    is_per_vector: bool = False

    def check_result_bytes(self, size: float) -> None:
        """Raise a `LimitExceededError` if a result of this size is too large."""
        if size > self.result_bytes:
            raise LimitExceededError(f"its result has more than {self.result_bytes >> 20:,} MB")

    def check_result_rows(self, count: int) -> None:
        """Raise a `LimitExceededError` if so many rows are too many."""
        if self.result_rows is not None and count > self.result_rows:
            raise LimitExceededError(f"it yields more than {self.result_rows:,} rows")


DEFAULT_LIMITS = StatementLimits()
NO_LIMITS = StatementLimits(value_bytes=1 << 62, result_bytes=1 << 62, database_bytes=None, iterations=1 << 62)


@dataclass(slots=True)
class _Meter:
    """Adds up what one running statement reserves. A constant counts ``constant_copies`` times."""

    limits: StatementLimits
    constant_copies: int
    value_bytes: float = 0
    constant_bytes: float = 0
    result_bytes: float = 0
    iterations: int = 0
    has_failed: bool = False

    def add(self, size: float, allocation: Allocation) -> None:
        """Count a reserved size in bytes."""
        if allocation is Allocation.RESULT:
            self.result_bytes += size
        elif allocation is Allocation.CONSTANT:
            self.constant_bytes = max(self.constant_bytes, size * self.constant_copies)
        elif allocation is Allocation.ROW and self.limits.is_per_vector:
            self.value_bytes = size
        else:
            self.value_bytes += size

    def check(self) -> None:
        """Raise a `LimitExceededError` if the statement has exceeded a limit."""
        self.limits.check_result_bytes(self.result_bytes)
        if self.iterations > self.limits.iterations:
            raise LimitExceededError(f"its WITH RECURSIVE takes more than {self.limits.iterations:,} iterations")
        if self.value_bytes + self.constant_bytes > self.limits.value_bytes:
            raise LimitExceededError(f"its expressions need more than {self.limits.value_bytes >> 20:,} MB")


@contextmanager
def enforce_limits(limits: StatementLimits, input_rows: int = 1) -> Iterator[None]:
    """Apply limits to the metered statement that this thread runs in the block.

    Raises:
        LimitExceededError: it has exceeded one, even if ``TRY`` or the optimizer has hidden that.
    """
    # A constant is built once, but an expression such as ``constant || name`` copies it for each row of a vector.
    meter = _Meter(limits, constant_copies=1 if limits.is_per_vector else min(max(input_rows, 1), VECTOR_ROWS))
    _thread.meter = meter
    try:
        yield
    except duckdb.Error:
        if not meter.has_failed:
            raise
    finally:
        del _thread.meter
    meter.check()


def install_meter(database: Any) -> None:
    """Define the functions that metered statements call. The database must have one thread."""
    parameters = ["DOUBLE", "INTEGER", "BOOLEAN"]
    database.create_function("__reserve", _reserve, parameters, "BOOLEAN", type="arrow")
    # With side effects, it sees every row even if all are equal. But TRY accepts no such function.
    database.create_function("__reserve_each", _reserve, parameters, "BOOLEAN", type="arrow", side_effects=True)
    database.create_function("__count_iteration", _count_iteration, [], "BOOLEAN", side_effects=True)
    database.execute(_MACROS).fetchall()


def _count_iteration() -> bool:
    meter: _Meter = _thread.meter
    meter.iterations += 1
    if meter.iterations > meter.limits.iterations:
        meter.has_failed = True
        meter.check()
    return True


def _reserve(sizes: pa.ChunkedArray, allocations: pa.ChunkedArray, _varying: pa.ChunkedArray) -> pa.Array:
    """Return whether values may be built. The last argument keeps DuckDB from asking only once for many of the same size."""
    meter: _Meter = _thread.meter
    if len(sizes) and not meter.has_failed:
        meter.add(float(np.nansum(sizes.to_numpy())), Allocation(allocations[0].as_py()))
        try:
            meter.check()
        except LimitExceededError:
            # Raised only once, because TRY repeats a failed vector row by row.
            meter.has_failed = True
            raise
    return pa.array(np.full(len(sizes), not meter.has_failed))
