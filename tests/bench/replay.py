"""A replay of the backfill's log, which finds that all rows of ``sensor_minute`` are right.

The time runs from the start of the process to its end. The backfill before it is not measured.
"""

import re

from backfill import choose_input, filled_deployment
from backfill_inputs import START
from bench import Bench, Result
from expected_rows import WrongRowsError

REPLAY = ("replay", "sensor_minute", "--from", START)
DIFFERENT_ROWS = re.compile(r"[1-9][\d,]*  rows (?:are|would be) (?:changed|added)")


def measure_replay(bench: Bench) -> Result:
    """`fluvial replay`, after the same with ``--dry-run``.

    Raises:
        WrongRowsError: the replay has other rows than the backfill.
    """
    with filled_deployment(bench, choose_input(bench)) as deployment:
        deployment.run("run", "--until-caught-up")
        dry_run = deployment.run(*REPLAY, "--dry-run")
        with bench.server_usage() as figures:
            usage = deployment.run(*REPLAY)
        output = deployment.log.read_text()
    if different := DIFFERENT_ROWS.search(output):
        raise WrongRowsError(f"the replay is not one of an unchanged range: {different[0]}")
    figures |= {"wall seconds": usage.seconds, "CPU seconds": usage.cpu_seconds, "dry run seconds": dry_run.seconds}
    note = re.findall(r"[\d,]+  rows are unchanged", output)[-1].replace("  ", " ")
    events = bench.sizes.backfill_events
    return Result("replay", events, usage.seconds, usage.cpu_seconds, usage.peak_mb, note, figures=figures)
