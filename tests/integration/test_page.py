"""The web page with a real API, Cassandra and Chromium."""

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote

import numpy as np
import pytest
from playwright.sync_api import Browser, expect

from fluvial.base.cassandra import connected
from fluvial.base.web.keys import KeyFile
from fluvial.pipelines.shipped import SENSOR_MINUTE
from fluvial.serving.page import CONTENT_SECURITY_POLICY
from fluvial.settings import CassandraSettings, KafkaSettings, RegistrySettings
from fluvial.sinks.rows import row_batches
from fluvial.sinks.tables import prepare_insert, result_target
from fluvial.sinks.writer import CassandraWriter
from support.chromium import chromium
from support.ports import PORTS
from support.programs import FLUVIAL
from support.running_sink import minute_columns, shipped_tables

__all__ = ["chromium"]
pytestmark = pytest.mark.integration

BEGIN = datetime(2026, 3, 1, 12, tzinfo=UTC)
MINUTES = 60
MARKUP = "<img src=x onerror=alert(1)>, 100%"


@pytest.fixture
def tables(cassandra: CassandraSettings) -> Iterator[CassandraSettings]:
    with shipped_tables(cassandra) as settings:
        starts = [int((BEGIN + timedelta(minutes=i)).timestamp() * 1000) for i in range(MINUTES)]
        rows = [(sensor, ms, 20.0 + i / 8, 0, 2 * i + 1) for sensor in ("s1", MARKUP) for i, ms in enumerate(starts)]
        with connected(settings, "write") as session:
            columns, timestamps = result_target(SENSOR_MINUTE.table).rows(minute_columns(rows))
            plan = prepare_insert(session, settings.keyspace, SENSOR_MINUTE.table)
            now_ms = int(datetime.now(UTC).timestamp() * 1000)
            batches = row_batches(plan, columns, np.arange(len(rows)), timestamps, now_ms=now_ms, rows_per_batch=100)

            async def write() -> None:
                await CassandraWriter(session).write(batches)

            # The browser's event loop already runs in this thread.
            with ThreadPoolExecutor(1) as pool:
                pool.submit(asyncio.run, write()).result()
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
        "FLUVIAL_API__KEYS_FILE": str(tmp_path / "keys.json"),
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


def test_chart_of_a_sensor_with_markup_in_its_name(api: tuple[str, str], chromium: Browser) -> None:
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
        f"{url}/?view=tables&table=sensor_minute&key=s1,temperature&key={quote(encoded_markup)},temperature&{span}"
    )
    assert response is not None
    assert response.headers["content-security-policy"] == CONTENT_SECURITY_POLICY
    page.locator("dialog").get_by_label("Key").fill(api_key)
    page.keyboard.press("Enter")
    expect(page.locator(".readout tbody tr")).to_have_count(2)
    expect(page.locator(".readout tbody tr").nth(1)).to_contain_text(MARKUP)
    expect(page.locator(".readout tbody tr").nth(1)).to_contain_text("27.375")
    expect(page.locator(".facts")).to_contain_text("120 rows of sensor_minute")
    page.locator("nav a", has_text="Fleet").click()
    expect(page.locator(".state.empty")).to_contain_text("No devices yet")
    page.locator("nav a", has_text="Status").click()
    expect(page.locator(".servers")).to_contain_text("cassandra")
    assert page.locator("img").count() == 0
    context.close()
    assert errors == []
