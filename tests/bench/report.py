"""The results as a table and as ``bench.json``."""

from collections.abc import Mapping, Sequence
from typing import Any

from bench import Result, Results

NAME_WIDTH, WIDTH = 22, 14


def as_json(results: Results, skipped: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return the rows for ``bench.json``; skipped cases have a reason instead of figures."""
    rows: list[dict[str, Any]] = []
    for r in results.values():
        row: dict[str, Any] = {
            "name": r.name,
            "events_per_second": round(r.events_per_second),
            "events_per_cpu_second": round(r.events_per_cpu_second),
            "peak_mb": round(r.peak_mb, 1),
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
    figures = ("events_per_second", "events_per_cpu_second", "peak_mb")
    rows += [{"name": name, **dict.fromkeys(figures), "skipped": why} for name, why in skipped.items()]
    return rows


def run_text(result: Result, seconds: float) -> str:
    """Return what is printed after a run that took ``seconds`` with its preparation."""
    rates = f"{result.events_per_second:,.0f} /s, {result.events_per_cpu_second:,.0f} per CPU second"
    summary = "; ".join(filter(None, (f"{result.name}: {rates}, {result.peak_mb:,.0f} MB", result.note)))
    figures = [f"    {name}: {figure:,.{0 if figure >= 100 else 2}f}" for name, figure in result.figures.items()]
    return "\n".join([f"{summary} ({seconds:.0f} s)", *figures])


def table(results: Sequence[Result]) -> str:
    """Return the rows as text, one per line, below a line of titles."""
    titles = ("events/s", "per CPU s", "peak MB", "with warm-up", "per CPU s")
    lines = [" " * NAME_WIDTH + "".join(t.rjust(WIDTH) for t in titles)]
    for r in results:
        cells = [f"{r.events_per_second:,.0f}", f"{r.events_per_cpu_second:,.0f}", f"{r.peak_mb:,.0f}"]
        cells += [f"{r.whole.events_per_second:,.0f}", f"{r.whole.events_per_cpu_second:,.0f}"] if r.whole else ["", ""]
        lines.append((r.name.ljust(NAME_WIDTH) + "".join(c.rjust(WIDTH) for c in cells) + f"  {r.note}").rstrip())
    return "\n".join(lines)
