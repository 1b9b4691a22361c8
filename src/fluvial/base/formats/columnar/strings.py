"""Copies columns of byte strings into new buffers, without an object per string.

`joined` builds record keys from several fields. `compact_strings` makes strings adjacent that are scattered over a larger buffer,
such as a fetch, so that they can become the contents of a pack or an Arrow array. In `Spans`, a negative length means null.
"""

from collections.abc import Sequence

import numpy as np

from fluvial.base.compiling import copy_bytes, kernel
from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import Spans


def one_buffer(columns: Sequence[Spans]) -> Sequence[Spans]:
    """Return the same strings as spans of a single buffer (without a copy if they already share one)."""
    first = columns[0].buffer
    if all(c.buffer is first for c in columns):
        return columns
    bases = np.cumsum([0] + [len(c.buffer) for c in columns[:-1]])
    joined = np.concatenate([c.buffer for c in columns])
    return [Spans(joined, c.start + base, c.length) for c, base in zip(columns, bases.tolist(), strict=True)]


def joined(columns: Sequence[Spans], separator: bytes = b"|") -> Spans:
    """Join the strings of each row with a separator. A null counts as empty, but a single column is returned unchanged."""
    if len(columns) == 1:
        return columns[0]
    columns = one_buffer(columns)
    start = np.stack([c.start for c in columns])
    length = np.maximum(np.stack([c.length for c in columns]), 0)
    total = length.sum(axis=0) + (len(columns) - 1) * len(separator)
    ends = np.cumsum(total)
    out = np.empty(int(ends[-1]) if len(ends) else 0, np.uint8)
    _join(read_only(columns[0].buffer), start, length, np.frombuffer(separator, np.uint8), out)
    return Spans(out, ends - total, total)


def compact_strings(strings: Spans) -> Spans:
    """Return a copy of strings, in their order, in a buffer without any other bytes. Nulls stay null."""
    length = np.maximum(strings.length, 0)
    ends = np.cumsum(length)
    out = np.empty(int(ends[-1]) if len(ends) else 0, np.uint8)
    start = np.array(strings.start, ndmin=2)
    _join(read_only(strings.buffer), start, length[np.newaxis], np.frombuffer(b"", np.uint8), out)
    return Spans(out, ends - length, strings.length)


@kernel
def _join(b, start, length, separator, out):
    """Write the strings of each row to ``out``, with separators between them, and row after row.

    ``start`` and ``length`` are int64[columns, rows], and locate the strings in the buffer ``b``. No length may be negative.
    """
    p = 0
    for i in range(start.shape[1]):
        for f in range(len(start)):
            if f > 0:
                for j in range(len(separator)):
                    out[p] = separator[j]
                    p += 1
            copy_bytes(out, p, b, start[f, i], length[f, i])
            p += length[f, i]
