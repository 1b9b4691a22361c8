"""Read ranges of a table in order, however many tombstones they have.

Queries, and commands that go through a view's rows, read Cassandra with a `KeyRangeReader`. Cassandra ends a page after a number
of live rows, and aborts it after 100,000 tombstones. A range is first read with one SELECT. If that is aborted or times out,
reading continues after the last row that has arrived, with smaller pages and in narrower ranges: first ranges of tokens, and then
ranges of clustering values in a partition, called "slices".
"""

import struct
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

from cassandra import OperationTimedOut, ReadFailure, ReadTimeout
from cassandra.metadata import Murmur3Token

from fluvial.base.cassandra import ANSWER_SECONDS, prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.query.cancellation import check_cancelled
from fluvial.base.query.cells import RawPage, execute_raw, to_driver
from fluvial.base.query.key_ranges import ALL_TOKENS, INTEGER_DOMAINS, ClusteringColumn, KeyRange
from fluvial.base.query.plan import Order, QueryTable

PAGE_ROWS = 5_000
# What a read raises that has met too many tombstones.
ABORTED_READS = (ReadFailure, ReadTimeout, OperationTimedOut)
# The size of pages after a failure. All of these cells may be tombstones: old rows can have one for each null.
SMALL_PAGE_CELLS = 20_000
# Evenly spread tombstones would have to be billions to abort a read of so few tokens. So the cause is a single partition.
FEW_TOKENS = 1 << 48
# If ever narrower ranges time out, their size is not the cause.
MAX_CONSECUTIVE_TIMEOUTS = 3


@dataclass(frozen=True, slots=True)
class CqlSelect:
    """What is read of each range, and how.

    Attributes:
        columns: they must identify a row: all clustering columns, and the parts of the partition key that vary in a range.
        expressions: further selectors in CQL, which follow the columns.
        order: the order of the times within a named partition; None is the stored one.
        is_reversed: without an ``order``, whether a named partition is read against its clustering order.
        limit: at most this many rows of a range will be used. More may arrive.
        level: the consistency level; None uses the session's level.
        is_distinct: one row for each partition of a range of tokens. ``columns`` are then the partition key.
        recovers: whether reading continues after `ABORTED_READS`.
    """

    table: QueryTable
    columns: Sequence[str]
    expressions: Sequence[str] = ()
    order: Order | None = None
    limit: int | None = None
    page_rows: int = PAGE_ROWS
    level: int | None = None
    is_distinct: bool = False
    recovers: bool = True
    is_reversed: bool = False

    @property
    def fetch_size(self) -> int:
        """The number of rows that one request asks for."""
        return min(self.page_rows, self.limit or self.page_rows)


class KeyRangeReader:
    """Executes a `CqlSelect` on ranges of the primary key. Blocking; its methods and iterators raise `DRIVER_ERRORS`."""

    def __init__(self, session: Any, selection: CqlSelect) -> None:
        table = selection.table
        self._session = session
        self._selection = selection
        self._selectors = ", ".join([*map(protect_name, selection.columns), *selection.expressions])
        self._partition_columns = [(protect_name(name), table.cell_types[name]) for name in table.partition_columns]
        self._timeouts = 0
        is_reversed = selection.is_reversed or (selection.order == "oldest" and table.bucket is not None)
        self.clustering = [
            ClusteringColumn(
                name, table.cell_types[name], is_descending=(name in table.descending_columns) != is_reversed
            )
            for name in table.clustering_columns
        ]

    def read(self, *ranges: KeyRange) -> Iterator[RawPage]:
        """Return the pages of some ranges, of which the first is requested at once.

        Empty pages are included, so that a caller can stop in a long run of tombstones.
        """
        pending = deque(key_range for key_range in ranges if key_range.tokens)
        return self._read_pending(pending, self._send(pending[0], self._selection) if pending else None)

    def read_rows(self, key_range: KeyRange) -> Iterator[tuple[Any, ...]]:
        """Return the rows of a range, with the driver's values. The first page is requested at once."""
        return (row for page in self.read(key_range) for row in page.decode_rows())

    def _read_pending(self, pending: deque[KeyRange], future: Any) -> Iterator[RawPage]:
        """Yield the pages of the ranges in order. After an abort, the unread parts of a range take its place in the queue.

        ``future`` is the request for the first range, which has already been sent.
        """
        selection = self._selection
        while pending:
            key_range = pending.popleft()
            last_page = None
            try:
                for page in follow_pages(future or self._send(key_range, selection)):
                    self._timeouts = 0
                    last_page = page if page.rows else last_page
                    yield page
            except ABORTED_READS as error:
                self._check_recoverable(error)
                failed_page_rows = selection.fetch_size
                small_page_rows = max(1, SMALL_PAGE_CELLS // len(selection.table.cell_types))
                selection = replace(selection, limit=None, page_rows=min(failed_page_rows, small_page_rows))
                if last_page is not None:
                    parts = self._find_remainder(key_range, last_page)
                elif selection.page_rows < failed_page_rows:
                    parts = [key_range]
                else:
                    parts = yield from self._split(key_range, error)
                pending.extendleft(part for part in reversed(parts) if part.tokens)
            future = None
            # For a list of partitions, one row of each is enough, so its remaining slices are skipped.
            while selection.is_distinct and last_page and pending and pending[0].tokens == key_range.tokens:
                pending.popleft()

    def _check_recoverable(self, error: Exception) -> None:
        """Raise an error unless smaller requests may succeed."""
        has_known_order = all(column.cql_type in (*INTEGER_DOMAINS, "text") for column in self.clustering)
        self._timeouts = 0 if isinstance(error, ReadFailure) else self._timeouts + 1
        if not self._selection.recovers or not has_known_order or self._timeouts >= MAX_CONSECUTIVE_TIMEOUTS:
            raise error
        if isinstance(error, OperationTimedOut):
            # Nobody should wait several times for a cluster that hangs.
            self._session.execute("SELECT key FROM system.local", timeout=ANSWER_SECONDS)

    def _split(self, key_range: KeyRange, error: Exception) -> Generator[RawPage, None, list[KeyRange]]:
        """Return smaller ranges with the same rows, or raise the error. Yields only empty pages."""
        if key_range.token_count > FEW_TOKENS:
            return key_range.split_tokens()
        if key_range.token_count > 1:
            return (yield from self._split_at_live_partition(key_range, error))
        if key_range.partition is not None and len(partitions := key_range.split_partitions()) > 1:
            return partitions
        return self._split_slice(key_range, error)

    def _split_slice(self, key_range: KeyRange, error: Exception) -> list[KeyRange]:
        if slices := key_range.split_slice(self.clustering, time.time_ns() // 1_000_000):
            return slices
        raise error

    def _split_at_live_partition(
        self, key_range: KeyRange, error: Exception
    ) -> Generator[RawPage, None, list[KeyRange]]:
        """Search a range of tokens, slice by slice, for any row, and divide it at that row's token.

        Cassandra does not say which partition has aborted a read, and narrowing to one token would take twelve more failures.
        """
        one_row = replace(self._selection, limit=1)
        slices = deque(self._split_slice(key_range, error))
        while slices:
            try:
                pages = list(follow_pages(self._send(slices[0], one_row)))
            except ABORTED_READS as slice_error:
                self._check_recoverable(slice_error)
                slices.extendleft(reversed(self._split_slice(slices.popleft(), slice_error)))
                continue
            self._timeouts = 0
            for page in pages:
                if page.rows:
                    token = self._compute_token(self._read_last_cells(page))
                    return [
                        *key_range.before_token(token).split_tokens(),
                        *(part.at_token(token) for part in slices),
                        *key_range.after_token(token).split_tokens(),
                    ]
                yield page
            slices.popleft()
        return []

    def _find_remainder(self, key_range: KeyRange, page: RawPage) -> list[KeyRange]:
        """Return the parts of a range that follow one of its pages."""
        cells = self._read_last_cells(page)
        if key_range.partition is None:
            token = self._compute_token(cells)
            partitions = [key_range.at_token(token), *key_range.after_token(token).split_tokens()]
        else:
            partitions = key_range.split_partitions()
            for name, values in zip(self._selection.table.partition_columns, key_range.partition, strict=True):
                if isinstance(values, list) and len(values) > 1:
                    encoded = [dict(page.columns)[name].to_binary(value, page.version) for value in values]
                    partitions = partitions[encoded.index(cells[name]) :]
        if self._selection.is_distinct:
            return partitions[1:]
        row = [_decode_clustering(cells[column.name], column.cql_type) for column in self.clustering]
        return [*partitions[0].after_row(self.clustering, row), *partitions[1:]]

    def _read_last_cells(self, page: RawPage) -> dict[str, bytes]:
        (last_row,) = deque(page.split_rows(), maxlen=1)
        return {name: cell or b"" for name, cell in zip(self._selection.columns, last_row, strict=False)}

    def _compute_token(self, cells: dict[str, bytes]) -> int:
        parts = [cells[name] for name in self._selection.table.token_columns]
        key = parts[0] if len(parts) == 1 else b"".join(struct.pack(">H", len(part)) + part + b"\0" for part in parts)
        return int(Murmur3Token.hash_fn(key))

    def _send(self, key_range: KeyRange, selection: CqlSelect) -> Any:
        check_cancelled()
        table = selection.table
        conditions = dict(self._list_conditions(key_range))
        values = list(conditions.values())
        distinct = "DISTINCT " if selection.is_distinct and not key_range.is_sliced else ""
        cql = f"SELECT {distinct}{self._selectors} FROM {table.cql_name}"  # noqa: S608 (quoted)
        if conditions:
            cql += f" WHERE {' AND '.join(conditions)}"
        if selection.is_reversed or (selection.order and table.bucket):
            first = self.clustering[0]
            cql += f" ORDER BY {protect_name(first.name)} {'DESC' if first.is_descending else 'ASC'}"
        if selection.is_distinct and key_range.is_sliced:
            cql += " PER PARTITION LIMIT 1"
        if selection.limit:
            cql += " LIMIT ?"
            values.append(selection.limit)
        if key_range.partition is None and key_range.is_sliced:
            # Cassandra calls this filtering, but it seeks to the slice in each partition, and reads no other rows.
            cql += " ALLOW FILTERING"
        statement = prepare_cached(self._session, cql).bind(values)
        statement.fetch_size = selection.fetch_size
        if selection.level is not None:
            statement.consistency_level = selection.level
        return execute_raw(self._session, statement)

    def _list_conditions(self, key_range: KeyRange) -> Iterator[tuple[str, Any]]:
        """Yield the conditions of a range in CQL, each with its parameter."""
        if key_range.partition is not None:
            for (name, cql_type), value in zip(self._partition_columns, key_range.partition, strict=True):
                yield f"{name} {'IN' if isinstance(value, list) else '='} ?", to_driver(value, cql_type)
        elif key_range.tokens != ALL_TOKENS:
            yield f"{self._selection.table.cql_token} >= ?", key_range.tokens.start
            yield f"{self._selection.table.cql_token} <= ?", key_range.tokens.stop - 1
        for column, value in zip(self.clustering, key_range.prefix, strict=False):
            yield f"{protect_name(column.name)} = ?", value
        for operator, bound in ((">=", key_range.begin), ("<", key_range.end)):
            if bound is not None:
                yield f"{protect_name(self.clustering[len(key_range.prefix)].name)} {operator} ?", bound


def list_partitions(session: Any, table: QueryTable, limit: int) -> list[tuple[Any, ...]]:
    """Return the ``partition_columns`` of the first partitions that have rows. Blocking.

    Raises:
        DRIVER_ERRORS: Cassandra does not answer.
    """
    selection = CqlSelect(table, table.partition_columns, limit=limit, is_distinct=True)
    return list(islice(KeyRangeReader(session, selection).read_rows(KeyRange()), limit))


def follow_pages(future: Any) -> Iterator[RawPage]:
    """Yield the pages of a future of `execute_raw`. While one is processed, the next one is fetched."""
    pages = future.result().current_rows
    while future.has_more_pages:
        check_cancelled()
        future.start_fetching_next_page()
        yield from pages
        pages = future.result().current_rows
    yield from pages


def read_ahead[Request](
    start: Callable[[Request], Iterator[RawPage]], requests: Iterable[Request], ahead: int
) -> Iterator[tuple[Request, RawPage]]:
    """Yield the pages of several requests in order, while ``ahead`` further ones have been started."""
    waiting = iter(requests)
    pending = deque((request, start(request)) for request in islice(waiting, ahead))
    while pending:
        request, pages = pending.popleft()
        pending.extend((following, start(following)) for following in islice(waiting, 1))
        for page in pages:
            yield request, page


def _decode_clustering(cell: bytes, cql_type: str) -> int | str:
    return cell.decode() if cql_type == "text" else int.from_bytes(cell, signed=INTEGER_DOMAINS[cql_type].start < 0)
