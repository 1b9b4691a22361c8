"""Measures the upkeep of a table with many files, with Kafka and the storage in memory.

PYTHONPATH=tests python tests/bench/many_files.py [FILES]
"""

import gc
import sys
import time
from collections import defaultdict
from functools import partial
from statistics import median

from support.many_files import ManyFiles

ROUNDS = 3


def main(file_count: int = 100_000) -> None:
    table = ManyFiles(file_count)
    gc.collect()
    gc.freeze()  # a full collection would count for whichever step it interrupts
    cpu_seconds = defaultdict(list)
    written_bytes = defaultdict(list)

    def run_timed(name, step):
        started = time.process_time()
        step()
        cpu_seconds[name].append(time.process_time() - started)

    for _ in range(ROUNDS):
        for name, step in table.list_steps().items():
            written_bytes[name].append(table.count_written_bytes(partial(run_timed, name, step)))
    for name, seconds in cpu_seconds.items():
        print(f"{name:26} {1_000 * median(seconds):8.1f} ms {median(written_bytes[name]):12,} bytes")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
