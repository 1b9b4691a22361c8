"""Unusual names, types and expressions give exactly DuckDB's rows, without a tolerance, after updates and deletions."""

import logging
from datetime import date
from decimal import Decimal

import pytest

from fluvial import Declaration
from fluvial.deployment.changes.views.plan_versions import advise_rebuild
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.nodes import recomputing
from fluvial.stream_apps.views.storage import portions
from fluvial.testing import run
from support.dataflows import plan, reference_database
from support.released_plans import in_version, list_versions

pytestmark = pytest.mark.slow
TABLES = """
CREATE TABLE sales (id INT PRIMARY KEY, item VARCHAR, price DECIMAL(8, 2), note VARCHAR, tags VARCHAR[], shop JSON);
CREATE TABLE shop (id INT PRIMARY KEY, floor INT);
"""
ROWS = """
INSERT INTO sales SELECT range, if(range < 6, 'tea', 'bag'), CASE WHEN range = 0 THEN 2.45 WHEN range < 6 THEN 2 ELSE 0.1 END,
    if(range = 1, 'none', '5'), ['cat', 'dog'], {'floor': range % 4} FROM range(9);
INSERT INTO shop VALUES (1, 3), (2, 4);
"""
DOCUMENTS = "(SELECT id, shop::VARIANT AS doc, id::UNION(num INT, word VARCHAR) AS choice FROM sales)"
VIEWS = {
    "means": [
        "SELECT item, round(avg(price), 2), avg(price::DECIMAL(4, 2)), avg(-price::DECIMAL(38, 20)) FROM sales GROUP BY 1",
        "SELECT id, avg(price) FILTER (id > 0) OVER (PARTITION BY item ORDER BY id) FROM sales",
        "SELECT item, avg(price), avg(id % 9 * 100000000000000003), count(DISTINCT note) FROM sales GROUP BY item",
        "SELECT item, avg(price) FROM sales GROUP BY ROLLUP (item)",
    ],
    "names": [
        "SELECT sales.id FROM sales JOIN shop USING (id) WHERE shop.floor = 3",
        "SELECT s.id FROM sales s JOIN shop other USING (id) LEFT JOIN shop ON shop.id = s.id + 1 WHERE shop.floor IS NULL",
        "SELECT id, (SELECT sum(shop.floor::INT) FROM (SELECT shop, id AS n FROM sales) WHERE n > id) FROM shop",
        "SELECT sales.id FROM shop LEFT JOIN sales ON sales.id = 1 AND shop.floor IN (SELECT floor FROM shop)",
        "SELECT id FROM sales, unnest([3, 4]) shop(floor) WHERE shop.floor = 3",
    ],
    "nulls": [
        "SELECT item, NULL AS state, [] AS labels, {'a': NULL} AS extra, count(*) AS n FROM sales GROUP BY item",
        "SELECT coalesce(state, 'open'), list_append(labels, item), coalesce(extra.a, item) FROM v0",
        "SELECT item FROM v0 JOIN shop ON n = floor WHERE coalesce(state, 'open') = 'open'",
        "SELECT id, NULL AS day FROM shop UNION SELECT id, DATE '2026-01-01' FROM sales",
        "SELECT state, min(state), sum(state), count(state), lag(state) OVER (ORDER BY state) FROM v0 GROUP BY 1",
    ],
    "unnest": [
        "SELECT DISTINCT ON (tag) unnest(tags) AS tag, id FROM sales ORDER BY tag, id",
        "SELECT unnest(tags), unnest(tags) IN (SELECT tags[1] FROM sales), rank() OVER (ORDER BY id) FROM sales",
        "SELECT id FROM sales ORDER BY unnest(tags)",
        "SELECT unnest(tags) AS tag, generate_subscripts(tags, 1) AS place, count(*) FROM sales GROUP BY tag, place",
    ],
    "types": [
        f"SELECT doc.floor::INT, choice.num FROM {DOCUMENTS} JOIN shop USING (id)",
        f"SELECT doc.floor::INT, n FROM (SELECT doc, count(*) AS n FROM {DOCUMENTS} GROUP BY doc)",
        f"SELECT union_tag(choice)::VARCHAR FROM shop LEFT JOIN {DOCUMENTS} d ON d.id = 5 * shop.id",
        "SELECT flags.bits::VARCHAR FROM (SELECT {'bits': id::BIT} AS flags FROM shop)",
        "SELECT avg(floor::DOUBLE) EXPORT_STATE AS state FROM shop",
        "SELECT finalize(state) FROM v4",
        "SELECT epoch(span), epoch(nested.spans[1]['a']) FROM "
        "(SELECT to_hours(-3000001 * id) AS span, {'spans': [MAP {'a': span}]} AS nested FROM shop)",
    ],
    "unused": [
        "SELECT count(*) FROM shop WHERE EXISTS (SELECT note::INT FROM sales WHERE id = 1)",
        "SELECT item, n FROM (SELECT item, count(*) AS n, sum(note::INT), max(note::INT) FROM sales GROUP BY item)",
        "SELECT id, copy FROM (SELECT id, note::INT, unnest(tags)::INT, unnest([1]) AS copy FROM sales)",
        "SELECT id, twice FROM sales, LATERAL (SELECT note::INT AS points, 2 * id AS twice)",
        "SELECT n FROM (SELECT count(*) AS n, avg(points) FROM (SELECT note::INT AS points FROM sales))",
        "SELECT id FROM (SELECT id, rank() OVER (ORDER BY note::INT), (SELECT floor FROM shop) FROM sales)",
        "SELECT n FROM (SELECT count(*) AS n, sum(note::INT) FROM (SELECT note, max(id) FROM sales GROUP BY note))",
        "SELECT item, n FROM (SELECT item, count(*) AS n, sum(note::INT) FROM sales JOIN shop USING (id) GROUP BY item)",
    ],
    "limits": [
        f"SELECT md5(lpad(item, 4, '-'){' || item' * 145}) AS checksum FROM sales",
        "SELECT count(*) FROM sales LIMIT 100",
        "WITH a AS (SELECT max(id) AS m FROM sales) FROM a, (SELECT count(*) FROM shop GROUP BY ALL) LIMIT 1",
    ],
}


def declare(*selects, tables=TABLES):
    views = (f"CREATE MATERIALIZED VIEW v{number} AS {select};" for number, select in enumerate(selects))
    return Declaration.from_sql(tables + "".join(views))


def assert_equal_duckdb(selects):
    with reference_database().cursor() as cursor:
        cursor.execute(TABLES.replace("TABLE", "TEMP TABLE") + ROWS)
        rows = {name: cursor.sql(f"FROM {name}").to_arrow_table().to_pylist() for name in ("sales", "shop")}
        first, second, *others = rows["sales"]
        history = [first | {"price": 7}, first | {"id": 99}, *others, first, second, {"id": 99, "__deleted": True}]
        result = run(declare(*selects), rows | {"sales": history})
        assert result.dead_letters == []
        for number, select in enumerate(selects):
            cursor.execute(f"CREATE TEMP VIEW v{number} AS {select}")
            expected = cursor.sql(f"FROM v{number}").to_arrow_table().to_pylist()
            assert print_rows(result.tables[f"v{number}"]) == print_rows(expected), select


def print_rows(rows):
    return sorted(repr(list(row.values())) for row in rows)


@pytest.mark.extended
@pytest.mark.parametrize("case", VIEWS)
def test_views_equal_duckdb(case):
    assert_equal_duckdb(VIEWS[case])


@pytest.mark.extended
def test_extreme_values_of_every_type_survive_between_steps():
    extremes = reference_database().sql(
        "SELECT * EXCLUDE (medium_enum, large_enum, bignum, 'union') FROM test_all_types()"
    )
    least, greatest, _ = extremes.select("COLUMNS(*)::VARCHAR").fetchall()
    cases = list(zip(map(str, extremes.types), least, greatest, strict=True))
    cases += [
        (kind, "-infinity", "infinity")
        for kind, _, _ in cases
        if kind.startswith(("DATE", "TIMESTAMP")) and "[" not in kind
    ]
    values = [
        f"if(id = 1, $${first}$$, $${last}$$)::{kind} AS c{number}".replace("\0", "")
        for number, (kind, first, last) in enumerate(cases)
    ]
    source = f"(SELECT id, {', '.join(values)} FROM shop)"
    texts = "SELECT COLUMNS(*)::VARCHAR FROM"
    assert_equal_duckdb(
        [
            f"{texts} (FROM {source} QUALIFY rank() OVER (ORDER BY id) < 3)",
            f"{texts} (SELECT DISTINCT * FROM {source})",
            f"{texts} (SELECT max(COLUMNS(*)) FROM {source} GROUP BY id)",
        ]
    )
    assert len(run(declare(f"FROM {source}"), {"shop": [{"id": 1}, {"id": 2}]}).rows) == 2


def test_mean_is_right_to_the_cent_beside_its_sum_and_count():
    sales = [{"id": number, "price": "2" if number else "2.45"} for number in range(6)]
    select = "SELECT round(avg(price), 2), sum(price), count(price)"
    result = run(declare(f"{select} FROM sales", f"{select}, median(id) FROM sales"), {"sales": sales})
    assert [list(row.values())[:3] for [row] in result.tables.values()] == [[2.08, Decimal("12.45"), 6]] * 2


def test_removed_doubles_leave_no_trace():
    tables = "CREATE TABLE parcels (crate INT, id INT, weight DOUBLE, PRIMARY KEY (crate, id)) WITH (key = 'crate');"
    parcels = [{"crate": 1, "id": number, "weight": weight} for number, weight in enumerate([0.1, 0.2, 70.7])]
    parcels += [{"crate": 1, "id": number, "__deleted": True} for number in (1, 2)]
    result = run(declare("SELECT crate, sum(weight) AS total FROM parcels GROUP BY 1", tables=tables), parcels)
    assert result.rows == [{"crate": 1, "total": 0.1}]


@pytest.mark.parametrize("kind", ["INNER", "LEFT"])
def test_rows_of_one_date_are_joined_in_portions(kind, monkeypatch):
    monkeypatch.setattr(portions, "ROWS_PER_REFRESH", 300)
    monkeypatch.setattr(recomputing.RecomputeRunner, "_fitting_rows", 600)
    select = (
        f"SELECT count(*) AS pairs FROM visits a {kind} JOIN visits b ON a.day BETWEEN b.day AND b.day + INTERVAL 1 DAY"
    )
    declaration = declare(select, tables="CREATE TABLE visits (id INT PRIMARY KEY, day DATE);")
    assert run(declaration, [{"id": number, "day": date(2026, 5, 4)} for number in range(30)]).rows == [{"pairs": 900}]


@pytest.mark.parametrize(("condition", "remaining_rows"), [("true", 0), ("floor = price", 50)])
def test_subquery_with_two_rows_is_reported_once_for_many_outer_rows(condition, remaining_rows):
    declaration = declare(f"SELECT id, (SELECT shop.id FROM shop WHERE {condition}) AS shop FROM sales")
    records = {
        "sales": [{"id": number, "price": number % 2} for number in range(100)],
        "shop": [{"id": number, "floor": 1} for number in range(2)],
    }
    result = run(declaration, records)
    assert len(result.rows) == remaining_rows
    assert 1 <= len(result.dead_letters) <= 3
    assert "rows such as this one" in result.dead_letters[0].error_message
    records["shop"].append({"id": 0, "__deleted": True})
    assert len(run(declaration, records).rows) == 100


@pytest.mark.parametrize(
    "select",
    [
        "SELECT item, count(*) FROM sales GROUP BY ALL",
        "SELECT unnest(max(tags)) FROM sales",
        "SELECT count(*) OVER () FROM sales",
        "FROM shop, (SELECT count(*) FROM sales)",
    ],
)
def test_limit_of_several_rows_gets_an_order(select):
    [view] = Catalog([declare(f"{select} LIMIT 1")]).views
    assert view.declared.select.endswith(" ORDER BY COLUMNS(*) LIMIT 1")


def test_only_an_earlier_plan_with_state_gets_the_advice_to_rebuild(caplog):
    with caplog.at_level(logging.INFO):
        for view in (plan("SELECT t, id FROM readings LEFT JOIN orders USING (meter)"), plan("FROM readings")):
            for version in (in_version(view, 5), view):
                advise_rebuild(view, version.digest)
    assert caplog.messages == ["view v keeps its earlier plan; `fluvial apply --rebuild v` gives it a better one"]


def test_only_a_deployed_plan_with_a_fault_gets_a_warning(caplog):
    means = "SELECT meter, avg(amount) AS mean FROM orders GROUP BY ALL"
    for view, warnings in ((plan("FROM means", means=means), 3), (plan(means.replace("avg", "sum")), 0)):
        caplog.clear()
        with caplog.at_level(logging.WARNING):
            for version in (view, *list_versions(view)):
                advise_rebuild(view, version.digest)
        assert ["another cent; run `fluvial apply --rebuild v`" in line for line in caplog.messages] == [
            True
        ] * warnings
