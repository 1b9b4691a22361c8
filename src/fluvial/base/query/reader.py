"""Execute planned queries: read buckets concurrently and return rows as Arrow, with limited memory.

`views.queries` reads views. The rest of this module reads plain tables, such as ``alerts``.

A query is "open-ended" if it asks for the newest rows of any age. The catalogue of series then limits the buckets.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import date, datetime, timedelta
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from cassandra import ConsistencyLevel, ReadFailure

from fluvial.base.cassandra import DRIVER_ERRORS, max_in_values, prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.arrow import arrow_array
from fluvial.base.formats.parsing.timestamps import EARLIEST, ms_from_datetime
from fluvial.base.query.cells import RawPage, decoded
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.pages import AHEAD, AHEAD_WITH_LIMIT, BATCH_BYTES, BATCH_ROWS, Page
from fluvial.base.query.plan import (
    Position,
    Query,
    QueryError,
    TimeRange,
    buckets_of,
)
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader, read_ahead
from fluvial.base.query.tables import find_seen_hours, no_answer
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.read_blocks import read_unless_blocked, require_readable

# An open-ended range is read in pieces of this length, each of which one query may read.
PIECE_DAYS = 6_000
# Above this number of buckets, empty buckets are skipped.
MANY_BUCKETS = 200
# The sink may store a row before it has updated the key's last hour in the catalogue.
_CATALOGUE_MARGIN = timedelta(days=1)
_ALL = 2**31 - 1


@dataclass(frozen=True, slots=True)
class _Part:
    """A page of one partition, with the index of its key in the query, and its bucket."""

    key: int
    bucket: date | None
    page: RawPage


def read_pages(
    session: Any, query: Query, *, consistency: str | None = None, batch_rows: int = BATCH_ROWS, ahead: int = AHEAD
) -> Iterator[Page]:
    """Yield the rows of a query in order, about ``batch_rows`` at a time. Blocking.

    ``ahead`` buckets are read concurrently, each from one of its replicas, page by page; no more is fetched until the pages are
    consumed. For a long range, it first checks which buckets have rows. ``consistency`` is the name of a level (default: that
    of the session).

    Raises:
        QueryError: Cassandra does not answer, or the level is unknown.
    """
    level = _level(consistency)
    left = query.limit or None
    try:
        if isinstance(query.table, ViewQueryTable):
            from fluvial.base.query.views.queries import read_view  # loads DuckDB

            pages = read_view(session, query, level, ahead, batch_rows)
            yield from read_unless_blocked(pages, partial(require_readable, session, query.table))
            return
        for parts in _gathered(_parts(session, query, level, ahead), min(batch_rows, left or batch_rows)):
            page = _page(query, parts, left)
            if page is None:
                continue
            yield page
            if left is not None:
                left -= page.batch.num_rows
                if left == 0:
                    return
    except DRIVER_ERRORS as e:
        raise no_answer(query.table.name, e) from None


def read_batches(session: Any, query: Query, *, consistency: str | None = None) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a query in order, as record batches. Blocking.

    Raises:
        QueryError: Cassandra does not answer, or the level is unknown.
    """
    for page in read_pages(session, query, consistency=consistency):
        yield page.batch


def read(session: Any, query: Query) -> pa.Table:
    """Return all rows of a query in order. For a few keys of a view, it first tries a lookup, which is faster. Blocking.

    Raises:
        QueryError: Cassandra does not answer.
    """
    if isinstance(query.table, ViewQueryTable):
        from fluvial.base.query.key_lookups.views import look_up  # loads DuckDB

        if (rows := look_up(session, query)) is not None:
            return pa.Table.from_batches([rows.to_batch()])
    return pa.Table.from_batches(read_batches(session, query), schema=schema_of(query))


def read_latest(session: Any, query: Query, count: int) -> pa.Table:
    """Return each key's newest ``count`` rows before the end of the query's range, in order; the query's limit is ignored.

    If a query of a view has no keys, they are the newest of all its rows.

    Raises:
        QueryError: Cassandra does not answer.
    """
    if not query.table.time:
        raise query.table.refuse_time("no row is the latest")
    span = TimeRange(EARLIEST, query.range.end)
    newest = replace(query, range=span, order="newest", limit=count, after=None, prefers_view_order=False)
    latest = []
    for key in query.keys:
        rows = read(session, replace(newest, keys=(key,)))
        latest.append(rows if query.order == "newest" else rows.take(np.arange(len(rows))[::-1]))
    return pa.concat_tables(latest)


def schema_of(query: Query) -> pa.Schema:
    """Return the Arrow schema of a query's rows."""
    kinds = query.table.arrow_types
    return pa.schema([(name, kinds[name]) for name in query.columns])


def _level(consistency: str | None) -> int | None:
    if consistency is None:
        return None
    try:
        return int(ConsistencyLevel.name_to_value[consistency])
    except KeyError:
        known = ", ".join(sorted(ConsistencyLevel.name_to_value))
        raise QueryError(f"{consistency!r} is not a consistency level", hint=f"use one of {known}") from None


def _parts(session: Any, query: Query, level: int | None, ahead: int) -> Iterator[_Part]:
    """Yield the pages of all partitions in order."""
    if query.limit:
        ahead = min(ahead, max(query.limit, AHEAD_WITH_LIMIT))

    readers = {
        limit: KeyRangeReader(
            session, CqlSelect(query.table, query.fetched, order=query.order, limit=limit, level=level)
        )
        for limit in {query.limit or _ALL, _ALL}
    }

    def start(partition: tuple[int, date | None, TimeRange, int]) -> Iterator[RawPage]:
        key, bucket, span, limit = partition
        if bucket is None:
            return readers[limit].read(KeyRange(query.keys[key]))
        begin = ms_from_datetime(span.begin)
        end = ms_from_datetime(span.end)
        return readers[limit].read(KeyRange((*query.keys[key], bucket), begin=begin, end=end))

    for (key, bucket, _, _), page in read_ahead(start, _reads(session, query, level), ahead):
        if page.rows:
            yield _Part(key, bucket, page)


def _reads(session: Any, query: Query, level: int | None) -> Iterator[tuple[int, date | None, TimeRange, int]]:
    """Yield for every partition the number of its key, its bucket, the range, and the maximum number of rows to read."""
    first = query.after.key if query.after else 0
    for key in range(first, len(query.keys)):
        if query.table.bucket is None:
            yield key, None, query.range, _ALL
            continue
        asked, most = replace(query, keys=(query.keys[key],), after=None), query.limit or _ALL
        if query.after and key == first:
            # There can only be more rows with the time of the position if there are further clustering columns.
            exact = not query.table.then
            most = most if exact else _ALL
            span = _remaining_range(query, query.after.row[0], exact)
            if span.begin >= span.end:
                continue
            asked = replace(asked, range=span)
        for span in _catalogued_ranges(session, asked) if asked.is_open_ended else [asked.range]:
            buckets = buckets_of(replace(asked, range=span))
            # Many of them may be empty, and one request can check several.
            for bucket in _existing(session, asked, buckets, level) if len(buckets) > MANY_BUCKETS else buckets:
                yield key, bucket, span, most


def _catalogued_ranges(session: Any, query: Query) -> Iterator[TimeRange]:
    """Yield the part of an open-ended range in which its only key has rows, newest first, in pieces that a query may read."""
    if (seen := find_seen_hours(session, query.table, query.keys[0])) is None:
        return
    first, last = seen
    end = last + min(_CATALOGUE_MARGIN, query.range.end - last)
    while end > first:
        begin = end - min(timedelta(days=PIECE_DAYS), end - first)
        yield TimeRange(begin, end)
        end = begin


def _remaining_range(query: Query, time: datetime, exact: bool) -> TimeRange:
    span, step = query.range, timedelta(milliseconds=1)
    if query.order == "newest":
        return TimeRange(span.begin, min(span.end, time if exact else time + step))
    return TimeRange(max(span.begin, time + step if exact else time), span.end)


def _existing(session: Any, query: Query, buckets: Iterable[date], level: int | None) -> Iterator[date]:
    """Yield the buckets of a query of one key that have rows, in order."""
    t = query.table
    keys = "".join(f"{protect_name(name)} = ? AND " for name, _ in t.key)
    bucket = protect_name(t.partition_columns[-1])
    statement = prepare_cached(
        session,
        f"SELECT {bucket} FROM {t.cql_name} "  # noqa: S608 — identifiers quoted
        f"WHERE {keys}{bucket} IN ? PER PARTITION LIMIT 1",
    )
    waiting = iter(buckets)
    while probed := list(islice(waiting, max_in_values(session))):
        bound = statement.bind((*query.keys[0], probed))
        if level is not None:
            bound.consistency_level = level
        try:
            existing = {row[0].date() for row in session.execute(bound)}
        except ReadFailure:  # one of them begins with too many tombstones
            existing = set(probed)
        yield from (b for b in probed if b in existing)


def _gathered(parts: Iterator[_Part], batch_rows: int) -> Iterator[list[_Part]]:
    """Collect pages until they have enough rows or bytes."""
    held: list[_Part] = []
    rows, size = 0, 0
    for part in parts:
        held.append(part)
        rows += part.page.rows
        size += len(part.page.body)
        if rows >= batch_rows or size >= BATCH_BYTES:
            yield held
            held, rows, size = [], 0, 0
    if held:
        yield held


def _page(query: Query, parts: list[_Part], most: int | None) -> Page | None:
    """Return the rows of some pages in the form of the result, at most ``most``; None if ``after`` skips all of them."""
    t = query.table
    kinds = dict(t.columns)
    fetched = query.fetched
    columns = dict(zip(fetched, decoded([p.page for p in parts], [(c, kinds[c]) for c in fetched]), strict=True))
    counts = [p.page.rows for p in parts]
    key = np.repeat(np.array([p.key for p in parts], np.int64), counts)
    for i, (name, kind) in enumerate(t.key):
        if name in query.columns:
            columns[name] = arrow_array([k[i] for k in query.keys], kind).take(pa.array(key))
    if t.bucket is not None and t.bucket in query.columns:
        part = np.repeat(np.arange(len(parts)), counts)
        columns[t.bucket] = pa.array([p.bucket for p in parts], pa.date32()).take(pa.array(part))
    is_selected = np.ones(len(key), np.bool_)
    if t.bucket is None:
        time = columns[t.time].cast(pa.int64()).to_numpy(zero_copy_only=False)
        is_selected = (time >= ms_from_datetime(query.range.begin)) & (time < ms_from_datetime(query.range.end))
    if query.after is not None and (t.then or t.bucket is None) and parts[0].key == query.after.key:
        is_selected &= _is_behind(query, query.after, columns) | (key != query.after.key)
    if not is_selected.all():
        keep = np.flatnonzero(is_selected)
        columns = {name: array.take(pa.array(keep)) for name, array in columns.items()}
        key = key[keep]
    if most is not None:
        columns = {name: array.slice(0, most) for name, array in columns.items()}
        key = key[:most]
    if not len(key):
        return None
    last = tuple(columns[c][-1].as_py() for c in (t.time, *t.then))
    batch = pa.RecordBatch.from_arrays([columns[c] for c in query.columns], schema=schema_of(query))
    return Page.of(batch, key, last)


def _is_behind(query: Query, after: Position, columns: dict[str, pa.Array]) -> Any:
    """Return which rows of the position's key follow it: the time descends and the rest ascends, or the other way round."""
    table = query.table
    is_reversed = query.order == "oldest" and table.bucket is not None
    position = dict(zip((table.time, *table.then), after.row, strict=True))
    behind = np.zeros(len(columns[table.time]), np.bool_)
    equal = ~behind
    for name in table.clustering_columns:
        column, scalar = columns[name], pa.scalar(position[name], columns[name].type)
        past = (pc.greater if is_reversed == (name == table.time) else pc.less)(column, scalar)
        behind |= equal & past.to_numpy(zero_copy_only=False)
        equal &= pc.equal(column, scalar).to_numpy(zero_copy_only=False)
    return behind
