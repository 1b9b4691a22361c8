"""Reads the rows that a SQL statement demands from the files of a stored table.

Only the storage is contacted. The statement's conditions select partitions by key, and pages by time and scope. The position of a
row is its time in microseconds, and "slots" are a bit mask of the periods in which a page has rows.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.serving.sql.conditions import MAX_MS, MIN_MS, Condition, listed_keys
from fluvial.serving.sql.demands import Demand
from fluvial.serving.sql.sandbox import POLL_SECONDS
from fluvial.serving.sql.series import has_prefix
from fluvial.serving.sql.sources import BATCH_ROWS, Advance, TableScan
from fluvial.stream_apps.views.storage.hashing import LAST, hash_rows
from fluvial.stream_apps.views.storage.runs import Page, find_slots
from fluvial.stream_apps.views.tables.changing import ChangingTable
from fluvial.stream_apps.views.tables.key_placement import may_have_keys
from fluvial.stream_apps.views.tables.stored import StoredTable

# An object store takes longer to answer than a file takes to decode.
CONCURRENT_READS = 4


class _Part(NamedTuple):
    """A unit of reading, about one file: the function that reads it, and the rows that count against the statement's limit."""

    read: Callable[[], pa.Table]
    rows: float


class StoredTableScan(TableScan):
    """A scan of the partitions as they were when it was planned, so all uses of the table in a statement get the same rows."""

    def __init__(self, partitions: Sequence[StoredTable], schema: pa.Schema, demand: Demand, prefix: str) -> None:
        """``schema`` has the table's columns in SQL, and ``prefix`` begins the keys that the caller may read."""
        declared = partitions[0].declared
        list_values = partial(_list_values, demand.condition, partitions[0].schema)
        self._key = declared.key
        self._prefix = prefix
        self._keys = list_values([declared.key] if declared.key else [])
        self._time_ranges = _list_time_ranges(demand.condition)
        scope_values = list_values(declared.scope_columns)
        self._scopes = None if scope_values is None else np.unique(hash_rows(scope_values, declared.scope_columns))
        names = demand.columns | ({declared.key} if prefix or self._keys is not None else set())
        self._schema = pa.schema(field for field in schema if field.name in names)
        # The parts of a changing table share files.
        self._concurrency = 1 if demand.stops_early or declared.primary_key else CONCURRENT_READS
        self._parts = [part for table in partitions if self._may_match(table) for part in self._list_parts(table)]
        self.most_rows = sum(part.rows for part in self._parts)

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        for rows in _read_in_order(self._parts, self._concurrency, advance):
            advance(1 / len(self._parts))
            if not len(self._schema):
                yield pa.record_batch({"": pa.nulls(len(rows))})
            elif len(rows := self._filter(rows.select(self._schema.names))):
                yield from rows.cast(self._schema).to_batches(BATCH_ROWS)

    def _filter(self, rows: pa.Table) -> pa.Table:
        if self._keys is not None:
            rows = rows.filter(pc.is_in(rows[self._key], self._keys[self._key]))
        return rows.filter(has_prefix(rows[self._key], self._prefix)) if self._prefix else rows

    def _may_match(self, table: StoredTable) -> bool:
        return self._keys is None or bool(may_have_keys(table.key_divisor, self._keys[0], table.partition).any())

    def _list_parts(self, table: StoredTable) -> list[_Part]:
        if isinstance(table, ChangingTable):
            if self._scopes is not None:
                return [_Part(partial(table.look_up, self._scopes), len(self._scopes))]
            count = table.count_parts()
            return [
                _Part(partial(table.read_part, number), table.store.count_rows() / count) for number in range(count)
            ]
        pages = [page for run in table.store.runs for page in run.pages if self._may_have_rows(page)]
        if not len(self._schema):  # as for count(*), which needs no file
            return [_Part(partial(_make_empty_rows, page.rows), 0) for page in pages]
        return [_Part(partial(page.open, self._schema.names), page.rows) for page in pages]

    def _may_have_rows(self, page: Page) -> bool:
        has_times = any(
            first <= page.greatest_position and last >= page.least_position and slots & page.slots
            for first, last, slots in self._time_ranges
        )
        if not has_times or self._scopes is None:
            return has_times
        return bool(self._scopes.searchsorted(page.first_key[0]) < self._scopes.searchsorted(page.last_key[0], "right"))


def _list_values(condition: Condition, schema: pa.Schema, columns: Sequence[str]) -> pa.Table | None:
    """Return all values that some columns can have together; None if the condition does not list them."""
    keys = listed_keys(condition, columns) if columns else None
    if keys is None:
        return None
    values = {name: [key[number] for key in keys] for number, name in enumerate(columns)}
    return pa.table(values, schema=pa.schema(map(schema.field, columns)))


def _list_time_ranges(condition: Condition) -> list[tuple[int, int, int]]:
    """Return the first and last position of each alternative, and the slots between them."""
    ranges = []
    for begin, end in {(alternative.begin, alternative.end) for alternative in condition}:
        first = -LAST if begin <= MIN_MS else 1_000 * begin
        last = LAST if end >= MAX_MS else 1_000 * end - 1
        ranges.append((first, last, find_slots(np.array([first]), np.array([last]))))
    return ranges


def _make_empty_rows(count: int) -> pa.Table:
    return pa.table({"": pa.nulls(count)})


def _read_in_order(parts: Iterable[_Part], concurrency: int, advance: Advance) -> Iterator[pa.Table]:
    pool = ThreadPoolExecutor(concurrency, "fluvial-files")
    reads = deque[Future[pa.Table]]()
    try:
        for part in parts:
            reads.append(pool.submit(part.read))
            if len(reads) == concurrency:
                yield _wait_for(reads.popleft(), advance)
        while reads:
            yield _wait_for(reads.popleft(), advance)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def _wait_for(read: Future[pa.Table], advance: Advance) -> pa.Table:
    """Return the rows of a read. ``advance`` is called meanwhile, so that a hanging storage cannot outlast the time limit."""
    while not wait([read], POLL_SECONDS).done:
        advance(0)
    return read.result()
