"""Keeps DuckDB's plans. Parsing, binding and optimizing take most of the time of a statement over few rows.

A plan does not depend on the rows, because DuckDB knows nothing about an Arrow stream but its schema. So a result does not depend
on whether its plan was cached. DuckDB still plans a prepared statement at each execution if it uses a view, a macro of the
database, or a function that depends on the time zone. `sessions` runs the statements of nodes through this cache.
"""

import re
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from itertools import count
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa

from fluvial.stream_apps.plan.views.memory_meter import LimitExceededError, StatementLimits, enforce_limits

# The default of DuckDB's ``to_arrow_table``.
RESULT_BATCH_ROWS = 131_072
BINDING_ERRORS = (duckdb.BinderException, duckdb.ParserException, duckdb.TypeMismatchException)
_NOTHING_METERED = StatementLimits(value_bytes=0, iterations=0)
# The bytes of input and result up to which the state of an aggregate is not worth freeing.
SMALL_EXECUTION_BYTES = 128 << 10
# Only these operators are known to work more than once: the second execution of an ASOF join invalidates the database.
# Without input they have no rows, so that `release_memory` works.
_ROW_OPERATORS = {"PYTHON_ARROW_SCAN", "EMPTY_RESULT", "PROJECTION", "FILTER", "UNION"}
_STATELESS_OPERATORS = _ROW_OPERATORS | {"UNNEST", "STREAMING_LIMIT"}
_AGGREGATE_OPERATORS = {"HASH_GROUP_BY", "PERFECT_HASH_GROUP_BY", "WINDOW", "ORDER_BY"}
_REUSABLE_OPERATORS = _STATELESS_OPERATORS | _AGGREGATE_OPERATORS | {"HASH_JOIN", "CTE", "CTE_SCAN"}
# Such a plan keeps a block of 256 kB even after an execution without input.
_UNPARTITIONED_WINDOW = re.compile(r"\bOVER \((?!PARTITION BY)")
_OPERATOR_NAME = re.compile(r'^ *"name": "(.*)"', re.MULTILINE)


class _StateSize(Enum):
    """What the operators of a plan keep until its next execution. An outer join of a few rows keeps megabytes."""

    NONE = auto()
    LIKE_INPUT = auto()
    UNKNOWN = auto()


class _Plan(NamedTuple):
    """The name of a prepared statement, and the state that it keeps. The name is None if the statement cannot be prepared."""

    name: str | None = None
    state_size: _StateSize = _StateSize.NONE


class PreparedStatements:
    """The most recently used statements of one connection."""

    def __init__(self, cursor: Any, capacity: int) -> None:
        self._cursor = cursor
        self._capacity = capacity
        self._plans = OrderedDict[str, _Plan]()
        self._numbers = count()

    def prepare(self, statement: str) -> None:
        """Plan a statement, unless its plan is cached."""
        if statement not in self._plans:
            if len(self._plans) >= self._capacity:
                self._deallocate(next(iter(self._plans)))
            self._plans[statement] = self._create_plan(statement)
        self._plans.move_to_end(statement)

    def execute(self, statement: str, limits: StatementLimits, input_rows: int) -> pa.Table:
        """Return the result of the statement that was last given to `prepare`."""
        plan = self._plans[statement]
        try:
            with enforce_limits(limits, input_rows):
                return fetch_table(self._cursor, f"EXECUTE {plan.name}" if plan.name else statement)
        except duckdb.Error:
            if plan.state_size is not _StateSize.NONE:
                with suppress(duckdb.Error):  # a broken database must not hide the first error
                    self._deallocate(statement)
            raise

    def release_memory(self, statement: str, processed: Sequence[pa.Table]) -> None:
        """Free the state of a plan by executing it again. Its inputs must be empty now."""
        state_size = self._plans[statement].state_size
        if state_size is _StateSize.NONE:
            return
        processed_bytes = sum(rows.get_total_buffer_size() for rows in processed)
        if state_size is _StateSize.UNKNOWN or processed_bytes > SMALL_EXECUTION_BYTES:
            with suppress(duckdb.Error):
                self.execute(statement, _NOTHING_METERED, 0)

    def _create_plan(self, statement: str) -> _Plan:
        name = f"__statement{next(self._numbers)}"
        # If the optimizer builds a large constant, that must count against the limits of each execution.
        with suppress(LimitExceededError, *BINDING_ERRORS):
            with enforce_limits(_NOTHING_METERED):
                self._cursor.execute(f"PREPARE {name} AS {statement}")
                [(_, description)] = self._cursor.execute(f"EXPLAIN (FORMAT JSON) EXECUTE {name}").fetchall()
            root, *operators = _OPERATOR_NAME.findall(description)
            if root != "EXECUTE":  # DuckDB keeps only the syntax tree
                return _Plan(name)
            if _REUSABLE_OPERATORS.issuperset(operators) and not _UNPARTITIONED_WINDOW.search(statement):
                return _Plan(name, _estimate_state(set(operators)))
        self._cursor.execute(f"DEALLOCATE {name}")
        return _Plan()

    def _deallocate(self, statement: str) -> None:
        if name := self._plans.pop(statement).name:
            self._cursor.execute(f"DEALLOCATE {name}")


def _estimate_state(operators: set[str]) -> _StateSize:
    if operators <= _STATELESS_OPERATORS:
        return _StateSize.NONE
    return _StateSize.LIKE_INPUT if operators <= _ROW_OPERATORS | _AGGREGATE_OPERATORS else _StateSize.UNKNOWN


def fetch_table(cursor: Any, statement: str) -> pa.Table:
    """Run a statement through DuckDB's private API. For ``EXECUTE``, the public methods copy the result with a second query."""
    return cursor._submit(statement, None, "arrow", RESULT_BATCH_ROWS).arrow_table()
