"""Hashes of byte strings match the reference, and joined keys have separators."""

from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.hashing import hash_spans
from fluvial.base.formats.columnar.records import Spans
from fluvial.base.formats.columnar.strings import joined

NAMES = st.binary(max_size=40) | st.sampled_from([b"", b"a", b"ab", b"abcdefgh", b"abcdefghi"])
_MASK = (1 << 64) - 1
_P1, _P2, _P3 = 0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9
_P4, _P5 = 0x85EBCA77C2B2AE63, 0x27D4EB2F165667C5


def xxh64(data: bytes) -> int:
    """Return the XXH64 hash, seed 0 (github.com/Cyan4973/xxHash, doc/xxhash_spec.md)."""
    n = len(data)
    i = 0
    if n >= 32:
        lanes = [(_P1 + _P2) & _MASK, _P2, 0, -_P1 & _MASK]
        while i + 32 <= n:
            for lane in range(4):
                lanes[lane] = _round(lanes[lane], int.from_bytes(data[i : i + 8], "little"))
                i += 8
        h = sum(_left(lane, bits) for lane, bits in zip(lanes, (1, 7, 12, 18), strict=True)) & _MASK
        for lane in lanes:
            h = ((h ^ _round(0, lane)) * _P1 + _P4) & _MASK
    else:
        h = _P5
    h = (h + n) & _MASK
    while i + 8 <= n:
        h ^= _round(0, int.from_bytes(data[i : i + 8], "little"))
        h = (_left(h, 27) * _P1 + _P4) & _MASK
        i += 8
    if i + 4 <= n:
        h ^= int.from_bytes(data[i : i + 4], "little") * _P1 & _MASK
        h = (_left(h, 23) * _P2 + _P3) & _MASK
        i += 4
    while i < n:
        h ^= data[i] * _P5 & _MASK
        h = _left(h, 11) * _P1 & _MASK
        i += 1
    h = (h ^ (h >> 33)) * _P2 & _MASK
    h = (h ^ (h >> 29)) * _P3 & _MASK
    return h ^ (h >> 32)


def _round(lane: int, word: int) -> int:
    return _left((lane + word * _P2) & _MASK, 31) * _P1 & _MASK


def _left(x: int, bits: int) -> int:
    return ((x << bits) | (x >> (64 - bits))) & _MASK


@given(st.lists(st.binary(max_size=100), min_size=1, max_size=10))
def test_hashes_are_xxh64(strings: list[bytes]) -> None:
    assert hash_spans(spans_from_strings(strings)).tolist() == [xxh64(s) for s in strings]


@given(st.lists(st.tuples(NAMES, NAMES), min_size=1, max_size=10))
def test_joined_keys_have_separators(pairs: list[tuple[bytes, bytes]]) -> None:
    out: Spans = joined([spans_from_strings([a for a, _ in pairs]), spans_from_strings([b for _, b in pairs])])
    assert [out.bytes_at(i) for i in range(len(pairs))] == [a + b"|" + b for a, b in pairs]
