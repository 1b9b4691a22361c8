"""Computes what a view must contain, by letting DuckDB run the view's query over the records of its tables.

Neither the plan nor the workers' code take part, so `fluvial audit` and tests can use the result as a reference. `fluvial
compare` uses it too. Each table has a "log" with its records, and a SQL view that chooses its current rows among their versions
and repetitions. `compare_rows` compares two sets of rows, with a tolerance for doubles.
"""

import math
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, takewhile
from typing import Any, Literal

import duckdb
import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.quoting import quote_name
from fluvial.base.results.python_values import list_values
from fluvial.operations.audit.views.external_rows import ARRIVAL, PARTITION, select_external_rows
from fluvial.operations.audit.views.noted_records import select_first_attempts, select_retries_of, select_whole_rows
from fluvial.stream_apps.declare.sql.definitions import SqlTable, View
from fluvial.stream_apps.plan.views.clock import CLOCK_FUNCTIONS
from fluvial.stream_apps.plan.views.function_calls import define_functions
from fluvial.stream_apps.plan.views.memory_meter import MAX_RESULT_BYTES, StatementLimits, enforce_limits
from fluvial.stream_apps.plan.views.metering import meter_query
from fluvial.stream_apps.plan.views.table_schemas import hidden_columns
from fluvial.stream_apps.plan.views.translation import find_upstream
from fluvial.stream_apps.views.tables.sender_columns import APPEND_TIME, REPLACES, RESETS_VERSION, RETRY_ID, UNSTATED

Row = Sequence[Any]

# Records need this column if `delete_events` may follow.
OFFSET = "__log_offset"
# What a log has besides the values of its records.
_LOG_TYPES = {
    ARRIVAL: "BIGINT",
    PARTITION: "INTEGER",
    OFFSET: "BIGINT",
    RESETS_VERSION: "BOOLEAN",
    REPLACES: "BOOLEAN",
    RETRY_ID: "BIGINT",
    APPEND_TIME: "BIGINT",
    UNSTATED: "VARCHAR",
}

# Sums of doubles depend on the order of their terms. The absolute tolerance is for sums that cancel to zero.
RELATIVE_TOLERANCE = 1e-9
ABSOLUTE_TOLERANCE = 1e-12


class ViewReference:
    """Defines tables and views as temporary objects of a connection to a database of `open_database`.

    Each of the ``views`` comes after its sources: ``(*planned.upstream, planned.declared)``.
    """

    def __init__(self, connection: Any, tables: Iterable[SqlTable], views: Iterable[View] = ()) -> None:
        self._connection = connection
        self._batch_numbers = count()
        # The query for the rows of each table.
        self._selects: dict[str, str] = {}
        # The tables for which `store_rows` is up to date.
        self._stored_names: set[str] = set()
        # The tables whose rows follow from their records, and the names of the tables with parts of rows or retry ids.
        self._logged_tables: dict[str, SqlTable] = {}
        self._names_with_notes: set[str] = set()
        self.define(tables, views)

    def define(self, tables: Iterable[SqlTable], views: Iterable[View]) -> None:
        """Define further tables, and replace the views.

        A table that is defined already keeps its rows, and is no longer sorted.
        """
        for table in tables:
            self._logged_tables[table.name] = table
            self._selects.setdefault(table.name, self._select_logged_rows(table))
            columns = ", ".join(
                f"{quote_name(column.name)} {column.type}" for column in (*table.columns, *hidden_columns(table))
            )
            details = ", ".join(f"{name} {sql_type}" for name, sql_type in _LOG_TYPES.items())
            self._execute(
                f"CREATE TEMP TABLE IF NOT EXISTS {_log_of(table.name)} ({columns}, {details}, {TOMBSTONE} BOOLEAN)"
            )
            self._define_rows(table.name)
        self._views = {view.name: view for view in views}
        for view in self._views.values():
            define_functions(self._connection, view.functions)
            self._execute(f"CREATE OR REPLACE TEMP VIEW {quote_name(view.name)} AS {view.select}")

    def set_clock(self, time_ms: int) -> None:
        """Let the views see this time instead of the present. ``ago`` is a macro of DuckDB over one of these functions."""
        clock = f"epoch_ms({time_ms:d})::TIMESTAMPTZ"
        for function in CLOCK_FUNCTIONS.keys() - {"ago"}:
            self._execute(
                f"CREATE OR REPLACE TEMP MACRO {quote_name(function)}() AS {CLOCK_FUNCTIONS[function].format(clock=clock)}"
            )

    def schema_of(self, table_name: str) -> pa.Schema:
        """Return the schema of a table's records: its columns and `TOMBSTONE`."""
        return (
            self._connection.sql(f"FROM {_log_of(table_name)} SELECT * EXCLUDE ({', '.join(_LOG_TYPES)}) LIMIT 0")
            .to_arrow_table()
            .schema
        )

    def add_records(self, table_name: str, records: pa.Table, partition: int = 0) -> None:
        """Append records, which must be in the order of the log within each partition. Columns that they lack are null."""
        self._drop_stored_rows(table_name)
        arrivals = pa.array((next(self._batch_numbers) << 32) + np.arange(len(records)))
        self._connection.register("__records", records.append_column(ARRIVAL, arrivals))
        self._execute(f"INSERT INTO {_log_of(table_name)} BY NAME FROM __records SELECT *, {partition} AS {PARTITION}")
        self._connection.unregister("__records")
        if table_name not in self._names_with_notes and {RETRY_ID, UNSTATED}.intersection(records.schema.names):
            self._names_with_notes.add(table_name)
            self._selects[table_name] = self._select_logged_rows(self._logged_tables[table_name])
            self._define_rows(table_name)

    def _select_logged_rows(self, table: SqlTable) -> str:
        """Return the query for the current rows of a table. It is slower if records have retry ids or unstated columns."""
        log = _log_of(table.name)
        if table.name in self._names_with_notes and not table.has_external_changes:
            log = f"({select_whole_rows(table, log) if table.primary_key else select_first_attempts(table, log)})"
        return _select_current_rows(table, log)

    def delete_events(self, table: SqlTable, partition: int, offsets: I64, mark_offset: int) -> None:
        """Remove the records at some offsets, with their repetitions before the mark. Marks must come in their order."""
        self._drop_stored_rows(table.name)
        log = _log_of(table.name)
        is_earlier = f"{PARTITION} = {partition:d} AND {OFFSET} < {mark_offset:d}"
        is_deleted = f"{OFFSET} IN (FROM __deleted)"
        if parts := _list_identity_parts(table):
            identity = f"struct_pack({', '.join(f'part{number} := {part}' for number, part in enumerate(parts))})"
            conditions = " AND ".join([is_earlier, is_deleted, *(f"{part} IS NOT NULL" for part in parts)])
            is_deleted += f" OR {identity} IN (FROM {log} SELECT {identity} WHERE {conditions})"
        if table.name in self._names_with_notes:
            is_deleted += (
                f" OR {ARRIVAL} IN ({select_retries_of(table, log, f'{is_earlier} AND {OFFSET} IN (FROM __deleted)')})"
            )
        self._connection.register("__deleted", pa.table({"deleted_offset": offsets}))
        self._execute(f"DELETE FROM {log} WHERE {is_earlier} AND ({is_deleted})")  # noqa: S608 -- quoted
        self._connection.unregister("__deleted")

    def has_split_rows(self, table: SqlTable) -> bool:
        """Return whether the versions or repetitions of a row are in several partitions, which leaves their order open."""
        key = ", ".join(_list_key_parts(table))
        query = f"FROM {_log_of(table.name)} SELECT 1 GROUP BY {key} HAVING min({PARTITION}) < max({PARTITION}) LIMIT 1"
        return bool(key and self._connection.execute(query).fetchall())

    def choose_split_rows(self, table: SqlTable, parts: Iterable[pa.Table]) -> None:
        """Take the rows whose records are in several partitions from the ``parts`` of a stored table.

        The stored table may only lack such a row if one of its records deletes it.
        """
        self._drop_stored_rows(table.name)
        logged = self._select_logged_rows(table)
        stored = quote_name(f"__stored_{table.name}")
        self._execute(f"CREATE OR REPLACE TEMP TABLE {stored} AS FROM ({logged}) LIMIT 0")
        for rows in parts:
            self._connection.register("__records", rows.select([column.name for column in table.columns]))
            self._execute(f"INSERT INTO {stored} BY NAME FROM __records")
            self._connection.unregister("__records")
        key_parts = _list_key_parts(table)
        named_parts = ", ".join(f"{part} AS __key{number}" for number, part in enumerate(key_parts))
        has_key = " AND ".join(f"{part} = __key{number}" for number, part in enumerate(key_parts))
        deletes = " OR ".join(f"{quote_name(name)} IS true" for name in (TOMBSTONE, table.deleted) if name)
        may_delete = "true" if table.has_external_changes else deletes
        split_keys = (
            f"FROM {_log_of(table.name)} SELECT {named_parts}, bool_or({may_delete}) AS __may_be_deleted "
            f"GROUP BY ALL HAVING min({PARTITION}) < max({PARTITION})"
        )
        decided_keys = f"FROM ({split_keys}) WHERE __may_be_deleted OR EXISTS (FROM {stored} WHERE {has_key})"
        self._selects[table.name] = (
            f"FROM ({logged}) ANTI JOIN ({decided_keys}) ON {has_key} UNION ALL "
            f"FROM {stored} SEMI JOIN ({split_keys}) ON {has_key} SELECT DISTINCT ON ({', '.join(key_parts)}) *"
        )
        self._define_rows(table.name)

    def replace_rows(self, table: SqlTable, parts: Iterable[pa.Table]) -> None:
        """Give a table exactly these rows, instead of records among which its rules choose."""
        self._selects[table.name] = _select_current_rows(
            SqlTable(table.name, table.topic, table.columns), _log_of(table.name)
        )
        self.clear_records(table.name)
        self._define_rows(table.name)
        for rows in parts:
            self.add_records(table.name, rows.select([column.name for column in table.columns]))

    def clear_records(self, table_name: str) -> None:
        """Remove all records of a table."""
        self._drop_stored_rows(table_name)
        self._execute(f"CREATE OR REPLACE TEMP TABLE {_log_of(table_name)} AS FROM {_log_of(table_name)} LIMIT 0")

    def store_rows(self, table: SqlTable) -> None:
        """Choose among the versions and repetitions of a table's rows once, for all queries until its records change."""
        if table.name not in self._stored_names and (
            table.primary_key or table.identity or table.name in self._names_with_notes
        ):
            self._execute(f"CREATE TEMP TABLE {_chosen_rows_of(table.name)} AS {self._selects[table.name]}")
            self._stored_names.add(table.name)
            self._define_rows(table.name)

    def _drop_stored_rows(self, table_name: str) -> None:
        if table_name in self._stored_names:
            self._stored_names.remove(table_name)
            self._define_rows(table_name)
            self._execute(f"DROP TABLE {_chosen_rows_of(table_name)}")

    def _select_rows(self, table_name: str) -> str:
        return f"FROM {_chosen_rows_of(table_name)}" if table_name in self._stored_names else self._selects[table_name]

    def _define_rows(self, table_name: str) -> None:
        self._execute(f"CREATE OR REPLACE TEMP VIEW {quote_name(table_name)} AS {self._select_rows(table_name)}")

    def check_limits(self, view_name: str) -> None:
        """Raise a `LimitExceededError` if computing a view would build values that exhaust the memory.

        This is a separate run, so that the expected rows come from the unchanged text.
        """
        views = self._select_needed(view_name)
        if all(meter_query(view.select) == view.select for view in views):
            return
        definitions = (f"{quote_name(view.name)} AS ({meter_query(view.select)}\n)" for view in views)
        limits = StatementLimits(value_bytes=MAX_RESULT_BYTES, is_per_vector=True)
        with enforce_limits(limits), suppress(duckdb.BinderException, duckdb.ParserException):
            self._execute(f"WITH {', '.join(definitions)} FROM {quote_name(view_name)} SELECT max(hash(COLUMNS(*)))")

    def _select_needed(self, view_name: str) -> list[View]:
        """Return the views that a view reads, and then the view itself."""
        if (view := self._views.get(view_name)) is None:
            return []
        return [*find_upstream(view, [other for other in self._views.values() if other is not view]), view]

    def compute(self, view_name: str, text_columns: Iterable[str] = ()) -> pa.Table:
        """Return the rows of a view, with some columns as text. Raises DuckDB's error if an expression fails for any row."""
        self.check_limits(view_name)
        texts = ", ".join(f"{column}::VARCHAR AS {column}" for column in map(quote_name, text_columns))
        columns = f"* REPLACE ({texts})" if texts else "*"
        return self._connection.sql(f"SELECT {columns} FROM {quote_name(view_name)}").to_arrow_table()  # noqa: S608 -- quoted

    def store_view(self, view_name: str) -> None:
        """Compute a view once, so that its readers do not compute it again. Raises errors like `compute`."""
        self.check_limits(view_name)
        stored = quote_name(f"__rows_{view_name}")
        self._execute(f"CREATE TEMP TABLE {stored} AS FROM {quote_name(view_name)}")
        self._execute(f"CREATE OR REPLACE TEMP VIEW {quote_name(view_name)} AS FROM {stored}")

    def sort_table(self, table: SqlTable, direction: Literal["ASC", "DESC"]) -> None:
        """Let views read a table in another order. SQL leaves ties open, so rows that change then have no single right value."""
        rows = f"FROM ({self._select_rows(table.name)}) ORDER BY ALL {direction}"
        self._execute(f"CREATE OR REPLACE TEMP VIEW {quote_name(table.name)} AS {rows}")

    def _execute(self, statement: str) -> None:
        self._connection.execute(statement).fetchall()


def _log_of(table_name: str) -> str:
    return quote_name(f"__log_{table_name}")


def _chosen_rows_of(table_name: str) -> str:
    return quote_name(f"__chosen_{table_name}")


def _select_current_rows(table: SqlTable, log: str) -> str:
    """Return the query for the newest version of each primary key, or the event that counts for each identity."""
    if table.has_external_changes:
        return select_external_rows(table, log)
    columns = ", ".join(quote_name(column.name) for column in table.columns)
    records = f"SELECT {columns} FROM {log}"  # noqa: S608 -- quoted
    if table.primary_key:
        key = ", ".join(map(quote_name, table.primary_key))
        order = ", ".join(f"{quote_name(name)} DESC NULLS LAST" for name in (*table.version, ARRIVAL))
        exists = " AND ".join(f"{quote_name(name)} IS NOT true" for name in (TOMBSTONE, table.deleted) if name)
        # A tombstone without a version deletes whatever precedes it in the log.
        missing_parts = [f"{quote_name(name)} IS NULL" for name in table.version_beyond_key]
        has_no_version = " AND ".join([TOMBSTONE, *missing_parts])
        exists += f" AND {ARRIVAL} > max(if({has_no_version}, {ARRIVAL}, -1)) OVER (PARTITION BY {key})"
        since_reset = f"{ARRIVAL} >= max(if({RESETS_VERSION}, {ARRIVAL}, -1)) OVER (PARTITION BY {key})"
        if table.version:
            records = f"FROM (FROM {log} QUALIFY {since_reset}) SELECT {columns}"
        return f"{records} QUALIFY row_number() OVER (PARTITION BY {key} ORDER BY {order}) = 1 AND {exists}"
    if not table.identity:
        return records
    parts = _list_identity_parts(table)
    identity = f"PARTITION BY {', '.join(parts)}"
    lacks_identity = " OR ".join(f"{part} IS NULL" for part in parts)
    if table.arrival_time:  # only this column shows whether a record with equal values has replaced an event
        in_order = f"OVER ({identity} ORDER BY {ARRIVAL})"
        values = f"row({', '.join(quote_name(column.name) for column in table.sent_columns)})"
        versions = f"FROM {log} QUALIFY {REPLACES} OR row_number() {in_order} = 1 OR {lacks_identity}"
        changes = f"FROM ({versions}) QUALIFY {values} IS DISTINCT FROM lag({values}) {in_order} OR {lacks_identity}"
        records = f"FROM ({changes}) SELECT {columns}"
    order = f"if({REPLACES}, {ARRIVAL}, -1) DESC, {ARRIVAL}"
    return f"{records} QUALIFY row_number() OVER ({identity} ORDER BY {order}) = 1 OR {lacks_identity}"


def _list_key_parts(table: SqlTable) -> list[str]:
    return [*map(quote_name, table.primary_key)] or _list_identity_parts(table)


def _list_identity_parts(table: SqlTable) -> list[str]:
    return [quote_name(part) if isinstance(part, str) else _first_value(part) for part in table.identity]


def _first_value(columns: Sequence[str]) -> str:
    """Return the expression for the first value that is not null. Equal values of different columns differ."""
    return f"coalesce({', '.join(f'{number} || chr(32) || {quote_name(name)}::VARCHAR' for number, name in enumerate(columns))})"


@dataclass(frozen=True, slots=True)
class RowDifference:
    """The rows that a table lacks, and the rows that it should not have. It is true if there are any."""

    missing: list[Row]
    unexpected: list[Row]

    def __bool__(self) -> bool:
        return bool(self.missing or self.unexpected)

    def __str__(self) -> str:
        kinds = {"missing": self.missing, "unexpected": self.unexpected}
        return "; ".join(f"{len(rows)} {kind}, such as {rows[0]}" for kind, rows in kinds.items() if rows)


def list_rows(rows: pa.Table) -> list[Row]:
    """Return each row as a tuple."""
    return list(zip(*map(list_values, rows.columns), strict=True))


def compare_rows(expected: Iterable[Row], actual: Iterable[Row]) -> RowDifference:
    """Compare two multisets of rows. NaN equals NaN, and doubles agree within the tolerances, also in lists and structs."""
    # By the other values of a row, and then by its doubles: how much more often it is expected than present.
    surpluses: defaultdict[Any, Counter[tuple[float, ...]]] = defaultdict(Counter)
    originals = {}
    for sign, rows in ((1, expected), (-1, actual)):
        for row in rows:
            collected: list[float] = []
            exact_values = _extract_doubles(row, collected)
            surpluses[exact_values][tuple(collected)] += sign
            originals[exact_values, tuple(collected)] = row
    difference = RowDifference([], [])
    for exact_values, surplus in surpluses.items():
        unmatched = sorted((-surplus).elements())
        for doubles in sorted(surplus.elements(), reverse=True):
            if not _remove_close(unmatched, doubles):
                difference.missing.append(originals[exact_values, doubles])
        difference.unexpected.extend(originals[exact_values, doubles] for doubles in unmatched)
    return difference


def _extract_doubles(value: Any, doubles: list[float]) -> Any:
    """Move the finite doubles of a value to ``doubles``, and return the rest in a hashable form."""
    if isinstance(value, dict):
        value = list(value.items())
    if isinstance(value, list | tuple):
        return tuple(_extract_doubles(item, doubles) for item in value)
    if not isinstance(value, float):
        return value
    if not math.isfinite(value):
        return float, str(value)
    doubles.append(value)
    return float


def _remove_close(ascending: list[tuple[float, ...]], doubles: tuple[float, ...]) -> bool:
    """Remove one item that agrees with ``doubles``; return whether there was one."""
    place = bisect(ascending, doubles)
    for indexes in (range(place, len(ascending)), reversed(range(place))):
        for index in takewhile(lambda index: _is_close(ascending[index][0], doubles[0]), indexes):
            if all(map(_is_close, ascending[index], doubles, strict=False)):
                del ascending[index]
                return True
    return False


def _is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=RELATIVE_TOLERANCE, abs_tol=ABSOLUTE_TOLERANCE)
