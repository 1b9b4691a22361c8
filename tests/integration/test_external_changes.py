"""`fluvial plan` and `fluvial apply` after a change of an external topic."""

import itertools
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import TopicPartition

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.messages import write_records
from fluvial.base.transport.transactions import TransactionalPublisher
from fluvial.deployment.provision.topics import delete_topics
from fluvial.producers.external.positions import read_position
from fluvial.settings import Settings
from fluvial.stream_apps.plan.copy_names import copier_id, position_topic
from support.commands import CommandOutput, Commands, environment
from support.deployment import separate_deployment
from support.external import NOON_MS, schema_with
from support.messages import read_to_end
from support.oracle_tables import read_table
from support.other_systems import SourceTopic, source_topic
from support.settings import configured
from support.waiting import until

pytestmark = pytest.mark.integration

HOUR_MS = 3_600_000
DECLARATION = """
from fluvial import *

ORDERS = Topic("orders", "Order", "id", identity="id", source=External({source!r}, **{options!r}))
HOURS = Pipeline(source=ORDERS, key="id", window=Tumbling(3_600_000), aggregates={{"orders": Count(), {more}}}, table="hours")
TOTALS = Pipeline(source=HOURS, key=(), window=Tumbling(3_600_000), aggregates={{"orders": Sum("orders")}}, table="totals")
DECLARATION = Declaration([HOURS, TOTALS], schemas={schema!r})
"""
COUPONS = {"coupon": ["null", "string"], "rebate": ["null", "double"]}


@dataclass
class Shop:
    """A deployment that counts the orders of a source per store and hour."""

    settings: Settings
    folder: Path
    source: SourceTopic

    @property
    def topic(self) -> str:
        return self.settings.kafka.topic("orders")

    @property
    def commands(self) -> Commands:
        return Commands(environment(self.settings), self.folder)

    def declare(self, types: dict[str, Any] | None = None, file: str = "shop.py", **options: Any) -> None:
        more = '"coupons": Count("coupon"), "rebate": Sum("rebate")' if types else ""
        schema = schema_with(**types or {})
        text = DECLARATION.format(
            source=self.source.name, options={"time_zone": "UTC"} | options, more=more, schema=schema
        )
        (self.folder / file).write_text(text)

    def send(self, hours: Sequence[int], store: str = "quay") -> None:
        """Publish ten orders in each hour. Five have a coupon, and two are tests."""
        self.source.send(
            {
                "id": store,
                "event_time": f"2026-03-01T{hour:02}:{5 * number:02}:00",
                "coupon": "SPRING" if number % 2 else None,
                "rebate": 2 * (number % 2),
                "status": "real" if number < 8 else "test",
            }
            for hour in hours
            for number in range(10)
        )

    def expire(self, offset: int) -> None:
        for deleted in self.source.admin.delete_records([TopicPartition(self.source.name, 0, offset)]).values():
            deleted.result(60)

    def run(self, *arguments: str, code: int = 0) -> CommandOutput:
        return self.commands.run(*(arguments or ("run", "--until-caught-up")), code=code)

    def interrupt(self, failpoint: str) -> None:
        failing = environment(self.settings, **{failpoints.VARIABLE: f"{failpoint}=raise"})
        assert failpoint in Commands(failing, self.folder).run("apply", "--yes", code=1).err

    def plan(self, *options: str) -> dict[str, dict[str, Any]]:
        return {
            change["name"]: change
            for change in json.loads(self.run("plan", "--format", "json", *options).out)["changes"]
        }

    def rows(self, *columns: str, table: str = "hours") -> list[tuple[Any, ...]]:
        """Return the hour and some columns of each row."""
        cassandra = self.settings.cassandra
        rows = read_table(cassandra.contact_points.split(","), cassandra.port, cassandra.keyspace, table)
        return sorted(
            (12 + (row["window_start"] - NOON_MS) // HOUR_MS, *(row[name] for name in columns)) for row in rows
        )

    def copied_keys(self) -> list[bytes | None]:
        return [message.key() for message in read_to_end(self.settings.kafka, self.topic, 2) if message.value()]


@pytest.fixture
def shop(cluster_settings: Settings, tmp_path: Path) -> Iterator[Shop]:
    with source_topic(cluster_settings.kafka, 1) as source, separate_deployment(cluster_settings, "recopy") as settings:
        worker = {"declarations": str(tmp_path / "shop.py"), "shipped": False}
        shop = Shop(configured(settings, kafka={"partitions": 2}, worker=worker), tmp_path, source)
        shop.declare()
        shop.run("init")
        yield shop


@pytest.mark.extended
def test_added_fields_get_their_values_from_a_new_copy_without_erased_events(shop: Shop) -> None:
    shop.send([9])
    shop.send([9], "ada")
    shop.run()
    shop.run("erase", "--key", "id=ada", "--yes")
    shop.declare(COUPONS)
    printed = shop.run("apply").out
    assert shop.rows("id", "orders", "coupons", "rebate", "final") == [(9, "quay", 10, 5, 10.0, True)]
    assert shop.rows("orders", table="totals") == [(9, 10)]
    assert "field coupon is new" in printed
    assert shop.plan() == {}


@pytest.mark.trial
def test_an_interrupted_change_of_options_and_types_leaves_no_former_row(shop: Shop) -> None:
    shop.send([9, 10])
    shop.run()
    shop.declare(fields={"id": "mispelt"})
    assert "20 records that become dead letters" in shop.plan()[shop.topic]["losses"][0]
    # Without a default, the registry calls a new field incompatible.
    shop.declare(COUPONS | {"rebate": "double"}, time_zone="America/New_York", where={"status": "real"})
    shop.interrupt("apply.amid-new-copy")
    assert "replacement has begun" in shop.run("plan", "--keep-copies", code=1).err
    shop.interrupt("apply.after-alterations")
    assert shop.rows("orders") == [(9, 10), (10, 10)]
    shop.run("apply")
    assert shop.rows("orders", "rebate") == [(14, 8, 8.0), (15, 8, 8.0)]
    assert shop.rows("orders", table="totals") == [(14, 8), (15, 8)]
    assert shop.plan() == {}


@pytest.mark.trial
def test_events_whose_records_the_source_has_lost_stay_in_the_table(shop: Shop) -> None:
    shop.send([8, 9, 10])
    shop.run()
    shop.expire(13)
    shop.declare(COUPONS)
    plan = shop.plan()
    assert plan[shop.topic]["losses"][0].startswith(
        f"13 events that {shop.source.name} no longer has, until 2026-03-01T09:10"
    )
    shop.interrupt("apply.amid-new-copy")
    for options in (("--yes",), ("--yes", "--rebuild", "hours")):
        shop.run("apply", *options)
        assert shop.rows("orders", "coupons") == [(8, 10, 0), (9, 10, 4), (10, 10, 5)]
        assert shop.rows("orders", table="totals") == [(8, 10), (9, 10), (10, 10)]


@pytest.mark.trial
def test_a_change_can_be_limited_to_further_records(shop: Shop) -> None:
    shop.send([9])
    shop.run()
    shop.declare(where={"status": "real"})
    assert shop.plan()[shop.topic]["reasons"] == ['option where is new: {"status": "real"}']
    assert "LOSES" in shop.run("apply", "--keep-copies", "--yes").out
    shop.send([10])
    shop.run()
    assert shop.rows("orders") == [(9, 10), (10, 8)]
    assert shop.plan() == {}
    shop.run("apply", "--rebuild", "orders")
    assert shop.rows("orders") == [(9, 8), (10, 8)]


@pytest.mark.trial
def test_a_copy_and_an_erasure_without_recorded_details(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.send([9])
    shop.send([9], "ada")
    shop.run()
    with monkeypatch.context() as patch:
        patch.setattr("fluvial.operations.erase.run.store_erased_ids", lambda *_: None)
        shop.run("erase", "--key", "id=ada", "--yes")
    *_, last = read_to_end(shop.settings.kafka, position_topic(shop.topic), 1)
    position = json.loads(last.value() or b"")
    del position["history"]
    write_records(shop.settings.kafka, position_topic(shop.topic), {"position": json.dumps(position).encode()})
    assert shop.plan() == {}
    shop.declare(COUPONS)
    assert "would bring back 10 erased records" in shop.run("apply", "--yes", code=1).err
    shop.declare()
    shop.run("erase", "--key", "id=ada", "--yes")
    shop.declare(COUPONS)
    shop.run("apply")
    assert shop.rows("id", "coupons") == [(9, "quay", 5)]

    delete_topics(shop.source.admin, [shop.topic])
    shop.run("apply", "--yes")
    shop.run()
    assert shop.copied_keys() == [b"quay"] * 10


@pytest.mark.trial
@pytest.mark.parametrize("service", ["run", "copier"])
def test_a_running_service_continues_the_new_copy_and_an_outdated_copier_stands_by(shop: Shop, service: str) -> None:
    shop.send([9])
    shop.run()
    shop.declare(file="outdated.py")
    outdated_file = str(shop.folder / "outdated.py")
    commands = shop.commands
    with (
        commands.started("copier", FLUVIAL_WORKER__DECLARATIONS=outdated_file) as outdated,
        commands.started(service) as current,
    ):
        group = copier_id(shop.settings.kafka, shop.topic)
        admin = KafkaAdmin.connect(shop.settings.kafka)
        until(lambda: len(admin.describe_group(group).members) == 2, 120)
        shop.declare(COUPONS, where={"status": "real"})
        shop.run("apply")
        assert shop.rows("orders", "coupons") == [(9, 8, 4)]
        shop.send([10])
        until(lambda: len(shop.copied_keys()) >= 16, 120)
        assert len(shop.copied_keys()) == 16
        assert (outdated.poll(), current.poll()) == (None, None)


@pytest.mark.trial
@pytest.mark.parametrize(("options", "orders"), [((), 8), (("--keep-copies",), 10)], ids=["new-copy", "kept-copy"])
def test_a_copier_that_takes_over_does_not_fail_the_change(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, options: Sequence[str], orders: int
) -> None:
    is_fenced = itertools.cycle([True, False])

    async def read_position_and_get_fenced(kafka, topic):
        if next(is_fenced):
            async with TransactionalPublisher(kafka, copier_id(kafka, topic)):
                pass
        return await read_position(kafka, topic)

    shop.send([9])
    shop.run()
    shop.declare(where={"status": "real"})
    monkeypatch.setattr("fluvial.operations.apply.recopying.read_position", read_position_and_get_fenced)
    shop.run("apply", "--yes", *options)
    assert shop.rows("orders") == [(9, orders)]
    assert shop.plan() == {}


JOINED = """
from fluvial import *

ORDERS = Topic("orders", "Order", "id", identity="id", source=External({source!r}, time_zone="UTC"))
CHECKS = Topic("checks", "Order", "id", source=External({source!r}, time_zone="UTC", where={{"status": {status!r}}}))
CHECKED = Join(ORDERS, CHECKS, on="id", within=60_000)
HOURS = Pipeline(
    source=CHECKED, key="id", window=Tumbling(3_600_000), aggregates={{"checked": Count("right_event_time")}}, table="checked"
)
DECLARATION = Declaration(HOURS, schemas={schema!r})
"""


@pytest.mark.trial
def test_a_join_is_rebuilt_with_a_new_copy_of_one_side(shop: Shop) -> None:
    def declare(status: str) -> None:
        (shop.folder / "shop.py").write_text(
            JOINED.format(source=shop.source.name, status=status, schema=schema_with())
        )

    shop.send([9])
    declare("test")
    shop.run("apply", "--yes")
    shop.run()
    assert shop.rows("checked", table="checked") == [(9, 2)]
    declare("real")
    shop.run("apply")
    assert shop.rows("checked", table="checked") == [(9, 8)]
