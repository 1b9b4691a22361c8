"""Parses the record batches in a fetch response into `RecordColumns`, without an object per record.

`transport.fetch` uses it for every fetch, in three steps. `walk` reads the header of each batch, and `readable` chooses those
with committed data. `parse` verifies the checksums, decompresses the chosen batches into one buffer, and locates each record in
it. Keys and values are not copied again, and the length −1 means null.

The headers of a record stay encoded in that buffer, as its "header section". The functions from `header_value` on search these
sections, for example to recognise marks.

The layout is Kafka's message format v2: https://kafka.apache.org/documentation/#recordbatch. Fixed-size integers are big-endian.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import cramjam
import google_crc32c
import numpy as np

from fluvial.base.compiling import brief_kernel, inlined, kernel
from fluvial.base.formats.columnar.records import I64, U8, Longs, Mask, RecordColumns, Spans
from fluvial.errors import CorruptRecordBatchError

HEADER_BYTES = 61
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
ABORT, COMMIT, NOT_CONTROL = 0, 1, -1

_FIELDS = 11
_CODEC_BITS, _LOG_APPEND_BIT, _TRANSACTIONAL_BIT, _CONTROL_BIT = 0x07, 0x08, 0x10, 0x20
_OK, _OLD_MAGIC, _MALFORMED = 0, 1, 2


@dataclass(frozen=True, slots=True)
class BatchHeaders:
    """The headers of n record batches, as int64[n] each.

    ``start`` and ``end`` are byte positions of the whole batch in the fetched bytes; ``next_offset`` is the offset
    after the batch's last one, which compaction may have removed; ``control`` is ABORT or COMMIT for a marker,
    another number for other control batches, NOT_CONTROL for data; timestamps are epoch ms; ``producer_id`` is −1
    without one.
    """

    start: I64
    end: I64
    base_offset: I64
    next_offset: I64
    attributes: I64
    base_timestamp: I64
    max_timestamp: I64
    producer_id: I64
    records: I64
    crc: I64
    control: I64

    def __len__(self) -> int:
        return len(self.start)

    @property
    def codec(self) -> I64:
        """Indexes into `CODECS`."""
        return self.attributes & _CODEC_BITS

    @property
    def is_control(self) -> Mask:
        """True for batches that contain markers instead of data."""
        return np.asarray(self.attributes & _CONTROL_BIT, np.bool_)

    @property
    def is_transactional(self) -> Mask:
        """True for batches that belong to a transaction."""
        return np.asarray(self.attributes & _TRANSACTIONAL_BIT, np.bool_)

    @property
    def log_append_time(self) -> Mask:
        """True where every record's timestamp is the batch's ``max_timestamp``."""
        return np.asarray(self.attributes & _LOG_APPEND_BIT, np.bool_)


def walk(raw: bytes) -> BatchHeaders:
    """Read the headers of all complete batches in ``raw``; an incomplete batch at the end is left out.

    Raises:
        CorruptRecordBatchError: a batch has an impossible length or a message format older than v2.
    """
    data = np.frombuffer(raw, dtype=np.uint8)
    count, status, at = _count(data)
    if status == _OLD_MAGIC:
        raise CorruptRecordBatchError(
            f"message format v{data[at + 16]} at byte {at} of a fetch: only v2 (Kafka 0.11, 2017) is read",
            hint="copy the topic with a current producer, or upgrade its brokers' message format",
        )
    if status == _MALFORMED:
        raise CorruptRecordBatchError(
            f"a record batch at byte {at} of a fetch has an impossible length",
            hint="check the broker's disks; `kafka-dump-log.sh --deep-iteration` shows the damaged segment",
        )
    fields = np.empty((_FIELDS, count), np.int64)
    _read(data, fields)
    return BatchHeaders(*fields)


def readable(headers: BatchHeaders, aborted: list[tuple[int, int]]) -> Mask:
    """Return which batches have committed data: not control batches, nor those of the given aborted transactions.

    ``aborted`` are (producer id, first offset) pairs as in the fetch response. The algorithm is the Java consumer's
    (CompletedFetch): a transaction's batches are aborted from its first offset to its producer's ABORT marker.
    """
    keep = ~headers.is_control
    if not aborted:
        return keep
    waiting = sorted(aborted, key=lambda pair: pair[1], reverse=True)
    active: set[int] = set()
    transactional = headers.is_transactional
    for i in np.flatnonzero(headers.producer_id >= 0).tolist():
        producer = int(headers.producer_id[i])
        while waiting and waiting[-1][1] <= headers.base_offset[i]:
            active.add(waiting.pop()[0])
        if headers.control[i] == ABORT:
            active.discard(producer)
        elif transactional[i] and producer in active:
            keep[i] = False
    return keep


@kernel
def _be(data: U8, at: int, width: int) -> np.int64:
    """Return the big-endian integer in ``width`` bytes. It is signed if the width is 8, and otherwise unsigned."""
    value = np.int64(0)
    for i in range(at, at + width):
        value = (value << 8) | np.int64(data[i])
    return value


@kernel
def _be32(data: U8, at: int) -> np.int64:
    """Return a signed big-endian int32."""
    value: np.int64 = _be(data, at, 4)
    return np.int64(value - (1 << 32)) if value >= (1 << 31) else value


@brief_kernel
def _count(data: U8) -> tuple[int, int, int]:
    """Return the number of complete batches, a status such as `_OK`, and the position at which counting has stopped.

    A batch begins with its offset (8 bytes), the length of all that follows (4), a leader epoch (4) and the format version (1).
    """
    at, count, total = 0, 0, len(data)
    while at + 17 <= total:
        length = _be32(data, at + 8)
        if data[at + 16] < 2:
            return count, _OLD_MAGIC, at
        if length < HEADER_BYTES - 12 or data[at + 16] != 2:
            return count, _MALFORMED, at
        if at + 12 + length > total:
            break
        at += 12 + length
        count += 1
    return count, _OK, at


@kernel
def _skip_varint(data: U8, at: int, end: int) -> int:
    while at < end and data[at] >= 0x80:
        at += 1
    return at + 1


@kernel
def _control_type(data: U8, at: int, end: int) -> np.int64:
    """Return the type of the control record at a position, such as `ABORT`. A truncated record gets an unknown type."""
    # A control record's key is int16 version, int16 type; before it: length, attributes, two deltas, the key's length.
    at = _skip_varint(data, at, end) + 1
    for _ in range(3):
        at = _skip_varint(data, at, end)
    if at + 4 > end:
        return np.int64(1 << 16)
    kind: np.int64 = _be(data, at + 2, 2)
    return kind


@brief_kernel
def _read(data: U8, out: I64) -> None:
    """Fill ``out``, int64[fields, batches], with the fields of `BatchHeaders` in their order."""
    at = 0
    for i in range(out.shape[1]):
        end = at + 12 + _be32(data, at + 8)
        attributes = _be(data, at + 21, 2)
        out[0, i] = at
        out[1, i] = end
        out[2, i] = _be(data, at, 8)
        out[3, i] = out[2, i] + _be32(data, at + 23) + 1
        out[4, i] = attributes
        out[5, i] = _be(data, at + 27, 8)
        out[6, i] = _be(data, at + 35, 8)
        out[7, i] = _be(data, at + 43, 8)
        out[8, i] = _be32(data, at + 57)
        out[9, i] = _be(data, at + 17, 4)
        out[10, i] = _control_type(data, at + HEADER_BYTES, end) if attributes & _CONTROL_BIT else NOT_CONTROL
        at = end


# The maximum size of a decompressed batch; compressed, it has at most max.message.bytes (1 MiB by default).
MAX_BATCH_BYTES = 256 << 20

_XERIAL = b"\x82SNAPPY\x00"
_CRC_FROM = 21


def verify(raw: bytes, headers: BatchHeaders) -> int | None:
    """Return the index of the first batch whose CRC-32C does not match its bytes, None when all do."""
    rows = zip(headers.start.tolist(), headers.end.tolist(), headers.crc.tolist(), strict=True)
    for i, (start, end, crc) in enumerate(rows):
        if google_crc32c.value(raw[start + _CRC_FROM : end]) != crc:
            return i
    return None


def inflate(raw: bytes, headers: BatchHeaders, chosen: I64) -> tuple[U8, I64]:
    """Return the records of the chosen batches in one buffer, and int64[len(chosen) + 1] bounds of each batch in it.

    Raises:
        CorruptRecordBatchError: an unknown codec, or a payload that does not decompress to at most `MAX_BATCH_BYTES`.
    """
    view = memoryview(raw)
    starts, ends, codecs = headers.start.tolist(), headers.end.tolist(), headers.codec.tolist()
    payloads = [(starts[batch] + HEADER_BYTES, ends[batch], codecs[batch]) for batch in chosen.tolist()]
    guess = sum((end - start) * (6 if codec else 1) for start, end, codec in payloads)
    out = np.empty(guess + 64, np.uint8)
    bounds = np.zeros(len(chosen) + 1, np.int64)
    at = 0
    for i, (start, end, codec) in enumerate(payloads):
        payload = view[start:end]
        if codec == 0:
            out = _with_room(out, at, end - start)
            out[at : at + end - start] = np.frombuffer(payload, np.uint8)
            at += end - start
        else:
            try:
                out, at = _append(out, at, payload, codec)
            except CorruptRecordBatchError as e:
                raise CorruptRecordBatchError(
                    f"the record batch at offset {headers.base_offset[chosen[i]]} {e.message}",
                    hint="to skip it, move the group's committed offset past it",
                ) from None
        bounds[i + 1] = at
    out.resize(at, refcheck=False)  # frees the unused end; no views of it are left
    return out, bounds


def _append(out: U8, at: int, payload: memoryview, codec: int) -> tuple[U8, int]:
    """Decompress a payload into ``out`` from ``at`` on. Return the buffer, which may be a larger copy, and its new end."""
    if codec >= len(CODECS):
        raise CorruptRecordBatchError(f"has the unknown codec {codec}")
    into = _INTO[CODECS[codec]]
    while True:
        try:
            return out, at + into(payload, out[at:])
        except (cramjam.DecompressionError, ValueError) as e:
            # The codecs say "too small" and "corrupt" alike, so grow up to the limit first.
            if len(out) - at >= MAX_BATCH_BYTES:
                raise CorruptRecordBatchError(
                    f"does not decompress ({CODECS[codec]}, {len(payload)} bytes, "
                    f"at most {MAX_BATCH_BYTES >> 20} MiB): {e}"
                ) from None
            out = _with_room(out, at, min(max(4 * (len(out) - at), 16 * len(payload), 1 << 16), MAX_BATCH_BYTES))


def _with_room(out: U8, at: int, need: int) -> U8:
    if len(out) - at >= need:
        return out
    grown = np.empty(at + max(need, len(out) // 2), np.uint8)
    grown[:at] = out[:at]
    return grown


def _snappy_into(payload: memoryview, out: Any) -> int:
    if bytes(payload[:8]) != _XERIAL:
        return int(cramjam.snappy.decompress_raw_into(payload, out))
    # snappy-java's stream: magic, two versions (int32), then blocks of an int32 length and raw snappy.
    at, used = 16, 0
    while at + 4 <= len(payload):
        length = int.from_bytes(payload[at : at + 4], "big")
        used += int(cramjam.snappy.decompress_raw_into(payload[at + 4 : at + 4 + length], out[used:]))
        at += 4 + length
    return used


_INTO: dict[str, Callable[[memoryview, Any], int]] = {
    "gzip": cramjam.gzip.decompress_into,
    "snappy": _snappy_into,
    "lz4": cramjam.lz4.decompress_into,
    "zstd": cramjam.zstd.decompress_into,
}


# A record is at least: length, attributes, two deltas, two lengths and the header count, one byte each.
MIN_RECORD_BYTES = 7


def parse(
    topic: str, partition: int, first_offset: int, raw: bytes, headers: BatchHeaders, chosen: I64, next_offset: int
) -> RecordColumns:
    """Return the records of the chosen batches of a fetch, at or after ``first_offset``, in offset order.

    The checksums of all batches are verified, but only the chosen ones are parsed.

    Raises:
        CorruptRecordBatchError: with the topic, the partition and the batch's offset.
    """
    try:
        bad = verify(raw, headers)
        if bad is not None:
            raise CorruptRecordBatchError(
                f"the record batch at offset {headers.base_offset[bad]} does not match its checksum",
                hint="restart; if the error persists, the partition's log is damaged on its leader",
            )
        buffer, bounds = inflate(raw, headers, chosen)
        counts = headers.records[chosen]
        total, failed = _sum_records(counts, bounds)
        if failed >= 0:
            raise _unparsable(headers, chosen, failed)
        columns = np.empty((7, total), np.int64)
        fixed = np.where(headers.log_append_time, headers.max_timestamp, -1)[chosen]
        rows, failed = _parse(
            buffer,
            bounds,
            counts,
            headers.base_offset[chosen],
            headers.base_timestamp[chosen],
            fixed,
            first_offset,
            columns,
        )
        if failed >= 0:
            raise _unparsable(headers, chosen, failed)
    except CorruptRecordBatchError as e:
        raise CorruptRecordBatchError(f"{topic}[{partition}]: {e.message}", hint=e.hint) from None
    offset, timestamp, key_start, key_length, value_start, value_length, header_start = columns[:, :rows]
    return RecordColumns(
        topic=topic,
        partition=partition,
        offset=offset,
        timestamp=timestamp,
        key=Spans(buffer, key_start, key_length),
        value=Spans(buffer, value_start, value_length),
        header_start=header_start,
        next_offset=next_offset,
    )


@brief_kernel
def _sum_records(counts: I64, bounds: I64) -> tuple[int, int]:
    """Return the number of all records, and the first batch whose count is impossible for its size (−1: none)."""
    total = 0
    for i in range(len(counts)):
        if counts[i] < 0 or counts[i] * MIN_RECORD_BYTES > bounds[i + 1] - bounds[i]:
            return total, i
        total += counts[i]
    return total, -1


def _unparsable(headers: BatchHeaders, chosen: I64, i: int) -> CorruptRecordBatchError:
    return CorruptRecordBatchError(
        f"the record batch at offset {headers.base_offset[chosen[i]]} matches its checksum but cannot be parsed",
        hint="its producer wrote a malformed batch; `kafka-dump-log.sh --deep-iteration` shows it",
    )


@inlined
def _varint(buffer: U8, at: int, end: int) -> tuple[np.int64, int]:
    """Return a zigzag varint and the position after it; position −1 when it runs past ``end`` or 64 bits."""
    if at < end and buffer[np.uint64(at)] < 0x80:
        b = np.int64(buffer[np.uint64(at)])
        return (b >> 1) ^ -(b & 1), at + 1
    value = np.uint64(0)
    shift = np.uint64(0)
    while at < end:
        byte = np.uint64(buffer[np.uint64(at)])
        at += 1
        value |= (byte & np.uint64(0x7F)) << shift
        if byte < np.uint64(0x80):
            return np.int64(value >> np.uint64(1)) ^ -np.int64(value & np.uint64(1)), at
        shift += np.uint64(7)
        if shift > np.uint64(63):
            break
    return np.int64(0), -1


@inlined
def _span(buffer: U8, at: int, end: int) -> tuple[np.int64, int]:
    """Return the length of a length-prefixed string and its start; position −1 when it runs past ``end``."""
    length, at = _varint(buffer, at, end)
    if at < 0 or length < -1 or (length > 0 and length > end - at):
        return np.int64(0), -1
    return length, at


@inlined
def _headers_end(buffer: U8, at: int, end: int) -> int:
    """Return the end of a record's header section, −1 when it runs past ``end``."""
    count, at = _varint(buffer, at, end)
    if at < 0 or count < 0:
        return -1
    for _ in range(count):
        length, at = _span(buffer, at, end)
        if at < 0 or length < 0:
            return -1
        length, at = _span(buffer, at + length, end)
        if at < 0:
            return -1
        at += max(length, 0)
    return at


@kernel
def _parse(
    buffer: U8,
    bounds: I64,
    counts: I64,
    base_offset: I64,
    base_timestamp: I64,
    fixed_timestamp: I64,
    first_offset: int,
    columns: I64,
) -> tuple[int, int]:
    """Locate the records of the decompressed batches. Return how many are kept, and the first malformed batch or −1.

    Batch i lies between ``bounds[i]`` and ``bounds[i + 1]``, and has ``counts[i]`` records. ``fixed_timestamp[i]`` is the
    broker's time for all of them, or −1 if each has its own. Records before ``first_offset`` are dropped. ``columns`` is int64[7,
    records], and gets the offset, the timestamp, the start and length of the key and of the value, and the start of the header
    section.
    """
    row = 0
    for i in range(len(counts)):
        at, batch_end = bounds[i], bounds[i + 1]
        for _ in range(counts[i]):
            size, at = _varint(buffer, at, batch_end)
            if at < 0 or size < 1 or size > batch_end - at:
                return row, i
            end = at + size
            timestamp, at = _varint(buffer, at + 1, end)
            if at < 0:
                return row, i
            delta, at = _varint(buffer, at, end)
            if at < 0:
                return row, i
            key_length, key_start = _span(buffer, at, end)
            if key_start < 0:
                return row, i
            value_length, value_start = _span(buffer, key_start + max(key_length, 0), end)
            if value_start < 0:
                return row, i
            headers = value_start + max(value_length, 0)
            if _headers_end(buffer, headers, end) != end:
                return row, i
            offset = base_offset[i] + delta
            if offset >= first_offset:
                columns[0, row] = offset
                columns[1, row] = fixed_timestamp[i] if fixed_timestamp[i] >= 0 else base_timestamp[i] + timestamp
                columns[2, row] = key_start
                columns[3, row] = key_length
                columns[4, row] = value_start
                columns[5, row] = value_length
                columns[6, row] = headers
                row += 1
            at = end
        if at != batch_end:
            return row, i
    return row, -1


# A mark is a record with a null value and this header, which has a time in epoch ms.
# Old topics have such records with other times, the ticks, which readers skip.
TICK_HEADER = "fluvial-tick"


def header_value(records: RecordColumns, row: int, name: str) -> bytes | None:
    """Return the value of a record's last header with this name; None if it is missing or null."""
    buffer = records.value.buffer
    start, length = _find(buffer, records.header_start[row], _bytes(name))
    return None if length < 0 else buffer[start : start + length].tobytes()


def header_values(records: RecordColumns, name: str) -> Spans | None:
    """Return the value of every record's last header with this name, null where it is missing or null.

    None if no record has any headers, which is found out quickly.
    """
    n = len(records)
    start, length = np.empty(n, np.int64), np.empty(n, np.int64)
    found = _find_all(records.value.buffer, records.header_start, _bytes(name), start, length)
    return Spans(records.value.buffer, start, length) if found else None


def all_headers(records: RecordColumns, row: int) -> list[tuple[str, bytes | None]]:
    """Return copies of a record's headers in order."""
    buffer = records.value.buffer
    count, at = read_header_count(buffer, int(records.header_start[row]))
    headers: list[tuple[str, bytes | None]] = []
    for _ in range(count):
        length, at = varint(buffer, at)
        name = buffer[at : at + length].tobytes().decode(errors="replace")
        value_length, at = varint(buffer, at + length)
        headers.append((name, None if value_length < 0 else buffer[at : at + value_length].tobytes()))
        at += max(value_length, 0)
    return headers


def null_value_longs(records: RecordColumns, name: str) -> Longs:
    """Return for every record with a null value the decimal number in a header, such as the epoch of a mark.

    Not valid where the value is not null, or where the header is missing or not a decimal int64.
    """
    n = len(records)
    values, valid = np.zeros(n, np.int64), np.zeros(n, np.bool_)
    _decimals(records.value.buffer, records.value.length, records.header_start, _bytes(name), values, valid)
    return Longs(values, valid)


def _bytes(name: str) -> U8:
    return np.frombuffer(bytearray(name.encode()), np.uint8)


@kernel
def varint(buffer: U8, at: int) -> tuple[np.int64, int]:
    """Return the zigzag varint at a position, and the position after it."""
    # The parser has checked the bounds of every header section.
    value = np.uint64(0)
    shift = np.uint64(0)
    while True:
        byte = np.uint64(buffer[at])
        at += 1
        value |= (byte & np.uint64(0x7F)) << shift
        if byte < np.uint64(0x80):
            return np.int64(value >> np.uint64(1)) ^ -np.int64(value & np.uint64(1)), at
        shift += np.uint64(7)


@kernel
def read_header_count(buffer: U8, header_start: int) -> tuple[np.int64, int]:
    """Return the number of a record's headers, and the position of the first.

    A record that is not from Kafka has no header section (−1). Reading one there would leave the buffer.
    """
    if header_start < 0:
        return np.int64(0), header_start
    count, at = varint(buffer, header_start)
    return count, at


@kernel
def _find(buffer: U8, at: int, name: U8) -> tuple[int, int]:
    """Return position and length of the value of the last header with this name; length −1 if it is missing or null."""
    found, found_length = 0, -1
    count, at = read_header_count(buffer, at)
    for _ in range(count):
        length, at = varint(buffer, at)
        same = length == len(name)
        if same:
            for i in range(length):
                if buffer[at + i] != name[i]:
                    same = False
                    break
        value_length, at = varint(buffer, at + length)
        if same:
            found, found_length = at, value_length
        at += max(value_length, 0)
    return found, found_length


@kernel
def _find_all(buffer: U8, header_start: I64, name: U8, start: I64, length: I64) -> bool:
    """Write the span of each record's header with this name to ``start`` and ``length``. Return False if none has any headers."""
    n = len(start)
    first = 0
    # A record without headers has the count 0 there, in one byte.
    while first < n and (header_start[first] < 0 or buffer[header_start[first]] == 0):
        first += 1
    if first == n:
        return False
    start[:first], length[:first] = 0, -1
    for row in range(first, n):
        start[row], length[row] = _find(buffer, header_start[row], name)
    return True


@kernel
def _decimal(buffer: U8, at: int, length: int) -> tuple[np.int64, bool]:
    """Return the int64 in a decimal text, and whether the text is valid."""
    end = at + length
    negative = length > 0 and buffer[at] == 0x2D
    if negative:
        at += 1
    if end - at < 1 or end - at > 19:
        return np.int64(0), False
    value = np.uint64(0)
    for i in range(at, end):
        digit = np.uint64(buffer[i]) - np.uint64(0x30)
        if digit > np.uint64(9):
            return np.int64(0), False
        value = value * np.uint64(10) + digit
    if value > np.uint64(0x7FFFFFFFFFFFFFFF):
        return np.int64(0), False
    return (-np.int64(value) if negative else np.int64(value)), True


@kernel
def _decimals(buffer: U8, value_length: I64, header_start: I64, name: U8, values: I64, valid: np.ndarray) -> None:
    """Parse the header with this name into ``values`` and ``valid``, for each record whose value is null."""
    for row in range(len(value_length)):
        if value_length[row] < 0:
            start, length = _find(buffer, header_start[row], name)
            if length >= 0:
                values[row], valid[row] = _decimal(buffer, start, length)
