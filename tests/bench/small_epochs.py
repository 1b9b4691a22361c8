"""The CPU time of a small epoch of ``buildings.sql`` in a worker's stages, without servers."""

import argparse
import gc
import os
import statistics
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
from buildings_input import DEVICES, BuildingsInput
from view_stages import Stages

HISTORY = 100_000
EVENTS_PER_EPOCH = 200
WARM_UP_EPOCHS = 5
EPOCHS = 50
START_MS = 1_780_272_000_000
_HOUR_MS = 3_600_000


class BuildingsLog:
    """Stands for a `Log`: first the devices, and then their readings."""

    def __init__(self) -> None:
        self._input = BuildingsInput()
        self.workload = SimpleNamespace(declarations=self._input.declarations.read_text(), table="devices")

    def read(self, first: int, end: int) -> Iterator[pa.Table]:
        """Yield some records."""
        if first == 0:
            yield self._input.list_initial_rows()["devices"]
        else:
            yield self._input.draw_readings(range(first - DEVICES, end - DEVICES), 1000 * START_MS)


class BuildingsStages(Stages):
    """One partition of each topic, after the history."""

    def __init__(self) -> None:
        super().__init__(BuildingsLog())
        self.now_ms = START_MS + _HOUR_MS
        self.send(DEVICES)
        self._topic = self._deployment.catalog.tables["readings"].topic
        self.run_epoch(HISTORY)

    def run_epoch(self, events: int) -> float:
        """Return the CPU milliseconds for some further readings."""
        self.cpu_seconds = 0.0
        self.now_ms += 1000
        self.send(events)
        return 1000 * self.cpu_seconds


def serve_epochs() -> None:
    """Run an epoch for each line of the input, and print its time and the checksum of all rows."""
    stages = BuildingsStages()
    gc.freeze()  # as a worker does after its start
    for _ in sys.stdin:
        print(stages.run_epoch(EVENTS_PER_EPOCH), stages.checksum, flush=True)


def start_process(checkout: Path) -> subprocess.Popen[str]:
    """Run `serve_epochs` with the code of a checkout, including its `view_stages`."""
    command = [checkout / ".venv/bin/python", "-P", __file__, "--serve"]
    environment = os.environ | {"PYTHONPATH": str(checkout / "tests/bench")}
    return subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def measure_in_turns(checkouts: Sequence[Path]) -> list[list[float]]:
    """Return the milliseconds of each epoch, by checkout. Other work on the machine then slows all of them alike."""
    times: list[list[float]] = [[] for _ in checkouts]
    with ExitStack() as stack:
        processes = [stack.enter_context(start_process(checkout)) for checkout in checkouts]
        for epoch in range(WARM_UP_EPOCHS + EPOCHS):
            checksums = set()
            for checkout, process, own_times in zip(checkouts, processes, times, strict=True):
                print(file=process.stdin, flush=True)
                if not (line := process.stdout.readline()):
                    sys.exit(f"the process of {checkout} has failed")
                milliseconds, checksum = line.split()
                own_times.append(float(milliseconds))
                checksums.add(checksum)
            if len(checksums) > 1:
                sys.exit(f"the checkouts have different rows after epoch {epoch}")
    return [own_times[WARM_UP_EPOCHS:] for own_times in times]


def main() -> None:
    """Print the times of this checkout, and of any other."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", type=Path, metavar="PATH", help="another checkout with .venv/")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve_epochs()
        return
    checkouts = [Path(__file__).resolve().parents[2], *([options.against] if options.against else [])]
    times = measure_in_turns(checkouts)
    for checkout, own_times in zip(checkouts, times, strict=True):
        print(f"{checkout}: mean {statistics.mean(own_times):.1f} ms, median {statistics.median(own_times):.1f} ms")
    if options.against:
        own_total, other_total = map(sum, times)
        print(f"{own_total / other_total:.2f} × the CPU time of {options.against}")


if __name__ == "__main__":
    main()
