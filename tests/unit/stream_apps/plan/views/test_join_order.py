"""Joins run in the order that stores the fewest rows, as far as keys and conditions tell. Random views check their results."""

import pytest

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import Join, Map, Recompute, Scan
from support.released_plans import in_version

TABLES = """
CREATE TABLE cities (city VARCHAR PRIMARY KEY, country VARCHAR);
CREATE TABLE shops (shop VARCHAR PRIMARY KEY, city VARCHAR, note VARCHAR);
CREATE TABLE buyers (buyer VARCHAR PRIMARY KEY, city VARCHAR, age INTEGER);
CREATE TABLE sales (sale VARCHAR PRIMARY KEY, shop VARCHAR, buyer VARCHAR, cents INTEGER);
CREATE TABLE bans (ban VARCHAR PRIMARY KEY, buyer VARCHAR, shop VARCHAR NOT NULL);
CREATE TABLE visits (buyer VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'buyer', time = 't');
"""
SALES = "sales JOIN shops USING (shop) JOIN buyers USING (buyer)"


def plan_count(source):
    declaration = Declaration.from_sql(f"{TABLES} CREATE MATERIALIZED VIEW v AS SELECT count(*) AS c FROM {source}")
    [view] = Catalog([declaration]).views
    return view


def print_joins(node):
    """Return the tree of joins, in which a star marks a filter."""
    if isinstance(node, Scan):
        return node.table
    if isinstance(node, Recompute) and len(node.inputs) == 2:
        operator = node.join_type if isinstance(node, Join) else "SUBQUERY"
        return f"({print_joins(node.inputs[0])} {operator} {print_joins(node.inputs[1])})".replace(" INNER ", " ")
    return print_joins(node.inputs[0]) + ("*" if isinstance(node, Map) and node.where else "")


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        pytest.param("sales JOIN shops USING (shop) JOIN cities USING (city)", "(sales (shops cities))", id="chain"),
        pytest.param(f"{SALES} WHERE age > 60", "((sales buyers*) shops)", id="filtered table"),
        pytest.param(f"{SALES} WHERE age = 60 AND note <> ''", "((sales buyers*) shops*)", id="stricter filter"),
        pytest.param(
            "shops, buyers, sales WHERE shops.city = buyers.city AND sales.shop = shops.shop AND sales.buyer = buyers.buyer",
            "((shops sales) buyers)",
            id="unique keys first",
        ),
        pytest.param(
            "sales JOIN shops USING (shop) JOIN cities USING (city) LEFT JOIN buyers USING (buyer)",
            "((sales (shops cities)) LEFT buyers)",
            id="before an outer join",
        ),
        pytest.param(
            "sales JOIN shops USING (shop) WHERE shops.shop IN ('a', 'b')", "(sales* shops*)", id="implied by equality"
        ),
        pytest.param(
            "sales JOIN buyers USING (buyer) WHERE (age < 9 AND cents > 5) OR (age > 80 AND cents > 7)",
            "(sales* buyers*)",
            id="implied by OR",
        ),
        pytest.param(
            "sales JOIN shops USING (shop) WHERE (note::INT = 1 AND cents > 5) OR (note = '' AND cents > 7)",
            "(sales* shops)",
            id="no copy can fail",
        ),
        pytest.param(
            "sales JOIN shops USING (shop) WHERE city IN (SELECT city FROM cities WHERE country = 'NO')",
            "(sales (shops SEMI cities*))",
            id="IN first",
        ),
        pytest.param(
            "sales s JOIN buyers USING (buyer) WHERE age = 9 AND NOT EXISTS (FROM bans WHERE shop = s.shop)",
            "((sales buyers*) ANTI bans)",
            id="NOT EXISTS after a filtering join",
        ),
        pytest.param("shops WHERE shop NOT IN (SELECT shop FROM bans)", "(shops ANTI bans)", id="NOT IN without nulls"),
    ],
)
def test_joins_follow_keys_and_conditions(source, expected):
    assert print_joins(plan_count(source).nodes[-1]) == expected


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(SALES, id="no order is better"),
        pytest.param("buyers WHERE buyer NOT IN (SELECT buyer FROM bans)", id="NOT IN with nulls"),
        pytest.param("(FROM sales JOIN shops USING (shop)) WHERE note::INT > 1", id="a filter that can fail"),
        pytest.param("visits a JOIN visits b USING (t) JOIN buyers c ON c.buyer = b.buyer AND age = 9", id="events"),
    ],
)
def test_written_order_stays(source):
    view = plan_count(source)
    assert print_joins(view.nodes[-1]) == print_joins(in_version(view, 7).nodes[-1])
