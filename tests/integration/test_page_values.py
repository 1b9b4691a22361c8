"""The page of a real deployment, opened before the first event: its values are those of `fluvial sql`."""

import asyncio
import json
import re
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from urllib.parse import quote
from uuid import UUID

import pyarrow as pa
import pyarrow.csv
import pytest
from playwright.sync_api import Page, expect

from fluvial import Fluvial
from support.browsing import served_api
from support.chromium import chromium
from support.view_deployments import DEFAULT_PARTITIONS, ViewDeployment, deployed_views

__all__ = ["chromium"]
pytestmark = [pytest.mark.integration, pytest.mark.extended]

# By column: its type, and its values in three rows. A fourth row has only nulls.
COLUMNS = {
    "flag": ("BOOLEAN", [True, False, None]),
    "tiny": ("TINYINT", [-128, 127, 0]),
    "year": ("SMALLINT", [2027, -1, 0]),
    "whole": ("INTEGER", [2**31 - 1, -(2**31), 0]),
    "long": ("BIGINT", [1876543210987654321, -(2**63) + 1, 2**53 + 1]),
    "unsigned": ("UBIGINT", [2**64 - 1, 0, 1]),
    "huge": ("HUGEINT", [2**63 - 1, -(2**53) - 1, 0]),
    "single": ("FLOAT", [0.5, float("nan"), float("-inf")]),
    "fraction": ("DOUBLE", [52.520008, float("nan"), float("inf")]),
    "money": ("DECIMAL(8, 2)", [Decimal("19.90"), Decimal("-0.05"), Decimal("0.00")]),
    "wide": ("DECIMAL(38, 18)", [Decimal("12345678901234567890.123456789012345678"), Decimal("1E-18"), Decimal(0)]),
    "words": ("VARCHAR", ["<b>1,5</b>", "", "nan"]),
    "uuid": ("UUID", [UUID(int=2**127 + 5), UUID(int=0), None]),
    "document": ("JSON", ['{"a":1876543210987654321}', "[]", None]),
    "bytes": ("BLOB", [b"\x01\xff", b"ab", None]),
    "day": ("DATE", [date(2027, 2, 28), date(1, 1, 1), None]),
    "clock": ("TIME", [time(13, 30, 0, 250000), time(0), None]),
    "instant": (
        "TIMESTAMPTZ",
        [datetime(2026, 3, 1, 12, 0, 0, 123456, UTC), datetime(1969, 7, 20, 20, 17, 40, 0, UTC), None],
    ),
    "wall": (
        "TIMESTAMP",
        [datetime.fromisoformat("2026-03-08T02:30:00.5"), datetime.fromisoformat("2026-03-01"), None],
    ),
    "length": ("INTERVAL", [timedelta(days=1, hours=2), timedelta(0), None]),
    "level": ("ENUM('low', 'high')", ["low", "high", None]),
    "longs": ("BIGINT[]", [[1876543210987654321, None], [], None]),
    "fractions": ("DOUBLE[]", [[0.25, float("nan")], [float("inf")], None]),
    "point": ("STRUCT(x BIGINT)", [{"x": 1876543210987654321}, {"x": None}, None]),
    "labels": ("MAP(VARCHAR, INTEGER)", [{"a": 1}, {}, None]),
}
NAMES = ["Hall A, North", "100% Solar", "Town hall", "nothing"]
DECLARATIONS = f"""
CREATE TABLE things (name VARCHAR PRIMARY KEY, {", ".join(f'"{name}" {kind}' for name, (kind, _) in COLUMNS.items())});
CREATE MATERIALIZED VIEW everything WITH (key = 'name') AS FROM things;
CREATE MATERIALIZED VIEW flagged WITH (alert = true, key = 'name') AS SELECT name, long FROM things WHERE flag;
CREATE MATERIALIZED VIEW cast_words AS SELECT name, words::DOUBLE AS number FROM things WHERE flag;
"""
STATEMENT = "FROM everything ORDER BY name"


def write_as_page(value: object, sql_type: str) -> str:
    """Return a value that `fluvial sql` has printed in the page's spelling. No digit changes."""
    if isinstance(value, list):
        return f"[{', '.join(write_as_page(item, sql_type.removesuffix('[]')) for item in value)}]"
    if value is None or value == "":
        return "(null)" if value is None else "(empty)"
    if scale := re.fullmatch(r"DECIMAL\(\d+, (\d+)\)", sql_type):
        return f"{Decimal(value):.{scale[1]}f}"
    text = str(value)
    if sql_type.startswith("TIMESTAMP"):
        return text.replace("T", " ").removesuffix("Z").rstrip("0").removesuffix(".").removesuffix(":00")
    return (
        {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}.get(text, text)
        if sql_type in ("FLOAT", "DOUBLE")
        else text
    )


def parse_cell(text: str | None, sql_type: str) -> str:
    is_list = text is not None and sql_type.endswith("[]")
    return write_as_page(
        json.loads(text, parse_int=str, parse_float=str, parse_constant=str) if is_list else text, sql_type
    )


def publish(views: ViewDeployment, rows: list[dict[str, object]]) -> None:
    async def send() -> None:
        async with Fluvial(settings=views.settings) as app:
            await app.publish("things", rows)

    asyncio.run(send())


def list_cells(rows: Iterable[Sequence[str]]) -> dict[tuple[str, str], str]:
    return {(name, column): text for name, *texts in rows for column, text in zip(COLUMNS, texts, strict=True)}


def read_table(page: Page) -> dict[tuple[str, str], str]:
    rows = page.locator(".result tbody tr")
    expect(rows).to_have_count(len(NAMES))
    return list_cells(rows.evaluate_all("(rows) => rows.map((row) => [...row.cells].map((cell) => cell.textContent))"))


def test_tabs_show_exact_values_alerts_and_dead_letters_as_they_arrive(cluster_settings, tmp_path, chromium) -> None:
    rows = [
        {"name": name, **{column: [*values, None][i] for column, (_, values) in COLUMNS.items()}}
        for i, name in enumerate(NAMES)
    ]
    # The browser's event loop runs in this thread.
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        deploying = deployed_views(cluster_settings, tmp_path, DECLARATIONS, partitions=DEFAULT_PARTITIONS)
        views = pool.submit(stack.enter_context, deploying).result()
        url = stack.enter_context(served_api(views.settings))
        context = stack.enter_context(chromium.new_context(timezone_id="America/Los_Angeles", locale="de-DE"))
        context.set_default_timeout(60_000)
        errors = []
        context.on("weberror", lambda error: errors.append(str(error.error)))
        page, alerts = context.new_page(), context.new_page()
        page.goto(f"{url}/?view=views&table=everything")
        expect(page.locator(".state.empty")).to_contain_text("No rows yet")
        alerts.goto(f"{url}/?view=alerts")
        expect(alerts.locator(".state.empty")).to_contain_text("No alerts")

        pool.submit(publish, views, rows).result()
        pool.submit(views.catch_up).result()
        printed = views.commands.run("sql", STATEMENT, "--format", "csv").out
        types = ["VARCHAR", *(kind for kind, _ in COLUMNS.values())]
        as_text = pyarrow.csv.ConvertOptions(
            column_types=dict.fromkeys(["name", *COLUMNS], pa.string()),
            null_values=[""],
            strings_can_be_null=True,
            quoted_strings_can_be_null=False,
        )
        table = pyarrow.csv.read_csv(pa.BufferReader(printed.encode()), convert_options=as_text)
        expected = list_cells(list(map(parse_cell, row.values(), types, strict=True)) for row in table.to_pylist())
        assert expected["Hall A, North", "long"] == "1876543210987654321"
        assert read_table(page) == expected

        expect(alerts.locator(".alerts tbody .why")).to_have_text("long 1876543210987654321")
        alerts.get_by_role("link", name="Status").click()
        expect(alerts.locator(".alerted")).to_have_text("1 alert is firing")

        page.get_by_role("searchbox").fill("hall")
        expect(page.locator(".picker .name")).to_have_text(["Hall A, North", "Town hall"])
        page.goto(f"{url}/?view=sql&sql={quote(STATEMENT)}")
        assert read_table(page) == expected

        # Dead letters are counted at most every 15 seconds.
        expect(alerts.locator(".letters tbody tr")).to_contain_text(["<b>1,5</b>"], timeout=180_000)
        expect(alerts.locator(".letters code")).to_contain_text(
            "fluvial dead-letters discard things --error ExpressionError"
        )
        assert errors == []
