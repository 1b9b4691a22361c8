"""A table in memory aborts pages after a few tombstones. Its rows still arrive once each, and in order."""

import random
import struct
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from cassandra import OperationTimedOut, ReadFailure, ReadTimeout
from cassandra.cqltypes import Int32Type, LongType, UTF8Type
from cassandra.metadata import Murmur3Token

from fluvial.base.query import QueryTable, table_reader
from fluvial.base.query.cells import RawPage
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader

COLUMNS = {"key": "int", "day": "int", "at": "timestamp", "part": "int", "id": "bigint"}
TABLE = QueryTable("tests", "jobs", (("key", "int"),), "day", "at", tuple(COLUMNS.items()), ("part", "id"))
CODECS = {"int": Int32Type, "timestamp": LongType, "bigint": LongType, "text": UTF8Type}
MAX_TOMBSTONES = 12


def compute_token(row):
    return Murmur3Token.hash_fn(struct.pack(">HixHix", 4, row[0], 4, row[1]))


class PagedFuture:
    def __init__(self, pages):
        self.pages = pages

    def result(self):
        page, self.has_more_pages = next(self.pages)
        return SimpleNamespace(current_rows=[page])

    def start_fetching_next_page(self):
        pass


class MemoryReader(KeyRangeReader):
    """``rows`` says for each primary key whether it is alive. Each live row has ``nulls`` tombstones."""

    def __init__(self, selection, rows, *, nulls=0, errors=()):
        self.session = Mock()
        super().__init__(self.session, selection)
        self.is_alive = rows
        self.nulls = nulls
        self.errors = list(errors)
        self.failures = 0
        ordered = sorted(rows, key=lambda row: (-row[2], *row[3:]), reverse=selection.order == "oldest")
        self.tokens = {row: compute_token(row) for row in ordered}

    def list_live(self, key_range):
        return [row for row in self._list_rows(key_range) if self.is_alive[row]]

    def _list_rows(self, key_range):
        if key_range.partition is None:
            assert key_range.tokens
            rows = sorted((row for row, token in self.tokens.items() if token in key_range.tokens), key=self.tokens.get)
        else:
            rows = [row for part in key_range.split_partitions() for row in self.tokens if row[:2] == part.partition]
        depth = 2 + len(key_range.prefix)
        rows = [row for row in rows if row[2:depth] == key_range.prefix]
        for bound in filter(None, (key_range.begin, key_range.end)):
            CODECS[self.clustering[depth - 2].cql_type].to_binary(bound, 5)  # fails if it does not fit
        rows = [row for row in rows if key_range.begin is None or row[depth] >= key_range.begin]
        return [row for row in rows if key_range.end is None or row[depth] < key_range.end]

    def _send(self, key_range, selection):
        return PagedFuture(self._list_pages(key_range, selection))

    def _list_pages(self, key_range, selection):
        if self.errors:
            raise self.errors.pop(0)
        page = []
        tombstones = 0
        last_partition = None
        for row in self._list_rows(key_range):
            if selection.is_distinct and row[:2] == last_partition:
                continue
            tombstones += self.nulls if self.is_alive[row] else 1
            if tombstones > MAX_TOMBSTONES:
                self.failures += 1
                raise ReadFailure("too many tombstones")
            if self.is_alive[row]:
                page.append(row)
                last_partition = row[:2]
            if len(page) == selection.limit:
                break
            if len(page) == selection.page_rows:
                yield encode_page(selection, page), True
                page = []
                tombstones = 0
        yield encode_page(selection, page), False


def encode_page(selection, rows):
    columns = tuple((name, CODECS[selection.table.cell_types[name]]) for name in selection.columns)
    cells = [codec.to_binary(value, 5) for row in rows for (_, codec), value in zip(columns, row, strict=False)]
    return RawPage(columns, len(rows), b"".join(struct.pack(">i", len(cell)) + cell for cell in cells), 5)


def draw_rows(seed):
    rng = random.Random(seed)
    keys = range(rng.choice([1, 4, 100]))
    times = rng.choice([[1_772_323_200_000], [-(2**63), 0, 2**63 - 1], range(1_772_323_200_000, 1_772_409_600_000)])
    parts = rng.choice([[0], [0, 40], [-(2**31), 2**31 - 1]])
    ids = rng.choice([range(200), range(-(2**63), 2**63, 2**40), range(2**63 - 50, 2**63)])
    live_share = rng.choice([0, 0.05, 0.2, 0.3])
    return {tuple(map(rng.choice, (keys, [0], times, parts, ids))): rng.random() < live_share for _ in range(150)}


@pytest.mark.parametrize("seed", range(25))
def test_scans_return_each_row_and_partition_once_and_in_order(seed, monkeypatch):
    if seed % 2:  # several partitions are then searched together
        monkeypatch.setattr(table_reader, "FEW_TOKENS", 1 << 64)
    reader = MemoryReader(CqlSelect(TABLE, list(COLUMNS), page_rows=2), draw_rows(seed))
    expected = reader.list_live(KeyRange())
    assert list(reader.read_rows(KeyRange())) == expected

    reader = MemoryReader(CqlSelect(TABLE, ["key", "day"], page_rows=2, is_distinct=True), draw_rows(seed))
    assert list(reader.read_rows(KeyRange())) == list(dict.fromkeys(row[:2] for row in expected))


@pytest.mark.parametrize("seed", range(25))
@pytest.mark.parametrize(("keys", "order"), [(0, "oldest"), ([0, 1, 3], None)])
def test_named_partitions_return_each_row_once_and_in_order(seed, keys, order):
    reader = MemoryReader(CqlSelect(TABLE, list(COLUMNS), order=order, page_rows=2), draw_rows(seed))
    key_range = KeyRange((keys, 0), begin=0 if seed % 2 else None)
    assert list(reader.read_rows(key_range)) == reader.list_live(key_range)


def test_texts_are_read_in_smaller_pages_but_not_divided(monkeypatch):
    monkeypatch.setattr(table_reader, "SMALL_PAGE_CELLS", MAX_TOMBSTONES)
    table = QueryTable("tests", "sites", TABLE.key, "day", "at", (*TABLE.columns[:3], ("name", "text")), ("name",))
    selection = CqlSelect(table, list(table.cell_types))
    rows = [(0, 0, 0, "a" * length) for length in range(20)]
    sparse = MemoryReader(selection, dict.fromkeys(rows, True), nulls=3)
    assert list(sparse.read_rows(KeyRange())) == rows
    assert sparse.failures == 1
    with pytest.raises(ReadFailure):
        list(MemoryReader(selection, dict.fromkeys(rows, False)).read_rows(KeyRange()))


def test_timeouts_are_overcome_unless_they_persist():
    selection = CqlSelect(TABLE, list(COLUMNS))
    rows = {(0, 0, 0, 0, 0): True}
    slow = MemoryReader(selection, rows, errors=[ReadTimeout("slow"), OperationTimedOut()])
    assert list(slow.read_rows(KeyRange())) == list(rows)
    with pytest.raises(ReadTimeout):
        list(MemoryReader(selection, rows, errors=[ReadTimeout("slow")] * 3).read_rows(KeyRange()))

    hanging = MemoryReader(selection, rows, errors=[OperationTimedOut()])
    hanging.session.execute.side_effect = OperationTimedOut()
    with pytest.raises(OperationTimedOut):
        list(hanging.read_rows(KeyRange()))
