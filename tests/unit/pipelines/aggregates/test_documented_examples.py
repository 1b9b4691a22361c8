"""The documented aggregates compute what their pages say."""

import re
import runpy
from pathlib import Path
from typing import Any

import pytest

from fluvial import Pipeline, Tumbling, testing

DOCS = Path(__file__).parents[4] / "docs"


def run_example(page: str, heading: str, folder: Path) -> dict[str, Any]:
    path = folder / "example.py"
    path.write_text(re.findall(rf"# {heading}\n.*?```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)[0])
    return runpy.run_path(str(path))


def events_of(readings: list[tuple[str, str, int, float]]) -> list[dict[str, Any]]:
    return [
        {"sensor_id": sensor, "metric": metric, "site": "lyon", "event_time": minute * 60_000, "value": value}
        | {"unit": None, "sequence": None}
        for sensor, metric, minute, value in readings
    ]


@pytest.mark.slow
def test_site_hour_has_the_consumption_and_the_mean_of_all_readings(tmp_path: Path) -> None:
    readings = [("a", "energy", 1, 100.0), ("a", "power", 2, 1.0), ("a", "power", 3, 2.0), ("b", "power", 4, 9.0)]
    events = events_of([*readings, ("a", "energy", 20, 107.0)])

    tables = testing.run(
        run_example("pipelines.md", "Rollups", tmp_path)["DECLARATION"], events, until="1970-01-02T00:00:00Z"
    ).tables

    [row] = tables["site_hour"]
    assert (row["used"], row["power"], row["peak"], row["peak_sensor"]) == (7.0, 4.0, 9.0, "b")


def test_own_aggregate_returns_the_share_above_its_limit(tmp_path: Path) -> None:
    aggregates = {
        "hot": run_example("reference/pipelines.md", "Write your own", tmp_path)["ShareAbove"]("value", limit=30)
    }
    pipeline = Pipeline("iot.readings", key="sensor_id", window=Tumbling(3_600_000), aggregates=aggregates, table="hot")
    events = events_of([("a", "temperature", minute, value) for minute, value in enumerate((20.0, 30.0, 31.0, 25.0))])
    assert testing.run(pipeline, events).rows[0]["hot"] == 0.25
