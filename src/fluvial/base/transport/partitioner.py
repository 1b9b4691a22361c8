"""Kafka's partitioner for columns of keys, like Java's DefaultPartitioner and librdkafka's ``murmur2_random``.

It tells which partition Kafka's producers choose for a record key. Routers choose the task of a record with it, and imports and
resizes find the partition that has the rows of a key. Source: org.apache.kafka.common.utils.Utils.murmur2 and
BuiltInPartitioner.partitionForKey.
"""

import numpy as np

from fluvial.base.compiling import inlined, kernel, non_negative
from fluvial.base.formats.columnar.records import I64, U8, Spans

NO_KEY = -1

_SEED = 0x9747B28C
_M = 0x5BD1E995
_MASK = 0xFFFFFFFF


def murmur2(keys: Spans) -> I64:
    """Return the 32-bit murmur2 hash of every key as Java's signed int, in int64[n]; 0 where the key is null."""
    out = np.zeros(len(keys), np.int64)
    _hashes(keys.buffer, keys.start, keys.length, out)
    return out


def partition_for(keys: Spans, partitions: int) -> I64:
    """Return the partition of every key, int64[n]; `NO_KEY` where the key is null (any partition will do)."""
    found = (murmur2(keys) & 0x7FFFFFFF) % partitions
    return np.where(keys.length >= 0, found, NO_KEY)


@inlined
def murmur2_at(buffer: U8, at: int, n: int) -> np.uint64:
    """Return the unsigned 32-bit hash of the ``n`` bytes from position ``at``. Only kernels can call it."""
    m, mask = np.uint64(_M), np.uint64(_MASK)
    h = np.uint64(_SEED) ^ np.uint64(n)
    for position in range(at, at + (n & ~3), 4):
        i = non_negative(position)
        k = (
            np.uint64(buffer[i])
            | np.uint64(buffer[i + 1]) << np.uint64(8)
            | np.uint64(buffer[i + 2]) << np.uint64(16)
            | np.uint64(buffer[i + 3]) << np.uint64(24)
        )
        k = (k * m) & mask
        k ^= k >> np.uint64(24)
        k = (k * m) & mask
        h = ((h * m) & mask) ^ k
    tail, left = non_negative(at + (n & ~3)), n & 3
    if left:
        if left == 3:
            h ^= np.uint64(buffer[tail + 2]) << np.uint64(16)
        if left >= 2:
            h ^= np.uint64(buffer[tail + 1]) << np.uint64(8)
        h ^= np.uint64(buffer[tail])
        h = (h * m) & mask
    h ^= h >> np.uint64(13)
    h = (h * m) & mask
    h ^= h >> np.uint64(15)
    return h


@kernel
def _hashes(buffer: U8, start: I64, length: I64, out: I64) -> None:
    """Write the hash of each key to ``out``. Null keys, which have a negative length, are skipped."""
    for row in range(len(start)):
        if length[row] >= 0:
            out[row] = np.int32(murmur2_at(buffer, start[row], length[row]))
