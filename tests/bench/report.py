"""The results as a table and as ``bench.json``, and the performance targets."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bench import Result
from releases import OTHER

Results = Mapping[str, Result]
BASE = "worker-1k"
NAME_WIDTH, WIDTH = 22, 14


@dataclass(frozen=True, slots=True)
class Target:
    """A performance target: ``figure`` of the rows in ``needs`` must be at least ``at_least`` and at most ``at_most``."""

    text: str
    needs: tuple[str, ...]
    figure: Callable[[Results], float]
    at_least: float = 0.0
    at_most: float = float("inf")

    def holds(self, results: Results) -> bool:
        """Return whether the target is met."""
        return self.at_least <= self.figure(results) <= self.at_most


def _faster(name: str, other: str, times: float) -> Target:
    return Target(
        f"{name} ÷ {other}",
        (name, other),
        lambda results: results[name].events_per_second / results[other].events_per_second,
        at_least=times,
    )


def _cheaper(name: str, other: str, times: float) -> Target:
    return Target(
        f"{name} ÷ {other}, per CPU second",
        (name, other),
        lambda results: results[name].events_per_cpu_second / results[other].events_per_cpu_second,
        at_least=times,
    )


def _largest_process(results: Results) -> float:
    return max(mb for name, mb in results["backfill"].figures.items() if name.startswith("peak MB of process"))


# The ratios to another release are meant for commit 2a48da6.
_GAINS = {"backfill": 6, "live": 2.5, "replay": 3, "gateway-ndjson": 3, "gateway-avro": 2}
_WORKERS = {"worker-long": "flink-long", "worker-100k-long": "flink-100k-long"}
TARGETS = (
    *(_faster(name, name + OTHER, times) for name, times in _GAINS.items()),
    Target("backfill, MB of the largest process", ("backfill",), _largest_process, at_most=1_000),
    _faster("backfill", "flink-backfill", 3),
    _faster("live", "flink-live", 3),
    *(_faster(worker, flink, 2.5) for worker, flink in _WORKERS.items()),
    *(_cheaper(worker, flink, 3) for worker, flink in _WORKERS.items()),
    _faster("lookup-1k", BASE, 0.7),
    _faster("lookup-1m", "1m-keys", 0.7),
)


def as_json(results: Results, skipped: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return the rows for ``bench.json``; skipped cases have a reason instead of figures.

    ``ratio`` and ``ratio_per_cpu_second`` are relative to worker-1k in the same run.
    """
    wall, cpu = _rates(results.get(BASE))
    rows: list[dict[str, Any]] = []
    for r in results.values():
        row: dict[str, Any] = {
            "name": r.name,
            "events_per_second": round(r.events_per_second),
            "events_per_cpu_second": round(r.events_per_cpu_second),
            "peak_mb": round(r.peak_mb, 1),
            "ratio": _ratio(r.events_per_second, wall),
            "ratio_per_cpu_second": _ratio(r.events_per_cpu_second, cpu),
            "events": r.events,
            "seconds": round(r.seconds, 3),
            "cpu_seconds": round(r.cpu_seconds, 3),
        }
        if r.whole:
            row["events_per_second_with_warm_up"] = round(r.whole.events_per_second)
            row["events_per_cpu_second_with_warm_up"] = round(r.whole.events_per_cpu_second)
        if r.figures:
            row["figures"] = {name: round(figure, 3) for name, figure in r.figures.items()}
        if r.note:
            row["note"] = r.note
        rows.append(row)
    figures = ("events_per_second", "events_per_cpu_second", "peak_mb", "ratio", "ratio_per_cpu_second")
    rows += [{"name": name, **dict.fromkeys(figures), "skipped": why} for name, why in skipped.items()]
    return rows


def run_text(result: Result, seconds: float) -> str:
    """Return what is printed after a run that took ``seconds`` with its preparation."""
    rates = f"{result.events_per_second:,.0f} /s, {result.events_per_cpu_second:,.0f} per CPU second"
    summary = "; ".join(filter(None, (f"{result.name}: {rates}, {result.peak_mb:,.0f} MB", result.note)))
    figures = [f"    {name}: {figure:,.{0 if figure >= 1_000 else 1}f}" for name, figure in result.figures.items()]
    return "\n".join([f"{summary} ({seconds:.0f} s)", *figures])


def table(results: Sequence[Result], base: Result | None) -> str:
    """Return the rows as text, one per line, below a line of titles."""
    titles = ("events/s", "per CPU s", "peak MB", "× worker-1k", "per CPU s", "with warm-up", "per CPU s")
    lines = [" " * NAME_WIDTH + "".join(t.rjust(WIDTH) for t in titles)]
    wall, cpu = _rates(base)
    for r in results:
        cells = [f"{r.events_per_second:,.0f}", f"{r.events_per_cpu_second:,.0f}", f"{r.peak_mb:,.0f}"]
        cells += [_short(_ratio(r.events_per_second, wall)), _short(_ratio(r.events_per_cpu_second, cpu))]
        cells += [f"{r.whole.events_per_second:,.0f}", f"{r.whole.events_per_cpu_second:,.0f}"] if r.whole else ["", ""]
        lines.append((r.name.ljust(NAME_WIDTH) + "".join(c.rjust(WIDTH) for c in cells) + f"  {r.note}").rstrip())
    return "\n".join(lines)


def targets(results: Results) -> str:
    """Return one line per target whose rows were measured."""
    lines = []
    for target in TARGETS:
        if all(name in results for name in target.needs):
            bound = f"≥ {target.at_least:,.10g}" if target.at_least else f"≤ {target.at_most:,.10g}"
            lines.append(
                f"{'met   ' if target.holds(results) else 'MISSED'}  {target.text}: {target.figure(results):,.4g} ({bound})"
            )
    return "\n".join(lines)


def _rates(base: Result | None) -> tuple[float | None, float | None]:
    return (None, None) if base is None else (base.events_per_second, base.events_per_cpu_second)


def _ratio(figure: float, base: float | None) -> float | None:
    return None if base is None else float(f"{figure / base:.4g}")


def _short(ratio: float | None) -> str:
    return "" if ratio is None else f"{ratio:.4g}"
