"""`fluvial plan` and `fluvial apply`: after any change, the tables equal SQL as far back as the events reach."""

import json
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import NewPartitions

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision.topics import delete_topics
from fluvial.producers.ticks import keyed_tick, partition_tick
from fluvial.services.sink import build_sink
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import CommandOutput, Commands, environment
from support.deployment import MINUTE, READING, separate_deployment
from support.oracle_tables import read_table
from support.settings import configured
from support.sql import differences, query
from support.waiting import until

pytestmark = pytest.mark.integration

HOUR = 60 * MINUTE
START = (int(time.time() * 1000) // HOUR - 48) * HOUR
SENSORS = ("a", "b", "d")
DECLARATION = """
from datetime import timedelta
from fluvial import *

READINGS = Topic("readings", event="fluvial.iot.SensorReading", key="sensor_id", identity=("value",))
FINE = Pipeline(
    source=READINGS, key={key!r}, window=Tumbling(timedelta(minutes={minutes})), where={where},
    aggregates={{"count": Count(), "total": Sum("value"), {more}}}, table="fine",
)
HOURS = Pipeline(source=FINE, key=(), window=Tumbling(timedelta(hours=1)), aggregates={{"total": Sum("total")}}, table="hours")
OTHER = Pipeline(source=READINGS, key="sensor_id", window=Tumbling(timedelta(hours=1)), table="other")
VISITS = Pipeline(source=READINGS, key="sensor_id", window=Session(timedelta(minutes=3)), table="visits")
RULES = [AlertRule("high", "fine", Threshold(above=bound), "total") for bound in {bounds}]
DECLARATION = Declaration(({pipelines}), alerts=RULES)
"""
DEFAULTS = {
    "key": "sensor_id",
    "minutes": 5,
    "where": None,
    "more": "",
    "bounds": (),
    "pipelines": "FINE, HOURS, OTHER",
}
ADDED = '"peak": Max("value"), "values": Count("value")'


@dataclass
class Site:
    """A deployment, and the events that were published to it."""

    settings: Settings
    folder: Path
    events: list[dict[str, Any]] = field(default_factory=list)

    @property
    def commands(self) -> Commands:
        return Commands(environment(self.settings), self.folder)

    @property
    def topic(self) -> str:
        return self.settings.kafka.topic("readings")

    def declare(self, file: str = "declaration.py", **changes: Any) -> str:
        (self.folder / file).write_text(DECLARATION.format(**DEFAULTS | changes))
        return str(self.folder / file)

    def configure(self, **worker: Any) -> None:
        self.settings = configured(self.settings, worker=worker)

    def produce(self, minutes: Iterable[int], factor: float = 1.0) -> None:
        """Publish a reading of each sensor in each of these minutes; its value is the minute."""
        with Registry(self.settings.registry) as registry:
            writer = DatumWriter(READING, registry.schema_id(f"{self.topic}-value", READING))
        producer = Producer(librdkafka_config(self.settings.kafka) | {"partitioner": "murmur2_random"})
        for minute in minutes:
            for sensor in SENSORS:
                event = {"sensor_id": sensor, "site": "north", "event_time": START + minute * MINUTE}
                self.events.append(event | {"value": minute * factor})
                value = writer.write(self.events[-1] | {"metric": "m", "unit": None, "sequence": None})
                producer.produce(self.topic, value, sensor)
        assert producer.flush(30) == 0

    def close_windows(self, minute: int) -> None:
        producer, instant = Producer(librdkafka_config(self.settings.kafka)), START + minute * MINUTE
        for partition in range(len(self.end_offsets())):
            for tick in (*(keyed_tick(s.encode(), instant) for s in SENSORS), partition_tick(partition, instant)):
                producer.produce(self.topic, None, tick.key, partition, headers=list(tick.headers))
        assert producer.flush(30) == 0

    def end_offsets(self) -> tuple[int, ...]:
        return read_logs(self.settings, [self.topic])[self.topic].end_offsets

    def delete_before(self, offsets: Iterable[int]) -> None:
        admin = admin_client(self.settings.kafka)
        for future in admin.delete_records([TopicPartition(self.topic, *at) for at in enumerate(offsets)]).values():
            future.result(30)

    def run(self, *arguments: str, code: int = 0) -> CommandOutput:
        return self.commands.run(*(arguments or ("run", "--until-caught-up")), code=code)

    def interrupt(self, failpoint: str, *options: str) -> None:
        failing = environment(self.settings, **{failpoints.VARIABLE: f"{failpoint}=raise"})
        assert failpoint in Commands(failing, self.folder).run("apply", *options, code=1).err

    def plan(self, *options: str) -> dict[str, dict[str, Any]]:
        return {
            change["name"]: change
            for change in json.loads(self.run("plan", "--format", "json", *options).out)["changes"]
        }

    def rows(self, table: str) -> list[dict[str, Any]]:
        cassandra = self.settings.cassandra
        rows = read_table(cassandra.contact_points.split(","), cassandra.port, cassandra.keyspace, table)
        return sorted(rows, key=lambda row: (row["window_start"], row.get("sensor_id", "")))

    def differences(self, table: str, minutes: int, key: str = "", where: str = "true", more: str = "") -> list[str]:
        """Compare a table with SQL over all events."""
        size = minutes * MINUTE
        columns = (
            f"{key + ',' if key else ''} event_time // {size} * {size} AS window_start, sum(value) AS total {more}"
        )
        expected = query(f"SELECT {columns} FROM events WHERE {where} GROUP BY ALL", events=self.events)
        return differences([key] if key else [], self.rows(table), expected)


@pytest.fixture
def site(cluster_settings: Settings, tmp_path: Path) -> Iterator[Site]:
    with separate_deployment(cluster_settings, "change") as settings:
        worker = {"shipped": False, "declarations": str(tmp_path / "declaration.py"), "checkpoint_seconds": 1.0}
        site = Site(configured(settings, kafka={"partitions": 2}, worker=worker), tmp_path)
        site.declare()
        site.run("init")
        yield site


def test_added_aggregates_and_another_window_keep_late_events_and_leave_no_old_rows(site: Site) -> None:
    site.produce([*range(10), 70, *range(10, 70)])
    site.close_windows(200)
    site.run()
    other = site.rows("other")
    assert site.plan() == {}

    site.declare(minutes=15, more=ADDED)
    assert "`fluvial apply`" in site.run("init", code=1).out
    assert "`fluvial apply`" in site.run("run", "--until-caught-up", code=1).err
    assert "column values is missing" in site.run("doctor", code=1).out
    changes = site.plan()
    assert list(changes) == ["fine", "hours"]
    assert changes["fine"]["reasons"][0] == "window changes from 5 min to 15 min"
    assert "add column values (bigint)" in changes["fine"]["effects"]
    assert (changes["fine"]["recomputed_from"], changes["fine"]["losses"]) == (None, [])

    site.interrupt("apply.after-alterations")
    assert {change["action"] for change in site.plan().values()} == {"finish"}
    assert "fine is up to date: 30 old rows deleted" in site.run("apply").out
    assert site.differences("fine", 15, "sensor_id", more=', max(value) AS peak, count(*) AS "values"') == []
    assert site.differences("hours", 60) == []
    assert site.rows("other") == other
    assert site.plan() == {}
    site.run("audit", "--recompute")


@pytest.mark.trial
@pytest.mark.parametrize("change", ["new rollup", "raised generation"])
def test_topics_that_apply_creates_again_are_no_loss_if_a_sink_has_started_before(site: Site, change: str) -> None:
    if change == "new rollup":
        site.declare(pipelines="FINE, OTHER")
    site.produce(range(70))
    site.close_windows(200)
    site.run()
    site.declare()
    if change == "raised generation":
        site.configure(generation=5)
    with Registry(site.settings.registry) as registry:
        build_sink(site.settings, load_catalog(site.settings), registry).close()

    site.run("apply", "--rebuild", "fine")
    assert site.differences("fine", 5, "sensor_id") == site.differences("hours", 60) == []
    assert site.plan() == {}


@pytest.mark.trial
def test_windows_that_lack_deleted_events_keep_their_rows_until_the_archive_has_them(site: Site) -> None:
    site.produce(range(47))
    cut = site.end_offsets()
    site.produce([*range(47, 100), *range(103, 130), 101])
    site.close_windows(200)
    site.run()
    site.run("archive", "readings", "--to", "archive")
    site.delete_before(cut)

    site.configure(generation=5)
    warnings = site.run().err
    assert "fine keeps its rows of windows before" in warnings
    assert "their rows lack events until" in warnings
    assert site.differences("fine", 5, "sensor_id") == site.differences("hours", 60) == []
    assert {row["count"] for row in site.rows("other") if row["window_start"] == START} == {60}
    assert {row["generation"] for row in site.rows("fine")} == {0, 5}

    site.declare(more=ADDED)
    (change,) = [change for change in site.plan().values() if change["action"] == "rebuild"]  # not the rollup
    assert change["recomputed_from"] == iso_from_ms(START + 80 * MINUTE)
    assert "can be replaced by incomplete ones" in site.plan("--incomplete")["fine"]["losses"][0]
    assert site.plan("--archive", "archive")["fine"]["recomputed_from"] is None
    declined = site.run("apply", "--archive", "archive", "--no-wait", code=1).out
    assert "LOSES    late events" in declined
    assert "with --no-wait, rows lack events until" in declined
    site.interrupt("apply.after-seed", "--archive", "archive")
    site.interrupt("apply.after-corrected-rows", "--archive", "archive")
    # The workers have published the window without its late reading too, but the table has never had that row.
    assert {row["window_start"] for row in site.rows("fine") if row["generation"] == 6} == {START + 100 * MINUTE}
    assert site.differences("fine", 5, "sensor_id") == site.differences("hours", 60) == []
    site.run("apply", "--archive", "archive")
    assert site.differences("fine", 5, "sensor_id", more=", max(value) AS peak") == site.differences("hours", 60) == []
    assert {row["generation"] for row in site.rows("fine")} == {6}


@pytest.mark.trial
def test_no_reader_sees_an_incomplete_row_while_running_services_rebuild_everything(site: Site) -> None:
    def has_all_events() -> bool:
        totals = [sum(row.total for row in session.execute(f"SELECT total FROM {t}")) for t in ("fine", "hours")]
        return totals == [sum(event["value"] for event in site.events)] * 2

    def has_ended() -> bool:
        assert has_all_events()
        return apply.poll() is not None

    cassandra = site.settings.cassandra
    site.declare(pipelines="FINE, HOURS")
    site.produce([*range(0, 120, 2), *range(1, 120, 2)])
    site.close_windows(200)
    with site.commands.started("run") as services, connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
        until(lambda: has_all_events() and site.plan() == {}, 120)
        with site.commands.started("apply", "--rebuild", "fine") as apply:
            until(has_ended, 300)
        assert (apply.returncode, services.poll()) == (0, None)
    assert {row["generation"] for table in ("fine", "hours") for row in site.rows(table)} == {1}


@pytest.mark.trial
def test_alerts_follow_from_the_new_windows_and_not_from_old_rows(site: Site) -> None:
    site.declare(bounds=(150,), pipelines="FINE,")
    site.run("init")
    site.produce([*range(16), 70, *range(16, 20)], factor=2.0)
    site.produce(range(20, 60), factor=0.0001)
    site.close_windows(200)
    site.run()
    site.declare(bounds=(150,), pipelines="FINE,", minutes=15)
    site.run("apply")
    site.run("alerts", "check", "--from", iso_from_ms(START))


@pytest.mark.trial
def test_apply_lets_pipelines_go_on_after_a_gap(site: Site) -> None:
    site.produce(range(20))
    site.run()
    site.produce(range(20, 47))
    site.delete_before(site.end_offsets())
    site.produce(range(47, 120))
    site.close_windows(200)
    assert "`fluvial plan`" in site.run("run", "--until-caught-up", code=1).err

    assert "before it had processed them" in site.run("apply", "--yes").out
    site.run()
    assert site.plan() == {}
    starts = {(row["window_start"] - START) // MINUTE for row in site.rows("fine")}
    assert starts >= {0, 5, 10, *range(50, 120, 5)}


@pytest.mark.trial
def test_old_and_new_windows_meet_without_overlap_where_the_log_begins(site: Site) -> None:
    site.declare(minutes=15)
    site.produce(range(47))
    cut = site.end_offsets()
    site.produce(range(47, 120))
    site.close_windows(200)
    site.run()
    site.delete_before(cut)
    site.declare(minutes=5, more=ADDED)
    site.run("apply")
    rows = [row for row in site.rows("fine") if row["sensor_id"] == "a"]
    assert [(row["count"], row["values"]) for row in rows] == [(15, None)] * 4 + [(5, 5)] * 12
    assert site.differences("hours", 60) == []


@pytest.mark.trial
def test_no_rebuild_undoes_a_replay_if_nothing_is_repaired(site: Site) -> None:
    site.declare(pipelines="FINE,")
    site.configure(repair=False)
    site.produce([*range(10), 70, *range(10, 70)])
    site.close_windows(200)
    site.run()
    site.run("replay", "fine", "--from", iso_from_ms(START), code=3)
    site.run()

    site.configure(generation=2)
    assert "run `fluvial apply` with worker.generation=2" in site.run("run", "--until-caught-up", code=1).err

    site.declare(pipelines="FINE,", more=ADDED)
    assert "repeat 1 of its replays" in site.plan()["fine"]["effects"]
    site.interrupt("apply.after-corrected-rows")
    # The replay's rows are in the table before any of the workers, which lack the late events.
    assert {row["generation"] for row in site.rows("fine")} == {1, 3}
    assert site.differences("fine", 5, "sensor_id") == []
    site.run("apply")
    assert site.differences("fine", 5, "sensor_id", more=", max(value) AS peak") == []


@pytest.mark.trial
def test_replays_of_sessions_are_repeated_after_a_confirmation(site: Site) -> None:
    site.declare(pipelines="VISITS,")
    site.configure(repair=False)
    site.run("init")
    site.produce([0, 5, 70, 2])
    site.close_windows(200)
    site.run()
    site.run("replay", "visits", "--from", iso_from_ms(START), code=3)
    assert "until their replays have ended" in site.plan("--rebuild", "visits")["visits"]["losses"][0]
    site.run("apply", "--rebuild", "visits", "--yes")
    assert [row["count"] for row in site.rows("visits") if row["sensor_id"] == "a"] == [3, 1]


@pytest.mark.extended
def test_key_filter_rule_and_columns_can_change_and_pipelines_can_go_and_return(site: Site) -> None:
    site.declare(bounds=(200,), more=ADDED)
    site.run("apply")
    site.produce(range(60))
    site.close_windows(200)
    site.run()
    assert {row["state"] for row in site.rows("alerts")} == {"firing"}

    site.declare(bounds=(1_000,), where='lambda events: events["value"] >= 20', pipelines="FINE, HOURS")
    changes = site.plan()
    assert "alert rule 'high' has changed" in changes["fine"]["reasons"]
    assert changes["fine"]["losses"] == ["the values of column peak", "the values of column values"]
    assert changes["other"]["action"] == "remove"
    assert "12 old rows deleted, 3 alerts withdrawn" in site.run("apply", "--yes").out
    assert (
        site.differences("fine", 5, "sensor_id", "value >= 20")
        == site.differences("hours", 60, where="value >= 20")
        == []
    )
    assert {row["state"] for row in site.rows("alerts")} == {"withdrawn"}

    site.declare(more=ADDED)
    site.run("apply")
    assert site.differences("fine", 5, "sensor_id", more=", max(value) AS peak") == []

    site.declare(key="site", pipelines="FINE, HOURS")
    site.run("apply", "--drop-removed", "--yes")
    assert site.differences("fine", 5, "site") == site.differences("hours", 60) == []
    assert "other" not in site.run("tables").out
    assert site.plan() == {}


@pytest.mark.extended
def test_erased_events_do_not_return(site: Site) -> None:
    site.produce(range(60))
    site.close_windows(200)
    site.run()
    site.run("erase", "--sensor", "b", "--yes")
    site.run("apply", "--rebuild", "fine")
    assert site.differences("fine", 5, "sensor_id", "sensor_id != 'b'") == []
    site.run("audit", "--recompute")


@pytest.mark.trial
def test_lost_table_recreated_topic_and_added_partitions_are_recovered(site: Site) -> None:
    site.produce(range(60))
    site.close_windows(62)
    site.run()
    with connected(site.settings.cassandra, "write", keyspace=site.settings.cassandra.keyspace) as session:
        session.execute("DROP TABLE fine", timeout=60)
    site.run("apply")
    assert site.differences("fine", 5, "sensor_id") == []

    admin = admin_client(site.settings.kafka)
    delete_topics(admin, [site.topic])
    site.run("init")
    site.events = [event for event in site.events if event["value"] < 30]
    site.produce(range(30, 72), factor=2.0)
    site.run("apply", "--yes")
    site.produce([72], factor=2.0)
    site.run()
    admin.create_partitions([NewPartitions(site.topic, 5)])[site.topic].result(30)
    until(lambda: len(site.end_offsets()) == 5, 30)
    site.produce(range(73, 90), factor=2.0)
    site.close_windows(200)
    site.run("apply", "--yes")
    assert site.differences("fine", 5, "sensor_id") == []


@pytest.mark.trial
def test_running_services_follow_a_change_and_outdated_ones_continue_with_the_rest(site: Site) -> None:
    def has_hours(table: str, hours: int) -> bool:
        return len({row["window_start"] // HOUR for row in site.rows(table) if row["final"]}) == hours

    commands, outdated = site.commands, {"FLUVIAL_WORKER__DECLARATIONS": site.declare("outdated.py")}
    with commands.started("worker", **outdated) as worker, commands.started("sink", **outdated) as sink:
        site.produce(range(60))
        site.close_windows(62)
        until(lambda: has_hours("other", 1) and site.plan() == {}, 120)
        site.declare(minutes=15, more=ADDED)
        assert "workers leave" in site.run("apply", code=3).err
        site.produce(range(62, 120))
        site.close_windows(122)
        until(lambda: has_hours("other", 2), 60)
        assert has_hours("fine", 1)
        assert worker.poll() is sink.poll() is None
        worker.terminate()
        worker.wait(60)
        with commands.started("worker"):
            site.run("apply")
            assert site.differences("fine", 15, "sensor_id", more=", max(value) AS peak") == []
            sink.terminate()  # or the next change would wait for it again
            sink.wait(120)
            site.declare(minutes=30, more=ADDED)
            site.run("apply")
            assert site.differences("fine", 30, "sensor_id") == site.differences("hours", 60) == []
