"""Views keep their history while they are left out, and never continue over deleted records unasked."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from fluvial.base.transport.messages import write_records
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_topic
from support.settings import configured
from support.view_deployments import ViewDeployment, deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
PARTITIONS = range(2)
OLDER_SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, pieces BIGINT)
WITH (key = 'shop', time = 'event_time');
CREATE TABLE visits (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 'event_time');
CREATE MATERIALIZED VIEW shops AS SELECT shop, count(*) AS sales FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW visited AS SELECT shop, count(*) AS visits FROM visits GROUP BY ALL;
"""
SQL = f"""{OLDER_SQL}
CREATE MATERIALIZED VIEW sizes AS SELECT pieces % 3 AS size, median(pieces) AS typical, count(*) AS sales
FROM sales GROUP BY ALL;
"""


@dataclass
class Shops:
    views: ViewDeployment
    sales: int = 0

    def sell(self, count: int) -> None:
        numbers = range(self.sales, self.sales + count)
        self.sales += count
        visits = [{"shop": "abcdefg"[n % 7], "event_time": NOON + timedelta(seconds=n)} for n in numbers]
        self.views.publish("sales", [visit | {"pieces": n} for n, visit in zip(numbers, visits, strict=True)])
        self.views.publish("visits", visits[:7])

    def declare(self, sql: str) -> None:
        (self.views.commands.folder / "views.sql").write_text(sql)

    def expire(self) -> None:
        """Delete all records that workers read."""
        catalog = self.views.catalog
        self.views.expire(sorted({*catalog.table_topics, *catalog.plans()}))

    def plan(self, *options: str) -> dict[str, dict]:
        changes = json.loads(self.views.commands.run("plan", "--format", "json", *options).out)["changes"]
        return {change["name"]: change for change in changes}

    def fail_to_catch_up(self) -> str:
        return self.views.commands.run("run", "--until-caught-up", code=1).err


@pytest.fixture
def shops(cluster_settings, tmp_path) -> Iterator[Shops]:
    with deployed_views(cluster_settings, tmp_path, SQL) as views:
        shops = Shops(views)
        shops.sell(8_000)  # enough for segments
        views.catch_up()
        shops.expire()
        yield shops


@pytest.mark.trial
def test_a_left_out_view_catches_up_unless_its_records_are_gone(shops):
    views = shops.views
    shops.sell(20)
    views.catch_up("--only", "shops")
    shops.declare(OLDER_SQL)
    views.commands.run("apply", "--yes")
    shops.sell(20)
    views.catch_up()
    assert shops.plan() == {}
    assert shops.plan("--drop-removed")["sizes"]["losses"]
    assert "would discard the state of table:sales" in views.commands.run("worker", "--generation", "1", code=1).err
    shops.declare(SQL)
    shops.sell(20)
    views.commands.run("apply")
    assert views.differences() == {}

    rows = views.read("sizes")
    shops.sell(20)
    views.catch_up("--only", "shops,visited")
    shops.expire()
    shops.sell(20)
    error = shops.fail_to_catch_up()
    assert "Error: sizes cannot continue" in error
    assert "`fluvial plan`" in error
    assert "that follow its checkpoints" in shops.plan()["sizes"]["reasons"][0]
    assert views.read("sizes") == rows
    assert views.differences("shops,visited") == {}

    views.catch_up("--from-available", "all")
    assert sum(views.read("sizes")["sales"].to_pylist()) == shops.sales - 20
    assert views.differences("shops,visited") == {}
    assert {line.name for line in read_ledger(views.settings, views.catalog) if line.skipped} == {"sizes"}
    views.commands.run("apply", "--rebuild", "sizes")
    assert views.differences() == {}


def damage_checkpoints_of_visits(views):
    kafka = views.settings.kafka
    checkpoints = kafka.topic(checkpoint_topic(views.settings.worker.group))
    values = {record.key.decode(): record.value for record in read_topic(kafka, checkpoints, {0: (0, None)})}
    damaged_chunks = {
        key: bytes([value[0] ^ 1]) + value[1:]
        for key, value in values.items()
        if value and key.startswith(kafka.topic("visits")) and key.rpartition("|")[2].isdecimal()
    }
    write_records(kafka, checkpoints, damaged_chunks, 0)


@pytest.mark.trial
def test_damaged_checkpoints_hold_back_only_their_views(shops):
    views = shops.views
    damage_checkpoints_of_visits(views)
    rows = views.read("visited")
    shops.sell(20)

    error = shops.fail_to_catch_up()
    assert "Error: visited cannot continue" in error
    assert "checkpoints are damaged: `fluvial apply --rebuild visited`" in error
    assert views.read("visited") == rows
    assert views.differences("shops,sizes") == {}

    views.commands.run("apply", "--rebuild", "visited")
    assert views.differences() == {}


def test_a_table_without_its_state_does_not_start_again_unasked(cluster_settings, tmp_path):
    with deployed_views(
        configured(cluster_settings, storage={"url": ""}), tmp_path, OLDER_SQL, is_upgraded=True
    ) as views:
        shops = Shops(views)
        shops.sell(20)
        views.catch_up()
        shops.expire()
        damage_checkpoints_of_visits(views)
        shops.sell(20)
        assert "Error: table:visits, visited cannot continue" in shops.fail_to_catch_up()
        assert views.differences("shops") == {}

        views.catch_up("--from-available", "all")
        assert "Table visits lacks up to" in views.commands.run("plan").out


@pytest.mark.trial
def test_a_type_can_be_narrowed_with_and_without_the_log(cluster_settings, tmp_path):
    with deployed_views(cluster_settings, tmp_path, OLDER_SQL.replace("BIGINT", "INTEGER")) as views:
        shops = Shops(views)
        shops.sell(20)
        views.catch_up()
        shops.declare(OLDER_SQL.replace("BIGINT", "SMALLINT"))
        views.commands.run("apply", "--yes")
        assert views.differences() == {}

        shops.expire()
        shops.declare(OLDER_SQL.replace("BIGINT", "TINYINT"))
        change = shops.plan("--incomplete")["table:sales"]
        assert change["reasons"] == ["column sales.pieces is stored as SMALLINT, but declared as TINYINT"]
        assert change["needs"] == []
        views.commands.run("apply", "--yes")
        assert views.differences() == {}
