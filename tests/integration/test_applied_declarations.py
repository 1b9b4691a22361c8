"""Services and reading commands use the declarations that are deployed, whatever the files say."""

import json
import secrets
import zlib
from base64 import b64encode
from contextlib import closing

import httpx
import pytest

from fluvial import Declaration, Fluvial, InvalidEventsError
from fluvial.base.transport.deployment import open_worker_records
from fluvial.stream_apps.plan.applied import read_applied
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.gateway_process import GatewayProcess
from support.settings import configured
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

TABLE = "CREATE TABLE orders (id BIGINT PRIMARY KEY, cents BIGINT);\n"
WITH_TIP = TABLE.replace("cents BIGINT", "cents BIGINT, tip BIGINT")
TOTAL = "CREATE MATERIALIZED VIEW total AS SELECT sum(cents) AS cents FROM orders;\n"
DOUBLED = "CREATE MATERIALIZED VIEW doubled AS SELECT sum(scale(cents)) AS cents FROM orders;\n"
FUNCTIONS = "import fluvial\n\n@fluvial.function\ndef scale(cents: int) -> int:\n    return 2 * cents\n"


def select(commands, query, *options):
    return commands.run("sql", query, "--format", "csv", *options).out.split()[1:]


def open_new_machine(views, folder):
    """Return the settings and commands of a machine that has no files."""
    folder.mkdir()
    settings = configured(views.settings, worker={"declarations": "", "shipped": "auto"}, gateway={"auth": "none"})
    return settings, Commands(environment(settings), folder)


def post(gateway, event):
    return httpx.post(f"{gateway.http_url}/v1/topics/orders/events", json=[event], timeout=120).json().get("accepted")


def test_machine_without_files_runs_and_follows_the_deployment(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, TABLE + TOTAL, partitions=DEFAULT_PARTITIONS) as views:
        settings, machine = open_new_machine(views, tmp_path / "new")
        with closing(GatewayProcess(settings, machine.folder)) as gateway, machine.started("run"):
            gateway.start()
            assert post(gateway, {"id": 1, "cents": 5})
            assert select(machine, "FROM total", "--wait") == ["5"]
            assert machine.run("plan").out.startswith("No changes: ")

            (tmp_path / "views.sql").write_text("CREATE TABEL")
            assert "views.sql (see fluvial plan)" in views.commands.run("status").out
            assert "views.sql are not applied" in views.commands.run("init").err
            assert select(views.commands, "FROM total") == ["5"]

            # The comment needs several records of Kafka.
            (tmp_path / "views.sql").write_text(f"{WITH_TIP}{TOTAL}-- {secrets.token_hex(1_000_000)}")
            (tmp_path / "more.sql").write_text("CREATE MATERIALIZED VIEW tips AS SELECT sum(tip) AS tips FROM orders")
            views.commands.environment["FLUVIAL_WORKER__DECLARATIONS"] = "views.sql,more.sql"
            views.commands.run("init")
            assert not post(gateway, {"id": 2, "tip": 7})
            views.commands.run("apply")
            until(lambda: post(gateway, {"id": 2, "tip": 7}), 120)
            assert select(machine, "FROM tips", "--wait") == ["7"]
            assert "Not applied" not in views.commands.run("status").out
        assert "restarting" not in "".join(log.read_text() for log in machine.folder.glob("*.log"))


def test_changed_or_missing_function_pauses_only_its_views(cluster_settings, tmp_path):
    functions = tmp_path / "functions.py"
    functions.write_text(FUNCTIONS)
    with deployed_views(
        cluster_settings, tmp_path, TABLE + TOTAL + DOUBLED, str(functions), partitions=DEFAULT_PARTITIONS
    ) as views:
        commands = views.commands
        for number, text in enumerate([FUNCTIONS.replace("2 *", "30 *"), "raise RuntimeError", "def"], 1):
            commands.run("sql", f"INSERT INTO orders VALUES ({number}, 1)")
            functions.write_text(text)
            assert "cannot run doubled" in commands.run("run", "--until-caught-up", code=1).err
            assert select(commands, "FROM total") == [str(number)]
        assert "lack the deployed version of function scale" in commands.run("sql", "SELECT scale(1)", code=1).err

        with commands.started("run"):
            commands.run("sql", "INSERT INTO orders VALUES (4, 1)")
            assert select(commands, "FROM total", "--wait") == ["4"]
            functions.write_text(FUNCTIONS.replace("2 *", "100 *"))
            commands.run("apply", "--yes")
            assert select(commands, "FROM doubled", "--wait") == ["400"]


@pytest.mark.parametrize("recorded", [None, TABLE, WITH_TIP + TOTAL], ids=["no record", "outdated", "current"])
def test_deployment_of_an_earlier_release_gets_the_declarations_that_match_it(recorded, cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, WITH_TIP + TOTAL, partitions=DEFAULT_PARTITIONS) as views:
        views.publish("orders", [{"id": 1, "cents": 5, "tip": 7}])
        views.catch_up()
        files = b64encode(zlib.compress(json.dumps({"views.sql": recorded}).encode())).decode()
        open_worker_records(views.settings).write(
            {"declarations": recorded and {"files": files}, "declarations|0": None}
        )

        (tmp_path / "views.sql").write_text(TABLE + TOTAL)
        if recorded != WITH_TIP + TOTAL:
            for command in (["init"], ["run", "--until-caught-up"]):
                assert "table orders differs from the deployed one" in views.commands.run(*command, code=1).err
            (tmp_path / "views.sql").write_text(WITH_TIP + TOTAL)
        views.catch_up()
        views.commands.run("init")

        assert [source.text for source in read_applied(views.settings).sql] == [WITH_TIP + TOTAL]


async def test_provision_applies_additions_and_leaves_other_edits_to_apply(cluster_settings, caplog):
    with separate_deployment(configured(cluster_settings, worker={"shipped": False}), "library") as settings:
        async with Fluvial(Declaration.from_sql(TABLE), settings) as program:
            await program.provision()
            await program.publish("orders", [{"id": 1, "cents": 5}])
            await program.catch_up()
        async with Fluvial(Declaration.from_sql(WITH_TIP + TOTAL), settings) as program:
            await program.provision()
            await program.publish("orders", [{"id": 2, "cents": 1, "tip": 7}])
        edited = TABLE.replace("cents BIGINT", "cents BIGINT, note VARCHAR") + TOTAL.replace("sum", "max")
        async with Fluvial(Declaration.from_sql(edited), settings) as program:
            await program.provision()
            assert "not applied" in caplog.text
            with pytest.raises(InvalidEventsError, match="note"):
                await program.publish("orders", [{"id": 3, "note": "too early"}])
            async with program.running():
                rows = await program.sql("SELECT cents, (SELECT max(tip) FROM orders) AS tip FROM total", wait=120)
        assert rows.to_pylist() == [{"cents": 6, "tip": 7}]
