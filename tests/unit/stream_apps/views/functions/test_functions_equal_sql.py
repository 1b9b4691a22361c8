"""A function gives DuckDB's rows in each place of a query, also through macros and saved views."""

from dataclasses import replace

import pytest

import fluvial
from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from support.dataflows import TABLES
from support.view_runs import check_views

pytestmark = pytest.mark.slow


@fluvial.function
def twice(number: float) -> float:
    return 2 * number


@fluvial.function
def letters(text: str | None) -> list[str]:
    return list(text or "?")


def plan(statements):
    declaration = Declaration.from_sql(statements, functions=[twice, letters])
    return Catalog([replace(declaration, tables=tuple(TABLES.values()))])


COMMON_SELECTS = [
    "SELECT meter, sum(twice(power)) AS total FROM readings GROUP BY meter HAVING twice(count(*)) > 2",
    "SELECT id, twice(amount) AS twice FROM orders WHERE twice > 0",
]
FURTHER_SELECTS = [
    "SELECT letter, count(*) FROM (SELECT unnest(letters(site)) AS letter FROM readings) GROUP BY ALL",
    "SELECT t, twice(lag(twice(power)) OVER (PARTITION BY meter ORDER BY t)) FROM readings",
    "SELECT id FROM orders ORDER BY twice(amount) DESC, id LIMIT 3",
    "SELECT id, t FROM orders o FULL JOIN readings r ON twice(o.id) = r.n",
    "SELECT id, t FROM orders o ASOF JOIN readings r ON letters(o.meter) = letters(r.meter) AND placed >= t",
    "SELECT id, (SELECT max(twice(n + id)) FROM readings r WHERE r.meter = o.meter) FROM orders o",
    "SELECT t, list_transform(tags, lambda tag: letters(tag || site)) AS nested FROM readings",
    "SELECT twice(COLUMNS('power|n$')) FROM readings",
    "PIVOT readings ON meter IN ('a', 'b') USING sum(twice(n)), max(twice(power)) GROUP BY site",
    "SELECT window_end, avg(twice(n)) FROM hop(readings, t, INTERVAL 1 HOUR, INTERVAL 30 MINUTE) GROUP BY ALL",
    "WITH RECURSIVE r(x) AS (SELECT id::DOUBLE + 1 FROM orders UNION SELECT twice(x) FROM r WHERE x < 9) FROM r",
    "SELECT twice(n) FROM readings UNION SELECT twice(3)",
    "SELECT meter, date_trunc('hour', t) AS hour, sum(twice(power)) FROM readings GROUP BY ALL",
]


@pytest.mark.parametrize(
    "selects", [COMMON_SELECTS, pytest.param(FURTHER_SELECTS, marks=pytest.mark.extended)], ids=["common", "further"]
)
def test_views_equal_sql(selects):
    catalog = plan("".join(f"CREATE MATERIALIZED VIEW v{number} AS {select};" for number, select in enumerate(selects)))
    for view in catalog.views:
        assert view.stored_function_names, view.declared.select
        assert "__" not in repr([column.name for column in view.columns])
    check_views(catalog, seed=1)


def test_macro_and_saved_view_call_a_function():
    catalog = plan(
        """CREATE MACRO fourfold(x) AS twice(twice(x));
        CREATE VIEW scaled AS SELECT meter, fourfold(amount) AS large, twice(amount) AS small FROM orders;
        CREATE MATERIALIZED VIEW v AS SELECT meter, sum(large + small + fourfold(1)) AS total FROM scaled GROUP BY meter"""
    )
    assert catalog.views[0].stored_function_names == [twice.stored_name]
    check_views(catalog, seed=1)


def test_digest_of_a_function_stays_the_same():
    """Another one would rebuild its views after an upgrade."""
    assert twice.stored_name == "__python_twice_6554d445cc29f79f"
