"""`fluvial.testing.run` for views."""

from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.errors import SchemaError
from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.testing import run
from fluvial.testing.view_tables import MemoryViewTable

pytestmark = pytest.mark.slow
TABLES = """
CREATE TABLE levels (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, site VARCHAR, level VARCHAR)
WITH (key = 'meter', time = 't', identity = 'meter, t');
CREATE TABLE prices (shop INT, item VARCHAR, price DECIMAL(8, 2), tags VARCHAR[], PRIMARY KEY (shop, item));
"""
EVENTS = [
    {"meter": "a", "t": "2026-03-01T10:00:00Z", "level": "4"},
    {"meter": "b", "t": "2026-03-01T10:00:00Z", "site": "north", "level": "2"},
    {"meter": "c", "t": "2026-03-01T10:00:00Z", "site": "north", "level": "high"},
    {"meter": "d", "t": "2020-03-01T10:00:00Z", "site": "north", "level": "3"},
]


def declare(select):
    return Declaration.from_sql(f"{TABLES} CREATE MATERIALIZED VIEW v AS {select}")


def test_rows_are_ordered_and_a_failing_value_is_a_dead_letter():
    declaration = declare("SELECT site, sum(level::INT) AS total FROM levels GROUP BY site")
    result = run(declaration, {"levels": EVENTS * 2}, until="2026-03-02")
    assert result.tables == {"v": [{"site": "north", "total": 5}, {"site": None, "total": 4}]}
    assert [(letter.error_type, letter.event["level"]) for letter in result.dead_letters] == [
        ("ExpressionError", "high")
    ]


def test_total_has_a_row_without_events():
    assert run(declare("SELECT count(*) AS events FROM levels"), []).rows == [{"events": 0}]


@pytest.mark.parametrize("convert", [list, pa.Table.from_pylist])
def test_last_row_of_a_primary_key_counts(convert):
    prices = [
        {"shop": 1, "item": "tea", "price": Decimal(price), "tags": ["hot"]} for price in ("2.10", "2.50", "2.30")
    ]
    assert run(declare("FROM prices"), {"prices": convert(prices), "levels": EVENTS}).rows == prices[-1:]


def test_row_that_does_not_fit_is_refused():
    with pytest.raises(SchemaError, match="price"):
        run(declare("FROM prices"), [{"shop": 1, "item": "tea", "price": "cheap"}])


def test_view_sees_each_update_and_removal(monkeypatch):
    seen = []
    monkeypatch.setattr(MemoryViewTable, "apply", lambda _, changes: seen.extend(changes.rows.to_pylist()))
    tea = {"shop": 1, "item": "tea"}
    records = [tea | {"price": 2}, tea | {"price": 3}, tea | {"__deleted": True}]
    run(declare("SELECT item, sum(price) AS total FROM prices GROUP BY item"), records)
    assert [row[SIGN] * row["total"] for row in seen] == [2, -2, 3, -3]


def test_infinite_times_become_the_ends_of_the_range_of_python():
    declaration = declare("SELECT greatest(t, 'infinity') AS until, [{'day': '-infinity'::DATE}] AS days FROM levels")
    assert run(declaration, EVENTS[:1]).rows == [
        {"until": datetime.max.replace(tzinfo=UTC), "days": [{"day": date.min}]}
    ]
