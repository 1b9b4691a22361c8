"""Simulations and the ticker with a real Kafka."""

import asyncio
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import replace

import pytest

from fluvial.base.transport.publisher import Publisher
from fluvial.pipelines.shipped import DECLARATION
from fluvial.producers.simulation import SimulationProgress, SimulationRequest, plan_simulation
from fluvial.producers.ticks import Ticker
from fluvial.services.simulation import simulate
from fluvial.settings import KafkaSettings, RegistrySettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.kafka_oracle import read_partition
from support.kafka_oracle import registry as schemas_by_id
from support.transport import ends, fresh_topic
from support.waiting import until

pytestmark = pytest.mark.integration

START = 1_700_000_000_000
PARTITIONS = 2


@pytest.fixture
def settings(kafka: KafkaSettings, registry: RegistrySettings) -> Settings:
    return Settings(kafka=kafka, registry=registry)


async def test_two_runs_with_one_seed_publish_the_same_events(settings: Settings) -> None:
    request = SimulationRequest("sensors", 9, 20, None, 3_000, None, START, 30, 0.05)
    logs = []
    for rate in (None, 6_000.0):
        plan = plan_simulation(replace(request, rate=rate), 0)
        progress: list[SimulationProgress] = []
        with fresh_topic(settings.kafka, PARTITIONS) as topic:
            summary = await simulate(settings, Catalog([DECLARATION]), plan, topic=topic, report=progress.append)
            schemas = schemas_by_id(settings.registry.url)
            log = [read_partition(settings.kafka.brokers, schemas, topic, p) for p in range(PARTITIONS)]
        assert (summary.events, summary.acknowledged) == (3_000, 3_000)
        assert progress
        assert all(r.kind == "event" and r.event and r.key == r.event["sensor_id"].encode() for p in log for r in p)
        logs.append([[(r.key, dict(r.event or {})) for r in p] for p in log])
    assert logs[0] == logs[1]
    repeats = Counter((e["sensor_id"], e["metric"], e["sequence"]) for p in logs[0] for _, e in p)
    assert set(repeats.values()) == {1, 2}


@pytest.mark.extended
def test_ctrl_c_ends_a_simulation_and_everything_sent_is_acknowledged(settings: Settings) -> None:
    environment = {
        "FLUVIAL_KAFKA__BROKERS": settings.kafka.brokers,
        "FLUVIAL_REGISTRY__URL": settings.registry.url,
        "PATH": "",
    }
    with fresh_topic(settings.kafka, PARTITIONS) as topic:
        arguments = ["simulate", "sensors", "--rate", "500", "--topic", topic]
        code = f"import sys; from fluvial.cli import main; main({arguments!r})"
        with subprocess.Popen(
            [sys.executable, "-c", code], env=environment, stdout=subprocess.PIPE, text=True
        ) as process:
            try:
                until(lambda: process.poll() is not None or sum(ends(settings.kafka, topic, PARTITIONS)), 300)
                assert process.poll() is None
                process.send_signal(signal.SIGINT)
                output, _ = process.communicate(timeout=120)
            finally:
                process.kill()
        sent = sum(ends(settings.kafka, topic, PARTITIONS))
    assert process.returncode == 0
    assert output.startswith(f"{sent:,} events in ")
    assert output.endswith(f"{sent:,} acknowledged\n")


async def test_ticks_reach_every_partition(settings: Settings) -> None:
    stop = asyncio.Event()
    instants = iter(range(1_000, 1_000_000, 10))

    def now() -> int:
        instant = next(instants)
        if instant == 1_020:
            stop.set()
        return instant

    with fresh_topic(settings.kafka, PARTITIONS) as topic:
        async with Publisher(settings.kafka) as publisher:
            await Ticker(publisher, {topic: PARTITIONS}, tick_seconds=0.01, now_ms=now, delay_ms=0).run(stop)
        schemas = schemas_by_id(settings.registry.url)
        log = [read_partition(settings.kafka.brokers, schemas, topic, p) for p in range(PARTITIONS)]
    # Ignore the tick with an empty key, which reads the broker's clock.
    assert [[(r.kind, r.key, r.time) for r in p if r.key != b""] for p in log] == [
        [("tick", None, t) for t in (1_000, 1_010, 1_020)] for _ in range(PARTITIONS)
    ]


async def test_ticker_with_a_clock_ahead_follows_the_broker(settings: Settings) -> None:
    stop, year_ms, rounds = asyncio.Event(), 365 * 86_400_000, iter(range(3))

    def now() -> int:
        if next(rounds) == 2:
            stop.set()
        return time.time_ns() // 1_000_000 + year_ms

    with fresh_topic(settings.kafka, PARTITIONS, **{"message.timestamp.type": "LogAppendTime"}) as topic:
        async with Publisher(settings.kafka) as publisher:
            await Ticker(publisher, {topic: PARTITIONS}, tick_seconds=0.01, now_ms=now, delay_ms=0).run(stop)
        schemas = schemas_by_id(settings.registry.url)
        log = [read_partition(settings.kafka.brokers, schemas, topic, p) for p in range(PARTITIONS)]
    ticks = [r for p in log for r in p if r.kind == "tick"]
    assert len(ticks) >= PARTITIONS
    assert all(r.time is not None and r.time <= r.timestamp for r in ticks)
