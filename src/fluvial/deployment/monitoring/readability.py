"""Find the tables that Cassandra refuses to read, although their schema is right."""

from dataclasses import replace
from itertools import accumulate
from typing import Any, NamedTuple

from cassandra import ReadFailure

from fluvial.base.query import QueryTable
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.table_reader import ABORTED_READS, PAGE_ROWS, CqlSelect, KeyRangeReader

# Reading all of a large table would take hours.
SAMPLED_ROWS = 4 * PAGE_ROWS


class FailedRead(NamedTuple):
    """The error of a plain SELECT, and whether the rows can be read in smaller ranges."""

    error: Exception
    is_recoverable: bool


def find_read_failure(session: Any, table: QueryTable) -> FailedRead | None:
    """Return how Cassandra aborts reading the first `SAMPLED_ROWS` of a table; None if it does not. Blocking.

    Raises:
        DRIVER_ERRORS: Cassandra does not answer.
    """
    selection = CqlSelect(table, table.with_primary_key(), limit=SAMPLED_ROWS)

    def read_sample(sample: CqlSelect) -> None:
        for rows in accumulate(page.rows for page in KeyRangeReader(session, sample).read(KeyRange())):
            if rows >= SAMPLED_ROWS:
                return

    try:
        read_sample(replace(selection, recovers=False))
    except ABORTED_READS as plain_error:
        try:
            read_sample(selection)
        except ReadFailure as error:
            return FailedRead(error, is_recoverable=False)
        return FailedRead(plain_error, is_recoverable=True)
    return None
