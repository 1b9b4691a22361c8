"""Invalid requests: responses are problem details with cause, location and next step, and nothing is read."""

import json
import logging
from base64 import b64encode
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest
from structlog.testing import capture_logs

from fluvial.base.web.access_log import access_log
from fluvial.base.web.keys import Grant
from fluvial.serving.api.app import api_app
from support.api import ROWS, Clock, FakeReader, api_client, asked, create_api, minute, rfc, served

RANGE = {"from": rfc(0), "to": rfc(60)}
NASTY = (
    "'; DROP TABLE sensor_minute; --", '" OR ""="', "a\x00b", "../../etc/passwd", "{{7*7}}", "%s%n", "\u202e", "é" * 400,
    "sensor_minute; TRUNCATE x", "x' ALLOW FILTERING", "1e999", "-1", "null", "<script>", "a\r\nSet-Cookie: x=1",
)  # fmt: skip


@pytest.fixture
def reader() -> FakeReader:
    return FakeReader({"sensor_minute": [minute("s1", i) for i in range(30)]})


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
async def http(reader: FakeReader, clock: Clock) -> AsyncIterator[httpx.AsyncClient]:
    async with served(reader, clock=clock) as client:
        yield client


async def problem_of(http: httpx.AsyncClient, path: str, params: Any, headers: Any = None) -> dict[str, Any]:
    answer = await http.get(path, params=params, headers=headers)
    found: dict[str, Any] = answer.json()
    assert answer.headers["content-type"] == "application/problem+json", answer.text
    assert 400 <= answer.status_code < 500
    assert found["status"] == answer.status_code
    assert found["type"].startswith("urn:fluvial:problem:")
    assert found["title"]
    assert found["detail"]
    assert answer.headers["cache-control"] == "no-store"
    assert "set-cookie" not in answer.headers
    return found


@pytest.mark.parametrize(
    ("change", "kind", "where"),
    [
        ({"from": None}, "bad-range", "from"),
        ({"to": None}, "bad-range", "to"),
        ({"from": rfc(60), "to": rfc(0)}, "bad-range", "from"),
        ({"from": rfc(0), "to": rfc(0)}, "bad-range", "from"),
        ({"from": "yesterday"}, "bad-range", "from"),
        ({"from": "-1h"}, "bad-range", "from"),
        ({"from": "2026-03-01"}, "bad-range", "from"),
        ({"from": "2026-03-01T12:00:00"}, "bad-range", "from"),
        ({"from": "2026-03-01T12:00:00 00:00"}, "bad-range", "from"),
        ({"from": "2026-02-30T12:00:00Z"}, "bad-range", "from"),
        ({"from": "0000-12-31T23:59:59Z"}, "bad-range", "from"),
        ({"to": "9999-12-31T23:59:59Z"}, "bad-range", "to"),
        ({"from": "٢٠٢٦-03-01T12:00:00Z"}, "bad-range", "from"),
        ({"from": "1970-01-01T00:00:00Z"}, "too-much", None),
        ({"table": None}, "bad-parameter", "table"),
        ({"table": "sensor_second"}, "unknown-table", "table"),
        ({"table": "schema_migrations"}, "unknown-table", "table"),
        ({"table": "system.local"}, "bad-parameter", "table"),
        ({"table": "nothing:auto"}, "unknown-table", "table"),
        ({"table": "t" * 200}, "bad-parameter", "table"),
        ({"key": None}, "bad-parameter", "key"),
        ({"key": "s1"}, "bad-key", "key"),
        ({"key": "s1,temperature,x"}, "bad-key", "key"),
        ({"key": "s1,%FF"}, "bad-key", "key"),
        ({"key": "k" * 20_000}, "bad-parameter", "key"),
        ({"key": [f"s{i},t" for i in range(21)]}, "too-much", "key"),
        ({"columns": "median"}, "bad-parameter", "columns"),
        ({"columns": "mean, count) FROM system.local --"}, "bad-parameter", "columns"),
        ({"columns": ","}, "bad-parameter", "columns"),
        ({"order": "random"}, "bad-parameter", "order"),
        ({"limit": "many"}, "bad-parameter", "limit"),
        ({"limit": "0"}, "bad-parameter", "limit"),
        ({"limit": "-5"}, "bad-parameter", "limit"),
        ({"limit": "201"}, "too-much", "limit"),
        ({"limit": str(10**30)}, "bad-parameter", "limit"),
        ({"limit": str(10**30), "format": "csv"}, "bad-parameter", "limit"),
        ({"max_points": "0"}, "bad-parameter", "max_points"),
        ({"max_points": "1e9"}, "bad-parameter", "max_points"),
        ({"consistency": "SERIAL"}, "bad-parameter", "consistency"),
        ({"consistency": "any"}, "bad-parameter", "consistency"),
        ({"format": "xml"}, "bad-parameter", "format"),
        ({"cursor": "x"}, "bad-cursor", "cursor"),
        ({"cursor": "A" * 3_000}, "bad-cursor", "cursor"),
        ({"cursor": "A" * 20_000}, "bad-parameter", "cursor"),
        ({"cursor": "é"}, "bad-cursor", "cursor"),
        ({"table_name": "x"}, "unknown-parameter", "table_name"),
        ({"from_": rfc(0)}, "unknown-parameter", "from_"),
        ({"_": "1"}, "unknown-parameter", "_"),
        ({"to": [rfc(1), rfc(2)]}, "bad-parameter", "to"),
    ],
)  # fmt: skip
async def test_invalid_parameter_is_reported(
    http: httpx.AsyncClient, reader: FakeReader, change: dict[str, Any], kind: str, where: str | None
) -> None:
    params = {k: v for k, v in (asked() | change).items() if v is not None}
    if change == {"from": "1970-01-01T00:00:00Z"}:
        params["to"] = "2026-03-01T13:00:00Z"
    found = await problem_of(http, ROWS, params)
    assert (found["type"], found.get("where")) == (f"urn:fluvial:problem:{kind}", where)
    assert found["next"]
    assert reader.read == 0


@pytest.mark.extended
@pytest.mark.parametrize("path", [ROWS, "/v1/series", "/v1/alerts", "/v1/tables", "/v1/live", "/v1/status"])
@pytest.mark.parametrize("name", ["table", "key", "from", "to", "columns", "order", "limit", "cursor", "max_points",
                                  "consistency", "format", "prefix", "rule", "unheard_of"])  # fmt: skip
async def test_hostile_values_are_rejected_or_match_nothing(http: httpx.AsyncClient, path: str, name: str) -> None:
    good = {ROWS: asked(), "/v1/series": {"table": "sensor_minute"}, "/v1/alerts": RANGE, "/v1/live": {"table": "x"}}
    for text in NASTY:
        answer = await http.get(path, params={**good.get(path, {}), name: text})
        assert answer.status_code < 500 or answer.status_code == 503, (name, text, answer.text)
        if answer.status_code == 200:
            assert name in ("key", "prefix", "limit", "rule"), (path, name, text)
            rows = answer.json().get("rows", answer.json().get("series", answer.json().get("alerts", [])))
            assert rows == [], (path, name, text)


async def test_cursor_expires(http: httpx.AsyncClient, clock: Clock) -> None:
    cursor = (await http.get(ROWS, params=asked(limit=5))).json()["next"]
    clock.now += 3_600
    assert (await http.get(ROWS, params=asked(limit=5, cursor=cursor))).status_code == 200
    clock.now += 1
    answer = await http.get(ROWS, params=asked(limit=5, cursor=cursor))
    assert (answer.status_code, answer.json()["type"]) == (410, "urn:fluvial:problem:expired-cursor")


@pytest.mark.parametrize(
    "change", [{"key": "s2,temperature"}, {"to": rfc(61)}, {"order": "newest"}, {"columns": "mean"}]
)
async def test_cursor_is_only_valid_for_its_query(http: httpx.AsyncClient, change: dict[str, Any]) -> None:
    cursor = (await http.get(ROWS, params=asked(limit=5))).json()["next"]
    found = await problem_of(http, ROWS, {**asked(cursor=cursor), **change})
    assert found["type"] == "urn:fluvial:problem:bad-cursor"


async def test_forged_cursor_is_rejected(http: httpx.AsyncClient) -> None:
    cursor = (await http.get(ROWS, params=asked(limit=5))).json()["next"]
    for i in range(len(cursor) - 2):
        forged = cursor[:i] + ("A" if cursor[i] != "A" else "B") + cursor[i + 1 :]
        found = await problem_of(http, ROWS, asked(cursor=forged))
        assert found["type"] == "urn:fluvial:problem:bad-cursor"


async def test_cursor_of_series_is_rejected_for_rows(http: httpx.AsyncClient, reader: FakeReader) -> None:
    reader.rows["sensor_minute"] += [minute("s2", 0)]
    cursor = (await http.get("/v1/series", params={"table": "sensor_minute", "limit": 1})).json()["next"]
    assert (await problem_of(http, ROWS, asked(cursor=cursor)))["type"] == "urn:fluvial:problem:bad-cursor"


@pytest.mark.parametrize(
    "accept", ["text/html", "image/png, text/html;q=0.5", "application/json;q=0", "application/json;q=x"]
)
async def test_unsupported_format_is_406(http: httpx.AsyncClient, accept: str) -> None:
    found = await problem_of(http, ROWS, asked(), {"Accept": accept})
    assert (found["status"], found["where"]) == (406, "Accept")


async def test_write_methods_are_405(http: httpx.AsyncClient) -> None:
    for method in ("POST", "PUT", "PATCH", "DELETE"):
        answer = await http.request(method, ROWS, params=asked())
        assert (answer.status_code, answer.headers["allow"]) == (405, "GET")
        assert answer.json()["type"] == "urn:fluvial:problem:bad-method"


async def test_unknown_paths_are_404(http: httpx.AsyncClient) -> None:
    for path in ("/v1", "/v2/query", "/v1/query/", "/admin"):
        assert (await problem_of(http, path, {}))["type"] == "urn:fluvial:problem:unknown-path"


@pytest.mark.parametrize("form", ["json", "ndjson", "csv", "arrow"])
async def test_unavailable_cassandra_is_503_without_internal_details(
    http: httpx.AsyncClient, reader: FakeReader, form: str
) -> None:
    reader.fails = True
    answer = await http.get(ROWS, params=asked(format=form))
    assert (answer.status_code, answer.headers["retry-after"]) == (503, "2")
    assert "10.1.2.3" not in answer.text
    for path in ("/v1/tables", "/v1/series?table=sensor_minute"):
        assert (await http.get(path)).status_code == 503


async def test_too_many_queries_are_503(reader: FakeReader) -> None:
    async with served(reader, max_in_flight=0) as http:
        for form in ("json", "csv"):
            answer = await http.get(ROWS, params=asked(format=form))
            assert (answer.status_code, answer.headers["retry-after"]) == (503, "1")


GRANTS = {
    "good": Grant("good", tables=("all-views",)),
    "hours": Grant("hours", tables=("sensor_hour",)),
    "alerts": Grant("alerts", tables=("alerts",)),
    "slow": Grant("slow", tables=("all-views",), requests_per_second=0.01),
    "gateway": Grant("gateway", topics=("iot.readings",)),
}


async def test_access_of_api_keys(reader: FakeReader, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with served(reader, grants=GRANTS.get) as http:

        async def status(authorization: str | None, path: str = ROWS, **params: Any) -> int:
            headers = {} if authorization is None else {"Authorization": authorization}
            answer = await http.get(path, params=params or asked(), headers=headers)
            if answer.status_code == 401:
                assert answer.headers["www-authenticate"] == "Bearer"
            return answer.status_code

        assert await status("Bearer good") == 200
        assert await status("bearer good") == 200
        for wrong in (None, "", "good", "Basic good", "Bearer", "Bearer bad-secret", "Bearer " + "x" * 5_000):
            assert await status(wrong) == 401
        assert await status("Bearer gateway") == 403
        assert await status("Bearer hours") == 403
        assert await status("Bearer hours", **(asked() | {"table": "sensor_hour"})) == 200
        assert await status("Bearer hours", **(asked() | {"table": "sensor:auto"})) == 200
        assert await status("Bearer alerts", **(asked() | {"table": "sensor:auto"})) == 403
        assert await status("Bearer hours", "/v1/alerts", **RANGE) == 403
        assert await status("Bearer hours", "/v1/live", table="sensor_minute") == 403
        assert await status("Bearer hours", "/v1/series", table="sensor_minute") == 403
        tables = await http.get("/v1/tables", headers={"Authorization": "Bearer hours"})
        assert [t["name"] for t in tables.json()["tables"]] == ["sensor_hour"]
        private = await http.get(ROWS, params=asked(end=30), headers={"Authorization": "Bearer good"})
        assert private.headers["cache-control"] == "private, no-cache"
        assert "Authorization" in private.headers["vary"]
        for path in ("/healthz", "/readyz", "/metrics", "/", "/v1/openapi.json", "/v1/docs"):
            assert (await http.get(path)).status_code == 200
    assert "bad-secret" not in caplog.text


async def test_proxy_with_single_sign_on_uses_an_api_key_as_password(reader: FakeReader) -> None:
    """The headers are those of oauth2-proxy with pass_basic_auth and prefer_email_to_user."""
    with ThreadPoolExecutor(1) as pool:
        app = access_log(api_app(create_api(reader, grants=GRANTS.get, pool=pool)))
        proxied = {
            "Host": "sensors.example", "X-Forwarded-For": "203.0.113.7", "X-Forwarded-Host": "sensors.example",
            "X-Forwarded-Proto": "https", "X-Forwarded-User": "ada@example.org", "X-Forwarded-Email": "ada@example.org",
        }  # fmt: skip
        with capture_logs() as lines:
            async with api_client(app) as http:
                for password, status in (("good", 200), ("wrong", 401)):
                    basic = b64encode(f"ada@example.org:{password}".encode()).decode()
                    answer = await http.get(ROWS, params=asked(), headers=proxied | {"Authorization": f"Basic {basic}"})
                    assert answer.status_code == status
    assert [(line["user"], line["status"]) for line in lines] == [("ada@example.org", 200), ("ada@example.org", 401)]


async def test_metrics_can_require_a_key_that_may_read_the_status(reader: FakeReader) -> None:
    async with served(reader, grants=GRANTS.get, private_metrics=True) as http:
        headers = ({}, {"Authorization": "Bearer hours"}, {"Authorization": "Bearer good"})
        assert [(await http.get("/metrics", headers=h)).status_code for h in headers] == [401, 403, 200]


async def test_rate_limit_of_a_key(reader: FakeReader) -> None:
    async with served(reader, grants=GRANTS.get) as http:
        answers = [await http.get(ROWS, params=asked(), headers={"Authorization": "Bearer slow"}) for _ in range(3)]
    assert [a.status_code for a in answers] == [200, 429, 429]
    assert int(answers[1].headers["retry-after"]) >= 1


async def test_unexpected_error_is_500_without_details(reader: FakeReader, caplog: pytest.LogCaptureFixture) -> None:
    def broken() -> Any:
        raise RuntimeError("password=hunter2")

    async with served(reader, status=broken) as http:
        answer = await http.get("/v1/status")
    assert answer.status_code == 500
    assert "hunter2" not in answer.text
    assert answer.json()["type"] == "urn:fluvial:problem:failed"
    assert "hunter2" in caplog.text


async def test_problems_are_valid_json_for_hostile_names(http: httpx.AsyncClient) -> None:
    for text in NASTY:
        answer = await http.get(ROWS, params={**asked(), text[:30]: "x"})
        assert json.loads(answer.content)["type"] == "urn:fluvial:problem:unknown-parameter"
