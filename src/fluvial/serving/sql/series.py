"""Finds the series of a Cassandra table that a condition can select, and provides the SQL table ``series``.

The catalogue of series has each key as comma-separated text. A "total" here is a view without a key, which has one series. A
``prefix`` restricts the caller to series whose first key column, the id, begins with it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow import arrow_type
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.base.query import QueryError, QueryTable, key_text, parse_key
from fluvial.serving.sql.conditions import MAX_MS, MIN_MS, Condition, listed_keys, time_ranges
from fluvial.serving.sql.demands import Demand
from fluvial.serving.sql.sources import Advance, Permissions, Source, TableScan
from fluvial.serving.sql.store import SERIES_SCHEMA, SeriesFilter, Store

MAX_PREFIXES = 8
# Keys of other types have several text forms.
_ONE_TEXT_FORM = ("text", "int", "bigint")


@dataclass(frozen=True, slots=True)
class DistinctSeries:
    """Distinct series of a table, with the times (epoch ms) of their rows and of those that a condition can select.

    Attributes:
        keys: a column per part of the key; for the one series of a total, none.
        first, after: all rows have ``first`` ≤ time < ``after``.
        begin, end: the selected rows have ``begin`` ≤ time < ``end``.
    """

    keys: pa.Table
    first: I64
    after: I64
    begin: I64
    end: I64

    def __len__(self) -> int:
        return len(self.first)

    def filter(self, keep: Mask) -> "DistinctSeries":
        """Return some of the series."""
        keys = self.keys.filter(pa.array(keep)) if self.keys.num_columns else self.keys
        return DistinctSeries(keys, self.first[keep], self.after[keep], self.begin[keep], self.end[keep])

    def key_tuples(self) -> list[tuple[Any, ...]]:
        """Return the keys."""
        if not self.keys.num_columns:
            return [()] * len(self)
        return list(zip(*(column.to_pylist() for column in self.keys.columns), strict=True))


def series_filter(table: QueryTable, condition: Condition, prefix: str) -> SeriesFilter:
    """Return the part of the catalogue that has all series that pass a condition and whose id begins with a prefix."""
    names, kinds = [name for name, _ in table.key], [kind for _, kind in table.key]
    if all(kind in _ONE_TEXT_FORM for kind in kinds) and (keys := listed_keys(condition, names)) is not None:
        return SeriesFilter(keys=[key_text(key) for key in keys])
    prefixes: set[str] = set()
    for alternative in condition if kinds[:1] == ["text"] else ():
        values = alternative.values_of(names[0])
        prefixes |= {alternative.prefix_of(names[0])} if values is None else values
    if not prefixes or "" in prefixes or len(prefixes) > MAX_PREFIXES:
        prefixes = {prefix}
    return SeriesFilter(prefixes=sorted(key_text([text]) for text in prefixes))


def listed_series(
    table: QueryTable, keys: Sequence[tuple[Any, ...]], condition: Condition, prefix: str
) -> DistinctSeries:
    """Return those of the given keys that pass the condition, as series. The catalogue is not read, so they may have no rows."""
    columns = {name: pa.array([key[i] for key in keys], arrow_type(kind)) for i, (name, kind) in enumerate(table.key)}
    return _select(pa.table(columns), np.full(len(keys), MIN_MS), np.full(len(keys), MAX_MS), condition, prefix)


def catalogued_series(table: QueryTable, entries: pa.Table, condition: Condition, prefix: str) -> DistinctSeries:
    """Return the series among entries of the catalogue that pass.

    Raises:
        QueryError: the table's key is binary.
    """
    # Other entries are of a key that the table had before its view was edited.
    entries = entries.filter(pc.equal(pc.count_substring(entries["key"], ","), max(len(table.key) - 1, 0)))
    parts = pc.split_pattern(entries["key"].combine_chunks(), ",")
    columns = {name: _parse(pc.list_element(parts, i), kind, table.name) for i, (name, kind) in enumerate(table.key)}
    # The two hours are written separately. Without one of them, the entry is being written.
    first, last = (entries[name].cast(pa.int64()) for name in ("first_seen", "last_seen"))
    first, last = pc.coalesce(first, last, MIN_MS).to_numpy(), pc.coalesce(last, first, MAX_MS).to_numpy()
    series = np.zeros(len(entries), np.int64)
    for column in columns.values():
        coded = column.dictionary_encode()
        series = np.unique(series * len(coded.dictionary) + coded.indices.to_numpy(), return_inverse=True)[1]
    _, rows = np.unique(series, return_index=True)
    least, greatest = np.full(len(rows), MAX_MS), np.full(len(rows), MIN_MS)
    np.minimum.at(least, series, first)
    np.maximum.at(greatest, series, last + HOUR_MS)
    keys = pa.table({name: column.take(rows) for name, column in columns.items()})
    return _select(keys, least, greatest, condition, prefix)


def has_prefix(ids: Any, prefix: str) -> Any:
    """Return which values of the first column of a key a caller with this prefix may read."""
    return pc.starts_with(ids.cast(pa.string()), prefix)


def _select(keys: pa.Table, first: I64, after: I64, condition: Condition, prefix: str) -> DistinctSeries:
    begin, end = time_ranges(condition, keys, len(first))
    keep = begin < end
    if prefix:
        keep &= np.asarray(has_prefix(keys.column(0), prefix), np.bool_) if keys.num_columns else False
    return DistinctSeries(keys, first, after, begin, end).filter(keep)


def _parse(texts: pa.Array, kind: str, table: str) -> pa.Array:
    if kind == "blob":
        raise QueryError(f"the key of {table} is binary, so its series cannot be listed", hint="use cqlsh for it")
    if kind in ("date", "timestamp"):
        return pa.array([_parse_time(text, kind) for text in texts.to_pylist()], arrow_type(kind))
    if pc.any(pc.match_substring(texts, "%")).as_py():
        texts = pa.array([parse_key(text)[0] for text in texts.to_pylist()], pa.string())
    return texts.cast(arrow_type(kind))


def _parse_time(text: str, kind: str) -> date:
    """Parse a part of a key, which sinks write as a number, and a rebuilt catalogue has as text."""
    if kind == "date":
        return date(1970, 1, 1) + timedelta(days=int(text)) if text.lstrip("-").isdigit() else date.fromisoformat(text)
    return datetime_from_ms(int(text)) if text.lstrip("-").isdigit() else datetime.fromisoformat(text)


class SeriesList(Source):
    """The table ``series``: the keys of all readable tables, as text, with the hours of their first and last rows."""

    schema = SERIES_SCHEMA.insert(0, pa.field("table_name", pa.string()))
    key = ("table_name",)
    # A keyspace can have two catalogues, which may list the same series. A series with only null times has its first hour after
    # its last.
    view = """SELECT table_name, key,
        min(first_seen) FILTER (has_hours) AS first_seen, max(last_seen) FILTER (has_hours) AS last_seen
        FROM (SELECT *, (first_seen > last_seen) IS NOT TRUE AS has_hours FROM {rows}) GROUP BY ALL"""

    def __init__(self, store: Store, tables: Sequence[QueryTable]) -> None:
        self._store = store
        self._tables = tables

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> TableScan:
        """Plan the reading of the catalogue for the demanded tables."""
        names = pa.table({"table_name": pa.array([table.name for table in self._tables], pa.string())})
        begin, end = time_ranges(demand.condition, names, len(names))
        tables = [
            table
            for table, is_demanded in zip(self._tables, begin < end, strict=True)
            # The series of alerts are rules, which no prefix restricts.
            if is_demanded and permissions.may_read(table.name) and not (permissions.prefix and table.name == "alerts")
        ]
        return _SeriesScan(self._store, tables, key_text([permissions.prefix]))


class _SeriesScan(TableScan):
    def __init__(self, store: Store, tables: Sequence[QueryTable], prefix: str) -> None:
        self._store = store
        self._tables = tables
        self._prefix = prefix

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        for table in self._tables:
            for entries in self._store.series(table, SeriesFilter(prefixes=[self._prefix])):
                advance(0)
                is_current = pc.equal(pc.count_substring(entries["key"], ","), max(len(table.key) - 1, 0))
                entries = entries.filter(pc.and_(is_current, pc.starts_with(entries["key"], self._prefix)))
                yield from entries.add_column(0, "table_name", pa.repeat(table.name, len(entries))).to_batches()
            advance(1 / len(self._tables))
