"""Statements have sketches and hashtags, unless the declarations define these names."""

import pytest

import fluvial
from fluvial import Declaration
from fluvial.serving.sql import Database, StatementError
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.sketches import assert_near_count, assert_near_quantile


def test_statement_merges_the_sketches_of_a_table(database):
    counts = database.query("SELECT count FROM sensor_hour")["count"].to_pylist()
    [row] = database.query(
        "SELECT sketch_quantile(merge_sketches(q), 0.9) AS p90, SKETCH_COUNT(merge_sketches(d)) AS n "
        "FROM (SELECT quantile_sketch(count) AS q, distinct_sketch(count) AS d FROM sensor_hour GROUP BY sensor_id)"
    ).to_pylist()
    assert_near_quantile(row["p90"], counts, 0.9)
    assert_near_count(row["n"], counts)


def test_wrong_argument_ends_the_statement(database):
    with pytest.raises(StatementError, match="sketch_quantile needs a fraction from 0 to 1"):
        database.query("SELECT sketch_quantile(quantile_sketch(count), 95) FROM sensor_hour")


@fluvial.function
def sketch_count(number: int) -> int:
    return -number


def test_declared_macros_and_functions_replace_built_in_ones(shared_store):
    sql = "CREATE MACRO Merge_Sketches(a, b) AS a + b; CREATE VIEW tags AS SELECT hashtags('#Öl') AS tags"
    catalog = Catalog([Declaration.from_sql(sql, functions=[sketch_count])])
    select = (
        "SELECT merge_sketches(1, 2) AS a, sketch_count(4) AS b, (SELECT len(distinct_sketch(1))) AS c, tags FROM tags"
    )
    with Database(None, Settings(), catalog, store=shared_store, functions=catalog.functions) as database:
        assert database.query(select).to_pylist() == [{"a": 3, "b": -4, "c": 1, "tags": ["#öl"]}]
