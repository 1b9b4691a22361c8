"""`fluvial apply` counts what an edit removes or alters, asks, and then leaves the rows that ALTER TABLE would."""

import asyncio
import io
import json
import re
from datetime import UTC, datetime, timedelta

import pytest

from fluvial import Fluvial
from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.registry import COMPATIBILITY, Registry
from fluvial.deployment.changes import ChangeError, UnfinishedError
from fluvial.deployment.provision.lease import hold_command_lease
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.doctor import list_problems
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from support.commands import Commands, environment
from support.horizons import set_horizon
from support.other_systems import source_topic
from support.settings import configured
from support.steps import apply_plan
from support.table_edits import EditedTable
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def without_answers(monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO())


class Editor:
    """Always uses the declarations that the file has now."""

    def __init__(self, views: ViewDeployment) -> None:
        self.settings = views.settings
        self.run = views.commands.run
        self.path = views.commands.folder / "views.sql"

    def replace(self, old: str, new: str) -> None:
        assert old in self.path.read_text()
        self.path.write_text(self.path.read_text().replace(old, new))

    def publish(self, **records: list[dict]) -> None:
        async def publish() -> None:
            async with Fluvial(settings=self.settings) as app:
                for table, rows in records.items():
                    await app.publish(self.settings.kafka.topic(table), rows)

        asyncio.run(publish())

    def list_losses(self) -> dict[str, list[str]]:
        changes = json.loads(self.run("plan", "--format", "json").out)["changes"]
        return {change["name"].removeprefix("table:"): change["losses"] for change in changes if change["losses"]}

    def read(self, table: str) -> list[dict]:
        catalog = load_catalog(self.settings)
        names = [column.name for column in catalog.tables[table].columns]
        with StoredTableReader(self.settings, catalog, table) as reader:
            parts = [rows for partition in reader.read().values() for rows in partition.table.scan()]
        return sorted((row for rows in parts for row in rows.select(names).to_pylist()), key=lambda row: row["id"])


ACCOUNTS = """
CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER, cents BIGINT);
CREATE TABLE rooms (id INTEGER NOT NULL, degrees DOUBLE, place STRUCT(floor INTEGER)) WITH (key = 'id');
CREATE MATERIALIZED VIEW means AS SELECT id, avg(degrees) AS mean FROM rooms GROUP BY id;
"""


def test_losses_are_counted_and_need_consent_while_other_edits_keep_all_values(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, ACCOUNTS) as views:
        editor = Editor(views)
        accounts = [{"id": 1, "balance": 10, "cents": 2**24 + 1}, {"id": 2, "balance": 20, "cents": 5}]
        editor.publish(accounts=accounts, rooms=[{"id": 1, "degrees": 20, "place": {"floor": 3}}])
        views.catch_up()
        views.expire([views.catalog.tables["rooms"].topic])
        editor.publish(accounts=[{"id": 2, "balance": -20}], rooms=[{"id": 1, "degrees": 22, "place": {"floor": 3}}])

        editor.replace("INTEGER, cents BIGINT", "INTEGER CHECK (balance >= 0), cents FLOAT, vat INTEGER DEFAULT 19")
        editor.replace("degrees", "celsius")
        assert "not applied" in editor.run("init").err
        refusal = editor.run("apply", code=1)
        assert "1 of its 2 stored rows, for breaking CHECK (balance >= 0)" in refusal.out
        assert "the exact value of cents in 1 of its 2 stored rows" in refusal.out
        assert "the values of column degrees in 2 of its 2 stored rows" in refusal.out
        assert "renamed_from = {'celsius': 'degrees'}" in refusal.out
        assert "--yes" in refusal.err

        editor.replace("place", "site")
        editor.replace("key = 'id'", "key = 'id', renamed_from = {'celsius': 'degrees', 'site': 'place'}")
        assert editor.run("apply", "--yes").out.count("LOSES") == 1
        assert views.read("means").to_pylist() == [{"id": 1, "mean": 21}]
        assert [row["site"] for row in editor.read("rooms")] == [{"floor": 3}] * 2

        editor.replace("DEFAULT 19", "DEFAULT 21")
        editor.run("apply", "--rebuild", "accounts")
        assert editor.read("accounts") == [{"id": 1, "balance": 10, "cents": 2**24, "vat": 19}]
        assert "No changes" in editor.run("plan").out

        editor.path.write_text(re.sub("CREATE TABLE accounts.*", "", editor.path.read_text()))
        assert "Table accounts is no longer declared" in editor.run("plan").out
        [advice] = (one for one in list_problems(views.settings, load_catalog(views.settings)) if one.area == "views")
        assert advice.what == "table accounts is no longer declared"


@pytest.mark.trial
def test_edits_can_be_undone_and_overtaken_and_interrupted(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, "CREATE TABLE t (id INT PRIMARY KEY, cents INT);") as views:
        editor = Editor(views)
        for old, new in [("cents", "amount"), ("amount", "cents")] * 2:
            editor.replace(old, new)
            editor.run("apply")
            with Registry(views.settings.registry) as registry:
                _, latest = next(registry.read_versions(f"{views.catalog.tables['t'].topic}-value"))
            assert latest["fields"][1]["name"] == new
        assert "No changes" in editor.run("plan").out

        check = " CHECK (cents > 0)"
        editor.publish(t=[{"id": 1, "cents": 5}])
        editor.replace("cents INT", f"cents INT{check}")
        catalog = load_catalog(views.settings)
        plan = plan_changes(views.settings, catalog)
        assert not plan.has_losses
        editor.replace(check, "")
        editor.publish(t=[{"id": 1, "cents": -5}])
        with hold_command_lease(views.settings, "test"), pytest.raises(ChangeError, match="since the plan was made"):
            apply_plan(views.settings, catalog, plan)

        editor.replace("cents INT", f"cents INT{check}")
        failing = environment(views.settings, **{failpoints.VARIABLE: "apply.after-alterations=raise"})
        Commands(failing, tmp_path).run("apply", "--accept-data-loss", code=1)
        editor.run("apply")
        assert editor.read("t") == []
        editor.replace(check, "")
        editor.run("apply")
        assert editor.read("t") == [{"id": 1, "cents": -5}]


@pytest.mark.trial
def test_reused_name_and_wider_type_can_be_undone(cluster_settings, tmp_path):
    first = "CREATE TABLE t (id INT NOT NULL, a VARCHAR, b INT NOT NULL, c INT);"
    cluster = configured(cluster_settings, storage={"url": str(tmp_path / "storage")})
    with deployed_views(cluster, tmp_path, first) as views:
        editor = Editor(views)
        editor.publish(t=[{"id": 1, "a": "dropped", "b": 1, "c": 1}])
        views.catch_up()
        editor.replace("a VARCHAR, b INT NOT NULL, c INT)", "a INT NOT NULL, c INT) WITH (renamed_from = {'a': 'b'})")
        assert editor.list_losses() == {"t": ["the values of column a in 1 of its 1 stored row"]}
        snapshot = re.search(r"--snapshot (\S+)", editor.run("apply", "--yes").out)[1]
        editor.replace("c INT", "c BIGINT")
        editor.run("apply")
        editor.publish(t=[{"id": 2, "a": 2, "c": 7}, {"id": 3, "a": 3, "c": 2**40}])
        assert [(row["a"], row["c"]) for row in editor.read("t")] == [(1, 1), (2, 7), (3, 2**40)]
        with Registry(views.settings.registry) as registry:
            assert registry.compatibility(f"{views.catalog.tables['t'].topic}-value") == COMPATIBILITY

        plan = editor.run("storage", "restore", "--snapshot", snapshot, "--yes").out

        assert "keep the later values of a as b" in plan
        assert editor.read("t") == [{"id": 1, "a": "dropped", "b": 1, "c": 1}, {"id": 2, "a": None, "b": 2, "c": 7}]


@pytest.mark.trial
def test_no_null_outlasts_a_new_not_null_beside_a_worker_with_the_former_declaration(cluster_settings, tmp_path):
    sql = "CREATE TABLE t (id INT PRIMARY KEY, cents INT);"
    with (
        deployed_views(cluster_settings, tmp_path, sql, partitions=1) as views,
        views.commands.started("worker") as worker,
    ):
        editor = Editor(views)
        topic = views.catalog.tables["t"].topic
        edited_path = tmp_path / "edited.sql"
        edited_path.write_text(sql.replace("cents INT", "cents INT NOT NULL"))
        settings = configured(views.settings, worker={"declarations": str(edited_path)})
        run_edited = Commands(environment(settings), tmp_path).run
        catalog = load_catalog(settings)
        progress = GroupProgress(settings.kafka)

        def store(key, cents):
            editor.publish(t=[{"id": key, "cents": cents}])
            until(lambda: progress.lag(settings.worker.group, [topic]) == 0, 180)

        store(1, 5)
        plan = plan_changes(settings, catalog)
        store(2, None)
        with (
            hold_command_lease(settings, "an apply with an earlier plan"),
            pytest.raises(UnfinishedError, match="rows that break cents NOT NULL since the plan was made"),
        ):
            apply_plan(settings, catalog, plan)
        assert "1 of its 2 stored rows, for breaking cents NOT NULL" in run_edited("apply", code=1).out

        store(2, 7)
        assert "rebuild" not in run_edited("apply").out
        store(3, None)
        assert "MissingField" in editor.run("dead-letters", "list", topic).out

        editor.run("apply")  # undoes the edit
        store(4, None)
        worker.terminate()
        assert worker.wait(120) == 0
        assert {row["id"]: row["cents"] for row in editor.read("t")} == {1: 5, 2: 7, 4: None}


def test_an_unapplied_edit_loses_no_values(cluster_settings, tmp_path):
    sql = "CREATE TABLE t (id INT NOT NULL, note TEXT, unused TEXT, large BIGINT, small BIGINT);"
    with deployed_views(cluster_settings, tmp_path, sql) as views:
        editor = Editor(views)
        editor.publish(t=[{"id": 1, "note": "a", "large": 2**53 + 1, "small": 1}])
        views.catch_up()
        views.expire([views.catalog.tables["t"].topic])
        editor.publish(t=[{"id": 2, "note": "b"}])

        editor.path.write_text(sql.replace("note TEXT, ", "").replace("BIGINT", "DOUBLE"))
        views.catch_up()

        editor.path.write_text(sql)
        assert [(row["note"], row["large"]) for row in editor.read("t")] == [("a", 2**53 + 1), ("b", None)]


@pytest.mark.trial
@pytest.mark.parametrize(("seed", "steps"), [(0, 4), (10, 12)])
def test_random_edits_equal_alter_table(cluster_settings, tmp_path, seed, steps):
    kinds = ["changing", "events"] * 2
    tables = [EditedTable(f"t{number}", kind, seed + number) for number, kind in enumerate(kinds)]
    with deployed_views(cluster_settings, tmp_path, "".join(table.sql for table in tables)) as views:
        editor = Editor(views)
        for _ in range(steps):
            editor.publish(**{table.name: table.insert() for table in tables})
            losses = {table.name: table.edit() for table in tables}
            expected = {name: loss.rows + loss.values for name, loss in losses.items() if loss.rows or loss.values}
            editor.path.write_text("".join(table.sql for table in tables))
            counts = {name: re.findall(r"(\d+) of its", str(lines)) for name, lines in editor.list_losses().items()}
            assert {name: sum(map(int, numbers)) for name, numbers in counts.items()} == expected
            output = editor.run("apply", *["--accept-data-loss"] * bool(expected)).out
            for table in tables:
                assert editor.read(table.name) == table.read_rows(), table.sql
            stored_tables = [table for table in tables[:2] if f"rebuild table:{table.name}" in output]
            if stored_tables:
                views.expire([views.catalog.tables[table.name].topic for table in stored_tables])


ORDERS = """
CREATE TABLE orders (shop VARCHAR NOT NULL, placed TIMESTAMPTZ NOT NULL, price DECIMAL(8, 2))
WITH (key = 'shop', time = 'placed', retention = '1000 days');
CREATE MATERIALIZED VIEW totals AS SELECT shop AS seller, sum(price) AS total FROM orders GROUP BY ALL;
CREATE MATERIALIZED VIEW daily WITH (retention = '900 days') AS
SELECT shop AS store, date_trunc('day', placed) AS day, sum(price)::DECIMAL(9, 2) AS amount FROM orders GROUP BY ALL;
"""


@pytest.mark.extended
def test_frozen_rows_and_totals_follow_renames_and_their_losses_are_counted(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, ORDERS) as views:
        editor = Editor(views)
        times = [datetime.now(UTC) - timedelta(days=age) for age in (90, 70, 10)]
        editor.publish(orders=[{"shop": shop, "placed": time, "price": "1.25"} for shop in "abcd" for time in times])
        set_horizon(views, "orders", timedelta(days=40))
        views.catch_up()
        views.expire([views.catalog.tables["orders"].topic])

        editor.replace("AS amount", "AS revenue")
        refusal = editor.run("apply", "--yes", code=1)
        assert "the values of column amount in 12 rows, including 8 frozen rows" in refusal.out
        assert "renamed_from = {'revenue': 'amount'}" in refusal.err

        editor.replace("'900 days'", "'900 days', renamed_from = {'revenue': 'amount'}")
        editor.replace("price", "cost")
        editor.replace("shop", "vendor")
        editor.replace("'1000 days'", "'1000 days', renamed_from = {'cost': 'price', 'vendor': 'shop'}")
        editor.run("apply")
        assert views.read("daily")["revenue"].to_pylist() == [1.25] * 12
        assert views.read("totals")["total"].to_pylist() == [3.75] * 4

        editor.replace("DECIMAL(9, 2)", "DECIMAL(9, 1)")
        editor.replace("AS store", "AS branch")
        editor.replace("'900 days', renamed_from = {", "'80 days', renamed_from = {'branch': 'store', ")
        output = editor.run("apply", "--yes").out
        assert "the exact value of revenue in 8 frozen rows" in output
        assert "(4 now, including 4 frozen rows" in output
        rows = sorted((row["branch"], str(row["revenue"])) for row in views.read("daily").to_pylist())
        assert rows == [(shop, "1.3") for shop in "aabbccdd"]


@pytest.mark.extended
def test_another_default_keeps_the_copy_and_a_new_copy_asks_about_it(cluster_settings, tmp_path):
    with source_topic(cluster_settings.kafka, 1) as source:
        producer = source.producer()
        for record in ({"id": 1, "net": 100}, {"id": 2, "net": 200, "vat": 7}):
            producer.produce(source.name, json.dumps(record), str(record["id"]))
        assert producer.flush(60) == 0
        options = f"external = '{source.name}', format = 'json'"
        sql = f"CREATE TABLE t (id INT PRIMARY KEY, net INT, vat INT DEFAULT 19) WITH ({options});"
        with deployed_views(cluster_settings, tmp_path, sql) as views:
            editor = Editor(views)
            views.catch_up()
            editor.replace("DEFAULT 19", "DEFAULT 21")
            editor.run("apply")
            producer.produce(source.name, json.dumps({"id": 3, "net": 300}), "3")
            assert producer.flush(60) == 0
            views.catch_up()
            assert [row["vat"] for row in editor.read("t")] == [19, 7, 21]

            editor.replace("net INT", "price INT")
            editor.replace("WITH (", "WITH (renamed_from = {'price': 'net'}, ")
            assert "the previous default of vat in up to 1 stored row," in editor.run("apply", "--yes").out
            assert [row["price"] for row in editor.read("t")] == [100, 200, 300]
