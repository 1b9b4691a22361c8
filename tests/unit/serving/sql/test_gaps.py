"""Gap filling equals its definition over all rows, whatever the range, in SQL and in the API."""

from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fluvial.base.query import iso, key_text
from fluvial.serving.api.app import api_app
from fluvial.serving.sql import StatementError
from support.api import api_client
from support.sql_tables import START, sql_api

HOUR = timedelta(hours=1)
FILLS = st.one_of(
    st.tuples(st.sampled_from(["null", "zero"]), st.none()),
    st.tuples(st.sampled_from(["previous", "linear"]), st.none() | st.integers(1, 40)),
)


def defined_row(stored, start, method, max_hours):
    """Return count, mean and filled of one window of a series, as docs/results.md defines them."""
    previous = max((r for r in stored if r["window_start"] <= start), key=lambda r: r["window_start"], default=None)
    following = min((r for r in stored if r["window_start"] > start), key=lambda r: r["window_start"], default=None)
    if previous and previous["window_start"] == start:
        return previous["count"], previous["mean"], False
    most = HOUR * (max_hours or 10**6)
    if method == "zero":
        return 0, 0.0, True
    if method == "previous" and previous and start - previous["window_start"] <= most:
        return previous["count"], previous["mean"], True
    if method == "linear" and previous and following and following["window_start"] - previous["window_start"] <= most:
        share = (start - previous["window_start"]) / (following["window_start"] - previous["window_start"])
        count, mean = (
            None
            if None in (previous[name], following[name])
            else previous[name] + share * (following[name] - previous[name])
            for name in ("count", "mean")
        )
        return round(count), mean, True
    return None, None, True


def defined_rows(store, keys, hours, method, max_hours):
    rows = []
    for key in keys:
        stored = [row for row in store.rows["sensor_hour"] if (row["sensor_id"], row["metric"]) == key]
        rows += [(*key, START + n * HOUR, *defined_row(stored, START + n * HOUR, method, max_hours)) for n in hours]
    return rows


@settings(deadline=None)
@given(fill=FILLS, first=st.integers(-30, 170), length=st.integers(1, 30))
def test_sql_has_every_window_of_every_series(database, shared_store, fill, first, length):
    method, max_hours = fill
    age = f", max_age := '{max_hours}h'" if max_hours else ""
    rows = database.query(
        f"""SELECT sensor_id, metric, window_start, count, mean, filled FROM fill_gaps('sensor_hour', '{method}'{age})
        WHERE window_start > '{START + (first - 0.5) * HOUR}' AND window_start < '{START + (first + length) * HOUR}'
        AND sensor_id IN ('a/1', 'a,b', 'never seen') ORDER BY ALL"""
    )
    keys = [(sensor, metric) for sensor in ("a,b", "a/1") for metric in ("heat", "rain")]
    expected = defined_rows(shared_store, keys, range(first, first + length), method, max_hours)
    assert [tuple(row.values()) for row in rows.to_pylist()] == expected


@pytest.fixture
async def http(database, store):
    with ThreadPoolExecutor(2) as pool:
        async with api_client(api_app(sql_api(database, store, None, pool))) as client:
            yield client


@pytest.mark.parametrize("order", ["oldest", "newest"])
@pytest.mark.parametrize(("method", "page_windows"), [("previous", 5_000), ("linear", 7), ("zero", 60)])
async def test_pages_of_the_api_have_the_same_rows(http, store, monkeypatch, order, method, page_windows):
    monkeypatch.setattr("fluvial.base.query.fill.PAGE_WINDOWS", page_windows)
    keys = [("a,b", "heat"), ("never seen", "heat"), ("a/1", "rain")]
    parameters = {
        "table": "sensor_hour",
        "key": [key_text(key) for key in keys],
        "from": iso(START + 60 * HOUR),
        "to": iso(START + 85 * HOUR),
        "columns": "count,mean,filled",
        "fill": method,
        "order": order,
        "limit": 11,
    }
    pages = [(await http.get("/v1/query", params=parameters)).json()]
    while pages[-1]["next"]:
        pages.append((await http.get("/v1/query", params=parameters | {"cursor": pages[-1]["next"]})).json())
    rows = [
        row | {"window_start": datetime.fromisoformat(row["window_start"])} for page in pages for row in page["rows"]
    ]
    hours = range(60, 85) if order == "oldest" else range(84, 59, -1)
    assert [tuple(row.values()) for row in rows] == defined_rows(store, keys, hours, method, None)


async def test_local_days_are_filled_across_a_change_of_the_clocks(http):
    days = {
        "table": "meter_day",
        "key": "flat-1",
        "from": "2026-03-29",
        "to": "2026-04-01",
        "columns": "window_end,used",
    }
    local = await http.get("/v1/query", params=days | {"zone": "Europe/Berlin", "fill": "zero", "format": "csv"})
    assert local.text.replace('"', "").splitlines()[1:] == [
        "2026-03-29T00:00:00+01:00,2026-03-30T00:00:00+02:00,3",
        "2026-03-30T00:00:00+02:00,2026-03-31T00:00:00+02:00,0",
        "2026-03-31T00:00:00+02:00,2026-04-01T00:00:00+02:00,4",
    ]


@pytest.mark.parametrize(
    ("parameters", "where"),
    [
        ({"zone": "Mars"}, "zone"),
        ({"max_age": "1h"}, "max_age"),
        ({"fill": "previous", "max_age": "long"}, "max_age"),
        ({"fill": "zero", "max_age": "1h"}, "fill"),
        ({"fill": "zero", "table": "sensor_latest"}, "fill"),
        ({"from": "2026-03-28"}, "from"),
    ],
)
async def test_the_api_names_the_invalid_parameter(http, parameters, where):
    valid = {"table": "sensor_hour", "key": "a/1,heat", "from": iso(START), "to": iso(START + HOUR)}
    response = await http.get("/v1/query", params=valid | parameters)
    assert (response.status_code, response.json()["where"]) == (400, where)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("fill_gaps('sensor_hour', 'zero') WHERE window_start > '2026-03-28'", "needs the start and the end"),
        ("fill_gaps('sensor_hour', 'mean')", "use null, zero, previous, linear"),
        ("fill_gaps(sensor_hour, 'zero')", "in single quotes"),
        ("fill_gaps('sensor_latest', 'zero')", "the step between its values of window_start is unknown"),
        ("fill_gaps('alerts', 'zero')", "is no view"),
        ("fill_gaps('series', 'zero')", "is no view"),
    ],
)
def test_sql_names_what_cannot_be_filled(database, source, message):
    with pytest.raises(StatementError, match=message):
        database.query(f"FROM {source}")


def test_a_statement_has_the_zone_of_its_view_unless_it_names_one(database):
    statement = "SELECT window_start, used FROM meter_day WHERE window_start >= '2026-03-29' ORDER BY 1 LIMIT 1"
    [row] = database.query(statement).to_pylist()
    assert (row["window_start"].isoformat(), row["used"]) == ("2026-03-29T00:00:00+01:00", 3)
    assert database.query(statement, zone="UTC")["used"].to_pylist() == [4]
    with pytest.raises(StatementError, match='did you mean "Europe/Berlin"'):
        database.query(statement, zone="Berlin")


def test_filled_rows_are_not_final(database):
    rows = database.query(
        "FROM fill_gaps('sensor_hour', 'previous') WHERE window_start::DATE = '2026-03-30'"
    ).to_pylist()
    assert {(row["filled"], row["final"]) for row in rows} == {(True, False), (False, True)}
