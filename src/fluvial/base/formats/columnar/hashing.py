"""Hashes of byte strings, and dense ids for them in order of appearance, without an object per event.

XXH64 (github.com/Cyan4973/xxHash, doc/xxhash_spec.md) is for spans; large blocks have a faster hash.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluvial.base.compiling import allocating, inlined, kernel, load_word, non_negative, prefetch
from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64, U8, Mask, Spans
from fluvial.base.formats.columnar.strings import one_buffer

_P1 = np.uint64(0x9E3779B185EBCA87)
_P2 = np.uint64(0xC2B2AE3D27D4EB4F)
_P3 = np.uint64(0x165667B19E3779F9)
_P4 = np.uint64(0x85EBCA77C2B2AE63)
_P5 = np.uint64(0x27D4EB2F165667C5)


class Names(NamedTuple):
    """Byte strings end to end; number i is ``text[at[i]:at[i + 1]]``."""

    text: U8
    at: I64


# The state of this many keys stays in the processor's cache, so prefetching would only cost time.
CACHED_KEYS = 1_024


@inlined
def mix(a, b):
    """Mix two 64-bit words into one (multiply, xor, shift)."""
    h = np.uint64(a) * np.uint64(0x9E3779B97F4A7C15) ^ (np.uint64(b) + np.uint64(0xD1B54A32D192ED03))
    h ^= h >> np.uint64(32)
    h *= np.uint64(0xD6E8FEB86659FD93)
    h ^= h >> np.uint64(29)
    return h


def hash_spans(spans: Spans, seed: int = 0) -> NDArray[np.uint64]:
    """Return XXH64 of each string, uint64[n]; null hashes as the empty string."""
    out = np.empty(len(spans), np.uint64)
    _hash_all(read_only(spans.buffer), spans.start, spans.length, np.uint64(seed), out)
    return out


@inlined
def _left(x, bits):
    return (x << np.uint64(bits)) | (x >> np.uint64(64 - bits))


@inlined
def _round(lane, word):
    return _left(lane + word * _P2, 31) * _P1


@kernel
def xxh64(b, a, n, seed):
    """Return XXH64 of ``b[a : a + n]``."""
    i, end = a, a + n
    if n >= 32:
        v1, v2, v3, v4 = seed + _P1 + _P2, seed + _P2, seed, seed - _P1
        while i + 32 <= end:
            v1, v2 = _round(v1, load_word(b, i, 0)), _round(v2, load_word(b, i, 8))
            v3, v4 = _round(v3, load_word(b, i, 16)), _round(v4, load_word(b, i, 24))
            i += 32
        h = _left(v1, 1) + _left(v2, 7) + _left(v3, 12) + _left(v4, 18)
        zero = np.uint64(0)
        h = (h ^ _round(zero, v1)) * _P1 + _P4
        h = (h ^ _round(zero, v2)) * _P1 + _P4
        h = (h ^ _round(zero, v3)) * _P1 + _P4
        h = (h ^ _round(zero, v4)) * _P1 + _P4
    else:
        h = seed + _P5
    h += np.uint64(n)
    while i + 8 <= end:
        h = _left(h ^ _round(np.uint64(0), load_word(b, i, 0)), 27) * _P1 + _P4
        i += 8
    if i + 4 <= end:
        w = (
            np.uint64(b[i])
            | np.uint64(b[i + 1]) << np.uint64(8)
            | np.uint64(b[i + 2]) << np.uint64(16)
            | np.uint64(b[i + 3]) << np.uint64(24)
        )
        h = _left(h ^ (w * _P1), 23) * _P2 + _P3
        i += 4
    while i < end:
        h = _left(h ^ (np.uint64(b[i]) * _P5), 11) * _P1
        i += 1
    h = (h ^ (h >> np.uint64(33))) * _P2
    h = (h ^ (h >> np.uint64(29))) * _P3
    return h ^ (h >> np.uint64(32))


@kernel
def _hash_all(b, start, length, seed, out):
    for i in range(len(start)):
        out[i] = xxh64(b, start[i], max(length[i], 0), seed)


def hash_blocks(flat: NDArray[np.uint8], bounds: NDArray[np.int64], seed: int) -> NDArray[np.uint64]:
    """Return a hash of each ``flat[bounds[i]:bounds[i + 1]]``, uint64[n], at about 7 GB/s.

    Every word is multiplied by the (secret) seed, so that differences in two words cannot cancel each other for every seed.
    """
    out = np.empty(len(bounds) - 1, np.uint64)
    _hash_blocks(read_only(flat), bounds, np.uint64(seed | 1), out)
    return out


@allocating
def _hash_blocks(flat, bounds, seed, out):
    for i in range(len(out)):
        begin, end = bounds[i], bounds[i + 1]
        words = flat[begin : begin + (end - begin) // 32 * 32].view(np.uint64)
        a, b, c, d = np.uint64(end - begin), np.uint64(1), np.uint64(2), np.uint64(3)
        for j in range(0, len(words), 4):
            a, b = _mixed(a ^ words[j], seed), _mixed(b ^ words[j + 1], seed)
            c, d = _mixed(c ^ words[j + 2], seed), _mixed(d ^ words[j + 3], seed)
        for j in range(begin + 8 * len(words), end):
            a = _mixed(a ^ np.uint64(flat[j]), seed)
        out[i] = _mixed(_mixed(_mixed(a, seed) ^ b, seed) ^ c, seed) ^ d


@inlined
def _mixed(x, seed):
    x *= np.uint64(0x9E3779B97F4A7C15)
    x ^= x >> np.uint64(32)
    x *= seed
    return x ^ (x >> np.uint64(29))


# An entry of an interner's table has an id in its low bits, and the other bits of the string's hash.
_EMPTY, _ID_MASK = -1, (1 << 36) - 1
# How many rows ahead the table entry, the position of the stored string, and its bytes are requested from memory.
_AHEAD_ENTRY, _AHEAD_POSITION, _AHEAD_BYTES = 24, 16, 8


@inlined
def _prefix(b, a, n):
    """Return the first 8 of the n > 0 bytes at position ``a``, padded with zeros."""
    if a + 8 <= len(b):
        return load_word(b, a, 0) & (~np.uint64(0) >> np.uint64(64 - 8 * min(n, 8)))
    word = np.uint64(0)
    while n > 0:
        n -= 1
        word = word << np.uint64(8) | np.uint64(b[a + n])
    return word


@inlined
def _hash_row(b, start, length, i):
    """Return the hash of the fields of row i; ``start`` and ``length`` are int64[fields, rows]."""
    h = np.uint64(0)
    for f in range(len(start)):
        a, n = start[f, i], length[f, i]
        h += np.uint64(n) * _P1
        while n > 0:
            h = (h ^ _prefix(b, a, n)) * _P2
            h ^= h >> np.uint64(32)
            a, n = a + 8, n - 8
        h *= _P3
        h ^= h >> np.uint64(32)
    return np.int64(h)


@inlined
def _is_stored_at(b, a, n, arena, at, place):
    """Return whether the n bytes at position ``a`` equal the string that ``at[place]`` points to."""
    c = at[place]
    if at[non_negative(place + 1)] - c != n:
        return False
    while n > 0:
        if _prefix(b, a, n) != _prefix(arena, c, n):
            return False
        a += 8
        c += 8
        n -= 8
    return True


@inlined
def _same(b, start, length, i, arena, at, x):
    for f in range(len(start)):
        if not _is_stored_at(b, start[f, i], length[f, i], arena, at, non_negative(x * len(start) + f)):
            return False
    return True


@kernel
def _intern(b, start, length, first, out, table, arena, at, n):
    """Write ids to ``out`` from row ``first`` on; return (rows done, ids now). Stops when an array is full.

    The next rows of ``out`` have their hashes. A pass of its own for these would read all strings from memory twice.
    """
    fields, mask = len(start), non_negative(len(table) - 1)
    for row in range(first - _AHEAD_ENTRY, len(out)):
        if row + _AHEAD_ENTRY < len(out):
            ahead = non_negative(row + _AHEAD_ENTRY)
            out[ahead] = _hash_row(b, start, length, ahead)
        if row < first:
            continue
        i = non_negative(row)
        if n > CACHED_KEYS and i + _AHEAD_ENTRY < len(out):
            prefetch(table, out[i + _AHEAD_ENTRY] & mask, 0)
            prefetch(at, min(table[out[i + _AHEAD_POSITION] & mask] & _ID_MASK, n) * fields, 0)
            prefetch(arena, at[min(table[out[i + _AHEAD_BYTES] & mask] & _ID_MASK, n) * fields], 0)
        if length[0, i] < 0:
            out[i] = -1
            continue
        p, mark = out[i] & mask, out[i] & ~_ID_MASK
        while table[p] != _EMPTY:
            if table[p] & ~_ID_MASK == mark and _same(b, start, length, i, arena, at, table[p] & _ID_MASK):
                break
            p = (p + 1) & mask
        if table[p] == _EMPTY:
            total = np.int64(0)
            for f in range(fields):
                total += length[f, i]
            end = at[n * fields]
            if (n + 1) * 2 > len(table) or (n + 1) * fields + 1 > len(at) or end + total > len(arena):
                return i, n
            for f in range(fields):
                for j in range(length[f, i]):
                    arena[end + j] = b[start[f, i] + j]
                end += length[f, i]
                at[n * fields + f + 1] = end
            table[p] = mark | n
            n += 1
        out[i] = table[p] & _ID_MASK
    return len(out), n


@kernel
def _compare_field(b, start, length, ids, field, fields, arena, at, is_equal):
    for row in range(len(ids)):
        place = non_negative(max(ids[row], 0) * fields + field)
        is_equal[row] = ids[row] >= 0 and _is_stored_at(b, start[row], length[row], arena, at, place)


@kernel
def _refill(arena, start, length, hashes, table):
    mask = len(table) - 1
    for x in range(len(hashes)):
        hashes[x] = _hash_row(arena, start, length, x)
    for x in range(len(hashes)):
        p = hashes[x] & mask
        while table[p] != _EMPTY:
            p = (p + 1) & mask
        table[p] = hashes[x] & ~_ID_MASK | x


class Interner:
    """Assigns dense ids 0, 1, 2 … to tuples of ``fields`` byte strings."""

    def __init__(self, fields: int = 1, expected: int = 256) -> None:
        """Up to ``expected`` tuples, the table does not have to be rebuilt."""
        self.fields = fields
        self.count = 0
        self._table = np.full(1 << max(10, (2 * expected).bit_length()), _EMPTY, np.int64)
        self._arena = np.zeros(1 << 13, np.uint8)
        self._at = np.zeros(expected * fields + 1, np.int64)

    def ids(self, columns: Sequence[Spans]) -> I64:
        """Return the id of each row, int64[n]; −1 where the first field is null."""
        buffer, start, length = _stack(columns)
        out, done = np.empty(len(columns[0]), np.int64), 0
        while True:
            done, self.count = _intern(buffer, start, length, done, out, self._table, self._arena, self._at, self.count)
            if done == len(out):
                return out
            needed = int(np.maximum(length[:, done], 0).sum())
            self._grow(needed)

    def matches(self, field: int, ids: I64, column: Spans) -> Mask:
        """Return where field number ``field`` of the given ids equals the string in a column; False for the id −1."""
        is_equal = np.empty(len(ids), np.bool_)
        strings = read_only(column.buffer), read_only(column.start), read_only(column.length)
        _compare_field(*strings, ids, field, self.fields, self._arena, self._at, is_equal)
        return is_equal

    def names(self) -> Names:
        """Return all byte strings (read-only views)."""
        return Names(self._arena, self._at)

    def column(self, field: int, ids: I64) -> Spans:
        """Return field number ``field`` of the given ids as spans of the arena."""
        a = self._at[ids * self.fields + field]
        return Spans(self._arena, a, self._at[ids * self.fields + field + 1] - a)

    def state(self) -> dict[str, NDArray[Any]]:
        """Return the state as views. They stay valid, because bytes that have an id are never overwritten."""
        at = self._at[: self.count * self.fields + 1]
        return {"arena": self._arena[: at[-1]], "at": at}

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned."""
        # Both arrays are full: new entries go into larger copies.
        self._arena, self._at = (np.require(state[name], requirements=("C", "W")) for name in ("arena", "at"))
        self.count = (len(self._at) - 1) // self.fields
        self._table = np.empty(0, np.int64)
        self._grow(1 << 12)

    def _grow(self, needed: int) -> None:
        """Enlarge the arrays that are nearly full. Bytes that have an id are not overwritten, so views stay valid."""
        n = self.count
        if (n + 1) * self.fields + 1 > len(self._at):
            self._at = np.concatenate([self._at, np.zeros(max(256, n) * self.fields, np.int64)])
        used = int(self._at[n * self.fields])
        if used + needed > len(self._arena):
            self._arena = np.concatenate([self._arena[:used], np.zeros(max(needed, used, 1 << 13), np.uint8)])
        if (n + 1) * 2 > len(self._table) or len(self._table) == 0:
            self._table = np.full(1 << max(10, (3 * n).bit_length()), _EMPTY, np.int64)
            stored = _stack([self.column(f, np.arange(n)) for f in range(self.fields)])
            _refill(*stored, np.empty(n, np.int64), self._table)


def _stack(columns: Sequence[Spans]) -> tuple[U8, I64, I64]:
    """Return one buffer, and the starts and lengths in it as int64[fields, rows]."""
    columns = one_buffer(columns)
    return read_only(columns[0].buffer), np.stack([c.start for c in columns]), np.stack([c.length for c in columns])
