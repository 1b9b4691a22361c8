"""Simulations with a real Kafka."""

import signal
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest

from fluvial.producers.simulation import SimulationProgress, SimulationRequest, plan_simulation
from fluvial.services.simulation import simulate
from fluvial.settings import KafkaSettings, RegistrySettings, Settings
from support.built_in_topics import built_in_catalog
from support.logged_sensors import read_events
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
            summary = await simulate(settings, built_in_catalog(), plan, topic=topic, report=progress.append)
            log = read_events(settings, topic, [0] * PARTITIONS)
        assert (summary.events, summary.acknowledged) == (3_000, 3_000)
        assert progress
        assert all(event.key == event.fields["sensor_id"].encode() for event in log)
        logs.append(log)
    assert logs[0] == logs[1]
    repeats = Counter((e["sensor_id"], e["metric"], e["sequence"]) for _, _, e in logs[0])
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
