"""Tunes the memory allocators of glibc and Arrow for services that process large batches.

All threads share one heap, and a background thread regularly trims it, which means returning its free pages to the system.
"""

import ctypes
import functools
import os
import platform
import sys
import threading
import time
from collections.abc import Callable

from fluvial.services.lifecycle import owns_process

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # from malloc.h
# Smaller blocks come from the heap instead of mmap. This is the greatest threshold that glibc accepts.
LARGEST_HEAP_BLOCK = 32 << 20
# The CPU time between trims. The next batches must fetch the returned pages again, so trims must be rare in relation to the work.
TRIM_SECONDS = 10.0
# A process that has little to do, or shares its core with others, still trims after this many times `TRIM_SECONDS` of real time.
MAX_TRIM_INTERVALS = 6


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
        _start_trimming()


@functools.cache
def _start_trimming() -> None:
    threading.Thread(target=_trim_heap_regularly, args=[time.process_time], name="heap-trimmer", daemon=True).start()


def _trim_heap_regularly(cpu_clock: Callable[[], float]) -> None:
    """Return free pages to the system.

    By itself, glibc only shrinks the heap from its end. Small blocks that live long prevent that, and the large blocks of
    batches keep moving to new pages between them. Within an hour, most of a worker's memory would be free, but resident.
    """
    trim_heap = ctypes.CDLL(None).malloc_trim
    while True:
        wait_for_trim(threading.Event().wait, cpu_clock)
        trim_heap(ctypes.c_size_t(0))


def wait_for_trim(sleep: Callable[[float], object], cpu_clock: Callable[[], float]) -> None:
    """Return when the heap should be trimmed again."""
    due_at = cpu_clock() + TRIM_SECONDS
    for _ in range(MAX_TRIM_INTERVALS):
        sleep(TRIM_SECONDS)
        if cpu_clock() >= due_at:
            return


def _share_heap_with_arrow() -> None:
    """Keep Arrow's own allocator from holding freed memory too, unless the user has chosen one. It does not import Arrow."""
    if os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system") == "system" and (
        arrow := sys.modules.get("pyarrow")
    ):
        arrow.set_memory_pool(arrow.system_memory_pool())
