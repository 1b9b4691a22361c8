"""Execute queries on a fake Cassandra: order, limits, positions to continue from, and concurrent requests."""

import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest
from cassandra import OperationTimedOut
from cassandra.cqltypes import DateType, DoubleType, UTF8Type
from cassandra.util import Date
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.query import (
    Position,
    Query,
    QueryError,
    QueryTable,
    TimeRange,
    plan,
    read,
    read_batches,
    read_latest,
    read_pages,
    reader,
    table_reader,
)
from fluvial.base.query.cells import RawPage

TABLE = QueryTable(
    "fluvial",
    "readings",
    (("sensor_id", "text"),),
    "day",
    "at",
    (("sensor_id", "text"), ("day", "date"), ("at", "timestamp"), ("id", "text"), ("value", "double")),
    ("id",),
)
BEGIN = datetime(2026, 3, 1, tzinfo=UTC)
SPAN = TimeRange(BEGIN, BEGIN + timedelta(days=3))
TYPES = {"at": DateType, "id": UTF8Type, "value": DoubleType}
# Sensor, time, id, value.
Row = tuple[str, datetime, str, float]


@dataclass(eq=False)
class Fake:
    """A session with some rows; ``under_way`` counts the requests that have not been awaited."""

    rows: list[Row]
    page: int = 2
    under_way: int = 0
    most_under_way: int = 0
    sent: list[tuple[Any, ...]] = field(default_factory=list)
    fails: bool = False
    levels: set[int | None] = field(default_factory=set)
    prepared: int = 0
    fetch_sizes: set[int] = field(default_factory=set)
    cluster = SimpleNamespace(metadata=SimpleNamespace(keyspaces={}))

    def prepare(self, cql: str) -> "Statement":
        self.prepared += 1
        return Statement(cql)

    def execute(self, bound: "Bound", timeout: float = 10) -> list[tuple[Any]]:
        """Return which of some days have rows."""
        if self.fails:
            raise OperationTimedOut("simulated")
        self.levels.add(bound.consistency_level)
        self.sent.append(bound.values)
        key, days = bound.values
        return [(Date(day),) for day in days if any(r[0] == key and r[1].date() == day for r in self.rows)]

    def respond(self, cql: str, values: tuple[Any, ...]) -> list[RawPage]:
        if self.fails:
            raise OperationTimedOut("simulated")
        key, bucket, begin, end, limit = values
        names = [n.strip() for n in re.fullmatch(r"SELECT (.*) FROM .*", cql)[1].split(",")]  # type: ignore[index]
        newest = "ORDER BY at DESC" in cql
        found = [
            dict(zip(("sensor_id", "at", "id", "value"), row, strict=True))
            for row in self.rows
            if row[0] == key and row[1].date() == bucket and begin <= ms_from_datetime(row[1]) < end
        ]
        found.sort(key=lambda r: r["id"], reverse=not newest)
        found.sort(key=lambda r: r["at"], reverse=newest)
        found = found[:limit]
        pages = [found[i : i + self.page] for i in range(0, len(found), self.page)] or [[]]
        columns = tuple((n, TYPES[n]) for n in names)
        return [RawPage(columns, len(p), b"".join(_cell(n, row[n]) for row in p for n in names), 5) for p in pages]


def _cell(name: str, value: Any) -> bytes:
    naive = value.replace(tzinfo=None) if isinstance(value, datetime) else value
    raw = TYPES[name].to_binary(naive, 5)
    return struct.pack(">i", len(raw)) + raw


@dataclass
class Bound:
    cql: str
    values: tuple[Any, ...]
    fetch_size: int = 0
    consistency_level: int | None = None


@dataclass
class Statement:
    cql: str

    def bind(self, values: tuple[Any, ...]) -> Bound:
        return Bound(self.cql, values)


class Future:
    def __init__(self, fake: Fake, cql: str, values: tuple[Any, ...]) -> None:
        self.fake, self.pages, self.at = fake, lambda: fake.respond(cql, values), 0
        self._sent()

    def _sent(self) -> None:
        self.fake.under_way += 1
        self.fake.most_under_way = max(self.fake.most_under_way, self.fake.under_way)

    def result(self) -> "Future":
        self.fake.under_way -= 1
        self.current_rows = [self.pages()[self.at]]
        return self

    @property
    def has_more_pages(self) -> bool:
        return self.at + 1 < len(self.pages())

    def start_fetching_next_page(self) -> None:
        self.at += 1
        self._sent()


@pytest.fixture(autouse=True)
def _raw(monkeypatch: pytest.MonkeyPatch) -> None:
    def execute(session: Fake, bound: Bound) -> Future:
        session.sent.append(bound.values)
        session.levels.add(bound.consistency_level)
        session.fetch_sizes.add(bound.fetch_size)
        return Future(session, bound.cql, bound.values)

    monkeypatch.setattr(table_reader, "execute_raw", execute)


def rows_of(table: pa.Table) -> list[Row]:
    return [(r["sensor_id"], r["at"], r["id"], r["value"]) for r in table.to_pylist()]


def expected(rows: list[Row], query: Query) -> list[Row]:
    newest = query.order == "newest"
    out = []
    for (key,) in query.keys:
        mine = [r for r in rows if r[0] == key and query.range.begin <= r[1] < query.range.end]
        mine.sort(key=lambda r: r[2], reverse=not newest)
        mine.sort(key=lambda r: r[1], reverse=newest)
        out += mine
    return out[: query.limit] if query.limit else out


rows_strategy = st.lists(
    st.tuples(
        st.sampled_from("abc"),
        st.integers(0, 12).map(lambda i: BEGIN + timedelta(hours=6 * i)),
        st.sampled_from(["i", "j", "k", "ü"]),
        st.floats(-5, 5),
    ),
    unique_by=lambda r: r[:3],
    max_size=20,
)


@given(rows_strategy, st.sampled_from(["newest", "oldest"]), st.integers(0, 5), st.permutations("abc"))
def test_rows_are_sorted_by_key_and_time(rows: list[Row], order: Any, limit: int, keys: list[str]) -> None:
    query = plan(TABLE, [[k] for k in keys], SPAN, order=order, limit=limit)
    assert rows_of(read(Fake(rows), query)) == expected(rows, query)


@given(rows_strategy, st.sampled_from(["newest", "oldest"]), st.integers(1, 4), st.integers(1, 3))
def test_continuing_after_the_last_row_gives_the_rest(rows: list[Row], order: Any, size: int, page: int) -> None:
    keys = [["b"], ["a"], ["c"]]
    whole = plan(TABLE, keys, SPAN, order=order)
    found: list[Row] = []
    after: Position | None = None
    for _ in range(30):
        query = plan(TABLE, keys, SPAN, order=order, limit=size, after=after)
        pages = list(read_pages(Fake(rows, page=page), query, batch_rows=1))
        if not pages:
            break
        found += [r for p in pages for r in rows_of(pa.Table.from_batches([p.batch]))]
        after = pages[-1].last
    assert found == expected(rows, whole)


def test_without_further_clustering_only_the_range_changes_when_continuing() -> None:
    table = replace(TABLE, then=(), columns=tuple(c for c in TABLE.columns if c[0] != "id"))
    rows: list[Row] = [("a", BEGIN + timedelta(hours=i), "", float(i)) for i in range(5)]
    query = plan(table, [["a"]], SPAN, limit=2, after=Position(0, (rows[3][1],)), columns=["value"])
    fake = Fake(rows)
    assert read(fake, query)["value"].to_pylist() == [2.0, 1.0]
    assert {sent[-1] for sent in fake.sent} == {2}


@pytest.mark.parametrize("after", [Position(1, (BEGIN, "i")), Position(0, (BEGIN,)), Position(-1, (BEGIN, "i"))])
def test_position_of_another_query_is_rejected(after: Position) -> None:
    with pytest.raises(QueryError, match="is not a position in this query"):
        plan(TABLE, [["a"]], SPAN, after=after)


def test_key_and_bucket_are_added_without_reading_them() -> None:
    query = plan(TABLE, [["a"], ["b"]], SPAN, columns=["value", "day"])
    assert query.columns == ("sensor_id", "value", "day")
    assert query.fetched == ("at", "id", "value")
    rows: list[Row] = [("a", BEGIN, "i", 1.0), ("b", BEGIN + timedelta(days=1), "i", 2.0)]
    assert read(Fake(rows), query).to_pylist() == [
        {"sensor_id": "a", "value": 1.0, "day": date(2026, 3, 1)},
        {"sensor_id": "b", "value": 2.0, "day": date(2026, 3, 2)},
    ]


def test_number_of_concurrent_reads_is_limited() -> None:
    rows: list[Row] = [(f"s{i:03}", BEGIN, "i", float(i)) for i in range(200)]
    fake = Fake(rows)
    query = plan(TABLE, [[r[0]] for r in rows], TimeRange(BEGIN, BEGIN + timedelta(days=1)))
    taken: Iterator[Any] = read_pages(fake, query, batch_rows=1)
    next(taken)
    assert fake.most_under_way <= reader.AHEAD + 1
    assert len(fake.sent) <= reader.AHEAD + 2
    assert sum(1 for _ in taken) == 199
    fake = Fake(rows)
    next(read_pages(fake, query, batch_rows=1, ahead=4))
    assert len(fake.sent) <= 6


def test_small_limit_reads_few_partitions() -> None:
    """It does not read the whole range until a batch is full."""
    rows: list[Row] = [("a", BEGIN + timedelta(days=i), "i", float(i)) for i in range(150)]
    fake = Fake(rows)
    query = plan(TABLE, [["a"]], TimeRange(BEGIN, BEGIN + timedelta(days=150)), limit=1)
    assert read(fake, query).column("value").to_pylist() == [149.0]
    assert len(fake.sent) <= reader.AHEAD_WITH_LIMIT + 1
    assert len(read(fake, replace(query, limit=100))) == 100


def test_continuing_within_the_same_time_reads_whole_pages() -> None:
    """All rows of a site's day have the same time: a page per row would be a request for each of its sensors."""
    fake = Fake([("a", BEGIN, f"{i:03}", float(i)) for i in range(100)])
    query = plan(TABLE, [["a"]], SPAN, limit=1, after=Position(0, (BEGIN, "050")))
    assert read(fake, query).column("id").to_pylist() == ["051"]
    assert fake.fetch_sizes == {table_reader.PAGE_ROWS}


@pytest.mark.parametrize(("days", "most"), [(0, 5), (90, 100), (1_000, 170)])
def test_latest_rows_are_found_quickly_if_they_are_recent(
    days: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    hours = (BEGIN - timedelta(days=days + 1), BEGIN)
    monkeypatch.setattr(reader, "find_seen_hours", lambda *_: hours)
    fake = Fake([("a", BEGIN - timedelta(days=days), "i", 1.0), ("a", BEGIN - timedelta(days=days + 1), "i", 2.0)])
    query = plan(TABLE, [["a"]], TimeRange(BEGIN, BEGIN + timedelta(days=1)))
    assert read_latest(fake, query, 1).column("value").to_pylist() == [1.0]
    assert len(fake.sent) <= most
    assert read_latest(fake, query, 3).column("value").to_pylist() == [1.0, 2.0]
    assert read_latest(fake, replace(query, order="oldest"), 3).column("value").to_pylist() == [2.0, 1.0]


def test_batches_have_about_the_requested_size() -> None:
    rows: list[Row] = [("a", BEGIN + timedelta(minutes=i), "i", float(i)) for i in range(100)]
    query = plan(TABLE, [["a"]], SPAN)
    sizes = [p.batch.num_rows for p in read_pages(Fake(rows, page=10), query, batch_rows=30)]
    assert sizes == [30, 30, 30, 10]
    assert [b.num_rows for b in read_batches(Fake(rows, page=10), query)] == [100]


def test_unavailable_cassandra_is_reported_with_a_hint() -> None:
    with pytest.raises(QueryError, match=r"does not answer a query of readings: OperationTimedOut.*`fluvial status`"):
        read(Fake([], fails=True), plan(TABLE, [["a"]], SPAN))


def test_unknown_consistency_level_is_rejected() -> None:
    with pytest.raises(QueryError, match="'MOST' is not a consistency level; use one of ALL, "):
        list(read_batches(Fake([]), plan(TABLE, [["a"]], SPAN), consistency="MOST"))


def test_duplicate_keys_are_read_once() -> None:
    assert plan(TABLE, [["a"], ["b"], ["a"]], SPAN).keys == (("a",), ("b",))


@pytest.mark.parametrize(
    ("keys", "span", "message"),
    [
        ([], SPAN, "no key of readings is given"),
        ([[str(i)] for i in range(10_001)], SPAN, "10,001 keys in one query; the limit is 10,000"),
        (
            [[str(i)] for i in range(5_000)],
            SPAN,
            "more than 2 days of 5,000 keys, each of which is a read; use a shorter range or fewer keys",
        ),
    ],
)
def test_too_large_query_is_rejected(keys: list[list[str]], span: TimeRange, message: str) -> None:
    with pytest.raises(QueryError, match=message):
        plan(TABLE, keys, span)


def test_consistency_level_applies_to_one_query_and_statements_are_reused() -> None:
    fake, query = Fake([]), plan(TABLE, [["a"]], SPAN)
    list(read_batches(fake, query, consistency="ONE"))
    assert fake.levels == {1}
    list(read_batches(fake, query))
    assert fake.levels == {1, None}
    assert fake.prepared == 1


def test_buckets_of_a_long_range_are_checked_at_the_querys_consistency_level() -> None:
    fake = Fake([("a", BEGIN, "i", 1.0)])
    query = plan(TABLE, [["a"]], TimeRange(BEGIN - timedelta(days=1_000), BEGIN + timedelta(days=1)))
    assert sum(b.num_rows for b in read_batches(fake, query, consistency="QUORUM")) == 1
    assert fake.levels == {4}
