"""All requests of the page are valid for the real application, and the mock API responds with the same structure."""

import asyncio
import dataclasses
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from fluvial.serving.api.app import api_app
from fluvial.serving.api.parameters import Limits
from support.api import FakeReader, api_client, create_api, minute
from support.chromium import OpenedPage
from support.fake_api import FakeApi
from support.fake_rows import deployment_status

VIEWS = (
    "/?view=views&table=sensor_minute&key=sensor-0007,temperature&key=sensor-0008,humidity&span=24h",
    "/?view=views&table=sensor_minute&key=sensor-0007,temperature&from=2026-03-01T12:00:00Z&to=2026-03-01T13:00:00Z",
    "/?view=views&table=sensor_hour&key=sensor-0007,temperature&span=5y",
    "/?view=views&table=sensor_latest&key=sensor-0007,temperature",
    "/?view=fleet&table=network_minute",
    "/?view=status",
    "/?view=alerts&rule=hot",
)


def application_responses(urls: list[str]) -> dict[str, httpx.Response]:
    """Call the application of `fluvial api` in a thread, as the browser's event loop runs in this one."""

    async def request_all() -> dict[str, httpx.Response]:
        reader = FakeReader({"sensor_minute": [minute("sensor-0007", at) for at in range(60)]})
        with ThreadPoolExecutor(2) as pool:
            api = create_api(reader, pool=pool, status=deployment_status)
            async with api_client(api_app(dataclasses.replace(api, limits=Limits(100_000, 10_000, 1_000)))) as http:
                return {url: await http.get(url) for url in urls}

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, request_all()).result()


@pytest.mark.extended
def test_application_accepts_all_requests_of_the_page(opened: OpenedPage) -> None:
    for view in VIEWS:
        opened.go(view)
        opened.page.wait_for_load_state("load")
        opened.page.locator("#view .taken:visible, #view .servers, #view .alerts").first.wait_for()
    urls = sorted({url for url in opened.api.asked if "cursor=" not in url})
    assert len(urls) > 12
    for url, response in application_responses(urls).items():
        # The reader in memory has fewer tables and columns than a deployment.
        problem = "" if response.status_code == 200 else response.json()["type"] + response.json()["detail"]
        expected = ("unknown-table", "has no column")
        assert not problem or any(what in problem for what in expected), f"{url}: {response.text}"


def test_mock_api_responses_have_the_same_structure(api: FakeApi) -> None:
    span = "from=2026-03-01T12:00:00Z&to=2026-03-01T12:10:00Z"
    urls = [
        "/v1/tables",
        "/v1/series?table=sensor_minute&limit=5",
        f"/v1/query?table=sensor_minute&key=sensor-0007,temperature&columns=window_start,mean&{span}",
        f"/v1/query?table=sensor_minute&key=sensor-0007,temperature&columns=window_start,mean&{span}&format=columns",
        f"/v1/alerts?{span}",
    ]
    for url, response in application_responses(urls).items():
        mock = httpx.get(api.url + url, timeout=60).json()
        assert response.status_code == 200, response.text
        assert not shapes(response.json()) - shapes(mock), url


def shapes(value: Any, path: str = "") -> set[str]:
    """Return the paths and types of all values, without list indexes; empty lists and nulls are ignored."""
    if isinstance(value, dict):
        return {p for name, inner in value.items() for p in shapes(inner, f"{path}.{name}")}
    if isinstance(value, list):
        return {p for inner in value for p in shapes(inner, f"{path}[]")}
    kind = {int: "number", float: "number", bool: "flag", str: "text"}.get(type(value))
    return {f"{path}: {kind}"} if kind else set()
