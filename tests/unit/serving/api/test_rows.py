"""GET /v1/query, /v1/tables, /v1/series, /v1/alerts: content, formats, cursors and caching."""

import asyncio
import csv
import gzip
import io
import json
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from threading import Event

import httpx
import pyarrow.ipc
import pytest

from fluvial.base.query import QueryError
from fluvial.serving.api.app import api_app
from support.api import ROWS, Clock, FakeReader, api_client, asked, create_api, minute, rfc, served


@pytest.fixture
def reader() -> FakeReader:
    rows = [minute(s, i, mean=i + 0.5) for s in ("s1", "s2", "a,b%c") for i in range(30)]
    hashtags = [{**minute("x", i // 5), "network": "n", "hashtag": f"h{i % 5}", "top": ["a", "b"]} for i in range(40)]
    alerts = [
        {**minute("x", i), "rule": rule, "key": f"s{i % 2}", "state": "firing", "pipeline": "sensor_minute"}
        for i in range(6)
        for rule in ("hot", "silent")
    ]
    return FakeReader({"sensor_minute": rows, "hashtag_minute": hashtags, "alerts": alerts})


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
async def http(reader: FakeReader, clock: Clock) -> AsyncIterator[httpx.AsyncClient]:
    async with served(reader, clock=clock) as client:
        yield client


async def test_the_newest_rows_need_no_range(http: httpx.AsyncClient) -> None:
    parameters = {name: value for name, value in asked().items() if name not in ("from", "to")} | {"limit": 1}
    answer = await http.get(ROWS, params=parameters | {"order": "newest"})
    assert [row["mean"] for row in answer.json()["rows"]] == [29.5]
    assert (await http.get(ROWS, params=parameters)).json()["rows"][0]["mean"] == 0.5
    assert (await http.get(ROWS, params={"table": "alerts", "key": "hot"})).status_code == 400


async def test_rows_are_json_objects_with_utc_times(http: httpx.AsyncClient) -> None:
    answer = await http.get(ROWS, params=asked(begin=1, end=3, columns="mean,final"))
    assert answer.status_code == 200
    assert answer.json() == {
        "table": "sensor_minute", "from": "2026-03-01T12:01:00Z", "to": "2026-03-01T12:03:00Z",
        "columns": ["window_start", "mean", "final"],
        "rows": [
            {"window_start": "2026-03-01T12:01:00Z", "mean": 1.5, "final": True},
            {"window_start": "2026-03-01T12:02:00Z", "mean": 2.5, "final": True},
        ],
        "next": None,
    }  # fmt: skip


async def test_default_columns_are_all_except_the_bucket(http: httpx.AsyncClient) -> None:
    [row] = (await http.get(ROWS, params=asked(end=1))).json()["rows"]
    assert list(row) == ["sensor_id", "metric", "window_start", "window_end", "count", "mean", "final"]


async def test_rows_are_in_the_order_of_the_keys(http: httpx.AsyncClient) -> None:
    found = (await http.get(ROWS, params=asked(["s2", "a%2Cb%25c", "s2"], end=2, columns="count"))).json()
    assert [(r["sensor_id"], r["count"]) for r in found["rows"]] == [("s2", 0), ("s2", 1), ("a,b%c", 0), ("a,b%c", 1)]


async def test_columns_format_contains_keys_without_rows(http: httpx.AsyncClient) -> None:
    answer = await http.get(ROWS, params=asked(["s2", "nobody", "s1"], end=2, columns="mean", format="columns"))
    assert answer.headers["content-type"] == "application/vnd.fluvial.columns+json"
    starts = [1772366400000, 1772366460000]
    assert answer.json()["series"] == [
        {"key": ["s2", "temperature"], "columns": {"window_start": starts, "mean": [0.5, 1.5]}},
        {"key": ["nobody", "temperature"], "columns": {"window_start": [], "mean": []}},
        {"key": ["s1", "temperature"], "columns": {"window_start": starts, "mean": [0.5, 1.5]}},
    ]


@pytest.mark.parametrize("order", ["oldest", "newest"])
@pytest.mark.parametrize("limit", [1, 3, 7, 40, 59, 60])
@pytest.mark.slow
async def test_pages_contain_each_row_once(http: httpx.AsyncClient, order: str, limit: int) -> None:
    question = asked(["s1", "s2"], order=order)
    whole = (await http.get(ROWS, params={**question, "limit": 200})).json()["rows"]
    assert len(whole) == 60
    pages, cursor = [], None
    while cursor or not pages:
        more = {"cursor": cursor} if cursor else {}
        found = (await http.get(ROWS, params={**question, "limit": limit, **more})).json()
        pages.append(found["rows"])
        cursor = found["next"]
    assert [r for page in pages for r in page] == whole
    assert len(pages) == -(-60 // limit)


async def test_cursor_within_rows_of_the_same_time(http: httpx.AsyncClient) -> None:
    question = {"table": "hashtag_minute", "key": "n", "from": rfc(0), "to": rfc(60), "limit": 3}
    rows, cursor = [], None
    while cursor or not rows:
        found = (await http.get(ROWS, params={**question, **({"cursor": cursor} if cursor else {})})).json()
        rows += found["rows"]
        cursor = found["next"]
    assert len(rows) == 40
    assert len({(r["window_start"], r["hashtag"]) for r in rows}) == 40


async def test_cursor_can_be_used_with_another_format(http: httpx.AsyncClient) -> None:
    first = (await http.get(ROWS, params=asked(limit=10))).json()
    rest = await http.get(ROWS, params=asked(cursor=first["next"], format="ndjson"))
    assert [json.loads(line)["count"] for line in rest.text.splitlines()] == list(range(10, 30))


async def test_cursors_of_the_columns_format(http: httpx.AsyncClient) -> None:
    question = asked(["s1", "s2", "nobody"], columns="count", format="columns", limit=25)
    counts: dict[str, list[int]] = {}
    cursor, answers = None, 0
    while cursor or not answers:
        found = (await http.get(ROWS, params={**question, **({"cursor": cursor} if cursor else {})})).json()
        for s in found["series"]:
            counts.setdefault(s["key"][0], []).extend(s["columns"]["count"])
        cursor, answers = found["next"], answers + 1
    assert counts == {"s1": list(range(30)), "s2": list(range(30)), "nobody": []}
    assert answers == 3


async def test_streamed_formats_contain_all_rows(http: httpx.AsyncClient) -> None:
    question = asked(["s1", "s2"], columns="count")
    lines = (await http.get(ROWS, params=question, headers={"Accept": "application/x-ndjson"})).text.splitlines()
    assert json.loads(lines[31]) == {
        "sensor_id": "s2", "metric": "temperature", "window_start": "2026-03-01T12:01:00Z", "count": 1,
    }  # fmt: skip
    text = await http.get(ROWS, params=question, headers={"Accept": "text/html, text/csv;q=0.9"})
    assert text.headers["content-type"] == "text/csv; charset=utf-8"
    rows = list(csv.DictReader(io.StringIO(text.text)))
    assert (len(rows), rows[31]["sensor_id"], rows[31]["window_start"]) == (60, "s2", "2026-03-01T12:01:00Z")
    arrow = await http.get(ROWS, params=question, headers={"Accept": "application/vnd.apache.arrow.stream"})
    table = pyarrow.ipc.open_stream(arrow.content).read_all()
    assert table.column("count").to_pylist() == [*range(30), *range(30)]


async def test_spreadsheet_format_escapes_formulas(http: httpx.AsyncClient, reader: FakeReader) -> None:
    name = '=HYPERLINK("http://a.example")'
    reader.rows["sensor_minute"].append(minute(name, 0, mean=-5.2))
    for form, expected in (("csv", name), ("spreadsheet", f"'{name}")):
        answer = await http.get(ROWS, params=asked(name, format=form))
        [row] = csv.DictReader(io.StringIO(answer.text))
        assert answer.headers["content-type"] == "text/csv; charset=utf-8"
        assert (row["sensor_id"], row["mean"]) == (expected, "-5.2")


@pytest.mark.parametrize("form", ["json", "columns", "ndjson", "csv", "spreadsheet", "arrow"])
async def test_all_formats_can_be_compressed(http: httpx.AsyncClient, form: str) -> None:
    question = asked(["s1", "s2"], format=form)
    plain = await http.get(ROWS, params=question, headers={"Accept-Encoding": "identity"})
    async with http.stream("GET", ROWS, params=question, headers={"Accept-Encoding": "gzip"}) as packed:
        raw = b"".join([part async for part in packed.aiter_raw()])
    assert packed.headers["content-encoding"] == "gzip"
    assert "content-encoding" not in plain.headers
    assert gzip.decompress(raw) == plain.content
    assert len(raw) < len(plain.content)


@pytest.mark.parametrize("form", ["ndjson", "csv", "arrow", "json", "columns"])
async def test_empty_response_is_200(http: httpx.AsyncClient, form: str) -> None:
    answer = await http.get(ROWS, params=asked("nobody", format=form))
    assert answer.status_code == 200
    if form == "arrow":
        assert pyarrow.ipc.open_stream(answer.content).read_all().num_rows == 0


async def test_whole_response_has_an_etag(http: httpx.AsyncClient) -> None:
    first = await http.get(ROWS, params=asked(end=30))
    etag = first.headers["etag"]
    assert first.headers["cache-control"] == "private, no-cache"
    again = await http.get(ROWS, params=asked(end=30), headers={"If-None-Match": f'"x", W/{etag}'})
    assert (again.status_code, again.content, again.headers["etag"]) == (304, b"", etag)


async def test_response_with_cursor_has_no_etag(http: httpx.AsyncClient) -> None:
    part = await http.get(ROWS, params=asked(end=30, limit=10))
    assert part.json()["next"]
    assert "etag" not in part.headers


async def test_changed_rows_have_another_etag(http: httpx.AsyncClient, reader: FakeReader) -> None:
    before = await http.get(ROWS, params=asked(end=31))
    reader.rows["sensor_minute"].append(minute("s1", 30))
    after = await http.get(ROWS, params=asked(end=31), headers={"If-None-Match": before.headers["etag"]})
    assert (after.status_code, len(after.json()["rows"])) == (200, 31)


async def test_resolution_depends_on_the_time_range(http: httpx.AsyncClient) -> None:
    question = asked(end=30) | {"table": "sensor:auto"}
    assert (await http.get(ROWS, params={**question, "max_points": 30})).json()["table"] == "sensor_minute"
    assert (await http.get(ROWS, params={**question, "max_points": 29})).json()["table"] == "sensor_hour"
    first = (await http.get(ROWS, params={**question, "max_points": 30, "limit": 10})).json()
    rest = (await http.get(ROWS, params={**question, "max_points": 30, "cursor": first["next"]})).json()
    assert [r["count"] for r in rest["rows"]] == list(range(10, 30))


async def test_consistency_level_is_passed_to_the_reader(http: httpx.AsyncClient, reader: FakeReader) -> None:
    await http.get(ROWS, params=asked(consistency="LOCAL_ONE"))
    await http.get(ROWS, params=asked())
    assert reader.consistencies == ["LOCAL_ONE", None]


async def test_nan_and_infinity_are_null(http: httpx.AsyncClient, reader: FakeReader) -> None:
    reader.rows["sensor_minute"] = [minute("s1", i, mean=m) for i, m in enumerate((float("nan"), float("inf"), 1e300))]
    assert [r["mean"] for r in (await http.get(ROWS, params=asked())).json()["rows"]] == [None, None, 1e300]


async def test_tables(http: httpx.AsyncClient) -> None:
    tables = {t["name"]: t for t in (await http.get("/v1/tables")).json()["tables"]}
    assert tables["sensor_minute"]["key"] == [{"name": "sensor_id", "type": "text"}, {"name": "metric", "type": "text"}]
    assert tables["sensor_minute"]["window_ms"] == 60_000
    assert tables["alerts"]["window_ms"] is None


async def test_series_are_paged(http: httpx.AsyncClient) -> None:
    found = (await http.get("/v1/series", params={"table": "sensor_minute", "limit": 2})).json()
    assert [s["key"] for s in found["series"]] == [["a,b%c", "temperature"], ["s1", "temperature"]]
    assert found["series"][0]["first_seen"] == "2026-03-01T12:00:00Z"
    rest = (await http.get("/v1/series", params={"table": "sensor_minute", "limit": 2, "cursor": found["next"]})).json()
    assert ([s["key"][0] for s in rest["series"]], rest["next"]) == (["s2"], None)
    named = (await http.get("/v1/series", params={"table": "sensor_minute", "prefix": "s"})).json()
    assert [s["key"][0] for s in named["series"]] == ["s1", "s2"]


@pytest.mark.parametrize("searched_keys", [1, 2, 100])
async def test_search_finds_any_part_of_a_key(http: httpx.AsyncClient, monkeypatch, searched_keys: int) -> None:
    async def search(text: str, **cursor: str) -> list[str]:
        page = (
            await http.get("/v1/series", params={"table": "sensor_minute", "contains": text, "limit": 1, **cursor})
        ).json()
        return [one["key"][0] for one in page["series"]] + (
            await search(text, cursor=page["next"]) if page["next"] else []
        )

    monkeypatch.setattr("fluvial.serving.api.routes.SEARCHED_KEYS", searched_keys)
    assert await search("TEMP") == ["a,b%c", "s1", "s2"]
    assert await search("rature, S2") == await search("2 temp") == ["s2"]
    assert await search("A,B%") == ["a,b%c"]
    assert await search("nothing") == []


@pytest.mark.parametrize("form", ["json", "columns", "ndjson", "csv"])
async def test_numbers_can_be_texts(http: httpx.AsyncClient, form: str) -> None:
    assert '"0.5"' in (await http.get(ROWS, params=asked(end=1, columns="mean", values="text", format=form))).text


async def test_alerts_of_all_rules_are_sorted_newest_first(http: httpx.AsyncClient) -> None:
    bounds = {"from": rfc(0), "to": rfc(5)}
    found = (await http.get("/v1/alerts", params=bounds)).json()["alerts"]
    assert [a["window_start"][14:16] for a in found] == ["04", "04", "03", "03", "02", "02", "01", "01", "00", "00"]
    some = (await http.get("/v1/alerts", params={**bounds, "rule": "hot", "key": "s1", "limit": 1})).json()["alerts"]
    assert [(a["rule"], a["key"], a["window_start"][14:16]) for a in some] == [("hot", "s1", "03")]


async def test_only_a_given_bound_hides_a_firing_alert(http: httpx.AsyncClient, reader: FakeReader) -> None:
    now = datetime.now(UTC).replace(microsecond=0)
    states = {900: "firing", -1: "resolved", -2: "firing", -30: "resolved", -20_000: "firing"}
    reader.rows["alerts"] = [
        {"rule": "hot", "key": str(days), "state": state, "window_start": now + timedelta(days), "pipeline": "p"}
        for days, state in states.items()
    ]

    async def list_days(**parameters) -> list[int]:
        return [int(alert["key"]) for alert in (await http.get("/v1/alerts", params=parameters)).json()["alerts"]]

    assert await list_days() == [900, -1, -2, -20_000]
    assert await list_days(state="firing") == await list_days(limit=3) == [900, -2, -20_000]
    assert await list_days(state="resolved") == [-1]
    assert await list_days(rule="silent") == []
    begin, end = ((now + timedelta(days)).isoformat() for days in (-40, -25))
    assert await list_days(**{"from": begin}) == [900, -1, -2, -30]
    assert await list_days(to=end) == [-30, -20_000]
    assert await list_days(**{"from": begin, "to": end}) == [-30]


async def test_alerts_of_several_keys(http: httpx.AsyncClient) -> None:
    params = {"from": rfc(0), "to": rfc(60), "rule": "hot", "key": ["s0", "s1", "other"]}
    assert len((await http.get("/v1/alerts", params=params)).json()["alerts"]) == 6


async def test_alerts_within_a_second_are_sorted(http: httpx.AsyncClient, reader: FakeReader) -> None:
    begin = reader.rows["alerts"][0]["window_start"]
    for i, rule in enumerate(("a", "b", "c")):
        start = begin + timedelta(milliseconds=500 * (i % 2))
        reader.rows["alerts"].append(
            {**minute("x", 0), "rule": rule, "key": "k", "state": "firing", "window_start": start, "pipeline": ""}
        )
    asked = {"from": rfc(0), "to": rfc(1), "rule": ["a", "b", "c"], "limit": 1}
    (found,) = (await http.get("/v1/alerts", params=asked)).json()["alerts"]
    assert found["rule"] == "b"


async def test_page_and_static_files(http: httpx.AsyncClient) -> None:
    page = await http.get("/", params={"view": "sensors"})
    assert page.headers["content-type"].startswith("text/html")
    assert "default-src 'none'" in page.headers["content-security-policy"]
    script = await http.get("/static/js/main.js")
    assert script.status_code == 200
    assert script.headers["x-content-type-options"] == "nosniff"
    assert (await http.get("/static/js/main.js", headers={"If-None-Match": script.headers["etag"]})).status_code == 304
    for path in ("/static/../__init__.py", "/static/%2e%2e/__init__.py", "/static/nothing", "/static/"):
        assert (await http.get(path)).status_code == 404, path


async def test_missing_keyspace_is_reported(reader: FakeReader) -> None:
    def tables() -> None:
        raise QueryError("Cassandra has no keyspace k", hint="`fluvial init` creates it")

    reader.tables = tables  # type: ignore[method-assign, assignment]
    async with served(reader) as http:
        problem = (await http.get("/v1/tables")).json()
        assert (problem["status"], problem["detail"]) == (503, "Cassandra has no keyspace k")
        assert problem["next"] == "`fluvial init` creates it"


async def test_metrics_are_available_while_all_threads_are_busy(reader: FakeReader) -> None:
    free = Event()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(free.wait, 60)
        try:
            async with api_client(api_app(create_api(reader, pool=pool, status=lambda: {"ok": True}))) as http:
                async with asyncio.timeout(30):
                    assert (await http.get("/metrics")).status_code == 200
                    assert (await http.get("/v1/status")).json() == {"ok": True}
                    assert (await http.get("/v1/status")).json() == {"ok": True}
        finally:
            free.set()


async def test_health_and_metrics(http: httpx.AsyncClient, reader: FakeReader) -> None:
    assert (await http.get("/healthz")).json() == {"status": "alive"}
    assert (await http.get("/readyz")).status_code == 200
    await http.get(ROWS, params=asked())
    await http.get(ROWS, params=asked(format="csv"))
    reader.fails = True
    assert (await http.get("/readyz")).status_code == 503
    text = (await http.get("/metrics")).text
    assert 'fluvial_api_requests_total{method="GET",route="/v1/query",status="200"} 2.0' in text
    assert 'fluvial_api_rows_total{table="sensor_minute"} 60.0' in text
    assert 'fluvial_api_refused_total{problem="unavailable"} 1.0' in text
    assert "s1" not in text
