"""Read the rows of a time range from a table, whatever their keys."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import pyarrow as pa
from cassandra import ReadFailure

from fluvial.base.cassandra import DRIVER_ERRORS, max_in_values
from fluvial.base.formats.columnar.arrow import arrow_array
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.formats.parsing.timestamps import bucket_from_ms
from fluvial.base.query import QueryError, QueryTable
from fluvial.base.query.cells import RawPage, decoded
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.table_reader import PAGE_ROWS, CqlSelect, KeyRangeReader, read_ahead
from fluvial.base.query.tables import TOMBSTONES_HINT

# A request costs the driver and the node more than the rows of a small partition. The node reads the partitions of one request
# in turn, within one timeout.
PARTITIONS_PER_REQUEST = 25
REQUESTS_AHEAD = 16
BATCH_ROWS = 50_000


@dataclass(frozen=True, slots=True)
class WindowRange:
    """Windows that start at or after ``begin`` and before ``end`` (epoch ms)."""

    begin: int
    end: int

    def holds(self, start: I64) -> Mask:
        """Return for each window start whether the window belongs to the span."""
        return (start >= self.begin) & (start < self.end)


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
    reader = KeyRangeReader(session, CqlSelect(table, [name for name, _ in table.columns]))
    try:
        if table.bucket is None:
            yield from _decoded_parts(table, reader.read(KeyRange()))
            return
        listed = KeyRangeReader(session, CqlSelect(table, table.partition_columns, is_distinct=True)).read_rows(
            KeyRange()
        )
        first = bucket_from_ms(span.begin, table.bucket)
        last = bucket_from_ms(span.end - 1, table.bucket)
        keys = (key for key in listed if first <= key[-1].date() <= last)
        groups = group_keys(keys, min(PARTITIONS_PER_REQUEST, max_in_values(session)))
        ranges = (KeyRange(tuple(map(sorted, group)), begin=int(span.begin), end=int(span.end)) for group in groups)
        yield from _decoded_parts(table, (page for _, page in read_ahead(reader.read, ranges, REQUESTS_AHEAD)))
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


def _decoded_parts(table: QueryTable, pages: Iterable[RawPage]) -> Iterator[pa.Table]:
    columns = table.columns

    def join_arrays(arrays: list[pa.Array]) -> pa.Table:
        named = {name: array for (name, _), array in zip(columns, arrays, strict=True) if name != table.bucket}
        return plain_table(pa.table(named))

    undecoded = list[RawPage]()
    rows = 0
    for page in pages:
        if page.rows:
            undecoded.append(page)
            rows += page.rows
        if rows >= BATCH_ROWS:
            yield join_arrays(decoded(undecoded, columns))
            undecoded = []
            rows = 0
    arrays = decoded(undecoded, columns) if undecoded else [arrow_array([], kind) for _, kind in columns]
    yield join_arrays(arrays)


def plain_table(table: pa.Table) -> pa.Table:
    """Convert texts to ``string``, and times (epoch ms), booleans and integers to ``int64``."""
    columns = []
    for column in table.columns:
        kind = column.type
        if pa.types.is_large_string(kind):
            column = column.cast(pa.string())
        elif pa.types.is_timestamp(kind) or pa.types.is_boolean(kind) or pa.types.is_integer(kind):
            column = column.cast(pa.int64())
        elif pa.types.is_list(kind) and pa.types.is_large_string(kind.value_type):
            column = column.cast(pa.list_(pa.string()))
        columns.append(column)
    return pa.Table.from_arrays(columns, names=table.column_names)
