"""Monitoring of running services: metrics, health, the observed state, and ``fluvial doctor``."""

import signal
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fluvial.deployment.monitoring.observer import DeploymentObserver
from fluvial.settings import Settings
from support.commands import Commands, environment
from support.deployment import Deployment, deployment, sample_records
from support.metrics_port import free_port, get, scrape, undocumented_metrics

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def deployed(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deployment(cluster_settings, tmp_path_factory.mktemp("watched")) as d:
        d.publish(sample_records())
        yield d


def commands(d: Deployment, folder: Path) -> Commands:
    return Commands(environment(d.settings), folder)


def wait_until_passes(check: Callable[[], None], seconds: float = 300) -> None:
    """Wait until a check raises no AssertionError."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.1)


def test_run_serves_metrics_and_stops_cleanly(deployed: Deployment, tmp_path: Path) -> None:
    port = free_port()
    overrides = {"FLUVIAL_WATCH__PORT": str(port), "FLUVIAL_WORKER__CHECKPOINT_SECONDS": "0.5"}
    name, topic = deployed.minute.name, deployed.topic

    def ready() -> None:
        assert get(port, "/readyz")[0] == 200

    def check_metrics() -> None:
        """Check all metrics at once, because partitions and tables report at different times."""
        metrics = scrape(port)
        outcomes = {f: metrics.value("fluvial_worker_events_total", view=name, fate=f) for f in OUTCOMES}
        assert outcomes["aggregated"] + outcomes["duplicate"] == 100
        assert outcomes["dead_lettered"] == 3
        assert metrics.value("fluvial_ledger_difference") == 0
        assert metrics.value("fluvial_sink_rows_total") > 0
        assert metrics.value("fluvial_sink_delay_seconds_count", table=name) > 0
        lag = metrics.value("kafka_consumergroup_group_lag", group=deployed.settings.worker.group, topic=topic)
        assert 0 <= lag < metrics.value("kafka_partition_latest_offset", topic=topic)
        assert metrics.value("fluvial_checkpoints_total") > 0

    with commands(deployed, tmp_path).started("run", **overrides) as running:
        wait_until_passes(ready)
        assert get(port, "/healthz")[0] == 200
        wait_until_passes(check_metrics)
        assert undocumented_metrics(scrape(port).samples) == set()
        running.send_signal(signal.SIGTERM)
        assert running.wait(120) == 0
        assert get(port, "/healthz")[0] == 0


OUTCOMES = ("aggregated", "duplicate", "dead_lettered", "tick")


def test_occupied_port_is_reported(deployed: Deployment, tmp_path: Path) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        error = commands(deployed, tmp_path).run("sink", "--http-port", str(listener.getsockname()[1]), code=1).err
    assert "cannot serve /metrics at 127.0.0.1 port" in error


def test_observed_state_agrees_with_its_services(deployed: Deployment) -> None:
    observer = DeploymentObserver(deployed.settings, deployed.catalog)
    try:
        observer.observe()
        deployed.publish(sample_records()[:10])
        view = observer.observe()
    finally:
        observer.close()
    assert [s.name for s in view.servers if s.ok] == ["kafka", "registry", "cassandra"]
    topics = {t.name: t for t in view.topics}
    assert (topics[deployed.topic].per_second or 0) > 0
    [worker] = [g for g in view.groups if g.role == "worker"]
    assert worker.lag >= 10
    assert worker.lag_seconds is not None
    assert view.adds_up
    by_name = {line.name: line for line in view.ledger}
    assert by_name[deployed.minute.name].dead_lettered == 3
    assert by_name[deployed.minute.name].behind >= 10
    assert view.aside[0].dead_letters == 3


def test_doctor_reports_only_differences_from_the_declaration(deployed: Deployment, tmp_path: Path) -> None:
    from fluvial.operations.doctor import examine

    findings = examine(deployed.settings, deployed.catalog, tmp_path)
    # Other tests may have created shared topics with another number of partitions.
    problems = [a.what for a in findings if a.level in ("error", "warning") and a.area not in ("groups", "letters")]
    assert any("3 open dead letters" in a.what for a in findings)
    assert [what for what in problems if "fluvial.alerts" not in what and "fluvial.dead-letters" not in what] == [
        f"table {name} has several partitions, but no router" for name in deployed.catalog.tables
    ]
    assert {"kafka", "topics", "registry", "cassandra", "tables", "disk"} <= {
        a.area for a in findings if a.level == "ok"
    }
    three = deployed.settings.kafka.model_copy(update={"partitions": 3})
    cassandra = deployed.settings.cassandra.model_copy(update={"write_consistency": "TWO"})
    other = deployed.settings.model_copy(update={"kafka": three, "cassandra": cassandra})
    other_problems = [a.what for a in examine(other, deployed.catalog) if a.level != "ok"]
    assert any("topics " in what and "partitions is 2, declared 3" in what for what in other_problems)
    assert any("consistency TWO needs 2 replicas, the keyspace has 1" in what for what in other_problems)


def test_unreachable_servers_are_findings(deployed: Deployment) -> None:
    from fluvial.operations.doctor import examine

    port = free_port()
    unreachable = deployed.settings.model_copy(
        update={
            "registry": deployed.settings.registry.model_copy(update={"url": f"http://127.0.0.1:{port}"}),
            "cassandra": deployed.settings.cassandra.model_copy(update={"port": port}),
        }
    )
    errors = {a.area for a in examine(unreachable, deployed.catalog) if a.level == "error"}
    assert errors == {"registry", "cassandra"}
    observer = DeploymentObserver(unreachable, deployed.catalog)
    try:
        view = observer.observe()
    finally:
        observer.close()
    assert [s.name for s in view.servers if s.ok] == ["kafka"]
    assert all(s.told for s in view.servers)
    assert not view.ok
    assert view.topics  # Kafka's topics are shown although other servers are unreachable
