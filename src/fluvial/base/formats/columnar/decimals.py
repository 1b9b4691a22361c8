"""Decimals as Avro and Cassandra store them: a big-endian two's complement of any length."""

import numpy as np

from fluvial.base.formats.columnar.records import I64, Spans

DECIMAL_BYTES = 16


def decimal_words(decimals: Spans) -> I64:
    """Return decimals of up to 16 bytes as int64[n, 2]: the low and the high word, as Arrow has them."""
    words = np.zeros((len(decimals), 2), np.int64)
    if not len(decimals.buffer):
        return words
    is_negative = (decimals.buffer.take(decimals.start, mode="clip") >= 128) & (decimals.length > 0)
    words[is_negative] = -1
    digits = words.view(np.uint8)
    last = decimals.start + decimals.length - 1
    for place in range(min(int(decimals.length.max(initial=0)), DECIMAL_BYTES)):
        np.copyto(digits[:, place], decimals.buffer.take(last - place, mode="clip"), where=decimals.length > place)
    return words
