"""Arrays of records that consist of 64-bit words, as states and checkpoints hold them."""

import contextlib
import mmap
from typing import Any

import numpy as np
from numpy.typing import NDArray

Table = NDArray[Any]


def as_words(table: Table) -> NDArray[Any]:
    """Return an array of records as a table of numbers, one column for each field (a view)."""
    return table.view(np.int64).reshape(len(table), table.dtype.itemsize // 8)


def as_records(words: NDArray[Any], kind: np.dtype[Any]) -> Table:
    """Return a table of numbers as an array of records (a view if it is contiguous)."""
    return np.ascontiguousarray(words).view(kind).reshape(len(words))


def mapped(n: int, kind: np.dtype[Any]) -> Table:
    """Return n zeroed rows that take no memory until they are used, and none after they are deleted.

    The C library would keep freed arrays of up to 32 MB, for each thread.
    """
    if n * kind.itemsize < 1 << 20:
        return np.zeros(n, kind)
    memory = mmap.mmap(-1, n * kind.itemsize, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError, AttributeError):  # not every system has huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)
    return np.frombuffer(memory, kind)
