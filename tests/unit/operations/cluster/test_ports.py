import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from fluvial.errors import ClusterError
from fluvial.operations.cluster.state import (
    ClusterSpec,
    PortPicker,
    moved_ports,
    plan_ports,
    settings_of,
)
from fluvial.processes import describe_listener, is_free
from fluvial.settings import Settings

THREE = ClusterSpec(brokers=3, nodes=3)


@pytest.fixture
def taken() -> Iterator[int]:
    """A port at 127.0.0.1 with a listener."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def test_port_with_listener_is_not_free(taken: int) -> None:
    assert not is_free(taken)
    assert is_free(taken, ["127.0.0.2"])
    assert not is_free(taken, ["127.0.0.2", "127.0.0.1"])


def test_address_of_another_machine_is_rejected() -> None:
    with pytest.raises(ClusterError, match=r"192\.0\.2\.1 is not an address"):
        is_free(20_000, ["192.0.2.1"])


def test_preferred_port_is_selected_if_it_is_free(taken: int) -> None:
    free = PortPicker(seed=1).pick()
    assert PortPicker(seed=2).pick([free]) == free
    assert PortPicker(seed=2).pick([taken]) != taken


def test_port_is_selected_only_once() -> None:
    picker = PortPicker(seed=3)
    first = picker.pick()
    assert picker.pick([first]) != first


@pytest.mark.skipif(not os.path.exists("/proc/net/tcp"), reason="needs /proc")
def test_port_is_reserved_until_its_server_listens() -> None:
    with ExitStack() as starting, ExitStack() as other:
        port = PortPicker(held=starting).pick()
        assert PortPicker(held=other).pick([port]) != port
        starting.close()
        assert PortPicker(held=other).pick([port]) == port


def test_listener_of_a_port_is_described(taken: int) -> None:
    assert describe_listener(taken).startswith(f"pid {os.getpid()} ")
    assert describe_listener(1) == "another process"


def test_ports_are_kept_after_a_restart() -> None:
    before = plan_ports(THREE, {}, set(), PortPicker(seed=4))
    assert plan_ports(THREE, before, set(), PortPicker(seed=5)) == before
    assert moved_ports(before, before) == []


def test_all_ports_of_a_cluster_differ() -> None:
    ports = plan_ports(THREE, {}, set(), PortPicker(seed=6))
    own = [p for name, by in ports.items() for purpose, p in by.items() if purpose not in ("native", "storage")]
    shared = {(by["native"], by["storage"]) for name, by in ports.items() if name.startswith("cassandra")}
    assert len(shared) == 1
    every = [*own, *shared.pop()]
    assert len(set(every)) == len(every)


def test_spec_can_request_random_ports() -> None:
    spec = ClusterSpec(ports="any")
    first, second = (plan_ports(spec, {}, set(), PortPicker(seed=s)) for s in (15, 16))
    every = [p for ports in (first, second) for by in ports.values() for p in by.values()]
    assert len(set(every)) == len(every)
    assert plan_ports(spec, first, set(), PortPicker(seed=17)) == first


def test_single_broker_moves_from_a_used_port_and_reports_it(taken: int) -> None:
    spec = ClusterSpec(nodes=0, registry=False)
    before = {"kafka-1": {"client": taken, "controller": PortPicker(seed=7).pick()}}
    after = plan_ports(spec, before, set(), PortPicker(seed=8))
    assert after["kafka-1"]["client"] != taken
    assert after["kafka-1"]["controller"] == before["kafka-1"]["controller"]
    (change,) = moved_ports(before, after)
    assert f"client port {taken} is in use by pid {os.getpid()}" in change


def test_broker_of_a_running_cluster_cannot_change_its_port(taken: int) -> None:
    spec = ClusterSpec(brokers=3, nodes=0, registry=False)
    before = {**plan_ports(spec, {}, set(), PortPicker(seed=9))}
    before["kafka-2"] = {**before["kafka-2"], "controller": taken}
    with pytest.raises(ClusterError, match=f"controller port {taken} is in use"):
        plan_ports(spec, before, {"kafka-1", "kafka-3"}, PortPicker(seed=9))


def test_nodes_of_a_ring_cannot_change_their_storage_port(taken: int) -> None:
    spec = ClusterSpec(brokers=0, nodes=3, registry=False)
    before = plan_ports(spec, {}, set(), PortPicker(seed=10))
    changed = {name: {**ports, "storage": taken} for name, ports in before.items()}
    with pytest.raises(ClusterError, match=f"storage port {taken} is in use"):
        plan_ports(spec, changed, set(), PortPicker(seed=11))


def test_running_servers_keep_their_ports(taken: int) -> None:
    spec = ClusterSpec(nodes=1, registry=False)
    before = {
        "kafka-1": {"client": taken, "controller": 20_001},
        "cassandra-1": {"native": taken, "storage": 20_002, "jmx": 20_003},
    }
    assert plan_ports(spec, before, {"kafka-1", "cassandra-1"}, PortPicker(seed=12)) == before


def test_settings_contain_all_servers() -> None:
    ports = plan_ports(THREE, {}, set(), PortPicker(seed=13))
    settings = Settings.model_validate(settings_of(THREE, ports))
    assert settings.kafka.brokers == ",".join(f"127.0.0.1:{ports[f'kafka-{i}']['client']}" for i in (1, 2, 3))
    assert (settings.kafka.replication_factor, settings.kafka.min_insync_replicas) == (3, 2)
    assert settings.cassandra.contact_points == "127.0.0.1,127.0.0.2,127.0.0.3"
    assert settings.cassandra.replication_factor == 3
    assert settings.registry.url == f"http://127.0.0.1:{ports['registry']['http']}/apis/ccompat/v7"


def test_settings_only_contain_existing_servers() -> None:
    spec = ClusterSpec(nodes=0, registry=False)
    assert set(settings_of(spec, plan_ports(spec, {}, set(), PortPicker(seed=14)))) == {"kafka"}


@pytest.mark.parametrize(("brokers", "nodes"), [(2, 1), (1, 2), (-1, 1)])
def test_cluster_size_without_majority_is_rejected(brokers: int, nodes: int) -> None:
    with pytest.raises(ClusterError, match="1 or 3"):
        ClusterSpec(brokers=brokers, nodes=nodes)
