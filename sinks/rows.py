"""Turns the decoded columns of result records into CQL batches for the sink: selects rows, encodes them, and groups them.

`row_batches` is the entry. It drops expired and superseded rows, and gives the others a write timestamp and a time to live. The
cells of a column are `Spans` in the encoding of Cassandra's native protocol, in which a null has the length `UNSET`. The loops of
`row_kernels` join them into rows. A parameter ``rows`` that is an array has the indexes of the chosen rows in the columns. A
"partition" is one of Cassandra, and its "owner" is a local replica that stores it.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64, U8, Column, DoubleLists, Doubles, Longs, Mask, Spans, StringLists
from fluvial.base.formats.durations import NEVER_MS
from fluvial.base.formats.row_versions import version_of
from fluvial.errors import SinkError
from fluvial.sinks.row_kernels import UNSET, add_lengths, cut_batches, group_spans, put_cells, put_lists
from fluvial.sinks.text_cells import parse_cells

# Rows are assembled in groups of this size, which fit into the CPU's cache.
CACHED_ROWS = 1024


def rows_as_bytes(prefix: bytes, cells: Sequence[Spans], rows: I64) -> Spans:
    """Return for each of the given rows ``prefix`` and every cell with its int32 length, contiguous in one buffer."""
    return _joined(prefix, cells, rows, 4, 0)


def composite_keys(cells: Sequence[Spans], rows: I64) -> Spans:
    """Return partition keys in the format that the token function expects.

    A single component is its bytes; several have a uint16 length and a trailing zero byte each (Cassandra's CompositeType).
    """
    if len(cells) == 1:
        return _joined(b"", cells, rows, 0, 0)
    return _joined(b"", cells, rows, 2, 1)


def string_list_cells(lists: StringLists) -> Spans:
    """Return lists of strings as CQL cells."""
    return _list_cells(lists.offsets, lists.items)


def double_list_cells(lists: DoubleLists) -> Spans:
    """Return lists of doubles as CQL cells."""
    return _list_cells(lists.offsets, fixed_width(lists.items, ">f8"))


def fixed_width(values: NDArray[Any], dtype: str) -> Spans:
    """Return numbers in a big-endian dtype as spans of that width."""
    numbers = np.ascontiguousarray(values, dtype)
    buffer = numbers.view(np.uint8)
    buffer.setflags(write=False)
    return Spans(buffer, *_equal_spans(len(numbers), numbers.itemsize))


@lru_cache(maxsize=8)
def _equal_spans(count: int, width: int) -> tuple[I64, I64]:
    """Return the starts and lengths of adjacent spans. The columns of a batch share them, so they must not be changed."""
    return np.arange(0, count * width, width, dtype=np.int64), np.full(count, width, np.int64)


def _joined(
    prefix: bytes, cells: Sequence[Spans], rows: I64, length_bytes: int, tail: int, heads: Spans | None = None
) -> Spans:
    """Return for each chosen row its span of ``heads``, if any, then ``prefix``, and then its cells.

    Each cell is preceded by its length in ``length_bytes`` bytes, and followed by ``tail`` zero bytes.
    """
    size = np.full(len(rows), len(prefix) + len(cells) * (length_bytes + tail), np.int64)
    if heads is not None:
        size += heads.length
    arrays = [_arrays(c) for c in cells]
    for _, _, length in arrays:
        add_lengths(size, length, rows)
    end = size.cumsum()
    start = end - size
    out = np.empty(int(end[-1]) if len(end) else 0, np.uint8)
    at = start.copy()
    if heads is not None:
        put_cells(out, at, *_arrays(heads), np.arange(len(rows), dtype=np.int64), 0, 0)
    if prefix:
        put_cells(out, at, *_arrays(_same(prefix, len(rows))), np.arange(len(rows), dtype=np.int64), 0, 0)
    # Some rows at a time: the CPU's cache then holds them until all of their cells are written.
    for first in range(0, len(rows), CACHED_ROWS):
        positions = at[first : first + CACHED_ROWS]
        some_rows = rows[first : first + CACHED_ROWS]
        for cell in arrays:
            put_cells(out, positions, *cell, some_rows, length_bytes, tail)
    return Spans(out, start, size)


def _list_cells(offsets: I64, items: Spans) -> Spans:
    wide = np.zeros(len(items) + 1, np.int64)
    np.cumsum(items.length + 4, out=wide[1:])
    size = 4 + wide[offsets[1:]] - wide[offsets[:-1]]
    end = np.cumsum(size)
    out = np.empty(int(end[-1]) if len(end) else 0, np.uint8)
    put_lists(out, end - size, np.ascontiguousarray(offsets), *_arrays(items))
    return Spans(read_only(out), end - size, size)


def _same(text: bytes, n: int) -> Spans:
    """Return ``n`` spans that all refer to one text."""
    return Spans(np.frombuffer(text, np.uint8), np.zeros(n, np.int64), np.full(n, len(text), np.int64))


def _arrays(spans: Spans) -> tuple[U8, I64, I64]:
    return read_only(spans.buffer), np.ascontiguousarray(spans.start), np.ascontiguousarray(spans.length)


def group_keys(keys: Spans) -> tuple[I64, int]:
    """Return the group number of each key, in order of first appearance, and the number of groups."""
    n = len(keys)
    groups = np.empty(n, np.int64)
    table = np.full(1 << max(4, (2 * n).bit_length()), -1, np.int64)
    return groups, int(group_spans(keys.buffer, keys.start, keys.length, groups, table))


_LONGS = {"bigint": ">i8", "timestamp": ">i8", "int": ">i4", "smallint": ">i2", "tinyint": ">i1"}
_DOUBLES = {"double": ">f8", "float": ">f4"}
_TEXTS = frozenset({"text", "varchar", "ascii", "blob"})
# CQL dates are days since −2³¹ days before the epoch.
_EPOCH_DATE = 1 << 31


def cql_cells(column: Column, cql_type: str) -> Spans:
    """Return a column's values as cells of a CQL type; nulls become unset cells (length −2).

    ``Longs`` become bigint, int, smallint, tinyint, timestamp (epoch ms), date (days since the epoch), boolean, double
    or float; ``Doubles`` double or float; ``Spans`` text, ascii or blob; lists become ``list<text>``, ``list<double>``.
    Texts are parsed for decimal, varint, uuid and ``list<bigint>``.

    Raises:
        SinkError: the column cannot be converted to that type, or a number is out of its range.
    """
    kind = cql_type.removeprefix("frozen<").removesuffix(">") if cql_type.startswith("frozen<") else cql_type
    match column:
        case Longs() if kind in _LONGS:
            _must_fit(column, _LONGS[kind], kind)
            return _unset(fixed_width(column.values, _LONGS[kind]), column.valid)
        case Longs() if kind == "date":
            days = column.values + _EPOCH_DATE
            _must_fit(Longs(days, column.valid), ">u4", kind)
            return _unset(fixed_width(days, ">u4"), column.valid)
        case Longs() if kind == "boolean":
            return _unset(fixed_width(column.values != 0, "u1"), column.valid)
        case Longs() | Doubles() if kind in _DOUBLES:
            return _unset(fixed_width(column.values, _DOUBLES[kind]), column.valid)
        case Spans() if kind in _TEXTS:
            return Spans(column.buffer, column.start, np.where(column.length < 0, UNSET, column.length))
        case Spans() if kind in ("decimal", "varint", "uuid"):
            return cql_cells(parse_cells(column, kind), "blob")
        case StringLists() if kind == "list<bigint>":
            return _list_cells(column.offsets, parse_cells(column.items, "bigint"))
        case StringLists() if kind == "list<text>":
            return string_list_cells(column)
        case DoubleLists() if kind == "list<double>":
            return double_list_cells(column)
    raise SinkError(
        f"a column of {type(column).__name__} cannot be written as {cql_type}",
        hint="correct the table's column type, or the field's in the schema",
    )


def _unset(found: Spans, valid: Mask) -> Spans:
    if np.count_nonzero(valid) == len(valid):
        return found
    return Spans(found.buffer, found.start, np.where(valid, found.length, UNSET))


def _must_fit(column: Longs, dtype: str, kind: str) -> None:
    if dtype == _LONGS["bigint"]:
        return
    misfits = column.values[column.values.astype(dtype) != column.values]
    if len(misfits):
        raise SinkError(f"{misfits[0]} does not fit into CQL's {kind}", hint="declare the table's column as bigint")


# The greatest time to live that Cassandra accepts.
MAX_TTL_SECONDS = 20 * 365 * 24 * 3600
# A key component's length is a uint16 in the composite form of the partition key, and so is a clustering cell's.
MAX_KEY_BYTES = 65_535
# About 285,000 years. Later times overflow an int64 of µs, and their days overflow Cassandra's date type.
MAX_TIME_MS = 9 * 10**15
# Far below the 16 MiB that Cassandra accepts by default for the rows of one partition.
BATCH_BYTES = 1 << 20
# The bytes of a cell's timestamp, time to live and expiry in a mutation, beyond those in the message.
_CELL_BYTES = 12
# The greatest size of a number and of a column's framing in a partition key.
_FRAME_BYTES = 3 + 8

# Returns a local replica of a partition by its routing key: only partitions with the same one share a batch.
ReplicaOwner = Callable[[bytes], Hashable]


@dataclass(frozen=True, slots=True)
class InsertPlan:
    """A prepared INSERT of one Cassandra table, with the columns and the primary key of that table.

    Attributes:
        columns: the statement's parameters in order, as (name, CQL type). The write timestamp and the time to live follow them.
        expires: whether the statement has a time to live.
        statement: the driver's prepared statement. Without this reference, the driver forgets the statement, and cannot prepare
            it again on a restarted node.
        delete: the prepared DELETE of one row. It is also sent before a row with nulls, to remove that row's earlier values.
    """

    keyspace: str
    name: str
    query_id: bytes
    columns: tuple[tuple[str, str], ...]
    partition_key: tuple[str, ...]
    clustering: tuple[str, ...]
    expires: bool
    statement: Any = field(default=None, repr=False, compare=False)
    delete: "InsertPlan | None" = None

    @property
    def prefix(self) -> bytes:
        """The bytes before a row's cells in a BATCH message: kind (prepared), query id, number of values."""
        values = len(self.columns) + 1 + self.expires
        return b"\x01" + len(self.query_id).to_bytes(2, "big") + self.query_id + values.to_bytes(2, "big")


@dataclass(frozen=True, slots=True)
class RowTimestamps:
    """Per row: the write timestamp (the protocol's field in µs) and the expiry (epoch ms, None: never).

    ``replaces``: a row may lack values that an earlier row of its key had, so a row with nulls first deletes its
    earlier versions.
    """

    written: I64
    expires_ms: I64 | None
    replaces: bool = False


@dataclass(frozen=True, slots=True)
class RowBatches:
    """Encoded rows of one table, grouped into CQL batches that are ready to send. Below, i numbers batches and j numbers rows.

    Attributes:
        bounds: the bytes of batch i are ``body[bounds[i]:bounds[i + 1]]``.
        counts: the number of rows in each batch.
        routing: the partition key by which the driver chooses a node for each batch.
        rows: the number of rows in all batches.
        expired: how many rows were dropped because they were past their retention.
        superseded: how many rows were dropped for a newer row with the same primary key.
        source: the index of each row in the columns from which it was encoded.
        starts: the bytes of row j are ``body[starts[j]:starts[j + 1]]``.
        ttl: the time to live of each row in seconds, with which its bytes end; None if the rows do not expire.
        written: the write timestamp of each row.
        deletion_bytes: how many of each row's first bytes are a DELETE of its earlier versions; None if no row has one.
    """

    plan: InsertPlan
    body: memoryview
    bounds: list[int]
    counts: list[int]
    routing: list[bytes]
    rows: int
    expired: int
    superseded: int
    source: I64
    starts: I64
    ttl: I64 | None
    written: I64
    deletion_bytes: I64 | None = None

    def __len__(self) -> int:
        return len(self.counts)

    def count_statements(self, first: int, rows: int) -> int:
        """Return the number of statements in the bytes of some consecutive rows."""
        if self.deletion_bytes is None:
            return rows
        return rows + int(np.count_nonzero(self.deletion_bytes[first : first + rows]))

    def shorten(self, first: int, rows: int, elapsed_seconds: int) -> None:
        """Reduce the time to live of rows by the time since they were encoded, but not below one second. 0 is unlimited."""
        if self.ttl is None:
            return
        ttl = self.ttl[first : first + rows]
        left = np.where(ttl, np.maximum(ttl - elapsed_seconds, 1), 0).astype(">i4").view(np.uint8).reshape(-1, 4)
        ends = self.starts[first + 1 : first + rows + 1]
        np.frombuffer(self.body, np.uint8)[ends[:, None] + np.arange(-4, 0)] = left


def result_timestamps(columns: Mapping[str, Column]) -> RowTimestamps:
    """Return the write timestamps of result rows, without expiries. A row's timestamp is its version, so the newest row wins.

    The version is ``generation << 44 | source_offset``.
    """
    return RowTimestamps(
        version_of(_longs(columns, "generation"), _longs(columns, "source_offset")), None, replaces=True
    )


def writable_rows(columns: Mapping[str, Column], plan: InsertPlan) -> Mask:
    """Return which rows have a valid primary key: no nulls, no times out of range, no text over 64 KiB.

    The columns of a partition key are limited to 64 KiB in total, too.
    """
    if not plan.partition_key:
        raise SinkError(f"{plan.name} has no primary key", hint="run `fluvial init` to create the tables")
    types = dict(plan.columns)
    good: Mask = np.ones(len(columns[plan.partition_key[0]]), np.bool_)
    together = np.zeros(len(good), np.int64)
    for name in (*plan.partition_key, *plan.clustering):
        column = columns[name]
        if isinstance(column, Spans):
            good &= (column.length >= 0) & (column.length <= MAX_KEY_BYTES)
            if name in plan.partition_key:
                together += column.length
        elif isinstance(column, Longs):
            good &= column.valid
            if types.get(name) == "timestamp":
                good &= (column.values >= -MAX_TIME_MS) & (column.values <= MAX_TIME_MS)
        elif isinstance(column, Doubles):
            good &= column.valid
        else:
            raise SinkError(f"{plan.name}: column {name} cannot be a key", hint="make keys of text, numbers and times")
    return good & (together + _FRAME_BYTES * len(plan.partition_key) <= MAX_KEY_BYTES)


def row_batches(
    plan: InsertPlan,
    columns: Mapping[str, Column],
    rows: I64,
    stamps: RowTimestamps,
    *,
    now_ms: int,
    rows_per_batch: int,
    owner: ReplicaOwner | None = None,
) -> RowBatches:
    """Group the given rows by Cassandra partition, in order, into batches of at most ``rows_per_batch`` and `BATCH_BYTES`.

    Small partitions share a batch if ``owner`` names one replica for both, as a message costs more than a row. Without ``owner``,
    as in a cluster of one node, any partitions can share a batch.

    Of several rows with the same primary key, only the one with the greatest write timestamp is kept: Cassandra would return
    the same.

    Raises:
        SinkError: a column is missing or does not fit its CQL type.
    """
    given = len(rows)
    ttl: I64 | None = None
    if stamps.expires_ms is not None:
        ttl = np.minimum((stamps.expires_ms - now_ms) // 1000, MAX_TTL_SECONDS)
        rows = rows[ttl[rows] > 0]
        ttl[stamps.expires_ms == NEVER_MS] = 0
    alive = len(rows)
    cell = {name: cql_cells(_column(columns, name, plan), kind) for name, kind in plan.columns}
    partition_cells = [cell[name] for name in plan.partition_key]
    keys = composite_keys(partition_cells, rows)
    partitions, count = group_keys(keys)
    order = np.arange(len(rows))
    if count < len(rows):
        primary_cells = [cell[name] for name in (*plan.partition_key, *plan.clustering)]
        order = _newest(rows_as_bytes(b"", primary_cells, rows), stamps.written[rows])
    owners = np.zeros(count, np.int64)
    if owner is not None:
        partitions, owners = _number_by_owner(keys, partitions, owner)
    order = order[partitions[order].argsort(kind="stable")]
    sizes = np.bincount(partitions[order], minlength=count)
    rows = rows[order]
    values = [cell[name] for name, _ in plan.columns]
    values.append(fixed_width(stamps.written, ">i8"))
    if ttl is not None:
        values.append(fixed_width(np.maximum(ttl, 0), ">i4"))
    deletions = _delete_earlier_versions(plan, cell, rows, stamps.written) if stamps.replaces else None
    packed = _joined(plan.prefix, values, rows, 4, 0, deletions)
    longest = int(packed.length.max(initial=1))
    max_rows = max(1, min(rows_per_batch, BATCH_BYTES // longest))
    starts = np.concatenate((packed.start, [len(packed.buffer)]))
    edges = np.empty(len(rows) + 1, np.int64)
    batch_count = cut_batches(sizes, owners, starts, max_rows, _CELL_BYTES * len(values), edges)
    edges = edges[: batch_count + 1]
    return RowBatches(
        plan,
        packed.buffer.data,
        starts[edges].tolist(),
        (edges[1:] - edges[:-1]).tolist(),
        _texts(keys.take(order[edges[:-1]])),
        len(rows),
        given - alive,
        alive - len(rows),
        rows,
        starts,
        None if ttl is None else ttl[rows],
        stamps.written[rows],
        None if deletions is None else deletions.length,
    )


def _delete_earlier_versions(plan: InsertPlan, cells: Mapping[str, Spans], rows: I64, written: I64) -> Spans | None:
    """Return a DELETE for each row with a null, and no bytes for the others; None if there are no nulls.

    A written null would be a tombstone, and Cassandra aborts a page that has 100,000 of them. A deletion just below the row's
    timestamp hides the same older values, in any order of the writes, and does not count as long as the row is alive.
    """
    has_null = np.zeros(len(written), np.bool_)
    for cell in cells.values():
        has_null |= cell.length == UNSET
    has_null = has_null[rows]
    if not np.count_nonzero(has_null):
        return None
    assert plan.delete is not None
    values = [fixed_width(written - 1, ">i8"), *(cells[name] for name, _ in plan.delete.columns)]
    statements = rows_as_bytes(plan.delete.prefix, values, rows[has_null])
    lengths = np.zeros(len(rows), np.int64)
    lengths[has_null] = statements.length
    return Spans(statements.buffer, np.cumsum(lengths) - lengths, lengths)


def _newest(primary: Spans, written: I64) -> I64:
    """Return the indices, ascending, of each primary key's row with the greatest timestamp (of equal ones, the last)."""
    groups, count = group_keys(primary)
    if count == len(groups):
        return np.arange(count)
    order = np.argsort(written, kind="stable")
    newest = np.zeros(count, np.int64)
    newest[groups[order]] = order  # numpy keeps the last of several assignments to one place
    return np.sort(newest)


def _number_by_owner(keys: Spans, partitions: I64, owner: ReplicaOwner) -> tuple[I64, I64]:
    """Renumber the partitions of rows so that those of one replica are consecutive, and can share a CQL batch.

    Return the new partition number of each row, and a number for the owner of each partition.
    """
    _, first_rows = np.unique(partitions, return_index=True)
    owners = _dense([owner(key) for key in _texts(keys.take(first_rows))])
    by_owner = owners.argsort(kind="stable")
    return by_owner.argsort()[partitions], owners[by_owner]


def _dense(names: list[Hashable]) -> I64:
    """Number the distinct names from 0, and return the number of each item."""
    numbers: dict[Hashable, int] = {}
    return np.array([numbers.setdefault(n, len(numbers)) for n in names], np.int64)


def _texts(spans: Spans) -> list[bytes]:
    """Return spans of a small buffer as bytes objects."""
    text = spans.buffer.tobytes()
    return [text[a : a + n] for a, n in zip(spans.start.tolist(), spans.length.tolist(), strict=True)]


def _longs(columns: Mapping[str, Column], name: str) -> I64:
    column = columns[name]
    if not isinstance(column, Longs):
        raise SinkError(
            f"column {name} has no integers", hint="the schema of the rows does not fit their table: run `fluvial plan`"
        )
    return column.values


def _column(columns: Mapping[str, Column], name: str, plan: InsertPlan) -> Column:
    if name not in columns:
        raise SinkError(
            f"table {plan.keyspace}.{plan.name} has a column {name} that its rows lack",
            hint="the table differs from its declaration: `fluvial init` lists the differences",
        )
    return columns[name]
