"""Keys and filters that cut a series of readings into parts get a warning, and the recommended forms are right."""

import re
import runpy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fluvial import (
    Computed,
    Declaration,
    Increase,
    Last,
    Lookup,
    Pipeline,
    Sum,
    Surprise,
    TimeWeightedMean,
    Tumbling,
    testing,
)
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.errors import FluvialError
from fluvial.pipelines.plan.descriptions import describe_pipeline
from fluvial.stream_apps.plan.graph import Catalog
from support.aggregates import Rises
from support.lookups import READINGS, declare

PAGE = Path(__file__).parents[4] / "docs" / "reference" / "pipelines.md"
TARIFFS = Lookup("tariffs", key="sensor_id", fields={"tariff": "string"})
DAYS = Pipeline("iot.readings", join=TARIFFS, key="sensor_id", window=Tumbling(DAY_MS), table="days")
SHIFT = Computed("shift", "long", lambda events: events["event_time"] // (8 * HOUR_MS) % 3)
EVENTS = [
    {"sensor_id": "flat", "site": "", "metric": "energy", "event_time": hour * HOUR_MS, "value": 500.0 + hour}
    for hour in range(48)
]
VERSIONS = [
    {"sensor_id": "flat", "tariff": tariff, "valid_from": day * DAY_MS + int(hour * HOUR_MS)}
    for day in range(2)
    for hour, tariff in ((0, "night"), (6.5, "day"), (22.5, "night"))
]


def is_day(events: Any) -> Any:
    return events["tariff"] == "day"


def plan(aggregate: Any, **changes: Any) -> Catalog:
    return Catalog([Declaration(replace(DAYS, aggregates={"used": aggregate}, **changes))])


@pytest.mark.parametrize("kind", [Increase, TimeWeightedMean, Rises])
@pytest.mark.parametrize(
    ("where", "changes", "field"),
    [
        (None, {"key": ("sensor_id", "tariff")}, "tariff"),
        (is_day, {}, "tariff"),
        (None, {"where": is_day}, "tariff"),
        (None, {"key": ("sensor_id", "shift"), "computed": SHIFT, "join": ()}, "event_time"),
        (lambda events: events.get("shift", 0) == 1, {"computed": SHIFT}, "event_time"),
    ],
)
def test_selection_by_a_lookup_or_by_time_gets_a_warning(kind: Any, where: Any, changes: Any, field: str) -> None:
    [warning] = plan(kind("value", where=where), **changes).notices

    assert f"used gets its readings by {field}" in warning
    assert "#tariffs-and-shifts" in warning
    assert plan(kind("value", where=where, series_fields=field), **changes).notices == ()


def test_fields_that_name_a_series_are_accepted_silently() -> None:
    assert plan(Increase("value"), key=("site", "sensor_id", "metric")).notices == ()
    assert plan(Increase("value", where=lambda e: (e["metric"] == "energy") & (e["value"] > 0))).notices == ()


def test_doubtful_fields_get_a_warning() -> None:
    zones = Pipeline(
        READINGS, key=("meter", "zone"), window=DAYS.window, aggregates={"up": Increase("used")}, table="z"
    )
    cost = Computed("cost", "double", lambda events: events["value"] * (1 + is_day(events)))

    assert "up gets its readings by zone" in Catalog([declare(zones)]).notices[0]
    assert "periods that it skips" in plan(Surprise("value", where=is_day)).notices[0]
    assert "a change of tariff counts as consumption" in plan(Increase("cost"), computed=cost).notices[0]


def test_series_fields_need_no_rebuild() -> None:
    [stated] = plan(Increase("value", series_fields="tariff")).engine.pipelines

    assert describe_pipeline(stated) == describe_pipeline(plan(Increase("value")).engine.pipelines[0])


@pytest.mark.parametrize(("names", "message"), [("tarif", "series_fields of used.*tarif"), (1, "series_fields is 1")])
def test_series_fields_must_be_fields(names: Any, message: str) -> None:
    with pytest.raises(FluvialError, match=message):
        plan(Increase("value", series_fields=names))


@pytest.mark.slow
def test_documented_rollup_divides_the_consumption(tmp_path: Path) -> None:
    path = tmp_path / "example.py"
    path.write_text(re.findall(r"## Tariffs and shifts.*?```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[0])
    by_key = runpy.run_path(str(path))["TARIFF_DAY"]
    by_where = replace(by_key, key="sensor_id", aggregates={"used": Sum("used", where=is_day)}, table="by_where")

    tables = testing.run(
        Declaration((by_key, by_where)), EVENTS, until=9 * DAY_MS, lookups={"tariffs": VERSIONS}
    ).tables

    # The very first reading has no step.
    assert [(row["tariff"], row["used"]) for row in tables["tariff_day"]] == [
        ("day", 16),
        ("day", 16),
        ("night", 7),
        ("night", 8),
    ]
    assert [row["used"] for row in tables["by_where"]] == [16, 16]


def test_tariff_of_the_events_reaches_the_rollup() -> None:
    hours = replace(DAYS, window=Tumbling(HOUR_MS), aggregates={"used": Increase("value"), "tariff": Last("tariff")})
    total = Pipeline(hours, key="tariff", window=DAYS.window, aggregates={"used": Sum("used")}, table="total")

    tables = testing.run(total, EVENTS, until=9 * DAY_MS, lookups={"tariffs": VERSIONS}).tables

    assert [row["used"] for row in tables["total"]] == [16, 16, 7, 8]


def test_ratio_of_two_means_is_the_mean_during_a_tariff() -> None:
    computed = (
        Computed("part", "double", lambda events: events["value"] * is_day(events)),
        Computed("share", "double", lambda events: 1.0 * is_day(events)),
    )
    means = replace(DAYS, computed=computed, aggregates={one.name: TimeWeightedMean(one.name) for one in computed})

    row = testing.run(means, EVENTS, lookups={"tariffs": VERSIONS}).rows[0]

    assert row["part"] / row["share"] == pytest.approx((507 + 522) / 2)
