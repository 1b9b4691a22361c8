"""Run fault trials on their own servers, store the results and write the fault report: ``make faults``.

make faults                      one trial of each row
make faults TRIALS=20            twenty of each
make faults MINUTES=60           as many rounds as an hour allows
make faults ROW=4 SEED=17        repeat one trial
make ledger EVENTS=1000000       only row 24, in which devices send this number of events
"""

import argparse
import itertools
import logging
import random
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from fluvial.operations.cluster import ClusterSpec, LocalCluster
from support.soak_failures import keep
from support.trials import devices, report
from support.trials.devices import DeviceTrial
from support.trials.scenarios import ROWS
from support.trials.trial import Trial, ViewTrial

FOLDER = report.RECORD.parent / "faults"


def main() -> int:
    """Run the trials; return 1 if an invariant was violated."""
    options = _options()
    logging.basicConfig(level=logging.ERROR)
    # Raise KeyboardInterrupt, so that the servers and processes are stopped too.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    rows = options.row.split(",") if options.row else [*ROWS, str(devices.ROW)]
    failed = False
    with tempfile.TemporaryDirectory(prefix="fluvial-faults-") as folder:
        nodes = 0 if rows == [str(devices.ROW)] else 1
        cluster = LocalCluster(Path(folder) / "cluster", ClusterSpec(nodes=nodes, ports="any", proxied=True))
        try:
            cluster.start(lambda step: print(step.subject, step.message, file=sys.stderr))
            for row, seed in _trials(rows, options):
                outcome = _trial(row, seed, options.events, cluster).run()
                outcome.record()
                if outcome.violations:
                    failed = True
                    keep(f"python tests/faults/run.py --row {row} --seed {seed} --events {options.events}")
        finally:
            cluster.wipe()
    if not options.row:
        report.write_page()
    return int(failed)


def _trial(row: str, seed: int, events: int, cluster: LocalCluster) -> Trial:
    if row in ROWS:
        return ViewTrial(ROWS[row], seed, cluster.settings, FOLDER, cluster)
    share = events / 1_000_000
    return DeviceTrial(
        seed, cluster.settings, FOLDER, cluster, events=events, devices=4, kills=max(2, round(20 * share)),
        cuts=max(4, round(24 * share)), broker_kills=max(1, round(3 * share)),
    )  # fmt: skip


def _trials(rows: list[str], options: argparse.Namespace) -> Iterator[tuple[str, int]]:
    """Yield (row, seed) until the requested number of rounds or the time limit is reached."""
    deadline = time.monotonic() + options.minutes * 60 if options.minutes else None
    seeds = random.Random()
    for n in itertools.count():
        for row in rows:
            if deadline is not None and time.monotonic() > deadline:
                return
            yield row, seeds.randrange(1, 10**6) if options.seed is None else options.seed + n
        if deadline is None and n + 1 >= options.trials:
            return


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--row", default="", help="rows, comma separated (default: all)")
    parser.add_argument("--seed", type=int, help="the first seed (default: random)")
    parser.add_argument("--trials", type=int, default=1)
    parser.add_argument("--minutes", type=float, default=0.0)
    parser.add_argument("--events", type=int, default=20_000, help="events that devices send in row 24")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
