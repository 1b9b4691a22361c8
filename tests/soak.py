"""Run all kinds of random tests with new seeds until the time limit: ``make soak MINUTES=60``.

Commands that fail are added to tests/found-by-soak.txt, and `make test` repeats them. Finally, the fault report is written.
"""

import argparse
import itertools
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

from support.soak_failures import ROOT, start
from support.trials import report

KINDS = (
    "pytest -q --keep-failures tests/simulation --seeds 300",
    "pytest -q --keep-failures tests/unit tests/contract --hypothesis-profile fresh --hypothesis-seed {seed}",
    "python tests/faults/run.py --seed {seed}",
    "python tests/faults/run.py --row 24 --events 200000 --seed {seed}",
    *(
        f"SEED={{seed}} pytest -q --keep-failures {file.relative_to(ROOT)}"
        for file in sorted(ROOT.glob("tests/faults/trials_*.py"))
    ),
)


def main() -> int:
    """Run the commands; return 1 if one failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    deadline = time.monotonic() + 60 * parser.parse_args().minutes
    rng = random.SystemRandom()
    failed = 0
    # Each round runs all kinds once in random order.
    for kind in itertools.chain.from_iterable(rng.sample(KINDS, len(KINDS)) for _ in itertools.count()):
        command = kind.format(seed=rng.randrange(1, 10**6))
        print(f"$ {command}", flush=True)
        status = _run(command, deadline)
        if status is None:
            break
        failed += status != 0
    if report.read():
        report.write_page()
    print(f"{failed} commands failed" + ("; see tests/found-by-soak.txt" if failed else ""))
    return 1 if failed else 0


def _run(command: str, deadline: float) -> int | None:
    """Run a command and return its exit status; at the time limit, stop it with SIGTERM and return None."""
    process = start(command)
    try:
        return process.wait(max(0.0, deadline - time.monotonic()))
    except subprocess.TimeoutExpired:
        return None
    finally:
        if process.poll() is None:
            process.send_signal(signal.SIGTERM)
            process.wait()


if __name__ == "__main__":
    sys.exit(main())
