"""Which keys a partition of a table can have, so that a query by key skips the others.

Most producers put a key into the partition ``murmur2(key) % partitions``, but nothing forces them to. So a partition keeps a
divisor: a number that divides ``murmur2(key) − partition`` for every key that it has stored. A key that fails this test cannot be
in the partition. With well placed keys, the divisor is the number of partitions. A single misplaced key lowers it, usually to 1,
which excludes nothing.
"""

import math

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.integers import find_remainders, list_distinct
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.transport.partitioner import murmur2
from fluvial.stream_apps.views.storage.hashing import as_array

ANY_KEY = 1
# A multiple of the usual numbers of partitions. Beginning with 0 would keep the whole hash of a lone key, even after its erasure.
FIRST_DIVISOR = math.lcm(*range(1, 33), 1024, 1000)


def include_keys(divisor: int, keys: pa.ChunkedArray, partition: int) -> int:
    """Return the divisor of a partition that also has these keys."""
    if divisor == ANY_KEY or not _is_hashed(keys.type):
        return ANY_KEY
    keys = keys.drop_null() if keys.null_count else keys
    if pa.types.is_integer(keys.type):  # printing a number takes longer than finding its repetitions
        keys = pa.chunked_array([list_distinct(keys.to_numpy())])
    remainders = _find_remainders(divisor, keys, partition)
    return int(np.gcd.reduce(remainders[remainders != 0], initial=divisor))


def may_have_keys(divisor: int, keys: pa.ChunkedArray, partition: int) -> Mask:
    """Return a mask of the keys that a partition can have. The keys must not be null."""
    if not _is_hashed(keys.type):
        return np.ones(len(keys), np.bool_)
    return np.equal(_find_remainders(divisor, keys, partition), 0)


def _is_hashed(kind: pa.DataType) -> bool:
    return bool(pa.types.is_large_string(kind) or pa.types.is_string(kind) or pa.types.is_integer(kind))


def _find_remainders(divisor: int, keys: pa.ChunkedArray, partition: int) -> I64:
    hashes = murmur2(spans_from_arrow(as_array(keys).cast(pa.large_string()))) & 0x7FFFFFFF
    return find_remainders(hashes - partition, divisor)
