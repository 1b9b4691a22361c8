"""`fluvial.testing.run` for views."""

from decimal import Decimal

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.errors import SchemaError
from fluvial.testing import run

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
