"""The results of fault trials, endurance and simulation: stored in ``build/faults.ndjson``, and published in the docs."""

import json
import os
import platform
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[3]
RECORD = ROOT / "build" / "faults.ndjson"
PAGE = ROOT / "docs" / "reference" / "faults-report.md"
HEAD = """# Fault report

The latest results of the runs that [testing](../testing.md) explains. Each run checks the
[invariants](../testing.md#invariants). `make faults-report` writes this page."""
TRIALS_HEAD = """## Fault trials

`make faults` and `make faults-of-servers`. After each trial, the log, the tables and the ledger are compared with the oracle.
A recovery is the time from killing a process until its group has committed all records that were in the log then.
Trials with `acks=1` or unclean leader election show that these settings lose records; that is no violation."""
ENDURANCE_ROW, SIMULATION_ROW = 30, 31

# The seed of trials that pytest runs: `make faults-of-servers SEED=17`.
SEED = int(os.environ.get("SEED") or 1)


@dataclass
class Outcome:
    """The result of a trial. ``recoveries`` are in seconds, ``peak_mb`` is the resident memory of the largest process.

    ``seen`` has further measurements by name, with times in seconds.
    """

    row: int
    title: str
    seed: int = SEED
    events: int = 0
    rows: int = 0
    faults: list[str] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    recoveries: list[float] = field(default_factory=list)
    phases: dict[str, float] = field(default_factory=dict)
    peak_mb: float = 0.0
    seconds: float = 0.0
    seen: dict[str, object] = field(default_factory=dict)

    def record(self) -> None:
        """Add the trial to the stored results."""
        RECORD.parent.mkdir(parents=True, exist_ok=True)
        with RECORD.open("a") as out:
            out.write(json.dumps({"at": _now(), **asdict(self)}) + "\n")
        recovery = f", recovered in at most {max(self.recoveries):.1f} s" if self.recoveries else ""
        more = f": {json.dumps(self.seen, ensure_ascii=False)}" if self.seen else ""
        print(
            f"row {self.row}, {self.title}, seed {self.seed}: {self.events:,} events, {len(self.faults)} faults{recovery}, "
            f"{len(self.violations)} violations{more}",
            *self.violations, sep="\n  ", flush=True,
        )  # fmt: skip

    def require_invariants(self) -> None:
        """Add the trial to the stored results, and fail the test if an invariant was violated."""
        self.record()
        assert not self.violations, "\n".join(self.violations)


def read() -> list[dict[str, Any]]:
    """Return the results of all trials."""
    return [json.loads(line) for line in RECORD.read_text().splitlines()] if RECORD.exists() else []


def write_page() -> None:
    """Write the fault report from the stored results."""
    PAGE.write_text(page(read()))


def page(runs: Sequence[dict[str, Any]]) -> str:
    """Return the report as Markdown. It has a section for each kind of run that has results."""
    trials = [run for run in runs if run["row"] not in (ENDURANCE_ROW, SIMULATION_ROW)]
    simulations = [run for run in runs if run["row"] == SIMULATION_ROW]
    sections = [
        HEAD,
        _machine(),
        _violations(runs),
        *(_endurance(run) for run in runs if run["row"] == ENDURANCE_ROW),
        *([_simulation(simulations)] if simulations else []),
        *([TRIALS_HEAD, _trials_table(trials)] if trials else []),
    ]
    return "\n\n".join(sections) + "\n"


def percentile(values: Sequence[float], share: float) -> float:
    """Return the smallest value v for which at least ``share`` of the values are ≤ v."""
    ordered = sorted(values)
    return ordered[max(0, -int(-share * len(ordered) // 1) - 1)]


def _violations(runs: Sequence[dict[str, Any]]) -> str:
    lines = [f"- row {run['row']}, seed {run['seed']}: {line}" for run in runs for line in run["violations"]]
    return "Violations, by seed:\n\n" + "\n".join(lines) if lines else "No violations."


def _endurance(run: dict[str, Any]) -> str:
    phases, seen = run["phases"], run["seen"]
    # A fault is noted as "time action target".
    actions = Counter(" ".join(fault.split()[1:3]).rstrip("-0123456789") for fault in run["faults"])
    facts = {
        "under load": f"{(phases['sent'] - phases['at work']) / 60:.0f} minutes",
        "acknowledged events": f"{run['events']:,}",
        "faults": ", ".join(f"{action}: {count}" for action, count in sorted(actions.items())),
        "runs of `fluvial apply` until the change was done": seen["runs of apply"],
        "rows compared with SQL": f"{run['rows']:,}",
        "alerts compared with the tables": f"{sum(seen.get('alerts', {}).values()):,}",
        "largest process": f"{run['peak_mb']:.0f} MB",
        "levels, at 50 to 70 % and in the last fifth": "<br>".join(seen["levels"]),
        "violations": len(run["violations"]),
    }
    lines = "".join(f"\n| {name} | {fact} |" for name, fact in facts.items())
    return f"## Endurance\n\n`make endurance SEED={run['seed']}`, on three brokers and three nodes.\n\n| | |\n|---|---|{lines}"


def _simulation(runs: Sequence[dict[str, Any]]) -> str:
    seeds, failed = sum(run["seen"]["seeds"] for run in runs), sum(len(run["violations"]) for run in runs)
    return f"## Simulation\n\n`pytest tests/simulation --seeds`: of {seeds:,} new seeds, {failed:,} failed."


def _trials_table(trials: Sequence[dict[str, Any]]) -> str:
    rows: dict[tuple[int, str], list[dict[str, Any]]] = {}
    for trial in trials:
        rows.setdefault((trial["row"], trial["title"]), []).append(trial)
    lines = [
        "| # | Fault | Trials | Faults | Events | Rows | Violations | Recoveries | p50 s | p99 s | max s | Peak MB |",
        "|---|---|---|---|---|---|---|---|---|---|---|---|",
        *(_line(row, title, of_row) for (row, title), of_row in sorted(rows.items())),
        _line("", "**all**", trials),
    ]
    return "\n".join(lines)


def _line(row: int | str, title: str, trials: Sequence[dict[str, Any]]) -> str:
    recoveries = [r for t in trials for r in t["recoveries"]]
    times = [f"{percentile(recoveries, q):.1f}" for q in (0.5, 0.99, 1.0)] if recoveries else ["–"] * 3
    cells = (
        row, title, len(trials), sum(len(t["faults"]) for t in trials), f"{sum(t['events'] for t in trials):,}",
        f"{sum(t['rows'] for t in trials):,}", sum(len(t["violations"]) for t in trials), len(recoveries), *times,
        f"{max((t['peak_mb'] for t in trials), default=0):.0f}",
    )  # fmt: skip
    return f"| {' | '.join(map(str, cells))} |"


def _machine() -> str:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return (
        f"{_now()[:10]}, {platform.system()} on {platform.machine()}, {os.cpu_count()} cores, {memory:.0f} GiB, servers and "
        "clients on the same machine."
    )


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
