"""Find the tables that Cassandra refuses to read, although their schema is right."""

from typing import Any

from cassandra import ReadFailure

from fluvial.cassandra.names import protect_name
from fluvial.query import QueryTable
from fluvial.sinks.scans import PAGE_ROWS, Lifetime, TimeSlice, expired_range, read_around_expired

# Reading all of a large table would take hours.
SAMPLED_ROWS = 4 * PAGE_ROWS


def find_read_failure(session: Any, table: QueryTable, lifetime: Lifetime | None) -> Exception | None:
    """Return the error with which Cassandra aborts reading the first `SAMPLED_ROWS` of a table; None if it does not. Blocking.

    Rows that have just expired are no fault, although they count as tombstones.

    Raises:
        DRIVER_ERRORS: Cassandra does not answer.
    """
    limit = f"LIMIT {SAMPLED_ROWS}"
    column = protect_name(table.time or table.partition_columns[0])

    def count_rows(times: TimeSlice) -> int:
        cql = f"SELECT {column} FROM {table.cql_name} {times.filter(table, limit) or limit}"  # noqa: S608 (quoted)
        return sum(1 for _ in session.execute(cql))

    try:
        read_around_expired(count_rows, expired_range(session, table, lifetime))
    except ReadFailure as error:
        failure: Exception = error
        return failure
    return None
