"""`fluvial plot` draws each series separately, even if several share a key."""

from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

from fluvial.base.output.plotting import PlotError
from fluvial.base.query import Query, QueryTable, TimeRange
from fluvial.base.query.tables import describe_view
from fluvial.base.results.layout import ViewLayout
from fluvial.cli.query import _series

DAY = datetime(2026, 3, 1, tzinfo=UTC)
COLUMNS = (("site", "VARCHAR"), ("sensor_id", "VARCHAR"), ("metric", "VARCHAR"), ("at", "DATE"), ("mean", "DOUBLE"))
ORDER = (("at", "desc"), ("sensor_id", "asc"), ("metric", "asc"))
SITE_DAY = describe_view("k", "site_day", ViewLayout("site_day", COLUMNS, ("site",), "at", "day", 0, 0, True, ORDER))
READINGS = describe_view("k", "readings", ViewLayout("readings", COLUMNS, ("sensor_id",), "at", "day", 0))


def asked(table: QueryTable, *keys: str) -> Query:
    return Query(table, tuple((k,) for k in keys), TimeRange(DAY, DAY + timedelta(days=1)), ())


def test_sensors_of_a_site_are_separate_series() -> None:
    rows = pa.table(
        {"sensor_id": ["s2", "s1", "s2"], "metric": ["t", "t", "t"], "mean": [1.0, 2.0, 3.0], "at": [DAY] * 3}
    )
    found = _series(rows, asked(SITE_DAY, "plant"))
    assert [(name, r["mean"].to_pylist()) for name, r in found] == [("plant s1 t", [2.0]), ("plant s2 t", [1.0, 3.0])]


def test_readings_with_other_different_texts_are_one_series() -> None:
    rows = pa.table(
        {"sensor_id": ["s1", "s1", "s2"], "metric": ["a", "b", "c"], "value": [1.0, 2.0, 3.0], "at": [DAY] * 3}
    )
    assert [(name, len(r)) for name, r in _series(rows, asked(READINGS, "s1", "s2", "s3"))] == [("s1", 2), ("s2", 1)]


def test_too_many_series_are_rejected() -> None:
    rows = pa.table({"sensor_id": [f"s{i}" for i in range(51)], "metric": ["t"] * 51, "at": [DAY] * 51})
    with pytest.raises(PlotError, match="51 series in one image"):
        _series(rows, asked(SITE_DAY, "plant"))
