"""Three workers with an hour of state of two million sensors, which are stopped, killed and started: ``make bench-scale``.

Each sensor sends a reading per minute to the shipped pipelines. The first 50 minutes are aggregated in this process and
stored as checkpoints, to save time. The next readings are published at ``--rate``; real time would be 33,333 per second.
"""

import argparse
import asyncio
import io
import os
import signal
import subprocess
import sys
import time
from collections import deque
from functools import cache
from pathlib import Path

import fastavro
import load
import numpy as np
import processes
from confluent_kafka.admin import AdminClient

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.columns import doubles, longs, repeat_text
from fluvial.base.formats.columnar.records import I64, Column, EventColumns, Spans
from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.partitioner import partition_for
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.pipelines.operators.windows.in_stage import aggregations_of
from fluvial.pipelines.plan.graph import plan_topics
from fluvial.pipelines.shipped import SENSOR_HOUR, SENSOR_MINUTE, SITE_DAY
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.operators.batch import StageBatch
from fluvial.stream_apps.worker.stage import PartitionStage

FOLDER = Path(__file__).resolve().parents[2] / "build" / "bench-scale"
CATALOG = Catalog([Declaration((SENSOR_MINUTE, SENSOR_HOUR, SITE_DAY))])
TOPIC = SENSOR_HOUR.source
BEGIN_MS = load.BEGIN_MS // HOUR_MS * HOUR_MS
SEEDED_MINUTES = 50
WORKERS = 3
CHECKED_SENSORS = 2_000
PHASE_SECONDS = 300
# Offsets are committed every 2.8 s, so a worker without lag seems to be about this far behind.
CAUGHT_UP_SECONDS = 6


def value_of(sensor: I64 | int, minute: I64 | int) -> I64 | float:
    """Return a reading's value. Sums of these are exact in any order."""
    return 20 + _noise(sensor, minute) % 512 / 128


def _noise(sensor: I64 | int, minute: I64 | int) -> I64 | int:
    """Return irregular numbers, so that checkpoints do not compress unusually well."""
    return ((sensor * 64 + minute) * 48_271 % 2_147_483_647) ** 2 % 1_000_003


def readings(sensor: I64, minute: I64, sensors: int) -> dict[str, Column]:
    """Return the reading of each given sensor and minute."""
    n, texts = len(sensor), _texts(sensors)
    return {
        "sensor_id": texts.take(sensor),
        "site": texts.take(sensor // 100),
        "metric": texts.take(np.full(n, sensors)),
        "event_time": longs(
            BEGIN_MS + minute * MINUTE_MS + sensor * 59_000 // sensors + _noise(sensor, minute) % 1_000
        ),
        "value": doubles(value_of(sensor, minute)),
        "unit": repeat_text("C", n),
        "sequence": longs(_noise(sensor, 0) + minute),
    }


@cache
def _texts(sensors: int) -> Spans:
    """Return names for sensors, sites and the metric in one buffer, like decoded events."""
    return load.names("name-%08d", sensors + 1)


async def seed(settings: Settings, sensors: int) -> None:
    """Write a checkpoint of the first minutes for each partition."""
    partitions, plan = settings.kafka.partitions, plan_topics(CATALOG.engine.pipelines)[TOPIC]
    store = CheckpointStore(settings.kafka, checkpoint_topic(settings.worker.group), partitions)
    partition_of, stored = partition_for(_texts(sensors)[:sensors], partitions), 0
    async with Publisher(settings.kafka) as publisher:
        for partition in range(partitions):
            stage = PartitionStage(plan, partition, None, limit=DeadLetterLimit(ratio=1.0, run=1), max_ahead_ms=0)
            sensor = np.flatnonzero(partition_of == partition)
            zeros = np.zeros(len(sensor), np.int64)
            for minute in range(SEEDED_MINUTES):
                events = EventColumns(readings(sensor, zeros + minute, sensors), zeros == 0, ())
                batch = StageBatch(zeros.astype(np.uint8), zeros, zeros, events.columns["sensor_id"], zeros - 1, events)
                for aggregation in aggregations_of(stage).values():
                    # Earlier minutes do not change the size of the other pipelines' state.
                    if aggregation.pipeline.name == SENSOR_HOUR.name or minute >= SEEDED_MINUTES - 2:
                        aggregation.fold(batch)
            stored += (await store.write(publisher, StateId(TOPIC, partition, 0), 0, stage.state())).bytes
    print(f"checkpoints of {sensors:,} sensors in {partitions} partitions: {stored / 1e6:,.0f} MB", flush=True)


class ScaleTrial:
    """The workers and their live readings."""

    def __init__(self, settings: Settings, sensors: int, rate: int, publisher: Publisher) -> None:
        self.settings, self.sensors, self.rate, self.publisher = settings, sensors, rate, publisher
        self.workers: list[subprocess.Popen[bytes]] = []
        self.started: list[subprocess.Popen[bytes]] = []
        self.published = SEEDED_MINUTES * sensors
        self._progress = GroupProgress(settings.kafka)
        self._admin = AdminClient(librdkafka_config(settings.kafka))
        with Registry(settings.registry) as registry:
            schema = CATALOG.schema_of(TOPIC)
            self._encoder = Encoder(schema, registry.schema_id(f"{TOPIC}-value", schema))

    def start_worker(self) -> None:
        """Start ``fluvial worker`` as a new member."""
        name = f"worker-{len(self.started)}"
        pipelines = ",".join(p.name for p in CATALOG.engine.pipelines)
        command = [sys.executable, "-m", "fluvial", "worker", "--only", pipelines, "--instance-id", name]
        with (FOLDER / f"{name}.log").open("wb") as log:
            environment = os.environ | {"FLUVIAL_CLUSTER_DIR": str(FOLDER / "cluster")}
            self.workers.append(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
        self.started.append(self.workers[-1])

    async def publish(self, number: I64) -> None:
        """Publish readings, which are numbered by minute and then by sensor."""
        columns = readings(number % self.sensors, number // self.sensors, self.sensors)
        await (await self.publisher.publish(TOPIC, columns["sensor_id"], self._encoder.encode(columns)))

    async def phase(self, name: str) -> None:
        """Publish until all workers are in the group and have caught up; print the longest wait of a reading."""
        started, first, longest, stable_since = time.monotonic(), self.published, 0.0, float("inf")
        waiting: deque[tuple[float, list[int]]] = deque()
        while not waiting or waiting[0][0] < stable_since + 2 or time.monotonic() - waiting[0][0] > CAUGHT_UP_SECONDS:
            now = time.monotonic()
            assert now < started + PHASE_SECONDS, f"{name}: not caught up; see {FOLDER}"
            assert all(w.poll() is None for w in self.workers), f"{name}: a worker has ended; see {FOLDER}"
            due = first + int((now - started + 1) * self.rate)
            await self.publish(np.arange(self.published, due))
            self.published = due
            positions = self._progress.positions(self.settings.worker.group, [TOPIC])
            waiting.append((now, [p.end for p in positions]))
            longest = max(longest, time.monotonic() - waiting[0][0])
            while waiting and all(p.committed >= end for p, end in zip(positions, waiting[0][1], strict=True)):
                waiting.popleft()
            stable_since = min(stable_since, now) if self._is_stable() else float("inf")
            await asyncio.sleep(now + 1 - time.monotonic())
        memory = ", ".join(
            f"{processes.resident_mb(w.pid):,.0f} ({processes.peak_mb(w.pid):,.0f})" for w in self.workers
        )
        seconds = time.monotonic() - started
        print(f"{name}: longest wait {longest:.0f} s, caught up after {seconds:.0f} s, MB (peak): {memory}", flush=True)

    def _is_stable(self) -> bool:
        [described] = self._admin.describe_consumer_groups([self.settings.worker.group]).values()
        group = described.result()
        return group.state.name == "STABLE" and len(group.members) == len(self.workers)

    async def check(self) -> None:
        """Repeat the first reading of some sensors, close their hour, and compare its final rows with the readings."""
        assert self.published <= 60 * self.sensors, "the trial took longer than the rest of the hour"
        group, results = self.settings.worker.group, SENSOR_HOUR.result_topic
        ends = {p.partition: (p.end, None) for p in self._progress.positions(group, [results])}
        sample = np.random.default_rng(load.SEED).choice(self.sensors, CHECKED_SENSORS, replace=False)
        await self.publish(np.concatenate([sample, sample + 62 * self.sensors]))
        async with asyncio.timeout(PHASE_SECONDS):
            while self._progress.lag(group, [TOPIC]):  # noqa: ASYNC110 — Kafka has no event for this
                await asyncio.sleep(0.5)
        schema = fastavro.parse_schema(dict(CATALOG.schema_of(results)))
        records = read_topic(self.settings.kafka, results, ends)
        rows = (fastavro.schemaless_reader(io.BytesIO(r.value[5:]), schema) for r in records)
        found = {r["sensor_id"]: (r["count"], r["sum"], r["duplicates"]) for r in rows if r["final"]}
        for sensor in sample.tolist():
            minutes = len(range(sensor, self.published, self.sensors))
            expected = (minutes, sum(value_of(sensor, m) for m in range(minutes)), 1)
            assert found.get(f"name-{sensor:08d}") == expected, (sensor, expected)
        print(f"the final hours of {len(sample):,} sensors are exact")


async def run(settings: Settings, sensors: int, rate: int) -> None:
    """Run all phases."""
    await seed(settings, sensors)
    async with Publisher(settings.kafka, linger_ms=200) as publisher:
        trial = ScaleTrial(settings, sensors, rate, publisher)
        try:
            for _ in range(WORKERS):
                trial.start_worker()
            await trial.phase("all workers start")
            for how in (signal.SIGTERM, signal.SIGKILL):
                trial.workers.pop(0).send_signal(how)
                await trial.phase(f"a worker gets {how.name}")
                trial.start_worker()
                await trial.phase("a worker joins")
            await trial.check()
        finally:
            for worker in trial.started:
                worker.kill()
                worker.wait()


def main() -> None:
    """Run the trial on a new local cluster."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--sensors", type=int, default=2_000_000)
    parser.add_argument("--partitions", type=int, default=64)
    parser.add_argument("--rate", type=int, default=5_000, help="readings per second")
    options = parser.parse_args()
    cluster = LocalCluster(FOLDER / "cluster", ClusterSpec(brokers=1, nodes=0, ports="any"))
    cluster.wipe()
    try:
        cluster.start()
        settings = load.with_partitions(cluster.settings, options.partitions)
        load.provision(settings, CATALOG)
        asyncio.run(run(settings, options.sensors, options.rate))
    finally:
        cluster.wipe()


if __name__ == "__main__":
    main()
