"""Bloom filters of 64-bit numbers. Files store them, so the bits of a number must never change.

`block_index` stores a filter of the scopes in a file, so that a lookup skips the scopes that the file certainly lacks.
"""

import numpy as np

from fluvial.base.formats.columnar.records import I64, U8, Mask
from fluvial.stream_apps.views.storage.hashing import mix

# With five probes, about 0.5 % of the absent numbers pass.
BITS_PER_NUMBER = 12
_PROBES = np.arange(5, dtype=np.uint32)[:, np.newaxis]


def build_filter(numbers: I64) -> U8:
    """Return the filter of some distinct numbers."""
    size_bytes = 1 + BITS_PER_NUMBER * len(numbers) // 8
    bits = np.zeros(8 * size_bytes, np.bool_)
    bits[_choose_bits(numbers, len(bits))] = True
    return np.packbits(bits, bitorder="little")


def may_contain(bloom_filter: U8, numbers: I64) -> Mask:
    """Return a mask of the numbers that may have been added to the filter."""
    bits = _choose_bits(numbers, 8 * len(bloom_filter))
    is_set = (bloom_filter[bits >> 3] >> (bits & 7)) & 1
    return np.asarray(is_set.all(axis=0))


def _choose_bits(numbers: I64, bit_count: int) -> I64:
    """Return the bit indexes of each number as int64[probes, numbers]. They are chosen by double hashing."""
    hashes = mix(numbers, 0)
    probes = hashes.astype(np.uint32) + _PROBES * (hashes >> 32).astype(np.uint32)
    bits: I64 = probes.astype(np.int64)
    bits *= bit_count
    bits >>= 32
    return bits
