"""`fluvial plan`, `apply`, `erase` and `audit` with views."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import duckdb
import pytest

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.admin import KafkaAdmin, existing_topics
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.changes.deployed import delete_checkpoints, read_deployed
from fluvial.deployment.monitoring.observer import DeploymentObserver
from fluvial.deployment.provision.deployment import provision
from fluvial.deployment.provision.topics import delete_topics
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views import stages
from fluvial.stream_apps.views.deployment.deployed_plans import read_running_catalog, record_digests
from support.commands import Commands, environment
from support.key_readers import watching_keys
from support.released_plans import in_version
from support.view_deployments import DEFAULT_PARTITIONS, ViewDeployment, deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
TABLES = """
CREATE TABLE sales (buyer VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, item VARCHAR, pieces INTEGER)
WITH (key = 'buyer', time = 'event_time', identity = 'buyer, event_time');
"""
BUYERS = "CREATE TABLE buyers (buyer VARCHAR PRIMARY KEY, city VARCHAR);"
ITEMS = "SELECT item, sum(pieces) AS total FROM sales GROUP BY ALL"
LATEST = "SELECT item, arg_max(buyer, event_time) AS buyer FROM sales GROUP BY ALL"
DAYS = "SELECT buyer AS who, event_time::DATE AS day, count(*) AS sales FROM sales GROUP BY ALL"
SALES = [("adelheid", "tea", 1), ("adelheid", "rum", 2), ("b", "tea", 4), ("d", None, 8)]


def sql_of(tables: str = TABLES, **selects: str) -> str:
    return tables + "".join(f"CREATE MATERIALIZED VIEW {name} AS {select};\n" for name, select in selects.items())


@dataclass
class Shop:
    views: ViewDeployment
    seconds: int = 0

    def declare(self, tables: str = TABLES, **selects: str) -> None:
        (self.views.commands.folder / "views.sql").write_text(sql_of(tables, **selects))

    def sell(self, sales: list[tuple]) -> None:
        rows = []
        for buyer, item, pieces in sales:
            self.seconds += 1
            rows.append(
                {"buyer": buyer, "event_time": NOON + timedelta(seconds=self.seconds), "item": item, "pieces": pieces}
            )
        self.views.publish("sales", rows)

    def run(self, *arguments: str, code: int = 0, **variables: str) -> str:
        output = Commands(environment(self.views.settings, **variables), self.views.commands.folder).run(
            *arguments, code=code
        )
        return output.out + (output.err if code else "")

    def plan(self, *options: str) -> dict[str, dict]:
        return {
            change["name"]: change for change in json.loads(self.run("plan", "--format", "json", *options))["changes"]
        }

    def rows(self, view: str, *columns: str) -> list[tuple]:
        table = self.views.read(view)
        return sorted((tuple(row.values()) for row in table.select(columns or table.schema.names).to_pylist()), key=str)

    def topic(self, name: str) -> str:
        return self.views.settings.kafka.topic(name)

    def expire(self, name: str) -> None:
        self.views.expire([self.topic(name)])


@pytest.fixture
def partitions():
    return DEFAULT_PARTITIONS


with_two_partitions = pytest.mark.parametrize("partitions", [2])


@pytest.fixture
def shop(request, partitions, cluster_settings, tmp_path) -> Iterator[Shop]:
    sql = getattr(request, "param", sql_of(items=ITEMS))
    with deployed_views(cluster_settings, tmp_path, sql, partitions=partitions) as views:
        shop = Shop(views)
        shop.sell(SALES)
        views.catch_up()
        yield shop


@pytest.mark.extended
@with_two_partitions
def test_readers_find_each_key_once_during_an_edit(shop):
    shop.sell([(f"buyer {number % 97}", f"item {number}", 1) for number in range(3_000)])
    shop.views.catch_up()
    shop.declare(items=ITEMS.replace(" FROM", ", median(pieces) AS usual FROM"))
    readings = []

    with watching_keys(shop.views.settings.cassandra, shop.views.catalog.views, readings.append):
        output = shop.run("apply")

    assert "old rows deleted" not in output
    assert "refuse queries" not in output
    assert {(len(keys["items"]), len(set(keys["items"]))) for keys in readings} == {(3_003, 3_003)}
    assert shop.rows("items", "usual").count((1,)) == 3_000

    shop.declare(items=ITEMS.replace("sum(pieces)", "sum(pieces)::DOUBLE"))
    assert any("for its 3,003 rows, that takes about" in loss for loss in shop.plan()["items"]["losses"])


@pytest.mark.extended
def test_deployed_view_gets_ids_by_key_with_its_next_rebuild(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, sql_of(items=ITEMS)) as views:
        record_digests(views.settings, [in_version(view, 6) for view in views.catalog.views])
        shop = Shop(views)
        shop.sell(SALES)
        views.catch_up()
        rows = shop.rows("items")
        assert shop.plan() == {}

        assert "give its rows ids that later edits keep" in shop.run("apply", "--rebuild", "items")

        assert shop.rows("items") == rows
        assert "this once" not in shop.run("plan", "--rebuild", "items")


def test_a_changed_view_is_rebuilt_erased_and_audited(shop):
    shop.declare(items=ITEMS.replace("sum(pieces)", "\n SUM( pieces ) /* all */"))
    assert shop.plan() == {}
    shop.declare(
        items="SELECT item, sum(pieces) AS total, list(buyer ORDER BY buyer) AS names FROM sales WHERE item > '' GROUP BY ALL"
    )
    assert "column names is new: VARCHAR[]" in shop.run("apply")
    assert shop.rows("items") == [("rum", 2, ["adelheid"]), ("tea", 5, ["adelheid", "b"])]

    shop.run("erase", "--key", "buyer=adelheid", "--yes")
    assert shop.rows("items") == [("tea", 4, ["b"])]
    assert "1 rows of views are equal" in shop.run("audit", "--recompute")


@pytest.mark.extended
def test_a_view_with_an_unknown_plan_is_rebuilt(cluster_settings, tmp_path, monkeypatch):
    with deployed_views(cluster_settings, tmp_path, sql_of(items=ITEMS), partitions=DEFAULT_PARTITIONS) as views:
        shop = Shop(views)
        shop.sell(SALES)
        with monkeypatch.context() as earlier_version:
            earlier_version.setattr(stages, "STAGES", [one for one in stages.STAGES if "backlogs" not in one.purpose])
            views.catch_up()
        shop.expire("sales")
        shop.sell([("b", "rum", 16)])
        assert "after an upgrade" in shop.plan()["items"]["reasons"][0]
        shop.run("apply", "--yes")
        assert shop.rows("items") == [("rum", 18), ("tea", 5), (None, 8)]


@pytest.mark.trial
def test_views_with_a_faulty_plan_are_named_and_corrected_one_by_one(cluster_settings, tmp_path):
    means = "SELECT item, round(avg(pieces * 0.01), 2) AS mean FROM sales GROUP BY ALL"
    with deployed_views(
        cluster_settings,
        tmp_path,
        sql_of(means=means, peak="SELECT max(mean) AS mean FROM means"),
        partitions=DEFAULT_PARTITIONS,
    ) as views:
        record_digests(views.settings, [in_version(view, 3) for view in views.catalog.views])
        shop = Shop(views)
        sales = [("b", "tea", cents) for cents in (200, 200, 200, 200, 200, 245)]
        for name in ("peak", "means"):
            shop.sell(sales)
            views.catch_up()
            assert shop.rows(name, "mean") == [(2.07,)]
            assert f"View {name} may have wrong rows" in shop.run("plan")
            shop.run("apply", "--rebuild", name, "--yes")
            assert shop.rows(name, "mean") == [(2.08,)]
        assert "wrong rows" not in shop.run("plan")


@pytest.mark.trial
def test_an_earlier_plan_is_not_taken_for_an_edit(cluster_settings, tmp_path):
    select = "SELECT buyer, count(*) AS sales, sum(pieces) AS total, max(pieces) AS most FROM sales GROUP BY ALL"
    with deployed_views(cluster_settings, tmp_path, sql_of(totals=select), is_upgraded=True) as views:
        (view,) = views.catalog.views
        earlier = in_version(view, 5)
        assert earlier.digest != view.digest
        assert all(plan.route == view.route for plan in view.released_plans)
        record_digests(views.settings, [earlier])
        shop = Shop(views)
        shop.sell(SALES)
        views.catch_up()
        views.add_partition([shop.topic("sales")])
        shop.sell(SALES)
        shop.run("apply", "--yes")
        deployment = read_deployment(views.settings)
        assert deployment.division.is_routed
        assert deployment.raised_by("totals") == 0
        assert views.differences() == {}
        assert [one.version for one in read_running_catalog(views.settings, views.catalog).views] == [5]

        shop.declare(totals=select, large="SELECT buyer, total FROM totals WHERE total > 6")
        shop.run("apply", "--yes")
        edited = load_catalog(views.settings)
        assert read_deployment(views.settings).rebuilds["large"].digest != edited.views[-1].digest

        shop.run("erase", "--key", "buyer=d", "--yes")
        assert shop.rows("large") == [("b", 8)]


@pytest.mark.trial
def test_a_view_keeps_its_earlier_plan_and_its_own_topic_until_it_is_rebuilt(cluster_settings, tmp_path, monkeypatch):
    with deployed_views(cluster_settings, tmp_path, sql_of(items=LATEST, totals=ITEMS), is_upgraded=True) as views:
        view, _ = views.catalog.views
        own_topic = view.own_shuffle_topic
        settings = views.settings
        shop = Shop(views)

        def read_digests():
            return {state.fingerprint for state in read_deployed(settings, ()).stored("items")}

        assert own_topic not in existing_topics(settings.kafka)
        earlier_catalog = views.catalog.with_versions({"items": as_first_plan(view).digest})
        provision(settings.kafka, settings.registry, settings.cassandra, settings.worker.group, earlier_catalog)
        shop.sell(SALES)
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr("fluvial.services.worker.settle_versions", lambda *arguments: earlier_catalog)
            views.catch_up()
        assert shop.plan().keys() == {"tables and views"}  # only the resize that adds routers
        for topics_without_checkpoints in ([], list(as_first_plan(view).topics.values())):
            delete_checkpoints(settings, topics_without_checkpoints)
            shop.sell(SALES[: 2 + len(topics_without_checkpoints)])
            views.catch_up()
            assert (read_digests(), views.differences()) == ({as_first_plan(view).digest}, {})
        views.expire([shop.topic("sales"), own_topic, view.shuffle_topic])
        assert "6 rows of views are equal" in shop.run("audit", "--recompute")
        assert own_topic in shop.run("erase", "--key", "buyer=d", "--yes")
        with closing(DeploymentObserver(settings, views.catalog)) as observer:

            def is_fresh_with(topic):
                status = observer.observe()
                has_ledger = (topic, "items") in {(line.topic, line.name) for line in status.ledger}
                return has_ledger and not any(one.waiting_for for one in status.freshness)

            until(lambda: is_fresh_with(own_topic), 60)
            shop.run("apply", "--rebuild", "items", "--yes")
            views.catch_up()  # the same command has added routers, whose tasks no worker has run yet
            shuffle_topic = views.catalog.with_division(read_deployment(settings).division).shuffle_topic
            until(lambda: is_fresh_with(shuffle_topic), 60)
        assert (read_digests(), shop.rows("items")) == ({view.digest}, [("rum", "adelheid"), ("tea", "b")])
        assert own_topic not in existing_topics(settings.kafka)


@pytest.mark.trial
@pytest.mark.parametrize("shop", [sql_of(items=ITEMS, latest=LATEST)], indirect=True, ids=["two views"])
@with_two_partitions
def test_the_shuffle_topic_outlasts_a_view_and_its_views_outlast_the_topic(shop):
    views = shop.views
    topic = views.catalog.shuffle_topic
    admin = KafkaAdmin.connect(views.settings.kafka)
    shapes = admin.topic_shapes([topic])

    def apply(*options):
        shop.sell(SALES)
        shop.run("apply", "--yes", *options)
        assert (views.differences("items"), shop.plan()) == ({}, {})
        assert shop.rows("totals") == shop.rows("items")

    shop.expire("sales")
    shop.declare(items=ITEMS, totals=ITEMS)
    assert shop.plan().keys() == {"latest", "totals"}
    apply("--drop-removed")
    assert admin.topic_shapes([topic]) == shapes
    shop.run("audit")
    delete_topics(admin.client, [topic])
    apply()


@pytest.mark.trial
def test_a_second_worker_group_begins_in_a_shortened_shuffle_topic(cluster_settings, tmp_path):
    with deployed_views(
        cluster_settings, tmp_path, sql_of(items=ITEMS, latest=LATEST), partitions=DEFAULT_PARTITIONS
    ) as views:
        shop = Shop(views)
        second_group = {
            "FLUVIAL_WORKER__GROUP": f"{views.settings.worker.group}-2",
            "FLUVIAL_WORKER__PIPELINES": "latest",
        }
        shop.sell(SALES)
        views.catch_up("--only", "items")
        shop.expire("fluvial.all-views.shuffle")
        shop.sell(SALES[:2])
        shop.run("init", **second_group)
        shop.run("run", "--until-caught-up", **second_group)
        views.catch_up("--only", "items")
        assert views.differences() == {}
        shop.run("audit", **second_group)


@pytest.mark.extended
@pytest.mark.parametrize("shop", [sql_of(items=ITEMS, days=DAYS)], indirect=True, ids=["two views"])
def test_another_duckdb_neither_continues_nor_discards_views_until_apply_rebuilds_them(shop, monkeypatch):
    shop.expire("sales")
    shop.sell([("b", "rum", 16)])
    remedy = f"duckdb=={duckdb.__version__}"
    with monkeypatch.context() as other_installation:
        other_installation.setattr(duckdb, "__version__", "2.0.99")
        assert remedy in shop.run("run", "--until-caught-up", code=1)
        assert [remedy in change["reasons"][0] for change in shop.plan().values()] == [True, True]
    assert shop.plan() == {}
    shop.views.catch_up()
    assert shop.views.differences() == {}

    shop.expire("sales")
    monkeypatch.setattr(duckdb, "__version__", "2.0.98")
    shop.sell([("b", "rum", 16)])
    assert "2.0.98 is installed" in shop.run("apply", "--yes")
    assert shop.plan() == {}
    assert shop.views.differences() == {}
    monkeypatch.setattr(duckdb, "__version__", "2.0.99")
    assert "duckdb==2.0.98" in shop.run("run", "--until-caught-up", code=1)


@pytest.mark.trial
@with_two_partitions
def test_views_are_added_changed_upstream_and_removed_while_services_run(shop):
    best = "SELECT item FROM items ORDER BY total DESC LIMIT 1"
    with shop.views.commands.started("run"):
        shop.sell([("b", "rum", 16)])
        until(lambda: ("rum", 18) in shop.rows("items"), 120)
        shop.declare(items=ITEMS, best=best)
        assert "add best" in shop.run("apply")
        assert shop.rows("best") == [("rum",)]

        shop.declare(items="SELECT item, buyer, -sum(pieces) AS total FROM sales GROUP BY ALL", best=best)
        plan = shop.plan()
        assert "the SELECT of items has changed" in plan["best"]["reasons"]
        assert "primary key changes" in plan["items"]["effects"][0]
        shop.run("apply", "--yes")
        assert shop.rows("best") == [("tea",)]
        assert len(shop.rows("items")) == 5

        shop.run("erase", "--key", "buyer=adelheid", "--yes")
        assert shop.rows("items", "buyer") == [("b",), ("b",), ("d",)]
        shop.run("audit", "--recompute")
    shop.declare(days=DAYS)
    assert {name: change["action"] for name, change in shop.plan().items()} == {
        "days": "add",
        "items": "remove",
        "best": "remove",
    }


@pytest.mark.trial
@with_two_partitions
def test_views_are_added_and_changed_after_their_events_are_deleted(shop):
    shop.expire("sales")
    shop.sell([("b", "tea", 16)])
    former_rows = shop.rows("items")
    assert "run `fluvial apply`" in shop.run("run", "--until-caught-up", code=1, FLUVIAL_WORKER__GENERATION="1")

    shop.declare(items=ITEMS + " HAVING total > 2", days=DAYS)
    for step in ("after-seed", "after-start"):
        shop.run("apply", code=1, **{failpoints.VARIABLE: f"apply.{step}=raise"})
        assert shop.rows("items") == former_rows
    for generation in ("0", "1"):
        shop.run("apply", FLUVIAL_WORKER__GENERATION=generation)
        assert shop.rows("items") == [("tea", 21), (None, 8)]
        assert shop.rows("days", "who", "sales") == [("adelheid", 2), ("b", 2), ("d", 1)]
    shop.run("audit", "--recompute", FLUVIAL_WORKER__GENERATION="1")


@pytest.mark.trial
def test_columns_of_a_table_change_unless_its_records_become_unreadable(shop):
    shop.declare(TABLES.replace("pieces INTEGER", "pieces INTEGER, till VARCHAR NOT NULL"), items=ITEMS)
    assert "new ones must allow null" in shop.run("apply", "--yes", code=1)
    shop.declare(TABLES.replace("pieces INTEGER", "till VARCHAR, pieces INTEGER"), items=ITEMS)
    assert {name: change["reasons"] for name, change in shop.plan().items()} == {
        "sales": ["column till is new: VARCHAR"]
    }
    shop.run("apply")
    shop.sell([("b", "tea", 16)])
    shop.views.catch_up()
    assert shop.views.differences() == {}

    shop.declare(TABLES.replace("pieces INTEGER", "till VARCHAR, pieces BIGINT"), items=ITEMS)
    assert "input sales.pieces changes from INTEGER to BIGINT" in shop.run("apply")
    assert shop.views.differences() == {}
    assert shop.plan() == {}

    shop.declare(TABLES.replace("pieces INTEGER", "till VARCHAR, pieces INTEGER"), items=ITEMS)
    assert "BIGINT from INTEGER, but not the reverse" in shop.run("apply", "--yes", code=1)


@pytest.mark.trial
@pytest.mark.parametrize("shop", [sql_of(items=ITEMS, days=DAYS)], indirect=True, ids=["two views"])
@with_two_partitions
def test_a_lost_table_and_another_record_key_are_noticed(shop):
    shop.expire("sales")
    shop.views.session.execute("TRUNCATE days")
    assert "lacks rows that were written" in shop.plan()["days"]["reasons"][0]

    shop.sell([(buyer, "tea", 1) for buyer in "abcdef"])
    tables = TABLES.replace("key = 'buyer'", "key = 'item'").replace(", identity = 'buyer, event_time'", "")
    shop.declare(tables, items=ITEMS, days=DAYS)
    assert "record key changes from (buyer) to (item)" in shop.run("apply", "--yes")
    assert shop.views.differences() == {}


CITIES = "SELECT city, sum(pieces) AS total FROM buyers LEFT JOIN sales USING (buyer) GROUP BY ALL"


@pytest.mark.trial
@pytest.mark.parametrize("shop", [sql_of(TABLES + BUYERS, days=DAYS, cities=CITIES)], indirect=True, ids=["join"])
@with_two_partitions
def test_erased_rows_never_come_back(shop):
    shop.views.publish("buyers", [{"buyer": "adelheid", "city": "Ulm"}, {"buyer": "b", "city": "Rom"}])
    shop.views.catch_up()
    shop.run("archive", "--results", "days", "--to", "archive")
    erase = ("erase", "--key", "buyer=adelheid", "--archive", "archive")
    output = shop.run(*erase, "--yes")
    assert "archived records" in output
    assert shop.views.catalog.shuffle_topic in output
    shop.run("archive", "--results", "days", "--to", "archive")
    assert "STORED" not in shop.run(*erase, "--dry-run")

    delete_checkpoints(shop.views.settings, list(shop.views.catalog.plans()))
    shop.views.catch_up()
    assert shop.rows("cities") == [("Rom", 4)]
    assert shop.rows("days", "who") == [("b",), ("d",)]
    shop.expire("fluvial.days")
    shop.run("apply", "--rebuild", "days")
    assert "STORED" not in shop.run(*erase, "--dry-run")
    shop.run("audit", "--recompute")

    shop.expire("sales")
    shop.expire("buyers")
    shop.run("erase", "--key", "buyer=b", "--yes")
    assert shop.rows("cities") == []
    assert shop.rows("days", "who") == [("d",)]


@pytest.mark.trial
@pytest.mark.parametrize("shop", [sql_of(items=ITEMS, everything="FROM sales")], indirect=True, ids=["two views"])
def test_a_removed_view_leaves_no_checkpoints_and_its_table_can_be_erased(shop):
    shop.declare(days=DAYS)
    shop.run("apply")
    assert {place.topic for place in read_deployed(shop.views.settings, []).manifests} == {shop.topic("sales")}
    shop.run("erase", "--key", "buyer=adelheid", "--yes")
    assert shop.rows("everything", "buyer") == [("b",), ("d",)]
    shop.run("apply", "--drop-removed", "--yes")
    assert shop.plan("--drop-removed") == {}
    [items] = shop.views.catalog.select_views("items")
    assert KafkaAdmin.connect(shop.views.settings.kafka).topic_shapes([items.result_topic]) == {}

    shop.declare(days=DAYS, items=ITEMS)
    shop.run("apply")
    assert shop.plan() == {}
    assert shop.rows("items")


@pytest.mark.extended
@pytest.mark.parametrize(
    "shop", [sql_of(items=ITEMS, failing="SELECT item::INT FROM sales")], indirect=True, ids=["cast"]
)
def test_an_audit_finds_planted_errors_and_says_when_it_cannot_decide(shop):
    assert "its SELECT fails" in shop.run("audit", "--recompute", code=2)
    session = shop.views.session
    row = session.execute("SELECT fluvial_partition, fluvial_id FROM items WHERE item = 'tea'").one()
    for item in ("tea", "gin"):
        session.execute(
            "UPDATE items SET total = 7 WHERE item = %s AND fluvial_partition = %s AND fluvial_id = %s", (item, *row)
        )
    session.execute("DELETE FROM items WHERE item = 'rum'")
    output = shop.run("audit", "items", "--recompute", code=1)
    assert "item=tea  total is 7, should be 5" in output
    assert "missing: item=rum total=2" in output
    assert "not expected: item=gin total=7" in output

    shop.sell([("b", "tea", 16)])
    assert "workers have not caught up" in shop.run("audit", "items", "--recompute", "--format", "json", code=2)


@pytest.mark.trial
def test_views_are_rebuilt_erased_and_audited_while_events_arrive(shop):
    is_over = threading.Event()

    def keep_selling() -> None:
        while not is_over.wait(0.3):
            shop.sell([("b", "tea", 1), ("d", "tea", 1)])

    shop.expire("sales")
    with shop.views.commands.started("run"), ThreadPoolExecutor(1) as pool:
        selling = pool.submit(keep_selling)
        try:
            until(lambda: ("tea", 5) not in shop.rows("items"), 120)
            shop.run("apply", "--rebuild", "items")
            shop.run("erase", "--key", "buyer=adelheid", "--yes")
            assert shop.rows("items", "item") == [("tea",), (None,)]
            shop.views.session.execute("DELETE FROM items WHERE item = '(null)'")
            output = shop.run("audit", "--recompute", "--wait", "120", code=1)
        finally:
            is_over.set()
        selling.result()
    assert "missing: item=null total=8" in output
    assert "Problems found: 0 in the ledger, 1 in the views" in output


@pytest.mark.trial
def test_running_services_wait_for_apply_when_partitions_are_added(shop):
    views = shop.views

    def count_waiting() -> int:
        return sum("waiting for `fluvial apply`" in log.read_text() for log in views.commands.folder.glob("*.log"))

    with views.commands.started("worker") as worker, views.commands.started("sink") as sink:
        shop.sell(SALES)
        until(lambda: not views.differences(), 120)
        views.add_partition([shop.topic("sales")])
        until(lambda: count_waiting() == 2, 120)
        assert "worker: starting" not in views.commands.run("apply", "--yes").err
        shop.sell(SALES)
        until(lambda: not views.differences(), 120)
        assert (worker.poll(), sink.poll()) == (None, None)
