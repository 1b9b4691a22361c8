"""The CPU time of a small epoch of ``buildings.sql`` in a worker's stages, without servers."""

import argparse
import gc
import os
import statistics
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import duckdb
import pyarrow as pa
from buildings_input import BuildingsInput
from view_stages import ViewStages

from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView

HISTORY = 100_000
EVENTS_PER_EPOCH = 200
WARM_UP_EPOCHS = 5
EPOCHS = 50
START_MS = 1_780_272_000_000
_HOUR_MS = 3_600_000


class BuildingsStages(ViewStages):
    """One partition of each topic, after the history. ``checksum`` is that of all published rows, in any order."""

    def __init__(self) -> None:
        self._input = BuildingsInput()
        super().__init__(self._input.declarations.read_text())
        self._database = duckdb.connect(config={"threads": 1})
        self._readings = 0
        self.checksum = 0
        self.now_ms = START_MS + _HOUR_MS
        self.append(self.catalog.tables["devices"].topic, self._input.list_initial_rows()["devices"])
        self.end_epoch()
        self.run_epoch(HISTORY)

    def run_epoch(self, events: int) -> float:
        """Return the CPU milliseconds for some further readings."""
        self.cpu_seconds = 0.0
        self.now_ms += 1000
        readings = self._input.draw_readings(range(self._readings, self._readings + events), 1000 * START_MS)
        self._readings += events
        self.append(self.catalog.tables["readings"].topic, readings)
        self.end_epoch()
        return 1000 * self.cpu_seconds

    def note_changes(self, view: PlannedView, changes: pa.Table) -> None:
        """Add the hashes of new rows, and subtract those of removed ones."""
        texts = ", ".join(f'"{column.name}"::VARCHAR' for column in view.columns)
        [(total,)] = self._database.from_arrow(changes).aggregate(f"sum({SIGN} * hash({texts})::HUGEINT)").fetchall()
        self.checksum += total or 0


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
