"""Large arrays in mapped memory, as checkpoints hold them."""

import contextlib
import mmap
from typing import Any

import numpy as np
from numpy.typing import NDArray


def mapped(n: int, kind: np.dtype[Any]) -> NDArray[Any]:
    """Return n zeroed rows that take no memory until they are used, and none after they are deleted.

    The C library would keep freed arrays of up to 32 MB, for each thread.
    """
    if n * kind.itemsize < 1 << 20:
        return np.zeros(n, kind)
    memory = mmap.mmap(-1, n * kind.itemsize, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError, AttributeError):  # not every system has huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)
    return np.frombuffer(memory, kind)
