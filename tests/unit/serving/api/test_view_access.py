"""What API keys may see of views."""

import pytest

from fluvial import Declaration
from fluvial.base.web.keys import Grant
from fluvial.serving.api.access import ReadAccess, series_by_id
from fluvial.serving.api.declaration import describe_declaration
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

DECLARATIONS = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, item VARCHAR)
WITH (key = 'shop', time = 'event_time');
CREATE MATERIALIZED VIEW own AS SELECT shop AS id, item, count(*) AS sold FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW renamed AS SELECT item AS shop, shop AS id, count(*) AS sold FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW shares AS SELECT id, item, sold / (SELECT count(*) FROM sales) AS share FROM own;
CREATE MATERIALIZED VIEW items AS SELECT item FROM sales;
"""


@pytest.fixture(scope="module")
def catalog():
    return Catalog([Declaration.from_sql(DECLARATIONS)])


def test_a_prefix_admits_only_views_whose_rows_depend_on_their_own_id(catalog):
    assert series_by_id(catalog, "").tables == {"own", "raw:sales"}
    assert not series_by_id(catalog, "sales:shop").tables


def test_the_sql_of_a_view_is_as_confidential_as_the_graph(catalog):
    declared = describe_declaration(Settings(), catalog)
    access = ReadAccess(
        Grant("reader", frozenset(), tables=frozenset({"items"})), series_by_id(catalog, ""), lambda: None
    )

    assert declared.views[-1].sql.strip() == "SELECT item FROM sales"
    assert [(view.name, view.sql) for view in declared.visible_to(access).views] == [("items", None)]
    assert [node.name for node in declared.graph if any(edge.is_repartitioned for edge in node.inputs)] == ["shares"]
    assert declared.visible_to(access).graph is None
