"""Read the rows of a time range from a table, whatever their keys."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import date, datetime
from itertools import islice
from typing import Any

import pyarrow as pa
from cassandra import ReadFailure
from cassandra.query import SimpleStatement

from fluvial.cassandra import DRIVER_ERRORS, max_in_values
from fluvial.cassandra.names import protect_name
from fluvial.columnar.arrow import arrow_array
from fluvial.correct.replay.arrow_rows import plain_table
from fluvial.correct.replay.ranges import WindowRange
from fluvial.parsing.timestamps import datetime_from_ms
from fluvial.query import QueryError, QueryTable
from fluvial.query.cells import RawPage, decoded, execute_raw
from fluvial.query.reader import pages_ahead
from fluvial.query.tables import TOMBSTONES_HINT

PAGE_ROWS = 5_000
# A request costs the driver and the node more than the rows of a small partition. The node reads the partitions of one request
# in turn, within one timeout.
PARTITIONS_PER_REQUEST = 25
REQUESTS_AHEAD = 16
BATCH_ROWS = 50_000


def read_rows(session: Any, table: QueryTable, span: WindowRange) -> pa.Table:
    """Return all rows of `scan_rows`. Blocking."""
    return pa.concat_tables(scan_rows(session, table, span))


def scan_rows(session: Any, table: QueryTable, span: WindowRange) -> Iterator[pa.Table]:
    """Yield, in one or more parts, the rows whose time (first clustering column) is in a span; see `plain_table` for the types.

    Blocking. Lists the table's partitions, then reads those with matching time buckets, several per request. Of a table of
    latest events, all rows are yielded: a key's row can be from before or after the span.

    Raises:
        QueryError: Cassandra does not answer.
    """
    name = table.cql_name
    partition_key = table.partition_columns
    key_names = ", ".join(protect_name(c) for c in partition_key)
    columns = [n for n, _ in table.columns if n != table.bucket]
    kinds = dict(table.columns)
    time = protect_name(table.time)
    select = f"SELECT {', '.join(protect_name(c) for c in columns)} FROM {name}"  # noqa: S608 — identifiers quoted
    try:
        if table.bucket is None:
            everything = SimpleStatement(select, fetch_size=PAGE_ROWS)
            scan = pages_ahead(lambda _: execute_raw(session, everything), [()], 1)
            yield from _decoded_parts(list(table.columns), (page for _, pages in scan for page in pages))
            return
        listed = session.execute(SimpleStatement(f"SELECT DISTINCT {key_names} FROM {name}", fetch_size=PAGE_ROWS))  # noqa: S608
        first = _bucket_of(span.begin, table.bucket)
        last = _bucket_of(span.end - 1, table.bucket)
        keys = (key for key in listed if first <= key[-1].date() <= last)
        groups = group_keys(keys, min(PARTITIONS_PER_REQUEST, max_in_values(session)))
        where = " AND ".join(f"{protect_name(c)} IN ?" for c in partition_key)
        statement = session.prepare(f"{select} WHERE {where} AND {time} >= ? AND {time} < ?")
        statement.fetch_size = PAGE_ROWS
        bounds = _naive(span.begin), _naive(span.end)
        results = pages_ahead(
            lambda group: execute_raw(session, statement.bind((*group, *bounds))), groups, REQUESTS_AHEAD
        )
        yield from _decoded_parts([(n, kinds[n]) for n in columns], (page for _, pages in results for page in pages))
    except DRIVER_ERRORS as e:
        hint = TOMBSTONES_HINT if isinstance(e, ReadFailure) else "check Cassandra with `fluvial status`"
        raise QueryError(f"cannot read {table.name}: {type(e).__name__}: {e}", hint=hint) from None


def group_keys(keys: Iterable[Sequence[Any]], max_keys: int) -> Iterator[tuple[list[Any], ...]]:
    """Yield groups of distinct keys that differ in one column, as the values of each column. `PAGE_ROWS` keys are in memory."""
    remaining = iter(keys)
    while page := [tuple(key) for key in islice(remaining, PAGE_ROWS)]:
        distinct = [len(set(column)) for column in zip(*page, strict=True)]
        varying = distinct.index(max(distinct))
        groups: dict[tuple[Any, ...], list[Any]] = defaultdict(list)
        for key in page:
            groups[key[:varying] + key[varying + 1 :]].append(key[varying])
        for others, values in groups.items():
            lists = [[value] for value in others]
            for first in range(0, len(values), max_keys):
                yield (*lists[:varying], values[first : first + max_keys], *lists[varying:])


def _decoded_parts(columns: list[tuple[str, str]], pages: Iterable[RawPage]) -> Iterator[pa.Table]:
    names = [name for name, _ in columns]
    undecoded = list[RawPage]()
    rows = 0
    for page in pages:
        if page.rows:
            undecoded.append(page)
            rows += page.rows
        if rows >= BATCH_ROWS:
            yield plain_table(pa.Table.from_arrays(decoded(undecoded, columns), names=names))
            undecoded = []
            rows = 0
    arrays = decoded(undecoded, columns) if undecoded else [arrow_array([], kind) for _, kind in columns]
    yield plain_table(pa.Table.from_arrays(arrays, names=names))


def _bucket_of(ms: int, bucket: str) -> date:
    day = datetime_from_ms(ms).date()
    return day if bucket == "day" else day.replace(day=1)


def _naive(ms: int) -> datetime:
    """Convert epoch milliseconds to a datetime as the driver expects it."""
    return datetime_from_ms(ms).replace(tzinfo=None)
