"""Replays on real servers: they include late events, change no other rows, and can be resumed."""

import asyncio
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from fluvial.base.archive.reader import archived_partitions, read_archive
from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision.deployment import provision
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.operators.windows.repair.recompute import NEVER_IDLE_MS, NEVER_LATE_MS
from fluvial.pipelines.oracle.comparison import identity
from fluvial.pipelines.oracle.oracle import Row
from fluvial.pipelines.replay import forgetting, groups
from fluvial.pipelines.replay.plan import ReplayRequest
from fluvial.pipelines.replay.run import ReplayRun, ReplaySummary
from fluvial.services.together import run_until_caught_up
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands, environment
from support.kafka_oracle import registry, run_oracle
from support.oracle_tables import read_table
from support.servers import drop_keyspace, unique_keyspace
from support.settings import configured
from support.waiting import until

pytestmark = pytest.mark.integration

MINUTE, HOUR = 60_000, 3_600_000
NOON = 1_709_294_400_000  # 2024-03-01T12:00:00Z
PROVENANCE = {"generation", "source_partition", "source_offset", "writetime"}

DECLARATION = """
from dataclasses import replace
from pathlib import Path
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.tables import Table
from fluvial.pipelines.shipped import SENSOR_MINUTE

def of(name, days=0):
    return replace(SENSOR_MINUTE, source="{name}.readings", table=Table(name, SENSOR_MINUTE.key, retention_days=days))

DECLARATION = Declaration((of("{name}"), of("{name}_ttl", 1)), schema_dir=Path(__file__).parent)
"""


@dataclass(frozen=True)
class Deployment:
    """A pipeline on its own topic, and a second one whose table keeps rows for one day."""

    settings: Settings
    catalog: Catalog
    commands: Commands

    @property
    def pipeline(self) -> Pipeline:
        return self.catalog.engine.pipelines[-2]

    def replay(self, *, dry: bool = False, resume: bool = False, **options: Any) -> ReplaySummary:
        request = ReplayRequest(**({"pipeline": self.pipeline.name, "begin": NOON, "end": NOON + HOUR // 3} | options))
        return asyncio.run(ReplayRun(self.settings, self.catalog, request).run(dry=dry, resume=resume))

    def table(self, name: str = "") -> dict[Any, Row]:
        c = self.settings.cassandra
        rows = read_table([c.contact_points], c.port, c.keyspace, name or self.pipeline.table.name)
        return {identity(self.pipeline, row): row for row in rows}

    def publish(self, readings: list[tuple[str, int, float, int]]) -> None:
        """Publish (sensor, seconds after noon, value, sequence) in this order."""
        schema = load_schema("fluvial.iot.SensorReading")
        with Registry(self.settings.registry) as client:
            writer = DatumWriter(schema, client.schema_id(f"{self.pipeline.source}-value", schema))
        records = [
            ProducerRecord(
                sensor.encode(),
                writer.write(
                    {"sensor_id": sensor, "metric": "m", "site": "", "event_time": NOON + 1000 * at, "value": value,
                     "unit": None, "sequence": sequence}
                ),
            )
            for sensor, at, value, sequence in readings
        ]  # fmt: skip

        async def send() -> None:
            async with Publisher(self.settings.kafka) as publisher:
                await (await publisher.publish_records(self.pipeline.source, records))

        asyncio.run(send())

    def oracle(self, change: Callable[[Pipeline], Pipeline] = lambda p: p) -> dict[Any, Row]:
        results = run_oracle(
            change(self.pipeline), self.settings.kafka.brokers, registry(self.settings.registry.url), exhausted=True
        )
        rows = [row for result in results.values() for row in result.rows]
        return {identity(self.pipeline, row): row for row in rows}


def never_late(pipeline: Pipeline) -> Pipeline:
    return replace(pipeline, lateness_ms=NEVER_LATE_MS, idle_timeout_ms=NEVER_IDLE_MS)


def values(row: Row) -> dict[str, Any]:
    return {name: v for name, v in row.items() if name not in PROVENANCE | {"day"}}


@pytest.fixture(scope="module")
def deployment(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    name, folder = unique_keyspace("rp")[:30], tmp_path_factory.mktemp("replay")
    (folder / "declared.py").write_text(DECLARATION.replace("{name}", name))
    create = next(
        part
        for part in (Path(__file__).parents[2] / "schemas/001_sensor_tables.cql").read_text().split(";")
        if "sensor_minute" in part
    )
    create = create[create.index("CREATE") :].split("\n    AND comment")[0]
    tables = (create.replace("sensor_minute", n) for n in (name, f"{name}_ttl"))
    (folder / "001.cql").write_text(";\n".join(tables) + ";\n")
    s = cluster_settings
    s = s.model_copy(
        update={
            "kafka": s.kafka.model_copy(update={"topic_partitions": f"{name}.readings=5, *{name}*.*=2, *{name}*=3"}),
            "cassandra": s.cassandra.model_copy(update={"keyspace": name}),
            "worker": s.worker.model_copy(
                update={
                    "group": f"{name}-worker", "pipelines": f"{name},{name}_ttl", "declarations": str(folder / "declared.py"),
                    "shipped": False,
                }
            ),
            "sink": s.sink.model_copy(update={"group": f"{name}-sink"}),
        }
    )  # fmt: skip
    catalog = load_catalog(s)
    provision(s.kafka, s.registry, s.cassandra, s.worker.group, catalog)
    d = Deployment(s, catalog, Commands(environment(s), folder))
    d.publish([(f"s{n % 5}", 10 * n, n / 7, n) for n in range(240)])  # 40 minutes of five sensors
    late = [(f"s{n % 4}", 95 + 61 * n, 1000.0 + n, 10_000 + n) for n in range(30)]  # half an hour of late events
    d.publish([*late, late[3], late[-1]])
    # The replays are to add these late events, so this one run drops them. The live services repair as usual.
    dropping = configured(s, worker={"repair": False})
    asyncio.run(run_until_caught_up(dropping, load_catalog(dropping)))
    yield d
    drop_keyspace(s.cassandra, name)


@pytest.fixture(scope="module")
def live(deployment: Deployment) -> Iterator[None]:
    """Run a worker and a sink during the replays. There is no ticker, because it would close windows during the tests."""
    d, admin = deployment, KafkaAdmin.connect(deployment.settings.kafka)
    groups = (d.settings.worker.group, d.settings.sink.group)
    with d.commands.started("worker") as worker, d.commands.started("sink") as sink:
        until(lambda: all(admin.describe_group(g).members for g in groups), 300, "both groups have members")
        yield
        for process in (worker, sink):
            process.send_signal(signal.SIGTERM)
        assert [p.wait(120) for p in (worker, sink)] == [0, 0]


def test_replay_takes_from_the_ledger_where_keys_are_forgotten(deployment: Deployment, monkeypatch) -> None:
    read_manifests = CheckpointFollower.poll
    new_driver = groups.new_driver
    offsets = set()

    def read_with_offsets(*arguments: Any) -> Any:
        manifests = read_manifests(*arguments)
        for manifest in manifests.values():
            manifest.ledger[deployment.pipeline.name] |= {"forgets_from": 16, "forgets_until": 32}
        return manifests

    def note_offsets(task: Any) -> Any:
        offsets.update(task.forgetting.values())
        return new_driver(task)

    monkeypatch.setattr(forgetting, "FORGET_EVERY_OFFSETS", 16)
    monkeypatch.setattr(CheckpointFollower, "poll", read_with_offsets)
    monkeypatch.setattr(groups, "new_driver", note_offsets)
    assert deployment.replay(lateness="declared", into="forgets").tally.unchanged
    assert offsets == {(16, 32)}


def test_replay_with_declared_lateness_reproduces_the_table(deployment: Deployment) -> None:
    original = deployment.table()
    summary = deployment.replay(lateness="declared", into="same")
    side_table = deployment.table(f"{deployment.pipeline.name}_same")
    assert side_table
    assert summary.tally.changed == summary.tally.added == 0
    assert summary.tally.unchanged == len(side_table)
    for at, row in side_table.items():
        # This includes the source offset, which is that of the record that closed the window.
        assert {k: v for k, v in row.items() if k not in ("generation", "writetime")} == {
            k: v for k, v in original[at].items() if k not in ("generation", "writetime")
        }
    assert "0  rows differ" in deployment.commands.run("compare", deployment.pipeline.name, "same", "--drop").out


def test_replay_includes_late_events_and_changes_no_other_rows(
    deployment: Deployment, live: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, expected = deployment.table(), deployment.oracle(never_late)
    begin, end = NOON + 2 * MINUTE + 30_000, NOON + 20 * MINUTE
    dry = deployment.replay(begin=begin, end=end, dry=True)
    assert deployment.table() == before
    # From here on like a large replay: in groups of partitions, with the rows in a file.
    for limit in ("groups.GROUP_OFFSETS", "spool.SPOOL_BYTES"):
        monkeypatch.setattr(f"fluvial.pipelines.replay.{limit}", 1)
    monkeypatch.setattr("fluvial.base.query.table_scan.BATCH_ROWS", 1)
    summary = deployment.replay(begin=begin, end=end)
    assert summary.in_table is True
    assert (summary.tally, summary.counts) == (dry.tally, dry.counts)
    assert summary.counts.late_events == 19  # 18, and a duplicate
    after = deployment.table()
    inside = {at for at in after if begin // MINUTE * MINUTE <= at[2] < end}
    assert {at for at in inside if after[at] != before.get(at)} == {at for at in inside if after[at]["generation"] > 0}
    assert len({at for at in inside if after[at]["generation"] > 0}) == summary.tally.changed + summary.tally.added > 10
    for at in inside:
        assert values(after[at]) == values(expected[at]) | {"final": True}
    assert {at: row for at, row in after.items() if at not in inside} == {
        at: row for at, row in before.items() if at not in inside
    }
    # A repeated replay has nothing to write.
    for _ in range(2):
        repeated = deployment.replay(begin=begin, end=end)
        assert (repeated.tally.changed, repeated.tally.added, repeated.tally.unchanged) == (0, 0, len(inside))
    assert deployment.table() == after


def test_side_table_is_compared_and_promoted(deployment: Deployment, live: None) -> None:
    name = deployment.pipeline.name
    run = deployment.commands.run
    run("replay", name, "--from", "2024-03-01T12:20:00Z", "--to", "2024-03-01T12:30:00Z", "--into", "corrected")
    run("compare", name, "corrected", "--json", code=1)
    run("promote", name, "corrected", "--yes")
    run("compare", name, "corrected", "--drop")
    after, expected = deployment.table(), deployment.oracle(never_late)
    inside = [at for at in after if NOON + 20 * MINUTE <= at[2] < NOON + 30 * MINUTE]
    assert [values(after[at]) for at in inside] == [values(expected[at]) | {"final": True} for at in inside]


def test_killed_replay_resumes_with_the_same_generation(deployment: Deployment, live: None) -> None:
    name = deployment.pipeline.name
    deployment.publish([(f"s{n % 5}", 7 + 60 * n, -1.0 - n, 20_000 + n) for n in range(20)])
    # The worker repairs these meanwhile. Two dropped events after 12:30 are left for the replay to write.
    span = ("--from", "2024-03-01T12:00:00Z", "--to", "2024-03-01T12:35:00Z")
    failpoint = {"FLUVIAL_FAILPOINTS": "publisher.before-delivery-report=kill@1"}
    with deployment.commands.started("replay", name, *span, **failpoint) as killed:
        assert killed.wait(300) == -signal.SIGKILL
    summary = deployment.replay(resume=True)
    assert summary.in_table is True
    after, expected = deployment.table(), deployment.oracle(never_late)
    inside = [at for at in after if NOON <= at[2] < NOON + 35 * MINUTE]
    assert [values(after[at]) for at in inside] == [values(expected[at]) | {"final": True} for at in inside]
    assert summary.generation == max(after[at]["generation"] for at in inside)
    deployment.commands.run("replay", name, "--resume", code=1)  # nothing is unfinished


def test_expired_rows_are_not_restored(deployment: Deployment, live: None) -> None:
    name = f"{deployment.pipeline.name}_ttl"
    for _ in range(2):
        summary = deployment.replay(pipeline=name)
        assert summary.tally.changed == summary.tally.added == 0
        assert summary.tally.expired == summary.counts.windows > 0
    assert deployment.table(name) == {}


def test_live_rows_after_replays_are_correct(deployment: Deployment, live: None) -> None:
    deployment.publish([(f"s{n % 5}", 2400 + 10 * n, n / 3, 30_000 + n) for n in range(120)])
    expected = {at: row for at, row in deployment.oracle().items() if at[2] >= NOON + 40 * MINUTE and row["final"]}
    after: dict[Any, Row] = {}

    def all_are_final() -> bool:
        after.update(deployment.table())
        return all(at in after and after[at]["final"] for at in expected)

    until(all_are_final, 300)
    assert {at: values(after[at]) for at in expected} == {at: values(row) for at, row in expected.items()}


@pytest.mark.trial
def test_erased_sensor_is_restored_neither_by_the_worker_nor_by_a_replay(
    deployment: Deployment, live: None, tmp_path: Path
) -> None:
    d, run = deployment, deployment.commands.run
    # A sensor's last reading gets a row after the early interval. That must not happen between the two erasures.
    d.publish([("s3", 3610, 1.0, 80_000)])
    until(lambda: ("s3", NOON + HOUR) in {(at[0], at[2]) for at in d.table()}, 120, "the last reading has a row")
    run("archive", d.pipeline.source, "--to", str(tmp_path))

    def final_rows() -> dict[Any, Row]:
        return {at: row for at, row in d.table().items() if row["final"] or row["sensor_id"] == "s3"}

    others = {at: row for at, row in final_rows().items() if row["sensor_id"] != "s3"}
    assert len(others) < len(final_rows())
    erase = ("erase", "--sensor", "s3", "--archive", str(tmp_path))
    assert d.pipeline.source in run(*erase, "--dry-run").out
    assert "Erased" in run(*erase, "--yes").out
    assert final_rows() == others
    assert "Nothing is stored" in run(*erase, "--yes").err
    source = d.pipeline.source
    parts = [r for p in archived_partitions(tmp_path, source) for r in read_archive(tmp_path, source, p)]
    assert {r.key.bytes_at(i) for r in parts for i in range(len(r))} == {b"s0", b"s1", b"s2", b"s4"}

    # The next event closes the erased sensor's last window, which the worker still has in memory.
    d.publish([("s3", 7200, 1.0, 90_000), ("s3", 7500, 1.0, 90_001)])
    until(lambda: len(final_rows()) > len(others), 60, "the new window is in the table")
    assert {row["window_start"] for row in d.table().values() if row["sensor_id"] == "s3"} <= {
        NOON + 7200 * 1000, NOON + 7500 * 1000,
    }  # fmt: skip
    assert d.replay(end=NOON + HOUR).tally.added == 0
    run("audit", d.pipeline.name, "--recompute")
