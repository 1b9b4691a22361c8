"""InfluxDB line protocol: what becomes of a point, and requests as Telegraf and InfluxDB's clients send them."""

import json
import time
import timeit
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest

from fluvial.base.web.keys import Grant
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway.line_protocol import parse_points, to_readings
from support.gateway_ingest import NOW_MS, READINGS, HeldPublisher, http_client, published_readings
from support.importing import DATA

NOW_NS = NOW_MS * 1_000_000
GRANTS = {
    "Bearer key": Grant("all"),
    "Bearer posts": Grant("posts", ("social.posts",)),
    "Bearer h1": Grant("h1", (), "h1"),
}


def readings(text: str, unit_ns: int = 1) -> list[Any]:
    found = [event for _, event in to_readings(parse_points(text.encode()), unit_ns, NOW_MS, set().update)]
    return [e.reason if isinstance(e, UnparsedEvent) else e for e in found]


def series(text: str) -> list[tuple[str, str, float]]:
    return [(e["sensor_id"], e["metric"], e["value"]) for e in readings(text)]


def test_each_numeric_field_is_a_reading() -> None:
    assert readings(f"weather,sensor=roof,site=north,unit=C temp=21.5,wind=3i {NOW_NS + 5}") == [
        {"sensor_id": "roof/site=north/unit=C", "site": "north", "unit": "C", "metric": "weather.temp", "value": 21.5,
         "event_time": NOW_MS, "sequence": 5},
        {"sensor_id": "roof/site=north/unit=C", "site": "north", "unit": "C", "metric": "weather.wind", "value": 3.0,
         "event_time": NOW_MS, "sequence": 5},
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("temperature,host=h1 value=1", ("h1", "temperature", 1)),
        ("cpu,cpu=cpu0,host=h1 idle=1", ("h1/cpu=cpu0", "cpu.idle", 1)),
        ("cpu,host=h1,cpu=cpu0 idle=1", ("h1/cpu=cpu0", "cpu.idle", 1)),
        ("weather,location=us-midwest temp=82", ("location=us-midwest", "weather.temp", 82)),
        ("boiler temp=1e2", ("boiler", "boiler.temp", 100)),
        ("m,host=h1 on=true", ("h1", "m.on", 1)),
        ("m,host=h1 on=F", ("h1", "m.on", 0)),
        ("m,host=h1 n=-5u", ("h1", "m.n", -5)),
        (r"my\,m\ easurement,host=h\ 1\,\=x my\ field\,=1", ("h 1,=x", "my,m easurement.my field,", 1)),
        (r"disk,host=h1,path=C:\dir used=1", (r"h1/path=C:\dir", "disk.used", 1)),
        ('m,host="h1" v=1', ('"h1"', "m.v", 1)),
    ],
)
def test_series_of_a_point(line: str, expected: tuple[str, str, float]) -> None:
    assert series(line) == [expected]


def test_comments_empty_lines_and_line_breaks_in_texts() -> None:
    body = f'# a comment\n\nm,host=h1 v=1,text="a, b=2 \\"c\\"\nm v=3" {NOW_NS}\r\n  m,host=h2 v=2\r\n#end'
    dropped: set[str] = set()
    found = to_readings(parse_points(body.encode()), 1, NOW_MS, dropped.update)
    assert [(line, e["sensor_id"], e["value"]) for line, e in found] == [(3, "h1", 1), (5, "h2", 2)]
    assert dropped == {"m.text"}


@pytest.mark.parametrize(
    "line",
    ["m", "m ", "m v", "m v=", "m v=1 x", "m, v=1", "m,a v=1", "m v=1_0", "m v=abc", 'm v="open', "m v=1 1.5"],
)  # fmt: skip
def test_malformed_line_is_reported_and_the_next_one_read(line: str) -> None:
    found = to_readings(parse_points(f"{line}\nm,host=h1 v=1".encode()), 1, NOW_MS, set().update)
    assert [(number, type(e)) for number, e in found] == [(1, UnparsedEvent), (2, dict)]
    assert "unable to parse" in found[0][1].reason


def test_time_in_another_unit_is_rejected() -> None:
    (reason,) = readings(f"m v=1 {NOW_MS}")
    assert "precision" in reason
    (reason,) = readings(f"m v=1 {'9' * 5000}")
    assert "precision" in reason
    (reading,) = readings(f"m v=1 {NOW_MS // 1000}", 1_000_000_000)
    assert reading["event_time"] == NOW_MS


def seconds_to_parse(body: bytes) -> float:
    return min(timeit.repeat(lambda: parse_points(body), timer=time.thread_time, number=1, repeat=3))


@pytest.mark.parametrize("part", ['m v="\n', "m v=\\\n", "m,m,", "m a=1,", "m\\ ", 'm "=" '])
def test_time_to_parse_grows_linearly(part: str) -> None:
    short, long = (seconds_to_parse((part * count).encode()) for count in (1 << 9, 1 << 14))
    # 32 times the input takes 1,024 times as long if the time grows quadratically. The constant covers coarse clocks.
    assert long < 5 * 32 * short + 0.01


@pytest.fixture
def publisher() -> HeldPublisher:
    return HeldPublisher()


@pytest.fixture
async def http(publisher: HeldPublisher) -> AsyncIterator[httpx.AsyncClient]:
    async with http_client(publisher, GRANTS) as client:
        yield client


async def test_recorded_requests_of_telegraf(http: httpx.AsyncClient, publisher: HeldPublisher) -> None:
    """Those of its outputs influxdb and influxdb_v2, for the same readings."""
    answers = []
    for line in (DATA / "telegraf.ndjson").read_text().splitlines():
        sent = json.loads(line)
        answers.append(await http.post(sent["path"], content=b64decode(sent["body"]), headers=sent["headers"]))
    assert [a.status_code for a in answers] == [200, 204, 204]
    events = published_readings(publisher)
    assert len(events) == 54
    assert events[:27] == events[27:]
    assert [(e["sensor_id"], e["metric"], e["value"]) for e in events[5:9]] == [
        ("edge/cpu=cpu-total", "cpu.usage_user", 25.500000000010914), ("edge", "mem.used_percent", 32.69594820369402),
        ("edge", "mem.free", 11165917184.0), ("edge", "system.load1", 10.57),
    ]  # fmt: skip


async def test_official_python_client(http: httpx.AsyncClient, publisher: HeldPublisher) -> None:
    """As `influxdb_client/service/write_service.py` of influxdata/influxdb-client-python builds a request."""
    assert (await http.get("/ping", headers={"Accept": "application/json"})).status_code == 204
    headers = {
        "Authorization": "Token key", "Accept": "application/json", "Content-Type": "text/plain",
        "Content-Encoding": "identity", "User-Agent": "influxdb-client-python/1.48.0",
    }  # fmt: skip
    query = {"org": "my-org", "bucket": "my-bucket", "precision": "ns"}
    body = f"mem,host=host1 used_percent=23.43234543 {NOW_NS}\nmem,host=host1 available_percent=15.856523"
    answer = await http.post("/api/v2/write", params=query, content=body, headers=headers)
    assert (answer.status_code, answer.content) == (204, b"")
    assert [(e["sensor_id"], e["metric"], e["value"]) for e in published_readings(publisher)] == [
        ("host1", "mem.used_percent", 23.43234543), ("host1", "mem.available_percent", 15.856523),
    ]  # fmt: skip


async def test_telegraf_influxdb_v1(http: httpx.AsyncClient, publisher: HeldPublisher) -> None:
    """Its output plugin influxdb creates the database first."""
    basic = {"Authorization": f"Basic {b64encode(b'telegraf:key').decode()}"}
    answer = await http.post("/query", data={"q": 'CREATE DATABASE "telegraf"'}, headers=basic)
    assert (answer.status_code, answer.json()) == (200, {"results": [{"statement_id": 0}]})
    answer = await http.post("/write?db=telegraf", content=f"mem,host=h1 used=1i {NOW_NS}\n", headers=basic)
    assert answer.status_code == 204
    assert [(t, k) for t, k, _ in publisher.records] == [(READINGS, b"h1")]
    answer = await http.get("/query?q=SELECT+1", headers=basic)
    assert (answer.status_code, "writes" in answer.json()["error"]) == (400, True)


@pytest.mark.parametrize(
    ("query", "header", "status"),
    [("&u=me&p=key", None, 204), ("", "Token me:key", 204), ("", "Bearer key", 204), ("", None, 401), ("", "Token no", 401),
     ("", "Basic ???", 401), ("", "Bearer posts", 403), ("", "", 401)],
)  # fmt: skip
async def test_credentials(http: httpx.AsyncClient, query: str, header: str | None, status: int) -> None:
    headers = {} if header is None else {"Authorization": header}
    answer = await http.post(f"/write?db=x{query}", content="m v=1", headers=headers)
    assert answer.status_code == status
    assert status == 204 or answer.json()["error"] == answer.json()["message"]


async def test_partial_write_names_the_line(http: httpx.AsyncClient, publisher: HeldPublisher) -> None:
    body = "m,host=h1 v=1,w=2\nm,host=other v=1\nnonsense\nm,host=h1 v=1e999\n"
    answer = await http.post("/api/v2/write?bucket=b", content=body, headers={"Authorization": "Token h1"})
    assert (answer.status_code, answer.json()["code"]) == (400, "invalid")
    assert answer.json()["message"].startswith("partial write: line 2: sensor_id: this API key may only publish h1")
    assert answer.json()["message"].endswith("dropped=3")
    assert len(publisher.records) == 2


async def test_text_fields_are_logged_once(http: httpx.AsyncClient, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        answer = await http.post("/write", content='s,host=h1 state="on"', headers={"Authorization": "Token key"})
        assert answer.status_code == 204
    assert caplog.text.count("s.state") == 1


async def test_busy_is_503_because_telegraf_drops_metrics_after_429(
    http: httpx.AsyncClient, publisher: HeldPublisher
) -> None:
    body = "\n".join(f"m,host=h{i} v=1" for i in range(101))
    slow = Grant("slow", events_per_second=0.1)
    GRANTS["Bearer slow"] = slow
    for expected in (204, 503):
        answer = await http.post("/write", content=body[:200], headers={"Authorization": "Token slow"})
        assert answer.status_code == expected
    assert int(answer.headers["retry-after"]) > 0


@pytest.mark.parametrize("tag", ["site", "unit", "host", "room"])
@pytest.mark.parametrize("other_tags", ["", ",sensor=roof"])
def test_points_that_differ_in_one_tag_are_different_sensors(tag: str, other_tags: str) -> None:
    first, second = readings(f"weather,{tag}=a{other_tags} temp=20\nweather,{tag}=b{other_tags} temp=25")
    assert first["sensor_id"] != second["sensor_id"]


async def test_body_with_more_readings_than_a_batch_is_published_in_parts(
    http: httpx.AsyncClient, publisher: HeldPublisher
) -> None:
    lines = [f"m,host=h{i} a=1,b=2,c=3 {NOW_NS}" for i in range(90)]
    lines[80] = "nonsense"
    answer = await http.post("/write", content="\n".join(lines), headers={"Authorization": "Token key"})
    assert answer.json()["message"] == "partial write: line 81: unable to parse 'nonsense' dropped=1"
    stored = [(event["sensor_id"], event["metric"]) for event in published_readings(publisher)]
    assert stored == [(f"h{i}", f"m.{name}") for i in range(90) if i != 80 for name in "abc"]


async def test_later_parts_wait_for_the_rate_limit(http: httpx.AsyncClient, publisher: HeldPublisher) -> None:
    GRANTS["Bearer limited"] = Grant("limited", events_per_second=100)
    body = "\n".join(f"m,host=h{i} v=1" for i in range(110))
    answer = await http.post("/write", content=body, headers={"Authorization": "Token limited"})
    assert (answer.status_code, len(publisher.records)) == (204, 110)


async def test_invalid_requests(http: httpx.AsyncClient) -> None:
    key = {"Authorization": "Token key"}
    assert (await http.post("/write?precision=days", content="m v=1", headers=key)).status_code == 400
    assert (await http.post("/write", content="x", headers={**key, "Content-Encoding": "gzip"})).status_code == 400
    assert (await http.post("/write", content="x" * 100_001, headers=key)).status_code == 413
    assert (await http.post("/write", content="", headers=key)).status_code == 204
    assert (await http.post("/write", content=b"m,host=\xff v=1", headers=key)).status_code == 400
    answer = await http.get("/write", headers=key)
    assert (answer.status_code, answer.headers["allow"]) == (405, "POST")
    assert (await http.get("/ping")).status_code == 204
