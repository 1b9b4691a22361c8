"""Time series as text and as images: the mean as a line, the range from min to max as a band."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.diagnostics.progress import ReportProgress, no_report
from fluvial.base.formats.columnar.records import F64, I64, Mask
from fluvial.base.formats.durations import MINUTE_MS
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.errors import FluvialError

DOT, BAND, BLANK = "●", "░", " "
AXIS_TICKS = 5
# The line shows the first of these columns that a table has.
LINE_COLUMNS = ("mean", "value", "count", "sum")
_TIME_FORMATS = ((3600, "%H:%M:%S"), (2 * 86_400, "%H:%M"), (300 * 86_400, "%d %b %H:%M"))

IMAGE_FORMATS = frozenset({".png", ".svg", ".pdf"})
SIZE_INCHES = (10.0, 4.5)
DOTS_PER_INCH = 150
# The line is interrupted where rows are further apart than this number of windows.
GAP_WINDOWS = 2
MAX_LEGEND_ENTRIES = 12
# The palette of Okabe and Ito, which colour-blind people can distinguish as well.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#B2A800")


class PlotError(FluvialError):
    """There is nothing to draw."""


@dataclass(frozen=True, slots=True)
class PlotSeries:
    """Rows in time order: epoch ms, the value of the line, and its band (equal to the value if there is none).

    ``weight`` is a row's share when several are averaged. ``early`` marks rows whose window is still open.
    """

    name: str
    time_ms: I64
    value: F64
    low: F64
    high: F64
    weight: F64
    early: Mask


@dataclass(frozen=True, slots=True)
class PlotColumns:
    """One value per column of characters; NaN without rows."""

    value: F64
    low: F64
    high: F64


def plot_series(table: pa.Table, time: str, columns: Sequence[str] = ()) -> PlotSeries:
    """Return the series to draw: the first numeric column in ``columns``, otherwise the first of `LINE_COLUMNS`.

    The band is ``min`` to ``max`` around ``mean``; rows are weighted by ``count``. Rows without a finite value are skipped:
    null is not zero.

    Raises:
        PlotError: there is no such column, or it has no values.
    """
    numeric = [f.name for f in table.schema if pa.types.is_integer(f.type) or pa.types.is_floating(f.type)]
    candidates = [c for c in columns if c in numeric] or [c for c in LINE_COLUMNS if c in numeric]
    if not candidates:
        raise PlotError("no numeric column to draw", hint=f"choose one with --columns: {', '.join(numeric) or 'none'}")
    if len(table) == 0:
        raise PlotError("no rows to draw", hint="choose another time range or key")
    name = candidates[0]
    value = _numbers(table, name)
    banded = name == "mean" and {"min", "max"} <= set(numeric)
    low, high = (_numbers(table, "min"), _numbers(table, "max")) if banded else (value, value)
    weight = _numbers(table, "count") if banded and "count" in numeric else np.ones(len(value))
    drawn = np.flatnonzero(np.isfinite(value) & np.isfinite(low) & np.isfinite(high))
    if not len(drawn):
        raise PlotError(f"{name} has no value in these rows", hint="choose another column with --columns")
    times = table.column(time).cast(pa.int64()).to_numpy()
    order = drawn[np.argsort(times[drawn], kind="stable")]
    return PlotSeries(name, times[order], value[order], low[order], high[order], weight[order], _early(table)[order])


def bin_series(series: PlotSeries, begin_ms: int, end_ms: int, width: int) -> PlotColumns:
    """Divide ``[begin_ms, end_ms)`` into ``width`` equal bins, each with weighted mean, lowest low and highest high."""
    at = np.clip((series.time_ms - begin_ms) * width // max(end_ms - begin_ms, 1), 0, width - 1)
    weight = np.bincount(at, series.weight, width)
    with np.errstate(invalid="ignore"):
        value = np.bincount(at, series.value * series.weight, width) / weight
    low, high = np.full(width, np.inf), np.full(width, -np.inf)
    np.minimum.at(low, at, series.low)
    np.maximum.at(high, at, series.high)
    empty = weight == 0
    return PlotColumns(*(np.where(empty, np.nan, a) for a in (value, low, high)))


def draw_text(series: PlotSeries, *, width: int, height: int, title: str) -> list[str]:
    """Return the lines of a plot: title, ``height`` rows with the value axis on the left, and the time axis.

    ``width`` is the total width, including the value axis.
    """
    bottom, top = _bounds(series)
    labels = _labels(bottom, top, height)
    margin = max(len(label) for label in labels) + 2
    inner = max(min(width - margin, _distinct_times(series)), 8)
    begin, end = int(series.time_ms[0]), int(series.time_ms[-1]) + 1
    columns = bin_series(series, begin, end, inner)
    rows = [list(BLANK * inner) for _ in range(height)]
    for x in range(inner):
        if np.isnan(columns.value[x]):
            continue
        first, last = _row(columns.high[x], bottom, top, height), _row(columns.low[x], bottom, top, height)
        for y in range(first, last + 1):
            rows[y][x] = BAND
        rows[_row(columns.value[x], bottom, top, height)][x] = DOT
    banded = bool((series.low < series.high).any())
    legend = f"{DOT} {series.name}" + (f"   {BAND} min to max" if banded else "")
    lines = [f"{title}   {legend}"]
    lines += [f"{label:>{margin - 2}} ┤{''.join(row).rstrip()}" for label, row in zip(labels, rows, strict=True)]
    lines.append(" " * (margin - 1) + "└" + "─" * inner)
    lines.append(" " * margin + _time_axis(begin, end, inner))
    return lines


def _bounds(series: PlotSeries) -> tuple[float, float]:
    bottom, top = float(np.min(series.low)), float(np.max(series.high))
    if bottom == top:
        pad = abs(bottom) * 0.05 or 1.0
        return bottom - pad, top + pad
    return bottom, top


def _row(value: float, bottom: float, top: float, height: int) -> int:
    return int(np.clip(round((top - value) / (top - bottom) * (height - 1)), 0, height - 1))


def _labels(bottom: float, top: float, height: int) -> list[str]:
    ticked = {round(i * (height - 1) / (AXIS_TICKS - 1)) for i in range(AXIS_TICKS)}
    values = [top - (top - bottom) * y / (height - 1) for y in range(height)]
    digits = max(0, 2 - int(np.floor(np.log10(top - bottom))))
    return [f"{v:,.{digits}f}" if y in ticked else "" for y, v in enumerate(values)]


def _time_axis(begin: int, end: int, width: int) -> str:
    span = (end - begin) / 1000
    form = next((f for limit, f in _TIME_FORMATS if span <= limit), "%d %b %Y")
    first, last = (datetime_from_ms(t) for t in (begin, end - 1))
    left, right = first.strftime("%Y-%m-%d %H:%M"), last.strftime(form)
    middle = datetime_from_ms((begin + end) // 2).strftime(form)
    line = left.ljust(width)
    if width >= len(left) + len(right) + 2:
        line = line[: width - len(right)] + right
    at = (width - len(middle)) // 2
    if at > len(left) + 1 and at + len(middle) < width - len(right) - 1:
        line = line[:at] + middle + line[at + len(middle) :]
    return line.rstrip() + " UTC"


def _distinct_times(series: PlotSeries) -> int:
    """Return the number of time steps, so that a few rows are drawn next to each other instead of spread out."""
    times = np.unique(series.time_ms)
    if len(times) < 2:
        return 1
    step = int(np.min(np.diff(times)))
    return int((times[-1] - times[0]) // step) + 1


def _numbers(table: pa.Table, name: str) -> F64:
    """Return the numbers of a column; null becomes NaN."""
    numbers: F64 = table.column(name).cast(pa.float64(), safe=False).to_numpy()
    return numbers


def _early(table: pa.Table) -> Mask:
    if "final" not in table.column_names or not pa.types.is_boolean(table.schema.field("final").type):
        return np.zeros(len(table), np.bool_)
    mask: Mask = ~table.column("final").fill_null(True).to_numpy().astype(np.bool_)
    return mask


def draw_image(
    path: Path,
    series: Sequence[tuple[str, pa.Table]],
    *,
    time: str,
    columns: Sequence[str],
    title: str,
    step_ms: int | None,
    report: ReportProgress = no_report,
) -> None:
    """Write an image of some series, each a name and its rows; `plot_series` picks the value from ``columns``.

    ``time`` names the time column. ``step_ms`` is the distance between neighbouring rows, None if it is unknown.

    Raises:
        PlotError: the suffix is not in `IMAGE_FORMATS`, the file cannot be written, or there is nothing to draw.
    """
    if path.suffix.lower() not in IMAGE_FORMATS:
        raise PlotError(f"unknown image format {path.suffix or '(none)'!r}", hint="use .png, .svg or .pdf")
    from fluvial.base.packages import PLOT, make_importable

    make_importable(PLOT, report)
    from matplotlib import dates
    from matplotlib.figure import Figure

    ticks: Any = dates  # partially typed

    figure = Figure(figsize=SIZE_INCHES, dpi=DOTS_PER_INCH, layout="constrained")
    axes = figure.add_subplot()
    early = False
    instants = set()
    for i, (_, rows) in enumerate(series):
        plotted = plot_series(rows, time, columns)
        instants |= {int(plotted.time_ms[0]), int(plotted.time_ms[-1])}
        early |= _draw(axes, plotted, COLOURS[i % len(COLOURS)], step_ms)
        label = plotted.name
    locator = ticks.AutoDateLocator(tz="UTC")
    axes.xaxis.set_major_locator(locator)
    axes.xaxis.set_major_formatter(ticks.ConciseDateFormatter(locator, tz="UTC"))
    axes.set_xlabel("time (UTC)")
    axes.set_ylabel(label)
    _escape_formulas(axes.set_title(title, loc="left"))
    axes.grid(alpha=0.3)
    axes.margins(x=0.01)
    if len(instants) == 1:
        # matplotlib would show four years around a single time.
        around = np.timedelta64(step_ms or MINUTE_MS, "ms")
        limits: Any = np.datetime64(instants.pop(), "ms") + np.array([-1, 1]) * around
        axes.set_xlim(*limits)
    for side in ("top", "right"):
        axes.spines[side].set_visible(False)
    _legend(figure, [name for name, _ in series], early)
    try:
        figure.savefig(path, metadata={"Date": None} if path.suffix.lower() == ".svg" else None)
    except OSError as e:
        raise PlotError(f"{path}: {e.strerror or e}", hint="choose a file that can be written") from None


def _draw(axes: Any, s: PlotSeries, colour: str, step_ms: int | None) -> bool:
    """Draw one series: final rows as a solid line, early rows dashed, and its band. Return whether any row is early."""
    early = s.early
    at = s.time_ms.astype("datetime64[ms]")
    # Both lines have all times. Points of the other line are blank, except for the one where they meet.
    dashed = early.copy()
    dashed[:-1] |= early[1:]
    cut = _breaks(s, step_ms)
    times = np.insert(at, cut, at[cut - 1] + np.timedelta64(1, "ms")) if len(cut) else at
    for rows, style in ((~early, "-"), (dashed, (0, (3, 2)))):
        if not rows.any():
            continue
        axes.plot(times, _blank(s.value, rows, cut), color=colour, linestyle=style, linewidth=1.4)
    isolated = _isolated_points(len(at), cut)
    axes.plot(at[isolated], s.value[isolated], color=colour, linestyle="none", marker=".", markersize=4)
    if (s.low < s.high).any():
        everything = np.ones(len(early), np.bool_)
        low, high = _blank(s.low, everything, cut), _blank(s.high, everything, cut)
        axes.fill_between(times, low, high, color=colour, alpha=0.15, linewidth=0)
    return bool(early.any())


def _blank(values: F64, kept: Mask, cut: Any) -> F64:
    blanked = np.where(kept, values, np.nan)
    return np.insert(blanked, cut, np.nan) if len(cut) else blanked


def _breaks(s: PlotSeries, step_ms: int | None) -> Any:
    if step_ms is None or len(s.time_ms) < 2:
        return np.zeros(0, np.int64)
    return np.flatnonzero(np.diff(s.time_ms) > GAP_WINDOWS * step_ms) + 1


def _isolated_points(count: int, cut: Any) -> Mask:
    """Return which points have no line on either side."""
    apart = np.zeros(count + 1, np.bool_)
    apart[[0, -1]] = True
    apart[cut] = True
    return apart[:-1] & apart[1:]


def _legend(figure: Any, names: Sequence[str], early: bool) -> None:
    from matplotlib.lines import Line2D

    labels = list(names[:MAX_LEGEND_ENTRIES])
    handles = [Line2D([], [], color=COLOURS[i % len(COLOURS)], linewidth=1.4) for i in range(len(labels))]
    if len(names) > MAX_LEGEND_ENTRIES:
        handles.append(Line2D([], [], linestyle="none"))
        labels.append(f"and {len(names) - MAX_LEGEND_ENTRIES} more")
    if early:
        handles.append(Line2D([], [], color="grey", linestyle=(0, (3, 2)), linewidth=1.4))
        labels.append("early: window still open")
    if len(names) > 1 or early:
        legend = figure.legend(handles, labels, loc="outside lower center", ncols=4, frameon=False, fontsize="small")
        _escape_formulas(*legend.get_texts())


def _escape_formulas(*names: Any) -> None:
    """Disable formulas: matplotlib parses text between two dollar signs as one."""
    for text in names:
        text.set_parse_math(False)
