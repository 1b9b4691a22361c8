"""What DuckDB returns for the queries of a standard workload, and how long it takes."""

import statistics
import time
from dataclasses import dataclass

import duckdb
import pyarrow as pa
from application import compare_tables
from application_input import RowsByTable
from expected_rows import WrongRowsError, query
from standard_workloads import StandardWorkload, connect

TIMED_RUNS = 3


@dataclass(frozen=True, slots=True)
class Reference:
    """By query: its rows before and after the updates, and its median CPU time with the tables in memory."""

    initial_rows: RowsByTable
    final_rows: RowsByTable
    query_ms: dict[str, float]


def compute_reference(workload: StandardWorkload, rounds: int) -> Reference:
    """Run all queries over the initial rows, and after some rounds of updates."""
    with connect() as database:
        _load_tables(database, workload)
        initial_rows = _run_queries(database, workload)
        query_ms = {name: _time_query(database, select) for name, select in workload.queries.items()}
        for table in workload.tables:
            _apply_updates(database, workload, table, rounds)
        return Reference(initial_rows, _run_queries(database, workload), query_ms)


def compute_rows(workload: StandardWorkload, rounds: int) -> RowsByTable:
    """Return the rows of each query after some rounds of updates."""
    with connect() as database:
        _load_tables(database, workload)
        for table in workload.tables:
            _apply_updates(database, workload, table, rounds)
        return _run_queries(database, workload)


def _load_tables(database: duckdb.DuckDBPyConnection, workload: StandardWorkload) -> None:
    for table in workload.tables:
        database.execute(f"CREATE TABLE {table} AS FROM '{workload.find_initial_file(table)}'")


def _run_queries(database: duckdb.DuckDBPyConnection, workload: StandardWorkload) -> RowsByTable:
    return {name: database.sql(select).to_arrow_table() for name, select in workload.queries.items()}


def _time_query(database: duckdb.DuckDBPyConnection, select: str) -> float:
    times_ms = []
    for _ in range(TIMED_RUNS):
        started = time.process_time()
        database.sql(select).to_arrow_table()
        times_ms.append(1000 * (time.process_time() - started))
    return statistics.median(times_ms)


def _apply_updates(database: duckdb.DuckDBPyConnection, workload: StandardWorkload, table: str, rounds: int) -> None:
    updates = f"FROM '{workload.find_updates_file(table)}' WHERE round <= {rounds}"
    if key := ", ".join(workload.tables[table].primary_key):
        database.execute(f"DELETE FROM {table} WHERE ({key}) IN (SELECT {key} {updates})")
        updates += f" QUALIFY row_number() OVER (PARTITION BY {key} ORDER BY round DESC) = 1"
    database.execute(
        f"INSERT INTO {table} SELECT * EXCLUDE (round, kind, __deleted) FROM ({updates}) WHERE NOT __deleted"
    )


def require_same_rows(name: str, expected: pa.Table, changes: pa.Table) -> None:
    """Raise `WrongRowsError` unless the changes of a view add up to DuckDB's rows. Their last column is the sign."""
    names = [f"column_{number}" for number in range(expected.num_columns)]
    expected_counts = query("SELECT *, count(*) AS copies FROM rows GROUP BY ALL", rows=expected.rename_columns(names))
    found_counts = query(
        "SELECT * EXCLUDE (sign), sum(sign) AS copies FROM changes GROUP BY ALL HAVING copies <> 0",
        changes=changes.rename_columns([*names, "sign"]),
    )
    if difference := compare_tables(expected_counts, found_counts.cast(expected_counts.schema)):
        raise WrongRowsError(f"{name} differs from SQL: {difference}")
