"""An erasure names the tables that have the id under another name."""

import pytest

from fluvial import Declaration
from fluvial.operations.erase.views.joined_keys import find_joined_keys
from fluvial.stream_apps.plan.graph import Catalog

TABLES = """
CREATE TABLE readings (sensor VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL, site VARCHAR) WITH (key = 'sensor', time = 'seen');
CREATE TABLE meters (id VARCHAR, valid_from TIMESTAMPTZ, owner VARCHAR, PRIMARY KEY (id, valid_from));
"""


@pytest.mark.parametrize(
    ("join", "expected"),
    [
        ("JOIN meters ON sensor = id", {("meters", "id")}),
        ("ASOF LEFT JOIN meters ON sensor = id AND seen >= valid_from", {("meters", "id")}),
        ("JOIN meters ON site = id", set()),
        ("JOIN meters ON sensor = owner", set()),
    ],
)
def test_keys_that_a_view_joins_with_the_field_are_found(join, expected):
    sql = f"{TABLES} CREATE MATERIALIZED VIEW v AS SELECT sensor, owner FROM readings {join}"
    [view] = Catalog([Declaration.from_sql(sql)]).views
    assert set(find_joined_keys(view, "sensor")) == expected
