"""Settings of the memory allocator for services that process large batches."""

import ctypes
import os
import platform
import sys

from fluvial.run.lifecycle import owns_process

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # from malloc.h
# The greatest threshold that glibc accepts.
LARGEST_HEAP_BLOCK = 32 << 20


def reuse_batch_memory() -> None:
    """Let all threads take the memory of their batches from one heap.

    By default, glibc keeps freed memory separately for each thread, and maps large blocks anew, which costs page faults.
    Call it before any client of Kafka starts its threads: heaps that exist stay in use, and glibc fixes their limit early.
    """
    if owns_process() and platform.libc_ver()[0] == "glibc":
        set_option = ctypes.CDLL(None).mallopt
        set_option(M_ARENA_MAX, 1)
        set_option(M_MMAP_THRESHOLD, LARGEST_HEAP_BLOCK)
        set_option(M_TRIM_THRESHOLD, 2 * LARGEST_HEAP_BLOCK)
        _share_heap_with_arrow()


def _share_heap_with_arrow() -> None:
    """Keep Arrow's own allocator from holding freed memory too, unless the user has chosen one. It does not import Arrow."""
    if os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system") == "system" and (
        arrow := sys.modules.get("pyarrow")
    ):
        arrow.set_memory_pool(arrow.system_memory_pool())
