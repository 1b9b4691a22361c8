"""fluvial's readers get all the old rows of an edited view, all the new ones, or a refusal; and none of a removed view."""

import json
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from fluvial.base.query import QueryError, describe_table, plan, read
from fluvial.base.query.views.read_blocks import SwitchingViewError
from support.ports import PORTS
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SALE_COUNT = 2_000
TABLE = "CREATE TABLE sales (shop VARCHAR NOT NULL, item INTEGER NOT NULL, pieces INTEGER) WITH (key = 'shop');"
TOTALS = "SELECT shop, item, sum(pieces) AS total FROM sales GROUP BY ALL"
# Each view before and after an edit. All have one row for each sale.
EDITS = {
    "stable": (f"AS {TOTALS}", f"AS {TOTALS.replace('(pieces)', '(pieces + 1)')}"),
    "reordered": (
        f"WITH (key = 'shop', order = 'item') AS {TOTALS}",
        f"WITH (key = 'shop', order = 'item DESC') AS {TOTALS}",
    ),
    "moved": (
        f"WITH (key = 'shop', order = 'total') AS {TOTALS}",
        f"WITH (key = 'shop', order = 'total') AS {TOTALS.replace('(pieces)', '(pieces + 1)')}",
    ),
    "keyless": (
        "WITH (key = 'shop') AS SELECT shop, pieces FROM sales",
        "WITH (key = 'shop') AS SELECT shop, item FROM sales",
    ),
}
BLOCKED_VIEWS = {"reordered", "moved", "keyless"}


def write_sql(version, names=tuple(EDITS)):
    return TABLE + "".join(f"CREATE MATERIALIZED VIEW {name} {EDITS[name][version]};" for name in names)


@pytest.fixture(scope="module")
def views(cluster_settings, tmp_path_factory):
    settings = configured(cluster_settings, api={"url": f"http://127.0.0.1:{PORTS.pick()}"})
    with deployed_views(settings, tmp_path_factory.mktemp("views"), write_sql(0)) as views:
        views.publish("sales", [{"shop": f"s{n % 200}", "item": n, "pieces": n} for n in range(SALE_COUNT)])
        views.catch_up()
        yield views


def declare(views, sql):
    (views.commands.folder / "views.sql").write_text(sql)


def list_refusals(views, api, view):
    """Return the error of each interface; an empty text if it answers."""
    statements = (f"SELECT count(*) FROM {view}", f"FROM {view} WHERE shop = 's1'")
    key = "s1,1" if view == "stable" else "s1"
    commands = (("query", view, "--key", key), ("query", view), ("series", view), ("sql", statements[0]))
    answers = [
        api.get("/v1/query", params={"table": view, "key": key}),
        api.get("/v1/query", params={"table": view, "format": "csv"}),
        api.get("/v1/series", params={"table": view}),
        *(api.post("/v1/sql", json={"sql": statement}) for statement in statements),
    ]
    errors = [views.commands.run(*command, code=None).err for command in commands]
    return [error if "rror" in error else "" for error in errors] + [
        "" if one.is_success else one.text for one in answers
    ]


def test_readers_get_whole_views_or_refusals_through_edits_and_removals(views):
    run = views.commands.run
    counts = {name: set() for name in EDITS}
    has_ended = Event()

    def keep_reading():
        while not has_ended.wait(0.01):
            for name, own_counts in counts.items():
                try:
                    table = describe_table(views.session, views.settings.cassandra.keyspace, name)
                    own_counts.add(len(read(views.session, plan(table, []))))
                except SwitchingViewError:
                    own_counts.add("refused")
                except QueryError:  # the driver learns of a new table a moment later
                    assert name in BLOCKED_VIEWS

    declare(views, write_sql(1))
    changes = json.loads(run("plan", "--format", "json").out)["changes"]
    assert {change["name"] for change in changes if "refuse queries" in str(change["effects"])} == BLOCKED_VIEWS
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(keep_reading)
        try:
            run("apply", "--yes", "--accept-data-loss")
        finally:
            has_ended.set()
        reading.result()
    assert counts == {name: {SALE_COUNT, "refused"} if name in BLOCKED_VIEWS else {SALE_COUNT} for name in EDITS}

    with views.serving_api() as api:
        # A second command finishes what the first has begun.
        declare(views, write_sql(0))
        run("apply", "--no-wait", "--yes", "--accept-data-loss")
        assert not any(list_refusals(views, api, "stable"))
        assert all("are being replaced" in refusal for refusal in list_refusals(views, api, "moved"))
        assert api.get("/v1/query", params={"table": "moved"}).status_code == 503
        run("apply", "--yes", "--accept-data-loss")
        assert not any(list_refusals(views, api, "moved"))

        declare(views, write_sql(0, ["stable"]))
        run("apply", "--yes", "--accept-data-loss")
        assert all("was removed" in refusal for refusal in list_refusals(views, api, "moved"))
        assert api.get("/v1/query", params={"table": "moved"}).status_code == 404
        assert len(views.read("moved")) == SALE_COUNT

        declare(views, write_sql(0))
        run("apply", "--yes", "--accept-data-loss")
        assert not any(list_refusals(views, api, "moved"))
        assert views.differences() == {}
