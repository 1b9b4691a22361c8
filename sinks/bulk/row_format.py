"""Converts rows from CQL's BATCH messages to the rows of an SSTable's data file, version ``nb`` (Cassandra 4.0).

A bulk load starts from rows that the sink has encoded for CQL, and `sstable` calls `convert_rows` for them. There,
`_locate_cells` finds the cells of each row, and `_put_rows` writes them in the following format. The other ``_put_…`` functions
write to ``out`` at the position ``at``, and return the position after it.

    row   flags, [empty clustering values, the other ones], size of the rest, size of the previous row,
          timestamp, [time to live, expiry], [timestamp and time of the deletion], [missing columns], cells
    cell  flags, [length], [value]

Numbers are unsigned vints, and times are differences from the `TimeBase` in the header. The node parses each row and
writes it again. So a vint may be longer than necessary, and the size of the previous row may be left at 0.
"""

from typing import NamedTuple

import numpy as np

from fluvial.base.compiling import copy_bytes, inlined, kernel, non_negative
from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64, Spans
from fluvial.sinks.bulk.schema import TableSchema
from fluvial.sinks.row_kernels import UNSET
from fluvial.sinks.rows import RowBatches

# mypy: disable-error-code="untyped-decorator,no-untyped-def,no-untyped-call"

_ROW_HAS_TIMESTAMP = 0x04
_ROW_HAS_TTL = 0x08
_ROW_HAS_DELETION = 0x10
_ROW_HAS_ALL_COLUMNS = 0x20
_CELL_IS_EXPIRING = 0x02
_CELL_IS_EMPTY = 0x04
_CELL_HAS_ROW_TIMESTAMP = 0x08
_CELL_HAS_ROW_TTL = 0x10
# A vint of this many bytes has 21 bits.
_LENGTH_BYTES = 3
# No cell grows in the conversion, and the fields of a row take at most this much.
_ROW_FIELD_BYTES = 60


class TimeBase(NamedTuple):
    """The least write timestamp of a stream, and the time from which its tombstones and times to live count."""

    timestamp: int
    now_seconds: int


@inlined
def _put_length(out, at, length):
    """Write a vint of always `_LENGTH_BYTES`, so that room can be left for a size that is not known yet."""
    out[at] = 0xC0 | (length >> 16)
    out[at + 1] = length >> 8
    out[at + 2] = length
    return at + _LENGTH_BYTES


@inlined
def _put_number(out, at, number):
    """Write a vint of one byte if the number fits, and otherwise of nine."""
    if 0 <= number < 0x80:
        out[at] = number
        return at + 1
    out[at] = 0xFF
    for byte in range(8):
        out[at + 1 + byte] = number >> (56 - 8 * byte)
    return at + 9


@inlined
def _put_value(out, at, body, start, length, has_length):
    """Copy a cell's value from ``body``, after its length if its type ``has_length``."""
    if length == 0:  # flags have said so
        return at
    if has_length:
        at = _put_length(out, at, length)
    copy_bytes(out, at, body, start, length)
    return at + length


@kernel
def _locate_cells(body, first_cells, starts, lengths):
    """Fill ``starts`` and ``lengths``, both [row, column], with the span of each cell's value in ``body``.

    The cells of a row begin at ``first_cells[row]``, and each has an int32 length before its value. A null has the length
    `UNSET`, and no value.
    """
    for row in range(len(first_cells)):
        at = first_cells[row]
        for column in range(starts.shape[1]):
            at = non_negative(at)
            length = np.int32(body[at] << 24 | body[at + 1] << 16 | body[at + 2] << 8 | body[at + 3])
            starts[row, column] = at + 4
            lengths[row, column] = length
            at += 4 + (length if length > 0 else 0)


@kernel
def _put_rows(out, ends, body, starts, lengths, clustering, regular, has_length, timestamps, ttl, has_deletion):
    """Write all rows to ``out`` in the format of an SSTable, and the end of each to ``ends``.

    ``starts`` and ``lengths`` come from `_locate_cells`. ``clustering`` and ``regular`` have the indexes of these kinds of
    columns, and ``has_length`` says for each column whether its values are stored with their length.

    The other arrays have an item for each row: its write timestamp relative to the `TimeBase`, its time to live in seconds (0 for
    none), and whether it deletes its earlier versions, as a row with nulls does.
    """
    at = 0
    for row in range(len(ends)):
        missing_columns = np.int64(0)
        for position in range(len(regular)):
            missing_columns |= np.int64(lengths[row, regular[position]] == UNSET) << position
        row_flags = _ROW_HAS_TIMESTAMP | (0 if missing_columns else _ROW_HAS_ALL_COLUMNS)
        cell_flags = _CELL_HAS_ROW_TIMESTAMP
        if ttl[row]:
            row_flags |= _ROW_HAS_TTL
            cell_flags |= _CELL_IS_EXPIRING | _CELL_HAS_ROW_TTL
        if has_deletion[row]:
            row_flags |= _ROW_HAS_DELETION
        out[at] = row_flags
        at += 1

        if len(clustering):
            empty_values = np.int64(0)
            for position in range(len(clustering)):
                empty_values |= np.int64(lengths[row, clustering[position]] == 0) << (2 * position)
            at = _put_number(out, at, empty_values)
            for column in clustering:
                at = _put_value(out, at, body, starts[row, column], lengths[row, column], has_length[column])

        size_at = at
        at = _put_number(out, at + _LENGTH_BYTES, 0)
        at = _put_number(out, at, timestamps[row])
        if ttl[row]:
            at = _put_number(out, at, ttl[row])
            at = _put_number(out, at, ttl[row])  # the expiry counts from now
        if has_deletion[row]:
            at = _put_number(out, at, timestamps[row] - 1)
            at = _put_number(out, at, 0)
        if missing_columns:
            at = _put_number(out, at, missing_columns)

        for column in regular:
            length = lengths[row, column]
            if length != UNSET:
                out[at] = cell_flags | (0 if length else _CELL_IS_EMPTY)
                at = _put_value(out, at + 1, body, starts[row, column], length, has_length[column])
        _put_length(out, size_at, at - size_at - _LENGTH_BYTES)
        ends[row] = at


def convert_rows(batches: RowBatches, schema: TableSchema, base: TimeBase) -> tuple[Spans, dict[str, Spans]]:
    """Return the converted rows, contiguous in one buffer, and the cells of each column. No row may exceed 1 MiB."""
    names = [name for name, _ in schema.plan.columns]
    body = read_only(np.frombuffer(batches.body, np.uint8))
    starts = np.empty((batches.rows, len(names)), np.int64)
    lengths = np.empty_like(starts)
    deletion_bytes = np.zeros(batches.rows, np.int64) if batches.deletion_bytes is None else batches.deletion_bytes
    _locate_cells(body, batches.starts[:-1] + deletion_bytes + len(schema.plan.prefix), starts, lengths)

    def find_positions(columns: tuple[str, ...]) -> I64:
        return np.array([names.index(name) for name in columns], np.int64)

    out = np.empty(len(body) + batches.rows * _ROW_FIELD_BYTES, np.uint8)
    bounds = np.zeros(batches.rows + 1, np.int64)
    _put_rows(
        out,
        bounds[1:],
        body,
        starts,
        lengths,
        find_positions(schema.plan.clustering),
        find_positions(schema.regular),
        np.array([schema.stored_type(name).has_length for name in names]),
        batches.written - base.timestamp,
        np.zeros(batches.rows, np.int64) if batches.ttl is None else batches.ttl,
        deletion_bytes > 0,
    )
    cells = {name: Spans(body, starts[:, position], lengths[:, position]) for position, name in enumerate(names)}
    return Spans(out, bounds[:-1], np.diff(bounds)), cells
