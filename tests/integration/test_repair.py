"""Late events change their rows, and all rows that follow from these, on real servers and without manual steps."""

import asyncio
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import OFFSET_END, TopicPartition

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.deployment.provision.deployment import provision
from fluvial.services.together import run_until_caught_up
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.oracle_tables import read_table
from support.settings import configured
from support.waiting import until

pytestmark = pytest.mark.integration

MIDNIGHT = 1_709_251_200_000  # 2024-03-01
CHECKED = {"equal", "deleted by a repair", "preview of a session"}
DECLARATION = """
from datetime import timedelta
from pathlib import Path

from fluvial import Count, Declaration, Mean, Pipeline, Session, Sum, Tumbling
from fluvial.stream_apps.declare.topics import READINGS

HOURS = Pipeline(
    READINGS, key="sensor_id", window=Tumbling(timedelta(hours=1)), table="hours",
    aggregates={"readings": Count(), "mean": Mean("value")},
)
DAYS = Pipeline(
    HOURS, key="sensor_id", window=Tumbling(timedelta(days=1)), table="days",
    aggregates={"readings": Sum("readings"), "mean": Mean("mean")},
)
VISITS = Pipeline(
    READINGS, key="sensor_id", window=Session(timedelta(minutes=30)), table="visits", aggregates={"readings": Count()}
)
DECLARATION = Declaration((HOURS, DAYS, VISITS), schema_dir=Path(__file__).parent)
"""


@dataclass(frozen=True)
class Site:
    """A deployment with one partition. Each test has a sensor and days of its own, later than those of the tests before."""

    settings: Settings
    folder: Path

    def with_worker(self, **values: Any) -> "Site":
        return replace(self, settings=configured(self.settings, worker=values))

    @property
    def commands(self) -> Commands:
        return Commands(environment(self.settings), self.folder)

    @property
    def topic(self) -> str:
        return self.settings.kafka.topic("iot.readings")

    def publish(self, sensor: str, day: int, minutes: Iterable[int]) -> None:
        """Publish a reading at each of these minutes of a day, whose value is that minute."""
        schema = load_catalog(self.settings).schema_of(self.topic)
        with Registry(self.settings.registry) as registry:
            writer = DatumWriter(schema, registry.schema_id(f"{self.topic}-value", schema))
        fixed = {"sensor_id": sensor, "metric": "m", "site": "", "unit": None}
        events = [
            fixed | {"event_time": at(day, minute), "value": float(minute), "sequence": minute} for minute in minutes
        ]

        async def send() -> None:
            async with Publisher(self.settings.kafka) as publisher:
                records = [ProducerRecord(sensor.encode(), writer.write(event)) for event in events]
                await (await publisher.publish_records(self.topic, records))

        asyncio.run(send())

    def run(self) -> None:
        asyncio.run(run_until_caught_up(self.settings, load_catalog(self.settings)))

    def rows(self, table: str, sensor: str) -> dict[int, dict[str, Any]]:
        cassandra = self.settings.cassandra
        rows = read_table([cassandra.contact_points], cassandra.port, cassandra.keyspace, table)
        return {row["window_start"]: row for row in rows if row["sensor_id"] == sensor}

    def ledger(self, pipeline: str) -> Any:
        return next(
            line for line in read_ledger(self.settings, load_catalog(self.settings)) if line.pipeline == pipeline
        )


def at(day: int, minute: int = 0) -> int:
    return MIDNIGHT + day * DAY_MS + minute * MINUTE_MS


def values(row: dict[str, Any]) -> tuple[float, float, bool]:
    return row["readings"], row["mean"], row["final"]


@pytest.fixture(scope="module")
def site(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("repair")
    (folder / "declaration.py").write_text(DECLARATION)
    with separate_deployment(cluster_settings, "repair") as separate:
        worker = {"shipped": False, "declarations": str(folder / "declaration.py")}
        settings = configured(separate, kafka={"partitions": 1}, worker=worker)
        provision(settings.kafka, settings.registry, settings.cassandra, settings.worker.group, load_catalog(settings))
        yield Site(settings, folder)


def test_rows_from_before_repairs_and_of_a_replay_are_repaired_and_the_replay_cascades(site: Site) -> None:
    site.publish("old", 0, [*range(10), 50, 200, 2 * 1440, 10, 11])
    site.with_worker(repair=False).run()
    assert values(site.rows("hours", "old")[at(0)]) == (11, 95 / 11, True)
    assert len(site.rows("visits", "old")) == 4

    replay = ("--from", iso_from_ms(at(0)), "--to", iso_from_ms(at(0) + HOUR_MS))
    site.commands.run("replay", "hours", *replay, code=3)
    site.run()
    assert values(site.rows("days", "old")[at(0)]) == (14, 316 / 14, True)

    site.publish("old", 0, [30, 10])
    site.run()

    hour = site.rows("hours", "old")[at(0)]
    assert (*values(hour), hour["duplicates"], hour["generation"]) == (14, 146 / 14, True, 1, 1)
    assert values(site.rows("days", "old")[at(0)]) == (15, 346 / 15, True)
    day = ("--from", iso_from_ms(at(0)), "--to", iso_from_ms(at(1)))
    assert "1  rows are unchanged" in site.commands.run("replay", "days", *day, "--dry-run").out
    visits = site.rows("visits", "old")
    assert {start: row["readings"] for start, row in visits.items()} == {at(0): 14, at(0, 200): 1, at(2): 1}
    ledger = site.ledger("hours")
    assert (ledger.late, ledger.repaired, ledger.repair_pending, ledger.repair_due) == (4, 2, 0, 0)
    audit = json.loads(site.commands.run("audit", "--recompute", "--format", "json").out)
    assert {outcome for table in audit["tables"] for outcome in table["fates"]} <= CHECKED
    with connected(site.settings.cassandra, "write", keyspace=site.settings.cassandra.keyspace) as session:
        row = f"sensor_id = 'old' AND month = '2024-03-01' AND window_start = {at(0)}"
        session.execute(f"UPDATE days SET readings = 14 WHERE {row}")
        assert "readings" in site.commands.run("audit", "days", "--recompute", code=1).out
        session.execute(f"DELETE FROM days WHERE {row}")


@pytest.mark.extended
def test_a_window_that_kafka_has_lost_keeps_its_row_unless_there_is_an_archive(site: Site) -> None:
    site.publish("lost", 4, [*range(20), 200, 2 * 1440])
    site.run()
    site.commands.run("archive", site.topic, "--to", "archive")
    admin = admin_client(site.settings.kafka)
    for deleted in admin.delete_records([TopicPartition(site.topic, 0, OFFSET_END)]).values():
        deleted.result(30)

    site.publish("lost", 4, [20])
    site.publish("new", 4, [200, 0])
    site.run()

    assert values(site.rows("hours", "lost")[at(4)]) == (20, 9.5, True)
    assert values(site.rows("hours", "new")[at(4)]) == (1, 0, True)
    assert site.ledger("hours").unrepairable == 1
    assert "UNREPAIRABLE" in site.commands.run("ledger").out
    assert "UNREPAIRABLE" in site.commands.run("status", "--all").out

    site.publish("lost", 4, [21])
    site.with_worker(archive=str(site.folder / "archive")).run()

    assert values(site.rows("hours", "lost")[at(4)]) == (22, 10.5, True)


@pytest.mark.extended
def test_a_buffer_that_follows_the_current_reading_is_in_its_rows_within_half_a_minute(site: Site) -> None:
    site.publish("offline", 8, [*range(10), 70])
    with site.commands.started("run"):
        until(lambda: site.rows("hours", "offline").get(at(8), {}).get("final"), 120, "the hour is final")

        lines = [f"offline,m,{iso_from_ms(at(8, minute))},{minute},{minute}\n" for minute in range(5, 60)]
        (site.folder / "buffer.csv").write_text("sensor_id,metric,event_time,value,sequence\n" + "".join(lines))
        site.commands.run("import", site.topic, "buffer.csv")

        until(lambda: site.rows("hours", "offline")[at(8)]["readings"] == 60, 30, "the hour is complete")
        until(lambda: site.rows("days", "offline").get(at(8), {}).get("readings", 0) >= 60, 30, "the day is complete")
    hour = site.rows("hours", "offline")[at(8)]
    assert (*values(hour), hour["duplicates"]) == (60, 29.5, True, 5)
