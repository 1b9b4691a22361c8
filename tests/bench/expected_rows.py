"""Compares stored rows with SQL over the events, in the same way for fluvial and its peers."""

from collections.abc import Sequence
from typing import Any

import duckdb
import pyarrow as pa

from fluvial.base.query.cells import decoded, execute_raw
from fluvial.base.query.plain_rows import plain_table

# Relative errors of sums in another order, and of quantiles from a sketch.
SUM_ERROR = 1e-9
QUANTILE_ERROR = 0.0101
QUANTILES = ("p50", "p95", "p99")
QUOTED_PROBLEMS = 5
PAGE_ROWS = 5_000


class WrongRowsError(Exception):
    """A table differs from SQL; the message has the first differences."""


def query(statement: str, **tables: pa.Table) -> pa.Table:
    """Run a statement in DuckDB, in UTC."""
    with duckdb.connect() as connection:
        connection.execute("SET TimeZone = 'UTC'")
        for name, table in tables.items():
            connection.register(name, table)
        return connection.sql(statement).to_arrow_table()


def read_table(session: Any, table: str) -> pa.Table:
    """Return all rows of a table of Cassandra, with times as epoch ms."""
    statement = session.prepare(f"SELECT * FROM {table}").bind(())
    statement.fetch_size = PAGE_ROWS
    pages = list(execute_raw(session, statement).result())
    definitions = session.cluster.metadata.keyspaces[session.keyspace].tables[table].columns
    types = {name: definitions[name].cql_type for name, _ in pages[0].columns}
    return plain_table(pa.table(decoded(pages, list(types.items())), names=list(types)))


def describe_differences(table: str, key: Sequence[str], stored: pa.Table, expected: pa.Table) -> str | None:
    """Describe missing, surplus and different rows; None if there are none. Only the columns of SQL are compared."""
    key_columns = ", ".join(f'"{name}"' for name in key)
    comparisons = " ".join(map(_compare_column, expected.schema))
    problems = query(
        f"""
        SELECT concat(row({key_columns})::TEXT, problem) AS text FROM (
            SELECT {key_columns},
                CASE WHEN is_stored IS NULL THEN ' is missing' WHEN is_expected IS NULL THEN ' is not in SQL' {comparisons}
                END AS problem
            FROM (SELECT *, true AS is_stored FROM stored) AS stored
            FULL JOIN (SELECT *, true AS is_expected FROM expected) AS expected USING ({key_columns})
        ) WHERE problem IS NOT NULL""",
        stored=stored,
        expected=expected,
    )["text"]
    if len(problems):
        quoted = "; ".join(problems[:QUOTED_PROBLEMS].to_pylist())
        return f"{len(problems):,} differences in {len(expected):,} rows of {table}: {quoted}"
    if len(stored) != len(expected):
        return f"{table} has {len(stored):,} rows, SQL has {len(expected):,}"
    return None


def _compare_column(field: pa.Field) -> str:
    """Return the branch of a CASE that describes a difference in one column."""
    stored = f'stored."{field.name}"'
    expected = f'expected."{field.name}"'
    differs = f"{stored} IS DISTINCT FROM {expected}"
    if pa.types.is_floating(field.type):
        error = QUANTILE_ERROR if field.name in QUANTILES else SUM_ERROR
        differs += f" AND (abs({stored} - {expected}) <= greatest({error} * abs({expected}), {SUM_ERROR})) IS NOT TRUE"
    values = f"coalesce({stored}::TEXT, 'null'), ', SQL has ', coalesce({expected}::TEXT, 'null')"
    return f"WHEN {differs} THEN concat(': {field.name} is ', {values})"
