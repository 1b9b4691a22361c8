"""Plan a query: check it against its table, and find the partitions that have the result.

There is no I/O here: `fluvial.base.query.reader` executes the statements.

A query reads some keys of a Cassandra table in a range of times. The table is that of a view, or a plain one such as ``alerts``.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from itertools import islice
from typing import Any, Literal
from urllib.parse import unquote

import pyarrow as pa

from fluvial.base.cassandra.names import protect_name
from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.columnar.arrow import arrow_type, key_value
from fluvial.base.formats.parsing.timestamps import EARLIEST, iso
from fluvial.base.formats.quoting import part_text
from fluvial.base.query.views.hints import SortKey
from fluvial.errors import FluvialError

# Each key needs a read per bucket: this allows 27 years of days for one key, or one day for ten thousand.
MAX_READS = 10_000
MAX_KEYS = 10_000

Order = Literal["newest", "oldest"]


class QueryError(FluvialError):
    """A query is invalid, or Cassandra does not answer it."""


class QueryTooLargeError(QueryError):
    """A query would need too many reads."""


class NoAnswerError(QueryError):
    """Cassandra does not answer a query."""


class DroppedColumnError(NoAnswerError):
    """A query reads a column that an edit has just dropped. The driver only learns of edits after some seconds."""


@dataclass(frozen=True, slots=True)
class QueryTable:
    """A Cassandra table that can be queried by key and time: a plain one such as ``alerts``, or a `ViewQueryTable`.

    ``key`` has the partition key's columns except for the ``bucket``; ``time`` is the first clustering column, ``then`` has the
    other clustering columns (ascending when the newest rows come first). ``columns`` has all columns in the order of the table,
    as (name, CQL type).
    In a plain table without a ``bucket``, ``time`` is a regular column, and ``then`` is always ascending.
    """

    keyspace: str
    name: str
    key: tuple[tuple[str, str], ...]
    bucket: Literal["day", "month", "year"] | None
    time: str
    columns: tuple[tuple[str, str], ...]
    then: tuple[str, ...] = ()

    @property
    def bucket_column(self) -> str | None:
        """The column that has its bucket."""
        return self.bucket

    @property
    def visible_columns(self) -> tuple[tuple[str, str], ...]:
        """``columns`` without a bucket that only divides the table."""
        return tuple(column for column in self.columns if column[0] != self.bucket)

    @property
    def implied_columns(self) -> tuple[str, ...]:
        """The columns that a result has even if its request names others."""
        return (self.time,)

    @property
    def cell_types(self) -> Mapping[str, str]:
        """The CQL type of each stored column."""
        return dict(self.columns)

    @property
    def arrow_types(self) -> dict[str, pa.DataType]:
        """The type of each column that a query can return."""
        return {name: arrow_type(kind) for name, kind in self.columns}

    @property
    def zone(self) -> str | None:
        """The time zone of readers that name none, if it declares one."""
        return None

    def localize(self, moment: datetime, zone: tzinfo) -> datetime:
        """Return an instant as a bound for the ``time`` column. Only a view with dates or local times changes it."""
        return moment

    @property
    def cql_name(self) -> str:
        """Its keyspace and name, quoted for a statement."""
        return f"{protect_name(self.keyspace)}.{protect_name(self.name)}"

    @property
    def window_ms(self) -> int | None:
        """The distance between its times, if that is known and fixed."""
        return None

    @property
    def partition_columns(self) -> tuple[str, ...]:
        """All columns of the partition key, with the bucket last."""
        return (*(name for name, _ in self.key), *filter(None, [self.bucket]))

    @property
    def token_columns(self) -> tuple[str, ...]:
        """The columns of the partition key in Cassandra's order."""
        return self.partition_columns

    @property
    def cql_token(self) -> str:
        """The expression for the token of a row."""
        return f"token({', '.join(map(protect_name, self.token_columns))})"

    def with_primary_key(self, columns: Sequence[str] = ()) -> list[str]:
        """Return some columns, followed by the other ones of the primary key."""
        return list(dict.fromkeys((*columns, *self.token_columns, *self.clustering_columns)))

    @property
    def clustering_columns(self) -> tuple[str, ...]:
        """All clustering columns."""
        return self.then if self.bucket is None else (self.time, *self.then)

    @property
    def descending_columns(self) -> tuple[str, ...]:
        """The clustering columns that descend."""
        return (self.time,)

    @property
    def is_sorted_by_time(self) -> bool:
        """Whether Cassandra can select a time range of a partition."""
        return self.clustering_columns[:1] == (self.time,)

    @property
    def is_catalogued(self) -> bool:
        """Whether the catalogue of series has its keys."""
        return True

    @property
    def own_order(self) -> tuple[SortKey, ...]:
        """The order of a view's rows in a query that names none. Without one, they come by time."""
        return ()

    @property
    def needs_key(self) -> bool:
        """Whether a query must name keys."""
        return bool(self.key)

    @property
    def needs_range(self) -> bool:
        """Whether a query needs a time range, unless it asks for the newest rows."""
        return self.bucket is not None

    @property
    def query_hint(self) -> str:
        """What follows the key in an example of ``fluvial query``."""
        return " --from -1h" if self.time else ""

    @property
    def possible_times(self) -> Sequence[str]:
        """In a table without a ``time``: the columns that could be its time, if there are several."""
        return ()

    def refuse_time(self, consequence: str) -> QueryError:
        """Return the error for a request that needs the time of a table without one."""
        return QueryError(
            f"{self.name} has no time column, so {consequence}", hint="leave that out, or filter and sort with SQL"
        )

    def count_position_values(self, query: "Query") -> int:
        """Return the length of `Position.row` in a query."""
        return 1 + len(self.then)

    def is_open_ended(self, query: "Query") -> bool:
        """Return whether a query asks for a limited number of the newest rows, however old they are."""
        return query.range.begin == EARLIEST and query.order == "newest" and query.limit > 0

    def parse_keys(self, keys: Sequence[Sequence[str]]) -> list[tuple[Any, ...]]:
        """Return keys in the types of their columns in Cassandra.

        Raises:
            QueryError: a key has the wrong number of parts.
            KeyTextError: a text does not fit its column's type.
        """
        return [parse_parts(self, key) for key in keys]

    def normalize_keys(self, keys: Sequence[tuple[str, ...]]) -> Sequence[tuple[Any, ...]]:
        """Return keys in one spelling, so that equal ones such as 1.5 and 1.50 have the same `key_text`."""
        return keys


@dataclass(frozen=True, slots=True)
class TimeRange:
    """Half-open: ``begin`` ≤ time < ``end``."""

    begin: datetime
    end: datetime


# The range of a query that has none.
ALL_TIME = TimeRange(EARLIEST, datetime(9999, 12, 31, tzinfo=UTC))


@dataclass(frozen=True, slots=True)
class Position:
    """A position between two rows of a query: the index of the key, and the clustering values of the last row.

    ``row`` starts with the time, but in a view it has other values that order its rows. Reading continues with the rows after it.
    """

    key: int
    row: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class Query:
    """Some keys' rows in a time range, key after key, at most ``limit`` rows in total (0: all).

    ``columns`` are what the result has; ``after`` skips all rows up to this position. With ``prefers_view_order``, nobody has
    asked for ``order``, which then only applies to a table without an order of its own.
    """

    table: QueryTable
    keys: tuple[tuple[Any, ...], ...]
    range: TimeRange
    columns: tuple[str, ...]
    order: Order = "newest"
    limit: int = 0
    after: Position | None = None
    prefers_view_order: bool = False

    @property
    def is_open_ended(self) -> bool:
        """Whether it asks for rows of any age. The catalogue of series then says which buckets to read."""
        return self.table.is_open_ended(self)

    @property
    def fetched(self) -> tuple[str, ...]:
        """The columns to read: the clustering columns, and the result's columns except for the partition key."""
        t = self.table
        needed = set(self.columns) - set(t.partition_columns)
        # In the table's order, so that there are fewer statements to prepare.
        return tuple(dict.fromkeys((t.time, *t.then, *(name for name, _ in t.columns if name in needed))))


def plan(
    table: QueryTable,
    keys: Sequence[Sequence[str]],
    span: TimeRange | None = None,
    *,
    columns: Sequence[str] = (),
    order: Order | None = None,
    limit: int = 0,
    after: Position | None = None,
    default_order: Order = "newest",
) -> Query:
    """Check a query against a table. Without ``columns``, the result has all of them. Duplicate keys are removed.

    With several keys, the result always starts with the columns of the key. A view needs no ``span``, and only with buckets
    does it need a key. A plain table needs both, but no ``span`` for its newest rows with a ``limit``.
    A null part of its key is written ``(null)``, and that very text with a backslash before it.

    Without an ``order``, the rows of a view come in its own order, and all others in the ``default_order``.

    Raises:
        QueryError: no key, too many keys, the wrong number of parts in one, an unknown column, a range that is empty, too long
            or without a time zone, a range without a time column, an order with several possible ones,
            or a position that is not in the query.
        KeyTextError: a key's text does not fit its column's type.
    """
    names = [name for name, _ in table.key]
    if not names and all(tuple(key) in ((), ("",)) for key in keys):  # a total has one series, whose text is empty
        keys = [()]
    is_whole_table = not table.needs_key and not any(keys)
    if not table.time and span not in (None, ALL_TIME):
        raise table.refuse_time("it has no time range")
    if not table.time and order:
        if table.possible_times:
            raise table.refuse_time(f"no row is the {order}")
        order = None  # all rows are equally new, and clients send it for any table
    if not keys and not is_whole_table:
        raise QueryError(f"no key of {table.name} is given", hint=f"a key is {' and '.join(names)}")
    if len(keys) > MAX_KEYS:
        raise QueryError(f"{len(keys):,} keys in one query; the limit is {MAX_KEYS:,}", hint="use several queries")
    values = ((),) if is_whole_table else tuple(dict.fromkeys(table.parse_keys(keys)))
    known = [name for name, _ in table.columns]
    unknown = [c for c in columns if c not in table.arrow_types]
    if unknown:
        raise QueryError(f"{table.name} has no column {', '.join(unknown)}", hint=f"its columns are {', '.join(known)}")
    if span is None and table.needs_range and not ((order or default_order) == "newest" and limit):
        raise QueryError(
            f"a query of {table.name} needs a time range",
            hint='give its start and its end, or order="newest" and a limit',
        )
    span = ALL_TIME if span is None else TimeRange(_whole_ms(span.begin), _whole_ms(span.end))
    if span.begin >= span.end:
        raise QueryError(
            f"the range from {iso(span.begin)} to {iso(span.end)} is empty", hint="its start must be before its end"
        )
    if limit < 0:
        raise QueryError(f"invalid limit: {limit} rows", hint="use 0 for all rows")
    selected = tuple(columns) or tuple(known)
    if columns and len(values) > 1:
        selected = (*names, *selected)
    query = Query(table, values, span, tuple(dict.fromkeys(selected)), order or default_order, limit, after, not order)
    if after is not None and (not 0 <= after.key < len(values) or len(after.row) != table.count_position_values(query)):
        raise QueryError(f"{after} is not a position in this query of {table.name}", hint="start again without it")
    if not query.is_open_ended:
        buckets_of(query)
    return query


def buckets_of(query: Query) -> list[date]:
    """Return the buckets that can have rows of the range, in reading order.

    Raises:
        QueryError: there are too many, multiplied by the number of keys.
    """
    if query.table.bucket is None:
        return []
    first, last = query.range.begin.date(), (query.range.end - timedelta(milliseconds=1)).date()
    most = MAX_READS // len(query.keys)
    buckets = list(islice(_buckets(first, last, query.table.bucket), most + 1))
    if len(buckets) > most:
        many = len(query.keys) > 1
        raise QueryTooLargeError(
            f"the range has more than {most:,} {query.table.bucket}s"
            + (f" of {len(query.keys):,} keys, each of which is a read" if many else ", each of which is a read"),
            hint="use a shorter range" + (" or fewer keys" if many else ""),
        )
    return buckets if query.order == "oldest" else buckets[::-1]


def key_text(key: Sequence[Any]) -> str:
    """Join the parts of a key by commas; commas and percent signs in them are percent-encoded."""
    return ",".join(part_text(part).replace("%", "%25").replace(",", "%2C") for part in key)


def parse_key(text: str) -> tuple[str, ...]:
    """Return the parts of a key from the text form of `key_text`.

    Raises:
        QueryError: its percent-encoded bytes are not UTF-8.
    """
    try:
        return tuple(unquote(part, errors="strict") for part in text.split(","))
    except UnicodeDecodeError:
        raise QueryError(f"{text!r} is not a valid key", hint="percent-encode UTF-8") from None


def _whole_ms(moment: datetime) -> datetime:
    """Return a time in UTC, rounded up to whole ms: rows have whole ms, so the comparison with their times stays the same."""
    if moment.tzinfo is None:
        raise QueryError(f"{moment} has no time zone", hint="use datetime(…, tzinfo=UTC)")
    return moment.astimezone(UTC) + timedelta(microseconds=-moment.microsecond % 1000)


def parse_parts(table: QueryTable, key: Sequence[str]) -> tuple[Any, ...]:
    """Convert the texts of one key's parts to the types of their columns. Raises `QueryError` or `KeyTextError`."""
    check_part_count(table, key)
    return tuple(key_value(text, kind, name) for text, (name, kind) in zip(key, table.key, strict=True))


def check_part_count(table: QueryTable, key: Sequence[Any]) -> None:
    """Check a key's number of parts.

    Raises:
        QueryError: the table's key has another number of parts.
    """
    names = [name for name, _ in table.key]
    if len(key) != len(names):
        arguments = " ".join([table.name, *(name.upper() for name in names)])
        keyless = "time only" if table.time else "no key"
        raise QueryError(
            f"{table.name} is read by {' and '.join(names) or keyless}, given {count_of(len(key), 'key')}",
            hint=f"fluvial query {arguments}{table.query_hint}",
        )


def _buckets(first: date, last: date, bucket: str) -> Iterator[date]:
    if bucket == "year":
        yield from (date(year, 1, 1) for year in range(first.year, last.year + 1))
        return
    at = first if bucket == "day" else first.replace(day=1)
    while at <= last:
        yield at
        at = at + timedelta(days=1) if bucket == "day" else (at + timedelta(days=32)).replace(day=1)
