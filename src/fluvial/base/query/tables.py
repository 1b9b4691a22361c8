"""Finds the tables of a keyspace in Cassandra's schema, chooses a view by its resolution, and lists the series of a table.

A table has the rows of a view, or is a plain one, such as ``alerts``. The catalogue of series names a key by its "text form": its
parts joined by commas.
"""

import heapq
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import groupby, islice
from typing import Any, Literal
from zlib import crc32

import pyarrow as pa
from cassandra import InvalidRequest, ReadFailure
from cassandra.metadata import Murmur3Token

from fluvial.base.cassandra import DRIVER_ERRORS, prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.arrow import UTC_MS, can_parse_key, key_value
from fluvial.base.formats.quoting import part_text
from fluvial.base.query.cells import to_driver
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.plan import (
    DroppedColumnError,
    NoAnswerError,
    QueryError,
    QueryTable,
    TimeRange,
    key_text,
    parse_key,
)
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader, list_partitions
from fluvial.base.query.view_table import ViewQueryTable
from fluvial.base.query.views.hints import ReadingHints
from fluvial.base.results.layout import PARTITION, ROW_ID, ViewLayout

KNOWN_PARTITIONS = 1_000
_CACHED_VIEWS = 2_000
TOMBSTONES_HINT = "the usual cause is too many tombstones: see docs/reference/operations.md#tombstones"
# The ends of the names among which `resolve` chooses.
_RESOLUTIONS = ("second", "minute", "hour", "day", "week")
# The service's internal tables.
_INTERNAL = frozenset({"schema_migrations"})
# Cassandra sorts regular columns by name. In a plain table, these come last, because they say least about a row.
_ORIGIN_COLUMNS = ("generation", "source_partition", "source_offset")


def describe_tables(session: Any, keyspace: str) -> list[QueryTable]:
    """Return the tables of a keyspace that can be queried by key and time, sorted by name.

    Raises:
        QueryError: there is no such keyspace.
    """
    spaces = session.cluster.metadata.keyspaces
    if keyspace not in spaces:
        raise QueryError(f"Cassandra has no keyspace {keyspace}", hint="`fluvial init` creates it")
    described = [describe_stored(keyspace, t) for name, t in spaces[keyspace].tables.items() if name not in _INTERNAL]
    return sorted((t for t in described if t is not None), key=lambda t: t.name)


def reload_tables(session: Any) -> None:
    """Let the driver read the columns of the tables now, after a `DroppedColumnError`. Blocking."""
    with suppress(*DRIVER_ERRORS):  # the next query reports them
        # `apply` has waited until all nodes had the new layout, before it dropped the column.
        session.cluster.refresh_schema_metadata(max_schema_agreement_wait=0)


def stored_layouts(session: Any, keyspace: str, only: str | None = None) -> dict[str, ViewLayout]:
    """Return the layout of each view's table by its name, also if the view is no longer declared. ``only`` selects one table."""
    described = session.cluster.metadata.keyspaces.get(keyspace)
    tables = described.tables if described else {}
    comments = {name: table.options.get("comment") or "" for name, table in tables.items() if only in (None, name)}
    layouts = {name: ViewLayout.from_comment(comment) for name, comment in comments.items()}
    return {name: layout for name, layout in layouts.items() if layout is not None}


def describe_table(session: Any, keyspace: str, name: str) -> QueryTable:
    """Return one table.

    Raises:
        QueryError: there is no such table (the hint lists the existing tables).
    """
    space = session.cluster.metadata.keyspaces.get(keyspace)
    stored = space.tables.get(name) if space and name not in _INTERNAL else None
    if stored is not None and (table := describe_stored(keyspace, stored)):
        return table
    names = ", ".join(t.name for t in describe_tables(session, keyspace))
    raise QueryError(
        f"keyspace {keyspace} has no view {name}",
        hint=f"it has {names}. To read a table, use `fluvial sql`"
        if names
        else "`fluvial init` creates the Cassandra tables of views",
    )


def resolve(tables: Sequence[QueryTable], base: str, span: TimeRange, max_points: int) -> QueryTable:
    """Return the finest view ``<base>_…`` with at most ``max_points`` rows per key in a range, or else the coarsest.

    Candidates are ``<base>_minute``, ``_hour`` and so on, with the same key and a time of a known step.

    Raises:
        QueryError: there is no such view.
    """
    known = sorted((t for t in tables if name_family(t) == base), key=lambda t: t.window_ms or 0)
    if not known:
        names = ", ".join(sorted(set(filter(None, map(name_family, tables)))))
        raise QueryError(
            f"there is no view {base}_minute, {base}_hour or similar", hint=f"available: {names or 'none'}"
        )
    length_ms = (span.end - span.begin) // timedelta(milliseconds=1)
    fitting = (t for t in known if t.key == known[-1].key and length_ms <= (t.window_ms or 0) * max_points)
    return next(fitting, known[-1])


def name_family(table: QueryTable) -> str | None:
    """Return the ``base`` for which `resolve` can choose a view, such as "sensor" for sensor_hour."""
    base, _, resolution = table.name.rpartition("_")
    return base if table.window_ms and resolution in _RESOLUTIONS else None


def known_keys(session: Any, table: QueryTable, count: int = 5) -> list[tuple[str, ...]]:
    """Return some existing keys, for an error message; none if Cassandra does not answer."""
    try:
        rows = list_partitions(session, table, KNOWN_PARTITIONS)
        return list(dict.fromkeys(tuple(map(part_text, from_driver(row[: len(table.key)]))) for row in rows))[:count]
    except DRIVER_ERRORS:
        return []


def no_answer(about: str, error: Exception) -> NoAnswerError:
    """Return the error for a query that Cassandra does not answer."""
    if isinstance(error, InvalidRequest) and "Undefined column" in str(error):
        return DroppedColumnError(f"the columns of {about} have changed during the query", hint="repeat it")
    return NoAnswerError(
        f"Cassandra does not answer a query of {about}: {type(error).__name__}: {error}",
        hint=f"a shorter range reads less; {TOMBSTONES_HINT}"
        if isinstance(error, ReadFailure)
        else "`fluvial status` shows the nodes; a shorter range reads less",
    )


def describe_view(keyspace: str, name: str, layout: ViewLayout, hints: ReadingHints | None = None) -> ViewQueryTable:
    """Return the description that queries use for a view's table, from its layout and its hints for readers."""
    hints = hints or ReadingHints.from_layout(layout)
    key = tuple((column, layout.cql_types[column]) for column in layout.key)
    columns = tuple((column, layout.cql_types[column]) for column, _ in layout.columns)
    return ViewQueryTable(
        keyspace, name, key, layout.bucket, hints.time or "", columns, (PARTITION, ROW_ID), layout=layout, hints=hints
    )


@lru_cache(_CACHED_VIEWS)
def _describe_commented(keyspace: str, name: str, comment: str) -> ViewQueryTable | None:
    layout = ViewLayout.from_comment(comment)
    return describe_view(keyspace, name, layout, ReadingHints.from_comment(comment, layout)) if layout else None


def describe_stored(keyspace: str, stored: Any) -> QueryTable | None:
    """Return a table from the driver's description; None if it cannot be queried by key and time."""
    if view := _describe_commented(keyspace, stored.name, stored.options.get("comment") or ""):
        return view
    types = {c.name: c.cql_type for c in stored.columns.values()}
    key = [c.name for c in stored.partition_key]
    clustering = [c.name for c in stored.clustering_key]
    bucket: Literal["day", "month"] | None
    if key[-1] in ("day", "month") and types[key[-1]] == "date" and clustering and types[clustering[0]] == "timestamp":
        bucket, time, then = "day" if key[-1] == "day" else "month", clustering[0], clustering[1:]
    elif {"window_start", *_ORIGIN_COLUMNS} <= types.keys() - {*key, *clustering}:
        # An upgraded keyspace can have such tables for the latest event of each key. Erasures must find those that remain.
        bucket, time, then = None, "window_start", clustering
    else:
        return None
    names = dict.fromkeys([*key, *clustering, time, *sorted(types, key=_ORIGIN_COLUMNS.__contains__)])
    key_columns = tuple((name, types[name]) for name in key if name != bucket)
    columns = tuple((name, types[name]) for name in names)
    return QueryTable(keyspace, stored.name, key_columns, bucket, time, columns, tuple(then))


CATALOGUE = "series_catalogue"
# The catalogue of earlier releases. Its series are still listed.
FORMER_CATALOGUE = "series"
# Partitions of the catalogue per table.
SHARDS = 16
SCHEMA = pa.schema([("key", pa.list_(pa.string())), ("first_seen", UTC_MS), ("last_seen", UTC_MS)])
_PAGE_ROWS = 1_000
# Greater than the first character of any text.
LAST_CHARACTER = "\U0010ffff"

_Row = tuple[str, datetime | None, datetime | None]


def series(
    session: Any, keyspace: str, *, table: str, prefix: str = "", after: str | None = None, limit: int = 1_000
) -> pa.Table:
    """Return at most ``limit`` series of a table in the order of their text form (`plan.key_text`), with `SCHEMA`.

    ``prefix`` is the start of the text form; ``after`` is the text form of the last known series, for the next page.
    ``first_seen`` and ``last_seen`` are the starts of the hours in which the series' first and last windows start. The series
    of a view without a time in its primary key have no hours, and come in Cassandra's order.

    Raises:
        QueryError: there is no catalogue, or Cassandra does not answer.
    """
    entries = all_series(session, keyspace, table=table, prefix=prefix, after=after, page=limit)
    return tabulate_series(list(islice(entries, limit)))


def tabulate_series(rows: Sequence[_Row]) -> pa.Table:
    """Return some results of `all_series` with `SCHEMA`."""
    columns = [[list(parse_key(text)) for text, _, _ in rows], [r[1] for r in rows], [r[2] for r in rows]]
    return pa.Table.from_arrays([pa.array(c, f.type) for c, f in zip(columns, SCHEMA, strict=True)], schema=SCHEMA)


def find_catalogue_shard(text: str) -> int:
    """Return the partition of the catalogue that has a series."""
    return crc32(text.encode()) % SHARDS


def catalogues_of(session: Any, keyspace: str) -> list[str]:
    """Return the names of the catalogue tables that a keyspace has."""
    spaces = session.cluster.metadata.keyspaces
    existing = spaces[keyspace].tables if keyspace in spaces else {}
    return [name for name in (CATALOGUE, FORMER_CATALOGUE) if name in existing]


def all_series(
    session: Any, keyspace: str, *, table: str, prefix: str = "", after: str | None = None, page: int = 16_000
) -> Iterator[_Row]:
    """Yield a table's series as (text form, first seen, last seen), in order; ``page`` is about the number to be used.

    Raises:
        QueryError: there is no catalogue, or Cassandra does not answer.
    """
    catalogues = catalogues_of(session, keyspace)
    if not catalogues:
        raise QueryError(
            f"keyspace {keyspace} has no catalogue of series",
            hint="`fluvial init` creates it, `fluvial series --rebuild` fills it",
        )
    stored = session.cluster.metadata.keyspaces[keyspace].tables.get(table)
    described = stored and describe_stored(keyspace, stored)
    separators = max(len(described.key) - 1, 0) if described else None
    low = find_least_key(prefix, after)
    _require_utf8(table)
    try:
        if described and not described.is_catalogued:
            yield from ((text, None, None) for text in _scan_keys(session, described, after) if text.startswith(prefix))
            return
        pending = []
        for catalogue in catalogues:
            statement = prepare_cached(
                session,
                f"SELECT series, first_seen, last_seen FROM {protect_name(keyspace)}.{catalogue} "  # noqa: S608 — identifiers quoted
                "WHERE table_name = ? AND shard = ? AND series >= ? AND series < ?",
            )
            for shard in range(SHARDS):
                bound = statement.bind((table, shard, low, prefix + LAST_CHARACTER))
                bound.fetch_size = max(min(_PAGE_ROWS, 2 * page // SHARDS), 10)
                pending.append(session.execute_async(bound))
        rows = heapq.merge(*(_rows(future.result()) for future in pending), key=lambda row: row[0])
        for text, own_rows in groupby(rows, key=lambda row: row[0]):
            if separators not in (None, text.count(",")):
                continue  # of a key that the table had before its view was edited
            _, first, last = zip(*own_rows, strict=True)
            begin = min(filter(None, first), default=None)
            end = max(filter(None, last), default=None)
            yield (text, None, None) if begin and end and begin > end else (text, begin, end)
    except DRIVER_ERRORS as e:
        raise no_answer(CATALOGUE, e) from None


def find_least_key(prefix: str, after: str | None) -> str:
    """Return the text at which a page of series begins.

    Raises:
        QueryError: it is not valid.
    """
    low = max(prefix, after + "\0") if after is not None else prefix
    _require_utf8(low)
    return low


def _require_utf8(text: str) -> None:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise QueryError(f"{text!r} is not a valid key", hint="write it in UTF-8") from None


def _scan_keys(session: Any, table: QueryTable, after: str | None) -> Iterator[str]:
    """Yield the keys of a view that is not in the catalogue, by scanning its partitions.

    The catalogue would double the writes of such a view, and would keep its deleted keys.
    """
    if not table.key:
        yield from ("" for _ in list_partitions(session, table, 1) if after is None)
        return
    key_range = KeyRange()
    if after is not None:
        parts = parse_key(after)
        if len(parts) != len(table.key):
            raise QueryError(f"{after!r} is not a key of {table.name}", hint="continue after a listed key")
        start = [parse_cell(text, kind, name) for text, (name, kind) in zip(parts, table.key, strict=True)]
        # The driver encodes the key for a statement, which need not be sent.
        where = " AND ".join(f"{protect_name(name)} = ?" for name in table.partition_columns)
        statement = prepare_cached(session, f"SELECT {ROW_ID} FROM {table.cql_name} WHERE {where}")  # noqa: S608 (quoted)
        key_range = key_range.after_token(Murmur3Token.hash_fn(statement.bind(start).routing_key))
    selection = CqlSelect(table, table.partition_columns, page_rows=_PAGE_ROWS, is_distinct=True)
    for row in KeyRangeReader(session, selection).read_rows(key_range):
        yield key_text(from_driver(row))


def parse_cell(text: str, cql_type: str, name: str) -> Any:
    """Convert the text of one part of a listed key to the value that the driver needs. Raises `QueryError` if it is invalid."""
    if can_parse_key(cql_type):
        return key_value(text, cql_type, name)
    try:
        if cql_type == "blob":
            return text.encode("ascii").decode("unicode_escape").encode("latin-1")
        if cql_type == "timestamp":
            return datetime.fromisoformat(text)
        return float(text) if cql_type == "float" else to_driver(text, cql_type)
    except ValueError, ArithmeticError:
        raise QueryError(f"{name}: {text!r} is not a valid {cql_type}", hint="continue after a listed key") from None


def from_driver(key: Sequence[Any]) -> list[Any]:
    """Return the cells of a key as the catalogue names them. The driver's times have no zone."""
    return [part.replace(tzinfo=UTC) if isinstance(part, datetime) else part for part in key]


def find_seen_hours(session: Any, table: QueryTable, key: Sequence[Any]) -> tuple[datetime, datetime] | None:
    """Return the hours of a key's first and last rows; None if it is not in the catalogue.

    Raises:
        QueryError: there is no catalogue, or Cassandra does not answer.
    """
    own_text = key_text(key)
    for text, first, last in islice(all_series(session, table.keyspace, table=table.name, prefix=own_text, page=1), 1):
        if text == own_text and first is not None and last is not None:
            return first.replace(tzinfo=UTC), last.replace(tzinfo=UTC)
    return None


def _rows(result: Any) -> Iterator[_Row]:
    """Yield a result's rows once: the driver's iterator starts its page again if it is requested twice."""
    for row in result:
        yield row[0], row[1], row[2]
