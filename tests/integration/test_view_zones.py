"""The option ``zone`` of a view is the default time zone of its readers, and changes none of its rows."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta

import pytest

from fluvial import Fluvial
from fluvial.base.query.key_lookups.views import ViewLookup
from fluvial.base.transport.deployment import read_deployment
from fluvial.services.api import build_api
from fluvial.serving.api.app import api_app
from fluvial.serving.api.reader import CassandraReader
from fluvial.serving.api.statements import StatementRunner
from fluvial.serving.sql import Database, Options
from fluvial.settings import ApiSettings
from support.api import api_client
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

DAYS = "SELECT shop, time_bucket(INTERVAL 1 DAY, sold, 'Europe/Berlin') AS day, count(*) AS n FROM sales GROUP BY ALL"
DECLARATIONS = f"""
CREATE TABLE sales (shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 'sold');
CREATE MATERIALIZED VIEW local_days WITH (zone = 'Europe/Berlin') AS {DAYS};
CREATE MATERIALIZED VIEW plain_days AS {DAYS};
CREATE MATERIALIZED VIEW dates WITH (zone = 'Europe/Berlin') AS
SELECT shop, (sold AT TIME ZONE 'Europe/Berlin')::DATE AS day, count(*) AS n FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW following AS SELECT shop, day::DATE AS day, n FROM local_days;
"""
ONE_DAY = ("a", "--from", "2026-03-27", "--to", "2026-03-28", "--columns", "n")


@pytest.fixture(scope="module")
def views(cluster_settings, tmp_path_factory):
    """In Berlin, there is one sale just after midnight on 27 March, and there are two on the next day."""
    folder = tmp_path_factory.mktemp("zones")
    first = datetime(2026, 3, 26, 23, 30, tzinfo=UTC)
    with deployed_views(cluster_settings, folder, DECLARATIONS, partitions=DEFAULT_PARTITIONS) as views:
        views.publish("sales", [{"shop": "a", "sold": first + timedelta(hours=hours)} for hours in (0, 24, 25)])
        views.catch_up()
        yield views


@pytest.fixture(scope="module")
def database(views):
    with Database(views.session, views.settings, views.catalog) as database:
        yield database


@pytest.fixture(params=["lookups", "general path"])
async def http(request, views, database, monkeypatch):
    if request.param == "general path":
        monkeypatch.setattr(ViewLookup, "accepts_keys", lambda *_: False)
    with ThreadPoolExecutor(2) as pool:
        reader = CassandraReader(views.session, views.session.keyspace)
        api = build_api(ApiSettings(auth="none"), reader, pool, live=None, status=None, rules=tuple)
        api.sql = StatementRunner(database)
        async with api_client(api_app(api)) as http:
            yield http


def query_cells(views, view, *options):
    return views.commands.run("query", view, *ONE_DAY, *options).out.split()[2:]


def test_commands_take_local_dates_and_only_tables_show_local_times(views):
    assert query_cells(views, "local_days") == ["2026-03-27T00:00:00+01:00", "1"]
    assert query_cells(views, "local_days", "--zone", "UTC") == ["2026-03-27T23:00:00Z", "2"]
    assert query_cells(views, "plain_days") == ["2026-03-27T23:00:00Z", "2"]
    assert query_cells(views, "dates") == ["2026-03-27", "1"]
    printed = views.commands.run("query", "local_days", *ONE_DAY, "--format", "csv").out
    assert printed.splitlines()[1:] == ['"2026-03-26T23:00:00.000Z",1']
    printed = views.commands.run("plot", "local_days", "a", "--from", "2026-03-29", "--to", "2026-03-30")
    assert "from 2026-03-28T23:00:00" in printed.err


async def test_http_queries_take_local_dates_and_answer_in_utc(http):
    async def get(view, **more):
        parameters = {"table": view, "key": "a", "from": "2026-03-27", "to": "2026-03-28", "columns": "n"}
        return (await http.get("/v1/query", params=parameters | more)).json()

    assert (await get("local_days"))["rows"] == [{"day": "2026-03-26T23:00:00Z", "n": 1}]
    assert (await get("local_days", zone="UTC"))["rows"] == [{"day": "2026-03-27T23:00:00Z", "n": 2}]
    assert (await get("dates"))["rows"] == [{"day": "2026-03-27", "n": 1}]
    assert "is not an RFC 3339 time" in (await get("plain_days"))["detail"]
    cursor = (await get("local_days", to="2026-03-29", limit=1))["next"]
    assert [row["n"] for row in (await get("local_days", to="2026-03-29", cursor=cursor))["rows"]] == [2]
    assert "rows" not in await get("local_days", to="2026-03-30", cursor=cursor)


@pytest.mark.parametrize(
    ("view", "condition", "zone", "day"),
    [
        ("local_days", "", "Europe/Berlin", "2026-03-27T00:00:00+01:00"),
        ("local_days", "AND day >= '2026-03-27'", "Europe/Berlin", "2026-03-27T00:00:00+01:00"),
        ("plain_days", "AND day >= '2026-03-27'", "UTC", "2026-03-27T23:00:00Z"),
        ("dates", "AND day >= '2026-03-27'", "Europe/Berlin", "2026-03-27"),
    ],
)
async def test_statements_have_the_zone_of_their_view(http, view, condition, zone, day):
    statement = f"SELECT day FROM {view} WHERE shop = 'a' {condition} ORDER BY day LIMIT 1"
    result = (await http.post("/v1/sql", json={"sql": statement})).json()
    assert (result["zone"], result["rows"]) == (zone, [[day]])


def test_the_dates_of_a_view_count_as_its_times(database):
    statement = "SELECT d.day FROM dates d JOIN plain_days p ON p.day::DATE = d.day AND p.n = d.n"
    rows, zone = database.collect(statement, Options())
    assert (len(rows), zone) == (2, "Europe/Berlin")


async def test_the_library_has_the_zone_only_in_statements(views):
    async with Fluvial(settings=views.settings) as app:
        rows = await app.query("local_days", "a", start="2026-03-27", end="2026-03-28")
        assert rows["n"].to_pylist() == [2]
        assert (await app.sql("SELECT day FROM local_days WHERE shop = 'a'")).schema.types[0].tz == "Europe/Berlin"


def test_a_view_that_reads_it_is_computed_in_utc(views):
    assert sorted(views.read("following")["day"].to_pylist()) == [date(2026, 3, 26), date(2026, 3, 27)]


def test_apply_adds_changes_and_removes_the_option_without_a_rebuild(views):
    def list_generations():
        deployment = read_deployment(views.settings)
        return [deployment.generation(view.name) for view in views.catalog.views]

    generations = list_generations()
    edited = DECLARATIONS.replace("local_days WITH (zone = 'Europe/Berlin')", "local_days WITH (zone = 'Asia/Tokyo')")
    edited = edited.replace("plain_days AS", "plain_days WITH (zone = 'Europe/Berlin') AS")
    for sql, local_day, plain_day in (
        (edited, "2026-03-27T08:00:00+09:00", "2026-03-27T00:00:00+01:00"),
        (DECLARATIONS, "2026-03-27T00:00:00+01:00", "2026-03-27T23:00:00Z"),
    ):
        (views.commands.folder / "views.sql").write_text(sql)
        views.commands.run("apply", "--yes")
        assert [query_cells(views, view)[0] for view in ("local_days", "plain_days")] == [local_day, plain_day]
        assert list_generations() == generations
