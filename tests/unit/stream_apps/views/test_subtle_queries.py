"""Orders, guards and types that DuckDB has without being asked, and that users rely on."""

import duckdb
import pytest

from fluvial import Declaration
from fluvial.deployment.changes.views.plan_versions import advise_rebuild
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing import run
from fluvial.testing.memory import Deployment
from support.memory_workers import MemoryWorker
from support.released_plans import in_version

pytestmark = pytest.mark.slow

TRIPS = """
CREATE TABLE trips (id INT PRIMARY KEY, stops VARCHAR[], hours INT[], note VARCHAR);
CREATE TABLE towns (code VARCHAR PRIMARY KEY, name VARCHAR);
CREATE MATERIALIZED VIEW visits AS SELECT id, unnest(stops) AS stop FROM trips;
CREATE VIEW saved_visits (id, stop) AS SELECT id, unnest(stops) FROM trips;
"""
TRIP_ROWS = {
    "trips": [
        {"id": 1, "stops": ["rome", "bern", "oslo"], "hours": [3, 1, 2, 0], "note": "rome bern oslo"},
        {"id": 2, "stops": [], "hours": None},
    ],
    "towns": [{"code": code, "name": code.upper()} for code in ("bern", "oslo", "rome")],
}
ITEMS = "(SELECT id, unnest(stops) AS stop FROM trips)"
STOPS = ["rome", "bern", "oslo"]
COLLECTED = {
    f"SELECT list(stop) FROM {ITEMS} GROUP BY id": STOPS,
    f"SELECT string_agg(upper(t.stop), '>') FROM {ITEMS} t WHERE stop <> 'oslo' GROUP BY t.id": "ROME>BERN",
    f"WITH v(a, b) AS {ITEMS} SELECT array_agg(b) FROM v WHERE a IN (SELECT a FROM (FROM v EXCEPT SELECT 0, ''))": STOPS,
    f"SELECT list(town) FROM (SELECT stop || '' AS town FROM (FROM {ITEMS} WHERE id > 0))": STOPS,
    f"SELECT list(name) FROM {ITEMS} JOIN towns ON code = stop GROUP BY id": ["ROME", "BERN", "OSLO"],
    f"SELECT DISTINCT list(stop) OVER (PARTITION BY id) FROM {ITEMS}": STOPS,
    f"SELECT json_group_array(stop) FROM {ITEMS}": '["rome","bern","oslo"]',
    "SELECT list(stop) FROM visits GROUP BY id": STOPS,
    "SELECT list(stop) FROM saved_visits GROUP BY id": STOPS,
    "SELECT list(stop) FROM trips, unnest(stops) u(stop) GROUP BY id": STOPS,
    "SELECT list(unnest) FROM trips, unnest(string_split(note, ' ')) WITH ORDINALITY WHERE ordinality < 9": STOPS,
    "SELECT list(stop) || list(h::VARCHAR) FROM (SELECT unnest(stops) AS stop, unnest(hours) AS h FROM trips)": [
        *STOPS,
        None,
        *"3120",
    ],
    "SELECT list(a) FROM (SELECT unnest({'x': 7, 'y': id}) FROM trips) t(a)": [7, 7],
    f"SELECT list(stop) FROM (SELECT DISTINCT * FROM {ITEMS})": sorted(STOPS),
}


def declare(tables, selects):
    views = (f"CREATE MATERIALIZED VIEW v{number} AS {select};" for number, select in enumerate(selects))
    return Declaration.from_sql(tables + "".join(views))


def list_results(result, selects):
    tables = (result.tables[f"v{number}"] for number in range(len(selects)))
    return {
        select: [value for row in rows for value in row.values()] for select, rows in zip(selects, tables, strict=True)
    }


def test_items_of_a_list_are_collected_in_its_order():
    result = run(declare(TRIPS, COLLECTED), TRIP_ROWS)
    assert list_results(result, COLLECTED) == {select: [value] for select, value in COLLECTED.items()}
    assert result.dead_letters == []


def test_lists_of_a_group_stay_together():
    trips = [{"id": 1, "stops": ["c", "a"]}, {"id": 2, "stops": ["d", "b"]}]
    result = run(declare(TRIPS, [f"SELECT string_agg(stop, '') AS s FROM {ITEMS}"]), {"trips": trips})
    assert result.tables["v0"][0]["s"] in ("cadb", "dbca")


def test_deployed_view_keeps_sorting_items_until_it_is_rebuilt(caplog):
    catalog = Catalog([declare(TRIPS, ["SELECT id, list(stop) AS stops FROM visits GROUP BY id", "FROM v0"])])
    sorting = Catalog(
        [declare(TRIPS, ["SELECT id, list(stop ORDER BY stop) AS stops FROM visits GROUP BY id", "FROM v0"])]
    )
    digests = {view.name: in_version(view, 5).digest for view in sorting.views}
    deployed = catalog.with_versions(digests)
    assert {view.name: view.digest for view in deployed.views} == digests
    assert "fluvial_order" not in deployed.select_views("v0")[0].declared.select  # the audit runs this text

    worker = MemoryWorker(Deployment(deployed))
    worker.publish_events("trips", TRIP_ROWS["trips"])
    assert worker.run().tables["v1"] == [{"id": 1, "stops": sorted(STOPS)}]
    advise_rebuild(*catalog.select_views("v0"), digests["v0"])
    assert "to keep their order, run `fluvial apply --rebuild v0`" in caplog.text


FIELDS = "CREATE TABLE fields (id INT PRIMARY KEY, kind VARCHAR, content VARCHAR, active BOOLEAN);"
FIELD_ROWS = [
    {"id": 1, "kind": "number", "content": "5", "active": True},
    {"id": 2, "kind": "word", "content": "tea", "active": True},
    {"id": 3, "kind": "number", "content": "void", "active": False},
]
AMOUNTS = "SELECT id, kind, content, content::INT AS amount FROM fields WHERE active"
GUARDED = {
    f"SELECT amount FROM ({AMOUNTS}) WHERE kind = 'number'": [5],
    f"SELECT amount FROM ({AMOUNTS}) WHERE amount > 1 AND regexp_matches(content, '^[0-9]+$')": [5],
    f"SELECT amount FROM ({AMOUNTS}) WHERE if(kind = 'number', content::INT > 1, false)": [5],
    f"SELECT twice FROM (SELECT upper(kind) AS k, 2 * amount AS twice FROM ({AMOUNTS}) WHERE id > 0) WHERE k = 'NUMBER'": [
        10
    ],
    f"SELECT amount FROM ({AMOUNTS} UNION ALL {AMOUNTS}) WHERE kind = 'number'": [5, 5],
    f"WITH a AS ({AMOUNTS}) SELECT sum(amount) FROM a JOIN fields f USING (id) WHERE a.kind = 'number'": [5],
    "SELECT item FROM (SELECT kind, unnest([content::INT]) AS item FROM fields WHERE active) WHERE kind = 'number'": [
        5
    ],
}


def test_outer_condition_keeps_the_expressions_of_a_filtered_subquery_from_failing():
    result = run(declare(FIELDS, GUARDED), FIELD_ROWS)
    assert list_results(result, GUARDED) == GUARDED
    assert result.dead_letters == []


STAGES = """
CREATE TYPE stage AS ENUM ('new', 'it''s, paid', 'NULL');
CREATE TABLE steps (id INT PRIMARY KEY, state stage);
CREATE MACRO is_last(given stage) AS given = 'NULL';
CREATE MACRO count_new(given stage[], stage STRUCT(stage stage)) AS len(list_filter(given, lambda s: s = stage.stage));
"""
WITH_ENUMS = (
    "SELECT list(state ORDER BY id) FROM steps",
    "SELECT arg_min({'id': id, 'stages': [state, NULL]}, abs(id - 2)) FROM steps",
    "SELECT histogram(state) FROM steps",
    "SELECT {'s': state::VARCHAR}::STRUCT(s stage), MAP {id: 'new'}::MAP(INT, stage) FROM steps WHERE is_last(state)",
    "SELECT count_new([state, state], {'stage': 'new'::stage}) FROM steps WHERE id = 1",
)


def test_enums_in_nested_values_and_parameters_equal_duckdb():
    steps = [{"id": number, "state": state} for number, state in enumerate(("new", "it's, paid", "NULL"), 1)]
    result = run(declare(STAGES, WITH_ENUMS), steps)
    with duckdb.connect() as database:
        database.execute(STAGES).executemany("INSERT INTO steps VALUES ($id, $state)", steps)
        expected = {
            select: list(database.sql(select).to_arrow_table().to_pylist()[0].values()) for select in WITH_ENUMS
        }
    assert list_results(result, WITH_ENUMS) == expected
