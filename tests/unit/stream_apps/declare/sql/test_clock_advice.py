"""A value that changes with the clock is refused, and the statements in the error give the same rows."""

import random
from dataclasses import replace

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.errors import PipelineError
from fluvial.operations.audit.views.reference import ViewReference, list_rows
from fluvial.stream_apps.plan.graph import Catalog
from support.dataflows import ORDERS, READINGS, assert_same_rows, random_records, reference_database
from support.expiring import MINUTE_MS, START_MS

MACROS = "CREATE MACRO twice(x) AS 2 * x; CREATE MACRO since(x) AS now() - x;"
SILENT = """SELECT o.id, max(r.t) AS seen, now() - max(r.t) AS silent_for FROM orders o LEFT JOIN readings r USING (meter)
GROUP BY o.id HAVING seen IS NULL OR silent_for > INTERVAL '15 minutes'"""
SELECTS = [
    SILENT,
    "SELECT meter, now() - max(t) AS age, count(*) AS c FROM readings GROUP BY ALL ORDER BY age, 1 LIMIT 2",
    "SELECT *, current_date - placed::DATE AS days FROM orders",
    "SELECT o.*, now() - r.t AS age FROM orders o JOIN readings r USING (meter)",
    'SELECT twice(n) AS "Twice (n)", now() - t AS t, \' FROM (a)  "b"\' AS text FROM readings',
    "SELECT DISTINCT hour(since(t)) AS hours FROM readings",
    "SELECT site, sum(n) AS n FROM readings WHERE date_diff('minute', t, now()) > 90 AND n > 1 GROUP BY 1 HAVING count(*) > 1",
    "SELECT hour(now() - t) AS age, count(*) AS c FROM readings GROUP BY age",
    "SELECT now() - t AS age FROM readings UNION ALL SELECT now() - placed FROM orders",
    """WITH scored AS (SELECT site, meter, sum(exp(-epoch(now() - t) / 3600)) AS score FROM readings
    WHERE t > now() - INTERVAL 2 HOUR GROUP BY ALL)
    SELECT *, row_number() OVER (PARTITION BY site ORDER BY score DESC, meter) AS place FROM scored QUALIFY place <= 2""",
]


def plan(sql):
    return Catalog([replace(Declaration.from_sql(MACROS + sql), tables=(READINGS, ORDERS))])


def read_advice(select, options=""):
    with pytest.raises(PipelineError, match="the clock") as raised:
        plan(f"CREATE MATERIALIZED VIEW v {options} AS {select}")
    return raised.value.hint.partition("\n\n")[2]


@pytest.mark.parametrize("select", SELECTS, ids=range(len(SELECTS)))
def test_advised_statements_give_the_rows_of_the_query(select):
    advice = read_advice(select)
    print(advice)
    catalog = plan(f"{advice} CREATE VIEW written AS {select}")
    assert set(catalog.saved_views["v_now"].sources) == {view.name for view in catalog.views}
    with reference_database().cursor() as cursor:
        views = [view.declared for view in (*catalog.views, *catalog.saved_views.values())]
        reference = ViewReference(cursor, catalog.tables.values(), views)
        for table, rows in random_records(random.Random(0)).items():
            reference.add_records(table, pa.Table.from_pylist(rows))
        reference.set_clock(START_MS + 260 * MINUTE_MS)
        actual = reference.compute("v_now")
        expected = reference.compute("written")
    assert len(expected)
    assert actual.schema == expected.schema
    assert_same_rows(list_rows(actual), list_rows(expected))


def test_advice_reads_like_the_query_and_keeps_its_options():
    assert read_advice(SILENT, "WITH (alert = true, key = 'id')").splitlines() == [
        "CREATE MATERIALIZED VIEW v WITH (alert = true, key = 'id', severity = 'warning') AS",
        "SELECT o.id, max(r.t) AS seen",
        "FROM orders AS o LEFT JOIN readings AS r USING (meter)",
        "GROUP BY o.id",
        "HAVING max(r.t) IS NULL OR now() - max(r.t) > INTERVAL '15 minutes';",
        "",
        "CREATE VIEW v_now AS",
        "SELECT id, seen, now() - seen AS silent_for",
        "FROM v;",
    ]


def test_options_lose_the_columns_that_are_not_stored():
    options = "WITH (key = '', order = 'age, t DESC', retention = '36 hours')"
    [view] = plan(read_advice("SELECT t, now() - t AS age FROM readings", options)).views
    assert view.declared.order == (("t", "desc"),)
    assert view.declared.retention_ms == 36 * 60 * MINUTE_MS


def test_alert_is_not_advised_to_fire_for_other_rows():
    assert not read_advice("FROM orders WHERE date_diff('hour', placed, now()) > 1", "WITH (alert = true)")
