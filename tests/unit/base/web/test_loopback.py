"""Services without API keys only accept requests from this machine: no foreign host names, no reverse proxies."""

import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from fluvial.base.web.loopback import forwarded_request, is_loopback, loopback_only


async def hello(request: Request) -> PlainTextResponse:
    return PlainTextResponse("hello")


APP = loopback_only(Starlette(routes=[Route("/", hello)]))


async def get_with_host(name: str) -> httpx.Response:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(APP), base_url="http://127.0.0.1:8080") as http:
        return await http.get("/", headers={"Host": name})


@pytest.mark.parametrize(
    "name", ["localhost", "localhost:8080", "LOCALHOST", "127.0.0.1:8080", "[::1]:8080", "127.5.0.1"]
)
async def test_all_names_of_this_machine_are_accepted(name: str) -> None:
    assert (await get_with_host(name)).text == "hello"


@pytest.mark.parametrize(
    "name", ["evil.example", "evil.example:8080", "localhost.evil.example", "10.0.0.1", "[::1", "[x]"]
)
async def test_foreign_host_name_is_rejected(name: str) -> None:
    answer = await get_with_host(name)
    problem = answer.json()
    assert (answer.status_code, answer.headers["content-type"]) == (403, "application/problem+json")
    assert name in problem["detail"]
    assert "localhost" in problem["next"]


@pytest.mark.parametrize(
    "name",
    ["Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Forwarded-Anything", "X-Real-IP", "Via",
     "CF-Connecting-IP", "True-Client-IP", "CDN-Loop"],
)  # fmt: skip
async def test_forwarded_request_is_refused_with_the_setting_to_change(name: str) -> None:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(APP), base_url="http://localhost:8080") as http:
        answer = await http.get("/", headers={name: "127.0.0.1"})
    problem = answer.json()
    assert (answer.status_code, problem["type"]) == (403, "urn:fluvial:problem:forwarded")
    assert name.lower() in problem["detail"]
    assert "auth = keys" in problem["next"]


def test_default_nginx_proxy_is_detected() -> None:
    sent = [("Host", "127.0.0.1:8080"), ("Connection", "close"), ("User-Agent", "curl/8.5.0"), ("Accept", "*/*")]
    refusal = forwarded_request(sent, "1.0")
    assert refusal is not None
    assert refusal.kind == "forwarded"


@pytest.mark.parametrize(
    ("version", "sent"),
    [
        ("1.1", {"Host": "localhost:8080", "User-Agent": "curl/8.5.0", "Accept": "*/*"}),
        ("1.1", {"Host": "localhost:8080", "User-Agent": "Python-urllib/3.13", "Connection": "close"}),
        ("1.0", {"Host": "localhost:8080", "User-Agent": "ApacheBench/2.3", "Accept": "*/*"}),
        ("1.1", {"Host": "localhost:8080", "User-Agent": "Prometheus/3.0", "X-Prometheus-Scrape-Timeout-Seconds": "10"}),
        ("1.1", {"Host": "localhost:8080", "Connection": "keep-alive", "Sec-Fetch-Site": "same-origin", "DNT": "1",
                 "Referer": "http://localhost:8080/", "Origin": "http://localhost:8080", "traceparent": "00-0-0-00"}),
    ],
)  # fmt: skip
def test_local_tools_and_browsers_are_accepted(version: str, sent: dict[str, str]) -> None:
    assert forwarded_request(sent.items(), version) is None


def test_is_loopback() -> None:
    assert [is_loopback(h) for h in ("127.0.0.1", "::1", "localhost", "0.0.0.0", "example.org", "")] == [True] * 3 + [
        False
    ] * 3
