"""A worker, sink or copier has one heap, however many threads its clients start. Further ones would keep freed memory."""

import platform
import subprocess
import sys

import pytest

from fluvial.services.memory import wait_for_trim

PROGRAM = """
import ctypes
import sys
import threading

from fluvial.cli import main
from fluvial.deployment.monitoring import servers


def start_threads_and_list_heaps(*_):
    together = threading.Barrier(12)
    threads = [threading.Thread(target=lambda: (bytes(10_000), together.wait())) for _ in range(together.parties)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    ctypes.CDLL(None).malloc_stats()
    sys.exit(0)


# The first step that contacts Kafka.
servers.require = start_threads_and_list_heaps
main(sys.argv[1:])
"""


@pytest.mark.extended
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
@pytest.mark.parametrize("command", ["worker", "run", "copier", "sink", "storage restore"])
def test_threads_of_the_first_clients_get_no_heaps(command: str, tmp_path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *command.split()], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    # A library may have started a thread while it was imported.
    assert 1 <= done.stderr.count("Arena ") <= 2


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
@pytest.mark.parametrize("imported_before", ["sys", "pyarrow"])
@pytest.mark.extended
def test_arrow_uses_that_heap(imported_before: str, monkeypatch) -> None:
    monkeypatch.delenv("ARROW_DEFAULT_MEMORY_POOL", raising=False)
    program = f"""
import {imported_before}
from fluvial.services.memory import reuse_batch_memory
reuse_batch_memory()
import pyarrow
print(pyarrow.default_memory_pool().backend_name)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "system\n"


FRAGMENTING_PROGRAM = """
import time

import psutil

from fluvial.services import memory

memory.TRIM_SECONDS = 0.05
memory.reuse_batch_memory()
process = psutil.Process()
resident_before = process.memory_info().rss
batches = [b"x" * (4 << 20) for _ in range(50)]
del batches[:-1]  # the last one keeps the end of the heap in place
while process.memory_info().rss > resident_before + (50 << 20):
    time.sleep(0.01)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
@pytest.mark.slow
def test_free_memory_inside_the_heap_is_returned() -> None:
    assert subprocess.run([sys.executable, "-c", FRAGMENTING_PROGRAM], timeout=120, check=False).returncode == 0


@pytest.mark.parametrize(("cores", "seconds"), [(1.5, 10), (0.25, 40), (0.0, 60)])
def test_heap_is_trimmed_in_proportion_to_the_work(cores, seconds):
    pauses = []
    wait_for_trim(pauses.append, lambda: cores * sum(pauses))
    assert sum(pauses) == seconds
