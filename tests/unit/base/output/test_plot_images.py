"""Time series as images."""

import re
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.columnar.arrow import UTC_MS
from fluvial.base.output.plotting import COLOURS, PlotError, draw_image

pytestmark = pytest.mark.slow

MINUTE = 60_000
NOON = 1_772_366_400_000


def rows(count: int, early: int = 0, without: range = range(0)) -> pa.Table:
    i = np.array([i for i in range(count) if i not in without])
    return pa.table(
        {
            "window_start": pa.array(NOON + i * MINUTE).cast(UTC_MS),
            "count": i + 1,
            "mean": i.astype(float),
            "min": i - 1.0,
            "max": i + 1.0,
            "final": pa.array([bool(k < count - early) for k in i]),
        }
    )


def drawn(path: Path, *series: tuple[str, pa.Table]) -> str:
    draw_image(path, series, time="window_start", columns=(), title="sensor_minute", step_ms=MINUTE)
    return path.read_text()


def test_series_have_colour_band_and_name(tmp_path: Path) -> None:
    svg = drawn(tmp_path / "a.svg", ("s1", rows(30)), ("s2", rows(30)))
    for text in ("s1", "s2", "sensor_minute", "time (UTC)", "2026-Mar-01"):
        assert f"<!-- {text} -->" in svg
    assert svg.count("FillBetweenPolyCollection") == 2
    assert all(colour.lower() in svg.lower() for colour in COLOURS[:2])
    assert "stroke-dasharray: 4" not in svg


def test_names_are_shown_literally(tmp_path: Path) -> None:
    svg = drawn(tmp_path / "a.svg", ("$_$", rows(3)), ("_spare", rows(3)))
    assert "<!-- $_$ -->" in svg
    assert "<!-- _spare -->" in svg


def test_early_rows_are_dashed_and_in_the_legend(tmp_path: Path) -> None:
    svg = drawn(tmp_path / "a.svg", ("s1", rows(30, early=5)))
    assert "<!-- early: window still open -->" in svg
    assert re.search(r"stroke-dasharray: [\d.]+,[\d.]+; stroke-dashoffset: 0; stroke: #0072b2", svg)


def test_line_is_interrupted_at_missing_rows(tmp_path: Path) -> None:
    def strokes(svg: str) -> int:
        return max(path.count("M ") for path in re.findall(r'<path d="([^"]*)" clip-path[^>]*stroke: #0072b2', svg))

    assert strokes(drawn(tmp_path / "a.svg", ("s1", rows(30)))) == 1
    assert strokes(drawn(tmp_path / "b.svg", ("s1", rows(30, without=range(10, 20))))) == 2


@pytest.mark.parametrize("count", [1, 2, 3])
def test_few_rows_can_be_drawn(tmp_path: Path, count: int) -> None:
    draw_image(
        tmp_path / "a.png", [("s", rows(count, early=1))], time="window_start", columns=(), title="", step_ms=None
    )
    assert (tmp_path / "a.png").read_bytes()[:4] == b"\x89PNG"


def test_time_axis_of_a_single_row_is_short(tmp_path: Path) -> None:
    svg = drawn(tmp_path / "a.svg", ("s1", rows(1)), ("s2", rows(1)))
    assert "<!-- 12:00 -->" in svg
    assert "<!-- 2027 -->" not in svg


def test_unknown_suffix_and_missing_folder_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(PlotError, match=r"unknown image format '.gif'; use .png, .svg or .pdf"):
        drawn(tmp_path / "a.gif", ("s", rows(3)))
    with pytest.raises(PlotError, match="No such file or directory"):
        drawn(tmp_path / "nowhere" / "a.png", ("s", rows(3)))
    with pytest.raises(PlotError, match="no numeric column"):
        draw_image(
            tmp_path / "a.png",
            [("s", rows(3).select(["window_start"]))],
            time="window_start",
            columns=(),
            title="",
            step_ms=None,
        )
