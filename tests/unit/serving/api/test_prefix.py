"""An API key with a prefix can read its own sensors on all routes, and no others."""

import asyncio
import csv
import hashlib
import io
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pyarrow.ipc
import pytest

from fluvial.base.web.keys import Grant, KeyFile
from fluvial.serving.api.access import SeriesById, series_by_id
from fluvial.stream_apps.declare.shipped import load_shipped
from fluvial.stream_apps.plan.graph import Catalog
from support.api import ROWS, FakeReader, asked, minute, rfc, served

GRANTS = {
    "plant-7": Grant("plant-7", tables=("all-views",), prefix="p7/"),
    "odd": Grant("odd", tables=("all-views",), prefix="a,b%"),
    "all": Grant("all", tables=("all-views",)),
}
BY_ID = SeriesById(frozenset({"sensor_minute", "sensor_hour"}))
SENSORS = ("p7/a", "p7/b", "p70", "p8/a", "a,b%c", "a,bc")
PLANT = {"Authorization": "Bearer plant-7"}


@pytest.fixture
def reader() -> FakeReader:
    hashtags = [{**minute("x", i), "network": "p7/net", "hashtag": "h", "top": ["p8/a"]} for i in range(3)]
    alerts = [
        {**minute("x", i), "rule": "hot", "key": key, "state": "firing", "pipeline": pipeline}
        for i, (pipeline, key) in enumerate(
            [("sensor_minute", "p7/a,t"), ("sensor_minute", "p8/a,t"), ("site_day", "p7/site,p8/a,t")]
        )
    ]
    rows = [minute(s, i) for s in SENSORS for i in range(5)]
    return FakeReader({"sensor_minute": rows, "sensor_hour": rows, "hashtag_minute": hashtags, "alerts": alerts})


@pytest.fixture
async def http(reader: FakeReader) -> AsyncIterator[httpx.AsyncClient]:
    async with served(reader, grants=GRANTS.get, by_id=BY_ID, status=lambda: {"topics": ["p8"]}) as client:
        yield client


def test_prefixes_apply_to_the_shipped_views_with_a_plain_record_key() -> None:
    catalog = Catalog([load_shipped("iot"), load_shipped("social")])
    sensors = {"sensor_minute", "sensor_hour", "sensor_latest"}
    assert series_by_id(catalog, "social.posts:author_id").tables & catalog.results.keys() == sensors
    assert "raw:social_posts" in series_by_id(catalog, "").tables
    assert not sensors & series_by_id(catalog, "social.posts:author_id, iot.readings:sensor_id").tables


@pytest.mark.parametrize("form", ["json", "columns", "ndjson", "csv", "arrow"])
async def test_rows_of_own_sensors_in_all_formats(http: httpx.AsyncClient, form: str) -> None:
    answer = await http.get(ROWS, params=asked(["p7/a", "p7/b"], columns="count", format=form), headers=PLANT)
    assert answer.status_code == 200
    match form:
        case "json":
            found = [r["sensor_id"] for r in answer.json()["rows"]]
        case "columns":
            found = [s["key"][0] for s in answer.json()["series"] for _ in s["columns"]["count"]]
        case "ndjson":
            found = [json.loads(line)["sensor_id"] for line in answer.text.splitlines()]
        case "csv":
            found = [r["sensor_id"] for r in csv.DictReader(io.StringIO(answer.text))]
        case _:
            found = pyarrow.ipc.open_stream(answer.content).read_all()["sensor_id"].to_pylist()
    assert found == ["p7/a"] * 5 + ["p7/b"] * 5


@pytest.mark.parametrize("form", ["json", "columns", "ndjson", "csv", "arrow"])
@pytest.mark.parametrize("table", ["sensor_minute", "sensor:auto"])
@pytest.mark.parametrize("sensors", [["p8/a"], ["p70"], ["p7/a", "p8/a"], ["unknown"], [""]])
async def test_rows_of_other_sensors_are_rejected_without_reading(
    http: httpx.AsyncClient, reader: FakeReader, form: str, table: str, sensors: list[str]
) -> None:
    answer = await http.get(ROWS, params=asked(sensors) | {"table": table, "format": form}, headers=PLANT)
    problem = answer.json()
    assert (answer.status_code, problem["type"]) == (403, "urn:fluvial:problem:forbidden")
    assert "'p7/'" in problem["detail"]
    assert reader.read == 0


async def test_etag_of_another_key_gives_no_access(http: httpx.AsyncClient) -> None:
    known = await http.get(ROWS, params=asked("p8/a", end=5), headers={"Authorization": "Bearer all"})
    tried = await http.get(ROWS, params=asked("p8/a", end=5), headers={**PLANT, "If-None-Match": known.headers["etag"]})
    assert tried.status_code == 403


async def test_cursor_of_another_key_gives_no_access(http: httpx.AsyncClient) -> None:
    question = {"table": "sensor_minute", "limit": 1}
    first = await http.get("/v1/series", params=question, headers={"Authorization": "Bearer all"})
    rest = await http.get("/v1/series", params={**question, "limit": 9, "cursor": first.json()["next"]}, headers=PLANT)
    assert [s["key"][0] for s in rest.json()["series"]] == ["p7/a", "p7/b"]


@pytest.mark.parametrize(
    ("key", "prefix", "expected"),
    [
        ("plant-7", "", ["p7/a", "p7/b"]), ("plant-7", "p", ["p7/a", "p7/b"]), ("plant-7", "p7/b", ["p7/b"]),
        ("plant-7", "p8", []), ("plant-7", "p70", []), ("odd", "", ["a,b%c"]), ("odd", "a%2Cb%25c,t", ["a,b%c"]),
        ("all", "", sorted(SENSORS, key=lambda s: s.replace("%", "%25").replace(",", "%2C"))),
    ],
)  # fmt: skip
async def test_series_are_restricted_to_the_prefix(
    http: httpx.AsyncClient, key: str, prefix: str, expected: list[str]
) -> None:
    found, cursor = [], None
    while cursor or not found:
        params = {"table": "sensor_minute", "prefix": prefix, "limit": 1, **({"cursor": cursor} if cursor else {})}
        answer = await http.get("/v1/series", params=params, headers={"Authorization": f"Bearer {key}"})
        page = answer.json()
        found += [s["key"][0] for s in page["series"]]
        cursor = page["next"]
        if not page["series"]:
            break
    assert found == expected


@pytest.mark.parametrize(
    ("path", "params"),
    [
        (ROWS, {"table": "hashtag_minute", "key": "p7/net", "from": rfc(0), "to": rfc(60)}),
        (ROWS, {"table": "alerts", "key": "hot", "from": rfc(0), "to": rfc(60)}),
        ("/v1/series", {"table": "hashtag_minute"}),
        ("/v1/series", {"table": "alerts"}),
        ("/v1/live", {"table": "hashtag_minute"}),
        ("/v1/status", {}),
    ],
)
async def test_tables_without_ids_are_rejected(http: httpx.AsyncClient, path: str, params: dict[str, Any]) -> None:
    answer = await http.get(path, params=params, headers=PLANT)
    assert answer.status_code == 403
    assert "restricted to ids" in answer.json()["detail"]
    assert "without a prefix" in answer.json()["next"]


async def test_only_readable_tables_are_listed(http: httpx.AsyncClient) -> None:
    answer = await http.get("/v1/tables", headers=PLANT)
    assert [t["name"] for t in answer.json()["tables"]] == ["sensor_hour", "sensor_minute"]
    unknown = await http.get(ROWS, params=asked("p7/a") | {"table": "nothing:auto"}, headers=PLANT)
    assert "hashtag" not in unknown.text


async def test_alerts_are_restricted_to_own_sensors(http: httpx.AsyncClient) -> None:
    for more in ({}, {"key": ["p7/a,t", "p8/a,t"]}, {"limit": 1}):
        answer = await http.get("/v1/alerts", params={"from": rfc(0), "to": rfc(60), **more}, headers=PLANT)
        assert [a["key"] for a in answer.json()["alerts"]] == ["p7/a,t"]
    other = await http.get("/v1/alerts", params={"from": rfc(0), "to": rfc(60), "key": "p8/a,t"}, headers=PLANT)
    assert other.json()["alerts"] == []


async def test_responses_may_only_be_cached_privately(http: httpx.AsyncClient) -> None:
    paths = {
        ROWS: asked("p7/a"), "/v1/series": {"table": "sensor_minute"}, "/v1/tables": {},
        "/v1/alerts": {"from": rfc(0), "to": rfc(60)},
    }  # fmt: skip
    answers = await asyncio.gather(*(http.get(path, params=params, headers=PLANT) for path, params in paths.items()))
    for answer in answers:
        assert answer.headers["cache-control"].startswith("private"), answer.url
        assert "Authorization" in answer.headers["vary"]


async def test_stored_key_with_prefix_is_restricted(reader: FakeReader, tmp_path: Path) -> None:
    key = f"flv_0123abcd_{'k' * 43}"
    stored = {
        "id": "0123abcd", "digest": hashlib.sha256(key.encode()).hexdigest(), "name": "plant-7", "topics": [], "prefix": "p7/",
        "events_per_second": 0.0, "created": "2026-03-01T12:00:00.000+00:00", "revoked": None, "tables": ["sensor_minute"],
        "requests_per_second": 0.0,
    }  # fmt: skip
    file = tmp_path / "keys.json"
    file.write_text(json.dumps({"version": 1, "keys": [stored]}))
    async with served(reader, grants=KeyFile(file).grant, by_id=BY_ID) as http:
        headers = {"Authorization": f"Bearer {key}"}
        assert (await http.get(ROWS, params=asked("p7/a"), headers=headers)).status_code == 200
        assert (await http.get(ROWS, params=asked("p8/a"), headers=headers)).status_code == 403
