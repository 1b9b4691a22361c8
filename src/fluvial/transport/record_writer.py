"""The compiled loop that writes the records of a record batch; `fluvial.transport.outgoing` calls it.

Layout: https://kafka.apache.org/documentation/#record
"""

import numpy as np

from fluvial.columnar.records import I64, U8
from fluvial.compiling import copy_bytes, inlined, kernel, non_negative


@inlined
def _zigzag(number: int) -> np.uint64:
    return np.uint64((number << 1) ^ (number >> 63))


@inlined
def _varint_bytes(number: int) -> int:
    rest, size = _zigzag(number), 1
    while rest >= np.uint64(0x80):
        rest >>= np.uint64(7)
        size += 1
    return size


@inlined
def _write_varint(out: U8, at: int, number: int) -> int:
    rest = _zigzag(number)
    while rest >= np.uint64(0x80):
        out[non_negative(at)] = np.uint8(rest | np.uint64(0x80))
        rest >>= np.uint64(7)
        at += 1
    out[non_negative(at)] = np.uint8(rest)
    return at + 1


@inlined
def _string_bytes(length: int) -> int:
    return 1 if length < 0 else _varint_bytes(length) + length


@inlined
def _write_string(out: U8, at: int, buffer: U8, start: int, length: int) -> int:
    at = _write_varint(out, at, max(length, -1))
    copy_bytes(out, at, buffer, start, max(length, 0))
    return at + max(length, 0)


@kernel
def write_records(
    out: U8,
    at: int,
    first_delta: int,
    base_ms: int,
    rows: I64,
    timestamps: I64,
    key_buffer: U8,
    key_start: I64,
    key_length: I64,
    value_buffer: U8,
    value_start: I64,
    value_length: I64,
    header_slots: int,
    header_buffer: U8,
    header_start: I64,
    header_length: I64,
) -> tuple[int, int]:
    """Write some rows as records from position ``at``; return their end, and their greatest timestamp.

    ``first_delta`` is the number of earlier records in the batch. Each row has ``2 * header_slots`` spans of headers: name,
    value, name, and so on. A slot with a null name is unused. ``out`` must be large enough.
    """
    newest_ms = base_ms
    for i in range(len(rows)):
        row = non_negative(rows[i])
        newest_ms = max(newest_ms, timestamps[row])
        delta_ms = timestamps[row] - base_ms
        first_slot, end_slot = 2 * header_slots * row, 2 * header_slots * (row + 1)
        headers, size = 0, 1 + _varint_bytes(delta_ms) + _varint_bytes(first_delta + i)
        size += _string_bytes(key_length[row]) + _string_bytes(value_length[row])
        for slot in range(first_slot, end_slot, 2):
            if header_length[slot] >= 0:
                headers += 1
                size += _string_bytes(header_length[slot]) + _string_bytes(header_length[slot + 1])
        at = _write_varint(out, at, size + _varint_bytes(headers))
        out[non_negative(at)] = 0  # attributes
        at = _write_varint(out, at + 1, delta_ms)
        at = _write_varint(out, at, first_delta + i)
        at = _write_string(out, at, key_buffer, key_start[row], key_length[row])
        at = _write_string(out, at, value_buffer, value_start[row], value_length[row])
        at = _write_varint(out, at, headers)
        for slot in range(first_slot, end_slot, 2):
            if header_length[slot] >= 0:
                at = _write_string(out, at, header_buffer, header_start[slot], header_length[slot])
                at = _write_string(out, at, header_buffer, header_start[slot + 1], header_length[slot + 1])
    return at, newest_ms
