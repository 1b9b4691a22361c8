"""The results of fault trials, endurance and simulation: stored in ``build/faults.ndjson``, and published in the docs."""

import json
import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import fluvial

ROOT = Path(__file__).parents[3]
RECORD = ROOT / "build" / "faults.ndjson"
PAGE = ROOT / "docs" / "reference" / "faults-report.md"
HEAD = """# Fault report

These are the latest results of the long [tests](../../tests/README.md), in which servers and clients share one machine. A
violation is a breach of one of the [invariants](../../tests/README.md#invariants), such as a lost event, a wrong row, or
memory that exceeds its ceiling. `make faults-report` writes this page.

Results marked 0.6.0 are from that release. Except in the year of an application, most of their rows were computed by its separate
engine for Python declarations, and not by views."""
TRIALS_HEAD = """## Fault trials

`make faults` and `make faults-of-servers` run these, and a line adds up all trials of its fault. After each trial, the log,
the views, the dead letters and the ledger are compared with the published events. A recovery is the time from killing a
process until its group has committed all records that were in the log then. Trials with `acks=1` or unclean leader election
show that these settings lose records, which is no violation."""
TRIALS_COLUMNS = """| # | fault | faults | events | rows compared | violations | median recovery, and longest |
|---|---|---|---|---|---|---|"""
ENDURANCE_ROW, SIMULATION_ROW = 30, 31
YEAR_ROW = 32
YEAR_HEADING = "## A year of an application"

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
            circumstances = {"version": fluvial.__version__, "at": _now(), "machine": _machine()}
            out.write(json.dumps(circumstances | asdict(self)) + "\n")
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
    """Update the fault report with the stored results."""
    PAGE.write_text(page(read(), PAGE.read_text()))


def page(runs: Sequence[dict[str, Any]], published: str = "") -> str:
    """Return the report as Markdown. The runs take hours, so what they don't replace is kept from the ``published`` report."""
    sections = {text.partition("\n")[0]: text.strip() for text in re.split(r"^(?=## )", published, flags=re.MULTILINE)}
    endurance, simulations = ([run for run in runs if run["row"] == row] for row in (ENDURANCE_ROW, SIMULATION_ROW))
    trials = [run for run in runs if run["row"] not in (ENDURANCE_ROW, SIMULATION_ROW, YEAR_ROW)]
    years = [run for run in runs if run["row"] == YEAR_ROW]
    parts = (
        HEAD,
        _endurance(years[-1], YEAR_HEADING, "application") if years else sections.get(YEAR_HEADING),
        _endurance(endurance[-1], "## Endurance", "examples") if endurance else sections.get("## Endurance"),
        _simulation(simulations) if simulations else sections.get("## Simulation"),
        _trials(trials, sections.get("## Fault trials", "")),
    )
    return "\n\n".join(filter(None, parts)) + "\n"


def percentile(values: Sequence[float], share: float) -> float:
    """Return the smallest value v for which at least ``share`` of the values are ≤ v."""
    ordered = sorted(values)
    return ordered[max(0, -int(-share * len(ordered) // 1) - 1)]


def _violations(runs: Sequence[dict[str, Any]]) -> str:
    """Return the number of violations and their texts, for a cell of a table."""
    lines = [f"seed {run['seed']}: {line}" for run in runs for line in run["violations"]]
    return "<br>".join([str(len(lines)), *(" ".join(line.replace("|", "/").split()) for line in lines)])


def _endurance(run: dict[str, Any], heading: str, part: str) -> str:
    phases, seen = run["phases"], run["seen"]
    # A fault is noted as "time action target".
    actions = Counter(" ".join(fault.split()[1:3]).rstrip("-0123456789") for fault in run["faults"])
    facts = {
        "whole run, with its set-up": f"{run['seconds'] / 60:.0f} minutes" if "steps" in seen else None,
        "under load": f"{(phases['sent'] - phases['at work']) / 60:.0f} minutes" if "sent" in phases else "aborted",
        "acknowledged events": f"{run['events']:,}",
        "operations": f"{len(seen['steps'])}: `{' '.join(seen['steps'])}`" if "steps" in seen else None,
        "faults": ", ".join(f"{action}: {count}" for action, count in sorted(actions.items())),
        "runs of `fluvial apply` until the change was done": seen.get("runs of apply"),
        **seen.get("counts", {}),
        "rows compared with SQL": f"{run['rows']:,}",
        "alerts compared with the tables": f"{sum(seen['alerts'].values()):,}" if "alerts" in seen else None,
        "largest process": f"{run['peak_mb']:.0f} MB",
        "violations": _violations([run]),
        "run": _describe_run(run),
    }
    lines = "".join(f"\n| {name} | {fact} |" for name, fact in facts.items() if fact is not None)
    command = " ".join([f"make endurance ONLY={part} SEED={run['seed']}", *seen.get("variables", ())])
    return f"{heading}\n\n`{command}`, on three brokers and three nodes.\n\n| | |\n|---|---|{lines}"


def _simulation(runs: Sequence[dict[str, Any]]) -> str:
    seeds, failed = sum(run["seen"]["seeds"] for run in runs), sum(len(run["violations"]) for run in runs)
    result = f"of {seeds:,} new seeds, {failed:,} failed ({_describe_run(runs[-1])})."
    details = f"\n\n{_violations(runs)}" if failed else ""
    return f"## Simulation\n\n`pytest tests/simulation --seeds`: {result}{details}"


def _trials(trials: Sequence[dict[str, Any]], published: str) -> str | None:
    """Return a table for each run. The line of a fault comes from its trials, or else from the published section."""
    runs_and_lines = {
        (int(line[1]), line[2]): (table.partition("\n")[0], line[0])
        for table in published.split("\n### ")[1:]
        for line in re.finditer(r"^\| (\d+) \| (.*?) \|.*", table, re.MULTILINE)
    }
    for fault in {(trial["row"], trial["title"]) for trial in trials}:
        repetitions = [trial for trial in trials if (trial["row"], trial["title"]) == fault]
        runs_and_lines[fault] = _describe_run(repetitions[-1]), _line(repetitions)
    lines_by_run: dict[str, list[str]] = {}
    for _, (run, line) in sorted(runs_and_lines.items()):
        lines_by_run.setdefault(run, []).append(line)
    tables = [
        "\n".join([f"### {run}\n", TRIALS_COLUMNS, *lines]) for run, lines in sorted(lines_by_run.items(), reverse=True)
    ]
    return "\n\n".join([TRIALS_HEAD, *tables]) if tables else None


def _line(trials: Sequence[dict[str, Any]]) -> str:
    recoveries = [seconds for trial in trials for seconds in trial["recoveries"]]
    cells = (
        trials[-1]["row"], trials[-1]["title"], sum(len(t["faults"]) for t in trials),
        f"{sum(t['events'] for t in trials):,}", f"{sum(t['rows'] for t in trials):,}", _violations(trials),
        f"{percentile(recoveries, 0.5):.1f} s, {max(recoveries):.1f} s" if recoveries else "",
    )  # fmt: skip
    return f"| {' | '.join(map(str, cells))} |"


def _describe_run(run: dict[str, Any]) -> str:
    return f"{run['version']}, {run['at'][:10]}, {run['machine']}"


def _machine() -> str:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{os.cpu_count()} cores, {memory:.0f} GiB"


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
