"""A pipeline whose key extends that of another gets the same keys as alone, but looks up only those that have changed."""

from dataclasses import replace
from typing import Any

import pytest

from fluvial import Count, Declaration, Pipeline, Tumbling
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.durations import HOUR_MS
from fluvial.stream_apps.declare.topics import READINGS
from support.repairs import SteppedWorker

SENSORS = Pipeline(READINGS, key="sensor_id", window=Tumbling(HOUR_MS), aggregates={"n": Count()}, table="sensors")
SITES = replace(SENSORS, key=("site", "sensor_id", "metric"), table="sites")


def readings(time: int, sensors: int = 40, site: str = "north", metric: str = "m") -> list[dict[str, Any]]:
    fields = {"site": site, "metric": metric, "event_time": time, "value": 1.0}
    return [fields | {"sensor_id": f"s{number}"} for number in range(sensors)]


def test_rows_are_the_same_while_the_further_fields_change() -> None:
    alone = SteppedWorker(Declaration((SITES,)))
    together = SteppedWorker(Declaration((SENSORS, SITES)))
    for worker in (alone, together):
        worker.send(readings(0) + readings(1, 2, site=""))
        worker.send(readings(2, 2, site="south") + readings(3) + readings(4, 2, metric="n"))
        worker.send(readings(5, site="northern") + readings(6))
        worker.send(readings(7) + readings(100 * HOUR_MS))
    assert sum(row["n"] for row in alone.tables()["sites"]) == 5 * 40 + 3 * 2
    assert together.tables()["sites"] == alone.tables()["sites"]


def test_only_changed_keys_are_looked_up(monkeypatch: pytest.MonkeyPatch) -> None:
    worker = SteppedWorker(Declaration((SENSORS, SITES)))
    worker.send(readings(0))
    looked_up_sites = []
    look_up = Interner.ids

    def note_sites(interner: Interner, columns: Any) -> Any:
        if interner.fields == len(SITES.key):
            looked_up_sites.extend(columns[0].tolist())
        return look_up(interner, columns)

    monkeypatch.setattr(Interner, "ids", note_sites)
    worker.send(readings(1) + readings(2, 1, site="south"))
    assert looked_up_sites == [b"south"]
