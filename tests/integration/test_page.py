"""The web page with a real API, Cassandra and Chromium."""

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote

import pytest
from playwright.sync_api import Browser, expect

from fluvial.base.web.keys import KeyFile
from fluvial.serving.page import CONTENT_SECURITY_POLICY
from fluvial.settings import CassandraSettings, KafkaSettings, RegistrySettings
from support.chromium import chromium
from support.ports import PORTS
from support.programs import FLUVIAL
from support.sensor_views import stored_sensor_views

__all__ = ["chromium"]
pytestmark = pytest.mark.integration

BEGIN = datetime(2026, 3, 1, 12, tzinfo=UTC)
MINUTES = 60
MARKUP = "<img src=x onerror=alert(1)>, 100%"


@pytest.fixture
def tables(cassandra: CassandraSettings) -> Iterator[CassandraSettings]:
    minutes = [
        (sensor, BEGIN + timedelta(minutes=i), 20.0 + i / 8) for sensor in ("s1", MARKUP) for i in range(MINUTES)
    ]
    hours = [("s1", BEGIN - timedelta(hours=i), 20.0) for i in range(100)]
    latest = [minutes[0], minutes[-1]]
    rows = {"sensor_minute": minutes, "sensor_hour": hours, "sensor_latest": latest}
    with stored_sensor_views(cassandra, rows) as settings:
        yield settings


@pytest.fixture
def api(
    tables: CassandraSettings, kafka: KafkaSettings, registry: RegistrySettings, tmp_path: Path
) -> Iterator[tuple[str, str]]:
    """Provide the URL of `fluvial api` and an API key."""
    url = f"http://127.0.0.1:{PORTS.pick()}"
    key = KeyFile(tmp_path / "keys.json").add("analysts", (), tables=("all-views",))
    environment = {k: v for k, v in os.environ.items() if not k.startswith("FLUVIAL_")} | {
        "FLUVIAL_KAFKA__BROKERS": kafka.brokers, "FLUVIAL_REGISTRY__URL": registry.url,
        "FLUVIAL_CASSANDRA__CONTACT_POINTS": tables.contact_points, "FLUVIAL_CASSANDRA__PORT": str(tables.port),
        "FLUVIAL_CASSANDRA__KEYSPACE": tables.keyspace, "FLUVIAL_API__URL": url, "FLUVIAL_API__AUTH": "keys",
        "FLUVIAL_API__KEYS_FILE": str(tmp_path / "keys.json"), "FLUVIAL_WORKER__SHIPPED": "iot",
    }  # fmt: skip
    process = subprocess.Popen(
        [FLUVIAL, "api"], env=environment, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    assert process.stdout is not None
    try:
        assert any(line == f"Serving {url}\n" for line in iter(process.stdout.readline, ""))
        yield url, key
        process.send_signal(signal.SIGTERM)
        assert process.wait(120) == 0
    finally:
        process.kill()
        process.wait(30)
        process.stdout.close()


def test_chart_and_fleet_of_a_sensor_with_markup_in_its_name(api: tuple[str, str], chromium: Browser) -> None:
    url, api_key = api
    context = chromium.new_context()
    context.set_default_timeout(60_000)
    page = context.new_page()
    errors: list[str] = []
    page.on("console", lambda m: errors.append(m.text) if m.type == "error" and "401" not in m.text else None)
    page.on("pageerror", lambda error: errors.append(str(error)))
    encoded_markup = MARKUP.replace("%", "%25").replace(",", "%2C")
    span = "from=2026-03-01T12:00:00Z&to=2026-03-01T13:00:00Z"
    response = page.goto(
        f"{url}/?view=views&table=sensor_minute&key=s1,temperature&key={quote(encoded_markup)},temperature&{span}"
    )
    assert response is not None
    assert response.headers["content-security-policy"] == CONTENT_SECURITY_POLICY
    page.locator("dialog").get_by_label("Key").fill(api_key)
    page.keyboard.press("Enter")
    expect(page.locator(".readout tbody tr")).to_have_count(2)
    expect(page.locator(".readout tbody tr").nth(1)).to_contain_text(MARKUP)
    expect(page.locator(".readout tbody tr").nth(1)).to_contain_text("27.375")
    expect(page.locator(".viewbody > .facts")).to_have_text("120 rows of 2 chosen keys from sensor_minute (1 min)")
    expect(page.locator(".panels .title")).to_have_text(["temperature°C", "count"])
    page.get_by_role("link", name="All", exact=True).click()
    expect(page.locator(".viewbody > .facts")).to_have_text("100 rows of 2 chosen keys from sensor_hour (1 h)")
    page.locator("nav a", has_text="Fleet").click()
    expect(page.locator(".fleet tbody th")).to_have_text([MARKUP, "s1"])
    expect(page.locator(".fleet tbody .tag")).to_have_text(["stopped 59 min earlier"])
    expect(page.locator(".fleet .spark path").first).to_have_attribute("d", re.compile("L"))
    page.locator("nav a", has_text="Status").click()
    expect(page.locator(".servers")).to_contain_text("cassandra")
    assert page.locator("img").count() == 0
    context.close()
    assert errors == []
