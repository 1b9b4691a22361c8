"""Each mistake in a SQL file is reported with its line, its column and a way out."""

from pathlib import Path

import pytest

from fluvial import Declaration
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.shipped import load_shipped
from fluvial.stream_apps.plan.graph import Catalog

TABLE = "CREATE TABLE r (meter VARCHAR, t TIMESTAMPTZ NOT NULL, power DOUBLE) WITH (time = 't');\n"
LINES = Path(__file__).with_name("mistakes.txt").read_text(encoding="utf-8").splitlines()
VIEW = "CREATE MATERIALIZED VIEW v AS"


def plan(statement):
    shipped = [load_shipped("iot")] if "sensor_hour" in statement else []
    return Catalog([*shipped, Declaration.from_sql(TABLE + statement, "views.sql")])


@pytest.mark.parametrize(("statement", "advice"), [line.split(" => ") for line in LINES if not line.startswith("#")])
def test_mistake_has_its_position_and_a_way_out(statement, advice):
    if statement.startswith("VIEW"):
        statement = VIEW + statement.removeprefix("VIEW")
    with pytest.raises(PipelineError) as raised:
        plan(statement.replace("^", ""))
    assert str(raised.value).startswith(f"views.sql:2:{statement.index('^') + 1}: "), str(raised.value)
    assert advice in str(raised.value), str(raised.value)


@pytest.mark.parametrize(
    "select",
    [
        "SELECT user AS a FROM (SELECT meter AS user FROM r)",
        "SELECT age(t, t) AS a FROM r",
        "SELECT t AT TIME ZONE meter AS a FROM r",
        "SELECT if(power < 0, error('negative'), 'now()') AS a FROM r",
        "SELECT list_sort(list(power)) AS a FROM r",
        "SELECT array(SELECT power FROM r ORDER BY t) AS a",
        "SELECT sum(power) OVER (ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING) AS a FROM r",
        "SELECT EXISTS (FROM r LIMIT 1) AS a",
        "WITH v AS (FROM r) SELECT power AS a FROM v",
        "WITH RECURSIVE v(a) AS (SELECT power FROM r UNION SELECT 1 FROM v) FROM v",
    ],
)
def test_query_that_resembles_a_mistake_is_accepted(select):
    [view] = plan(f"{VIEW} {select}").views
    assert [column.name for column in view.columns] == ["a"]
