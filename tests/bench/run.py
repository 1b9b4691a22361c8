"""Benchmark of fluvial and comparable systems on this machine: ``python tests/bench/run.py``, or ``make bench``.

Wall time, CPU time and peak memory are measured from outside, in the same way for all. Backfills count from the start of the
process to its end. For Flink beside a worker alone, the first fifth of the events is the warm-up: process start, group join,
JIT compilers of the JVM.
"""

import argparse
import json
import os
import platform
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import fields, replace
from pathlib import Path

import report
from bench import Bench, Result, Sizes, median_result
from cases import CASES, SUITES
from environments import UnavailableError
from page_tables import format_tables
from releases import ROOT, THIS_RELEASE, Release, other_release
from targets import check_targets

QUICK = Sizes(
    events=1_000_000,
    application_events=1_000_000,
    backfill_events=1_000_000,
    backfill_sensors=1_000,
    warm_up_events=0,
    nexmark_events=100_000,
    view_records=1_000_000,
    social_likes=100_000,
    fleet_devices=20_000,
    traffic_seconds=20,
    rate_seconds=60,
)


def main() -> int:
    """Measure, print results and targets, and write them as JSON; return 1 if a case failed."""
    options = _options()
    names = options.only.split(",") if options.only else list(SUITES[options.suite])
    if unknown := [n for n in names if n not in CASES]:
        _echo(f"unknown case {unknown[0]}; available: {', '.join(CASES)}")
        return 2
    chosen_sizes = {f.name: size for f in fields(Sizes) if (size := getattr(options, f.name)) is not None}
    sizes = replace(QUICK if options.quick else Sizes(), **chosen_sizes)
    build = ROOT / "build"
    build.mkdir(exist_ok=True)
    try:
        releases = [THIS_RELEASE, *([other_release(options.against, build, _echo)] if options.against else [])]
    except UnavailableError as error:
        _echo(f"--against: {error}")
        return 2
    _echo(_machine())
    bench = Bench(build, sizes, _echo, options.cluster)
    try:
        if options.prepare:
            for prepare in filter(None, dict.fromkeys(CASES[name].prepare for name in names)):
                prepare(bench)
            return 0
        turns = take_turns(names, releases, options.repeats or (1 if options.quick else None))
        results, skipped, has_failed = _measure(bench, turns, options.json)
    finally:
        bench.close()
    print(f"\n{_machine()}\n{sizes}\n")
    print(report.table(list(results.values())))
    print(f"\n{format_tables(results)}\n\n{check_targets(results)}")
    print(*(f"no result of {name}: {reason}" for name, reason in skipped.items()), f"wrote {options.json}", sep="\n")
    return int(has_failed)


def take_turns(names: Sequence[str], releases: Sequence[Release], repeats: int | None) -> Iterator[tuple[str, Release]]:
    """Yield the runs in their order: group by group, and within a group round by round."""
    for group in dict.fromkeys(CASES[name].group for name in names):
        runs = {name: repeats or CASES[name].runs for name in names if CASES[name].group == group}
        for round_number in range(max(runs.values())):
            for name in (name for name, count in runs.items() if round_number < count):
                for release in releases if CASES[name].has_releases else releases[:1]:
                    yield name, release


def _measure(
    bench: Bench, turns: Iterator[tuple[str, Release]], file: Path
) -> tuple[dict[str, Result], dict[str, str], bool]:
    """Return the medians, why cases have no result, and whether one failed. ``file`` is written after each run."""
    runs: dict[str, list[Result]] = {}
    results: dict[str, Result] = {}
    skipped: dict[str, str] = {}
    has_failed = False
    for case, bench.release in turns:
        name, started = case + bench.release.suffix, time.monotonic()
        if name in skipped:
            continue
        try:
            result = replace(CASES[case].measure(bench), name=name)
        except UnavailableError as e:
            skipped[name] = str(e)
            _echo(f"{name}: skipped: {e}")
        except Exception as e:
            skipped[name], has_failed = f"{type(e).__name__}: {e}", True
            _echo(f"{name}: failed: {type(e).__name__}: {e}")
        else:
            runs.setdefault(name, []).append(result)
            results[name] = median_result(runs[name])
            _echo(report.run_text(result, time.monotonic() - started))
        file.write_text(json.dumps(report.as_json(results, skipped), indent=1) + "\n")
    return results, skipped, has_failed


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add, usual = parser.add_argument, Sizes()
    add("--suite", choices=list(SUITES), default="headline", help="the cases to measure (default: headline)")
    add("--only", metavar="NAME,NAME", help=f"only measure these cases: {', '.join(CASES)}")
    add("--against", metavar="PATH|REVISION", help="also measure another release, in turns, as NAME@other")
    add(
        "--repeats",
        type=_positive,
        help="runs of each case (default: 2 of most backfills, otherwise 1)",
    )
    add("--cluster", type=Path, metavar="FOLDER", help="use the running servers of this .fluvial folder")
    add("--prepare", action="store_true", help="only fill the input topics, which are kept for later runs")
    add("--json", type=Path, default=ROOT / "build" / "bench.json", help="file of the results (build/bench.json)")
    add("--quick", action="store_true", help="small inputs, and one run per case")
    add("--events", type=_positive, help=f"the worker alone gets 4 or 10 times so many events ({usual.events:,})")
    add("--application-events", type=_positive, help=f"readings of 2,000 devices ({usual.application_events:,})")
    add("--backfill-events", type=_positive, help=f"events of the sensors' backfill ({usual.backfill_events:,})")
    add("--backfill-sensors", type=_positive, help=f"its sensors, of four series each ({usual.backfill_sensors:,})")
    add(
        "--warm-up-events",
        type=_count,
        help=f"events that warm the servers up; 0 for no warm-up ({usual.warm_up_events:,})",
    )
    add("--live-series", type=_positive, help=f"series of live traffic ({usual.live_series:,})")
    add("--live-minutes", type=_positive, help=f"its duration ({usual.live_minutes})")
    add("--nexmark-events", type=_positive, help=f"persons, auctions and bids of Nexmark ({usual.nexmark_events:,})")
    add(
        "--view-records",
        type=_positive,
        help=f"scales the cases of the suite views ({usual.view_records:,})",
    )
    add("--social-likes", type=_positive, help=f"history of the social feed ({usual.social_likes:,})")
    add("--fleet-devices", type=_positive, help=f"devices of the large fleet ({usual.fleet_devices:,})")
    add("--traffic-seconds", type=_positive, help=f"live traffic of both ({usual.traffic_seconds})")
    add("--rate-seconds", type=_positive, help=f"for how long the highest rate must hold ({usual.rate_seconds})")
    add("--first-rate", type=_positive, help="try this rate of likes and then lower ones, instead of searching")
    add("--flink-state", choices=("hashmap", "rocksdb"), help=f"state backend for applications ({usual.flink_state})")
    add("--flink-heap-gb", type=_positive, help=f"Flink's heap for applications ({usual.flink_heap_gb})")
    add("--flink-slots", type=_numbers, metavar="N,N", help="slots that Flink tries; the faster counts (1,2)")
    return parser.parse_args()


def _positive(text: str) -> int:
    if not text.replace("_", "").isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number")
    return int(text)


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(map(_positive, text.split(",")))


def _count(text: str) -> int:
    return 0 if text == "0" else _positive(text)


def _machine() -> str:
    model = next(
        (
            line.partition(":")[2].strip()
            for line in Path("/proc/cpuinfo").read_text().splitlines()
            if "model name" in line
        ),
        platform.machine(),
    )
    load = ", ".join(f"{x:.1f}" for x in os.getloadavg())
    return f"{os.cpu_count()} × {model}, Python {platform.python_version()}, load {load}"


def _echo(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that services are stopped, and their data deleted
    sys.exit(main())
