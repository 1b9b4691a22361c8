"""What partitions, further workers and a resize cost the views of an application."""

import argparse
import asyncio
import signal
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from application import Application, Setup, open_application
from application_live import Traffic
from bench import Bench, Sizes
from buildings_input import BuildingsInput
from scale_out_steps import SESSION_SECONDS, measure_backfill, measure_resizes
from social_input import SocialInput

from fluvial import Declaration

INPUTS = {"buildings": BuildingsInput, "social": SocialInput}
CASES = ("1", "16", "64", "workers", "resize", "large-resize")
WALL = "backfill, wall time"
CPU = "backfill, CPU time of all workers"
BUSIEST = "backfill, CPU time of the busiest worker"
DELAY = "delay of the slowest view"
PAUSE = "longest pause"
# The case with which each is compared, and the greatest ratios that meet the targets.
BASES = {"16": "1", "64": "1", "workers": "16", "large-resize": "resize"}
TARGETS = {
    ("16", DELAY): 1.5,
    ("64", DELAY): 2.5,
    ("16", WALL): 1.25,
    ("16", CPU): 1.25,
    ("workers", CPU): 1.5,
    ("workers", BUSIEST): 0.25,
    ("large-resize", PAUSE): 2.0,
}


class ScaleOut:
    """Runs the selected cases with one application, and prints their figures."""

    def __init__(self, bench: Bench, name: str, options: argparse.Namespace) -> None:
        self._bench = bench
        self._name = name
        self._options = options
        self._events = options.likes if name == "social" else options.readings
        self._seconds: dict[tuple[str, str], float] = {}

    def run(self) -> bool:
        """Return whether all cases have ended with the right rows."""
        deployments = {
            ("1", "resize"): self._measure_default,
            ("16",): partial(self._measure_partitions, 16),
            ("workers",): self._measure_workers,
            ("64",): partial(self._measure_partitions, 64),
            ("large-resize",): self._measure_large_resize,
        }
        has_passed = True
        for cases, measure in deployments.items():
            if set(cases) & set(self._options.cases):
                try:
                    measure()
                except Exception:  # the other cases may still have results
                    self._print(cases[0], f"FAILED, so its figures are void\n{traceback.format_exc()}")
                    has_passed = False
        return has_passed

    def _measure_default(self) -> None:
        with self._deploy("1", self._events) as application:
            self._backfill("1", application)
            if "1" in self._options.cases:
                self._measure_delay("1", application)
            if "resize" in self._options.cases:
                self._resize("resize", application)

    def _measure_partitions(self, partitions: int) -> None:
        case = str(partitions)
        with self._deploy(case, self._events, partitions) as application:
            self._backfill(case, application)
            self._measure_delay(case, application)

    def _measure_workers(self) -> None:
        with self._deploy("workers", self._events, 16, tasks=self._options.workers) as application:
            self._backfill("workers", application, self._options.workers)

    def _measure_large_resize(self) -> None:
        with self._deploy("large-resize", 10 * self._events) as application:
            application.publish_initial_rows()
            application.publish_until(application.history.events)
            self._report("large-resize", "bounded run", application.catch_up().seconds)
            self._resize("large-resize", application)

    @contextmanager
    def _deploy(self, case: str, events: int, partitions: int = 1, tasks: int | None = None) -> Iterator[Application]:
        source = INPUTS[self._name]()
        tables = Declaration.from_sql(source.declarations.read_text()).tables
        kafka = {
            "topic_partitions": ",".join(f"{table.topic}={partitions}" for table in tables),
            "session_seconds": SESSION_SECONDS,
        }
        setup = Setup(events, worker={"parallelism": tasks}, kafka=kafka, input=source)
        with open_application(self._bench, setup) as application:
            self._print(case, f"{events:,} events; the log is {application.deployment.log}")
            yield application
            self._print(case, f"all {asyncio.run(application.check()):,} rows equal SQL")

    def _backfill(self, case: str, application: Application, workers: int = 1) -> None:
        backfill = measure_backfill(application, workers)
        self._report(case, WALL, backfill.seconds)
        self._report(case, CPU, sum(backfill.worker_seconds))
        self._report(case, "backfill, CPU time of the sink", backfill.sink_seconds)
        if workers > 1:
            self._report(case, BUSIEST, max(backfill.worker_seconds), compared=CPU)
            self._print(case, f"CPU seconds of each: {', '.join(f'{one:.1f}' for one in backfill.worker_seconds)}")

    def _measure_delay(self, case: str, application: Application) -> None:
        if not self._options.traffic_seconds:
            return
        live = application.run_live(Traffic(seconds=self._options.traffic_seconds, idle_seconds=0)).second_half
        self._report(case, DELAY, live.slowest_median_ms / 1000)
        self._report(case, "CPU time per second of traffic", live.busy_cores)
        application.catch_up()

    def _resize(self, case: str, application: Application) -> None:
        pauses = []
        for resize in measure_resizes(application, (4, 2), self._options.resize_processes):
            self._report(case, f"`apply` to {resize.tasks} tasks", resize.seconds)
            self._report(case, f"pause on the way to {resize.tasks} tasks", resize.pause_seconds)
            pauses.append(resize.pause_seconds)
        self._report(case, PAUSE, max(pauses))

    def _report(self, case: str, figure: str, seconds: float, compared: str | None = None) -> None:
        self._seconds[case, figure] = seconds
        text = f"{figure}: {seconds:.2f} s"
        if base_seconds := self._seconds.get((BASES.get(case, ""), compared or figure)):
            ratio = seconds / base_seconds
            text += f", {ratio:.2f} × case {BASES[case]}"
            if target := TARGETS.get((case, figure)):
                text += f" (target {target} ×: {'met' if ratio <= target else 'missed'})"
        self._print(case, text)

    def _print(self, case: str, text: str) -> None:
        print(f"{time.strftime('%X')} {self._name}, case {case}: {text}", flush=True)


def main() -> int:
    """Run the selected cases, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("--applications", nargs="+", choices=list(INPUTS), default=list(INPUTS), help="what to deploy")
    add("--cases", nargs="+", choices=CASES, default=CASES, help="what to measure")
    add("--readings", type=int, default=2_000_000, help="history of buildings.sql; large-resize has ten times as many")
    add("--likes", type=int, default=300_000, help="the same for social.sql")
    add("--traffic-seconds", type=int, default=60, help="live traffic for each delay; 0 for none")
    add("--workers", type=int, default=8, help="the workers and tasks of that case")
    add("--resize-processes", type=int, default=1, help="the processes of `fluvial run` during a resize")
    add("--cluster", type=Path, metavar="FOLDER", help="use the running servers of this .fluvial folder")
    options = parser.parse_args()
    build = Path(__file__).resolve().parents[2] / "build"
    build.mkdir(exist_ok=True)
    with closing(Bench(build, Sizes(), print, options.cluster)) as bench:
        outcomes = [ScaleOut(bench, name, options).run() for name in options.applications]
    return int(not all(outcomes))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that services are stopped, and their data deleted
    sys.exit(main())
