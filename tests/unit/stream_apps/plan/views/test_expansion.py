"""Views with macros, saved queries and open orders equal what plain DuckDB returns for the same statements."""

import random
from dataclasses import replace

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.deployment.changes.compare import describe_changes
from fluvial.errors import PipelineError
from fluvial.operations.audit.views.reference import ViewReference, list_rows
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import Fold
from fluvial.stream_apps.plan.views.step import describe_view
from support.commands import Commands, environment
from support.dataflows import (
    TABLES,
    assert_same_rows,
    compute_rows,
    open_reference,
    plan,
    random_records,
    reference_database,
    shared_workspace,
)
from support.released_plans import list_continued_digests
from support.view_runs import naming, run_views

pytestmark = pytest.mark.slow

# Each follows what it uses, as DuckDB needs it. fluvial gets them in the opposite order.
DEFINITIONS = [
    "MACRO scaled(x, factor := 2) AS x * factor",
    "FUNCTION whole(x BIGINT) AS x + 1",
    "MACRO total(a) AS a, (a, b) AS a + b",
    "MACRO one() AS 1",
    "MACRO hourly(x) AS time_bucket(INTERVAL 1 HOUR, x)",
    "MACRO spread(x) AS scaled(max(x) - min(x), factor => 3)",
    "MACRO positive(x) AS 1 + sum(x) FILTER (x > 0)",
    "MACRO previous(x, k, o) AS lag(x) OVER (PARTITION BY k ORDER BY o)",
    "MACRO ordered_by(m) AS (SELECT count(*) FROM orders WHERE meter = m)",
    "MACRO has_order(m) AS EXISTS (FROM orders o WHERE o.meter = m)",
    "MACRO shifted(x) AS list_transform([1, 2], lambda n: n + x)",
    "MACRO hidden(x) AS list_transform([x], lambda x: x + 1)",
    "MACRO shout(s) AS s.label.upper()",
    "MACRO above(least_power := 0) AS TABLE SELECT meter, t, power FROM readings WHERE power > least_power",
    "MACRO counted(source, k) AS TABLE SELECT k, count(*) AS c FROM query_table(source) GROUP BY k",
    "MACRO halves(source) AS TABLE FROM tumble(source, t, INTERVAL 30 MINUTE)",
    "MACRO numbers(a) AS TABLE (FROM range(a)), (a, b) AS TABLE (FROM range(a, b))",
    "MACRO of_meter(readings) AS TABLE SELECT readings.n FROM readings WHERE readings.meter.lower() = readings",
    "MACRO greatest_id(o) AS (SELECT max(o.id) FROM orders o WHERE o.meter = o)",
    "VIEW strong (device, seen) AS FROM above(3)",
    "VIEW strong_hours AS SELECT device, hourly(seen) AS hour, count(*) AS c FROM strong GROUP BY ALL",
    "MACRO busy(least_count) AS TABLE FROM strong_hours WHERE c >= least_count",
]
WITH_MACROS = [
    "SELECT scaled(n), scaled(n + 1, 3), scaled(factor := n, x := power), n.scaled() + 1, whole(n) FROM readings",
    "SELECT total(n) AS a, total(total(n, 1), scaled(n)) AS b FROM readings WHERE scaled(n) > 4",
    "SELECT scaled(COLUMNS('^(n|power)$')) FROM readings",
    "SELECT count(*) AS c FROM readings GROUP BY one()",
    "SELECT site, spread(power), positive(n) FROM readings GROUP BY ALL HAVING spread(n) > 1",
    "SELECT t, positive(n - 2) OVER (PARTITION BY meter ORDER BY t) AS x, previous(n, meter, t) FROM readings",
    "SELECT t, ordered_by(meter) FROM readings r WHERE has_order(r.meter) OR n > 3",
    "SELECT ordered_by(meter) AS c FROM (SELECT * EXCLUDE (meter) RENAME (site AS meter) FROM readings)",
    "WITH a(meter) AS (FROM readings) SELECT ordered_by(meter) AS c FROM a FULL JOIN orders o USING (meter)",
    "SELECT meter, sum(ordered_by(meter)) AS c, max(total(ordered_by(meter), n)) AS d FROM readings GROUP BY 1",
    "SELECT ordered_by(meter) AS c FROM above(1)",
    "SELECT shifted(n) AS a, hidden(n) AS b, shout({'label': site}) AS c FROM readings",
    "SELECT a.meter, id FROM above(least_power := 5) a JOIN orders USING (meter)",
    "FROM counted(readings, site) UNION ALL FROM counted('orders', meter)",
    "WITH few AS (FROM above()) SELECT window_start, sum(power) AS p FROM halves(few) GROUP BY ALL",
    "SELECT t, x FROM readings, numbers(1, n) AS items(x)",
    "FROM of_meter('a')",
    "SELECT t, greatest_id(r.meter) AS id FROM readings r",
    "SELECT device, sum(c) AS c FROM busy(2) GROUP BY ALL",
    "SELECT seen, id FROM strong JOIN orders ON device = meter",
]
# The query, and the same with the order that is chosen.
WITH_OPEN_ORDERS = [
    (
        "SELECT meter, list(n), array_agg(site) FILTER (n > 1), any_value(power) FROM readings GROUP BY ALL",
        "SELECT meter, list(n ORDER BY n, site, power), list(site ORDER BY n, site, power) FILTER (n > 1),"
        " any_value(power ORDER BY n, site, power) FROM readings GROUP BY ALL",
    ),
    (
        "SELECT array_agg(DISTINCT meter), string_agg(amount, '-'), list('x') FROM orders",
        "SELECT list(DISTINCT meter ORDER BY meter), string_agg(amount, '-' ORDER BY amount), list('x') FROM orders",
    ),
    ("SELECT site, list('x') FROM readings GROUP BY 1", "SELECT site, list('x') FROM readings GROUP BY 1"),
    (
        "SELECT meter, arbitrary(amount) FROM orders GROUP BY 1 HAVING len(list(id)) > 1",
        "SELECT meter, first(amount ORDER BY amount) FROM orders GROUP BY 1 HAVING count(*) > 1",
    ),
    (
        "SELECT t, list(n) OVER (PARTITION BY meter), any_value(site) OVER (PARTITION BY meter) FROM readings",
        "SELECT t, list(n ORDER BY n, site) OVER w, any_value(site ORDER BY n, site) OVER w FROM readings"
        " WINDOW w AS (PARTITION BY meter)",
    ),
    (
        "SELECT site, json_group_array(meter) FROM readings GROUP BY 1",
        "SELECT site, to_json(list(meter ORDER BY meter)) FROM readings GROUP BY 1",
    ),
    ("SELECT array(SELECT id FROM orders) AS ids", "SELECT list(id ORDER BY id) FROM orders"),
    ("SELECT n, site FROM readings LIMIT 5 OFFSET 2", "SELECT n, site FROM readings ORDER BY ALL LIMIT 5 OFFSET 2"),
    ("SELECT DISTINCT ON (site) site, t FROM readings", "SELECT site, min(t) FROM readings GROUP BY 1"),
    (
        "SELECT n FROM readings UNION SELECT id FROM orders LIMIT 3",
        "SELECT n FROM readings UNION SELECT id FROM orders ORDER BY 1 LIMIT 3",
    ),
    (
        "PIVOT readings ON meter IN ('a', 'b') USING any_value(n), count(*) GROUP BY site",
        "PIVOT readings ON meter IN ('a', 'b') USING min(n), count(*) GROUP BY site",
    ),
]


def plan_catalog(text):
    declaration = replace(Declaration.from_sql(text, "views.sql"), tables=tuple(TABLES.values()))
    return Catalog([declaration])


def plan_all_with_definitions(selects):
    views = [f"MATERIALIZED VIEW {name} AS {select}" for name, select in selects.items()]
    return plan_catalog("".join(f"CREATE {statement};\n" for statement in (*views, *reversed(DEFINITIONS))))


def plan_with_definitions(select):
    [view] = plan_all_with_definitions({"v": select}).views
    return view


def run_in_duckdb(selects, records):
    with reference_database().cursor() as cursor:
        reference = ViewReference(cursor, TABLES.values())
        for name, table in TABLES.items():
            types = {column.name: column.type for column in table.columns}
            schema = shared_workspace().schema_of(list(types), types)
            reference.add_records(name, pa.Table.from_pylist(records[name], schema))
        for definition in DEFINITIONS:
            cursor.execute(f"CREATE TEMP {definition}")
        return {select: cursor.sql(select).to_arrow_table() for select in selects}


@pytest.mark.extended
@pytest.mark.parametrize(
    "cases", [[(one, one) for one in WITH_MACROS], WITH_OPEN_ORDERS], ids=["macros", "open orders"]
)
def test_views_and_audit_equal_duckdb(cases):
    catalog = plan_all_with_definitions({f"v{number}": select for number, (select, _) in enumerate(cases)})
    records = random_records(random.Random(1))
    results = run_in_duckdb({select for case in cases for select in case}, records)
    rows = run_views(catalog, records)
    with open_reference(catalog.views, records) as reference:
        for view, (select, expected_select) in zip(catalog.views, cases, strict=True):
            with naming(view):
                if select in WITH_MACROS:
                    assert not any(getattr(node, "fallback", None) for node in view.nodes)
                expected = list_rows(results[expected_select])
                assert expected
                assert_same_rows(rows[view.name], expected)
                assert_same_rows(compute_rows(reference, view), expected)
                assert [column.name for column in view.columns] == results[select].column_names
                assert view.declared.text == select


def test_macros_and_saved_queries_keep_a_total_compiled():
    view = plan_with_definitions("SELECT meter, hourly(t) AS hour, sum(scaled(power)) AS p FROM above(1) GROUP BY ALL")
    assert any(isinstance(node, Fold) for node in view.nodes)
    assert any(isinstance(node, Fold) for node in plan_with_definitions("FROM strong_hours").nodes)


@pytest.mark.parametrize(
    "select",
    [
        "SELECT list_sort(list(n)) AS a, string_agg(site, ',' ORDER BY t) AS b FROM readings",
        "SELECT list(n) OVER (ORDER BY t) AS a, json_group_array(n) OVER (ORDER BY t) AS b FROM readings",
        "SELECT max(n) AS a FROM readings WHERE EXISTS (FROM orders LIMIT 1) LIMIT 1",
    ],
)
def test_view_that_needed_no_order_keeps_its_text_and_its_digest(select):
    view = plan_with_definitions(select)
    assert view.declared.select == select
    assert list_continued_digests(view) == list_continued_digests(plan(select)) | {
        one.digest for one in view.candidate_plans
    }


APPLICATION = """
CREATE MACRO scaled(x, factor := 2) AS x * factor;
CREATE MACRO unused() AS 1;
CREATE VIEW large AS FROM readings WHERE n > 3;
CREATE VIEW ages AS SELECT meter, now() - t AS age, random() AS chance, current_date AS day FROM large;
CREATE MATERIALIZED VIEW sums AS SELECT meter, sum(scaled(n)) AS n FROM readings GROUP BY ALL;
CREATE VIEW large_sums AS FROM sums WHERE n > 10;
CREATE MATERIALIZED VIEW sum_count AS SELECT count(*) AS c FROM large_sums;
CREATE MATERIALIZED VIEW counts AS SELECT meter, count(*) AS c FROM large GROUP BY ALL;
"""


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ("factor := 2", "factor := 3", {"sums", "sum_count"}),
        ("x * factor", "x + factor", {"sums", "sum_count"}),
        ("(x, factor := 2) AS x * factor", "(y, f := 2) AS /* renamed */ (y * f)", set()),
        ("AS 1", "AS 2", set()),
        ("n > 3", "n > 4", {"counts"}),
        ("n > 10", "n > 11", {"sum_count"}),
        ("now() - t", "t - now()", set()),
    ],
)
def test_edit_changes_exactly_the_views_that_use_it(old, new, changed):
    before, after = (plan_catalog(text).views for text in (APPLICATION, APPLICATION.replace(old, new)))
    assert {one.name for one, other in zip(before, after, strict=True) if one.digest != other.digest} == changed


def test_plan_names_the_changed_macro_and_the_changed_saved_query():
    edited = APPLICATION.replace("x * factor", "x + factor").replace("n > 10", "n > 11")
    before, after = (describe_view(plan_catalog(text).views[1]) for text in (APPLICATION, edited))
    assert describe_changes(before, after) == [
        "the SELECT of large_sums has changed",
        "the SELECT of macro scaled has changed",
    ]


def test_explain_says_what_an_edit_rebuilds(tmp_path):
    table = "CREATE TABLE readings (meter VARCHAR, t TIMESTAMPTZ NOT NULL, n INTEGER) WITH (time = 't');"
    (tmp_path / "views.sql").write_text(table + APPLICATION)
    commands = Commands(environment(Settings(), FLUVIAL_WORKER__DECLARATIONS="views.sql"), tmp_path)
    assert [" ".join(line.split()) for line in commands.run("explain", "large", "scaled").out.splitlines()] == [
        "saved query large",
        "columns meter, t, n",
        "reads readings",
        "stores nothing: each statement that reads it computes it",
        "declared at views.sql:4:22",
        "an edit rebuilds counts",
        "",
        "macro scaled",
        "call scaled(x, factor := 2)",
        "returns a value",
        "declared at views.sql:2:14",
        "an edit rebuilds sums, sum_count",
    ]
    with pytest.raises(PipelineError, match="large is a saved query"):
        plan_catalog(APPLICATION).check_names("sums, Large")


def test_error_in_a_macro_of_another_file_has_that_file_and_line():
    macros = Declaration.from_sql("-- Größe\nCREATE MACRO noisy(x) AS\n  length('é') + x * random()", "macros.sql")
    views = Declaration.from_sql("CREATE MATERIALIZED VIEW v AS SELECT 'ü', noisy(value) FROM iot_readings")
    with pytest.raises(PipelineError, match=r"macros.sql:3:21: view v: random\(\) depends on chance"):
        Catalog([views, macros])


def test_macros_that_double_their_arguments_are_refused_quickly():
    macros = "".join(f"CREATE MACRO m{level + 1}(x) AS m{level}(m{level}(x));" for level in range(30))
    with pytest.raises(PipelineError, match=r"macros expand to more than|nested too deeply"):
        plan_catalog(f"CREATE MACRO m0(x) AS x + x; {macros} CREATE MATERIALIZED VIEW v AS SELECT m30(n) FROM readings")


def test_saved_query_can_read_what_only_readers_have():
    saved = Declaration.from_sql(
        "CREATE VIEW peaks AS SELECT value FROM alerts; CREATE VIEW high AS FROM peaks WHERE value > 1;"
        "CREATE VIEW filled AS FROM fill_gaps('hours', 'previous'); CREATE MACRO firing() AS TABLE FROM alerts;"
        'CREATE VIEW raw AS SELECT value FROM "iot.readings";'
        "CREATE MATERIALIZED VIEW hours AS SELECT date_trunc('hour', event_time) AS hour, max(value) AS peak"
        " FROM iot_readings GROUP BY hour"
    )
    catalog = Catalog([saved])
    assert {name: len(view.columns) for name, view in catalog.saved_views.items()} == {
        "peaks": 0,
        "high": 0,
        "filled": 0,
        "raw": 1,
    }
    assert [view.name for view in catalog.views] == ["hours"]
