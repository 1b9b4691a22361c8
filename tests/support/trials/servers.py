"""Query three brokers for replicas and the controller, and disturb the connections, clocks and disks of servers."""

import os
import resource
import shutil
import socket
import struct
import subprocess
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewTopic

from fluvial.base.transport.connection import librdkafka_config
from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.operations.cluster.servers.cassandra import NODE_HOSTS, PROXY_HOSTS
from fluvial.operations.cluster.state import (
    ClusterState,
    PortPicker,
    ServerState,
    new_kafka_cluster_id,
    plan_ports,
    read_state,
    write_state,
)
from fluvial.settings import KafkaSettings
from support.proxy import Proxy
from support.waiting import until

SHIM = Path(__file__).parent / "clock_shift.c"
COMPILER = shutil.which("cc")


@contextmanager
def linked_cluster(directory: Path, spec: ClusterSpec) -> Iterator[tuple[LocalCluster, dict[str, Proxy]]]:
    """Start a ``proxied`` cluster whose servers connect to each other through proxies. Yield these by server name."""
    cluster = LocalCluster(directory, spec)
    ports = plan_ports(spec, {}, set(), PortPicker())
    state = ClusterState(spec, new_kafka_cluster_id(), {name: ServerState(p) for name, p in ports.items()})
    write_state(cluster.state_file, state)
    with ExitStack() as stack:
        stack.callback(cluster.wipe)
        proxies: dict[str, Proxy] = {}
        # Nodes connect to each other while they start, so their proxies come first. A broker needs its proxy's port to be free
        # until it has started.
        for name, p in ports.items():
            if "storage" in p:
                i = int(name[-1]) - 1
                proxies[name] = stack.enter_context(Proxy((NODE_HOSTS[i], p["storage"]), p["storage"], PROXY_HOSTS[i]))
        cluster.start()
        for server in cluster.status():
            if "proxied" in server.ports:
                proxy = Proxy(("127.0.0.1", server.ports["proxied"]), server.ports["proxy"])
                proxies[server.name] = stack.enter_context(proxy)
        yield cluster, proxies


@dataclass(frozen=True)
class Controller:
    """The active controller: its node id and the epoch of its election."""

    node: int
    epoch: int


class Quorum:
    """The KRaft quorum of a local cluster. Every controller is queried; only the active one responds without an error."""

    def __init__(self, cluster: LocalCluster) -> None:
        state = read_state(cluster.state_file)
        assert state is not None
        ports = {n: s.ports for n, s in state.servers.items() if n.startswith("kafka-")}
        self._ports = {int(name[-1]): p["controller"] for name, p in ports.items()}

    def active(self) -> Controller | None:
        """Return the active controller. If several claim to be active, return the one with the latest epoch."""
        found = [c for node, port in self._ports.items() if (c := _describe(node, port)) is not None]
        return max(found, key=lambda c: c.epoch, default=None)

    def wait(self, seconds: float = 30.0, *, after_epoch: int = -1) -> Controller:
        """Wait for an active controller with a later epoch."""

        def later() -> Controller | None:
            found = self.active()
            return found if found is not None and found.epoch > after_epoch else None

        return until(later, seconds, "a controller is active")


def _describe(node: int, port: int) -> Controller | None:
    """Send DescribeQuorum (key 55, version 0, flexible) for ``__cluster_metadata-0``. Return None unless the node is active."""
    topic = b"__cluster_metadata"
    header = struct.pack(">hhih", 55, 0, 1, 1) + b"q" + b"\0"
    body = b"\x02" + bytes([len(topic) + 1]) + topic + b"\x02" + struct.pack(">i", 0) + b"\0" + b"\0" + b"\0"
    request = header + body
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=0.5) as s:
            s.settimeout(0.5)
            s.sendall(struct.pack(">i", len(request)) + request)
            (size,) = struct.unpack(">i", _receive_exactly(s, 4))
            response = _receive_exactly(s, size)
    except OSError:
        return None
    at = 4 + 1  # correlation id, no tags
    (error,) = struct.unpack_from(">h", response, at)
    if error:
        return None
    at += 2 + 1 + 1 + len(topic) + 1  # error; one topic, its name; one partition
    _, error, leader, epoch = struct.unpack_from(">ihii", response, at)
    return Controller(leader, epoch) if not error and leader == node else None


def _receive_exactly(s: socket.socket, n: int) -> bytes:
    found = b""
    while len(found) < n:
        part = s.recv(n - len(found))
        if not part:
            raise ConnectionError
        found += part
    return found


@contextmanager
def placed_topic(kafka: KafkaSettings, replicas: list[list[int]], **config: str) -> Iterator[str]:
    """Create a topic with these replicas for each partition, preferred leaders first, and delete it afterwards."""
    name = f"trial-{uuid.uuid4().hex[:12]}"
    admin = AdminClient(librdkafka_config(kafka))
    topic = NewTopic(name, len(replicas), replica_assignment=replicas, config={"min.insync.replicas": "2"} | config)
    admin.create_topics([topic])[name].result(30)
    until(lambda: leaders(kafka, name) == [r[0] for r in replicas], 30, "the preferred replicas lead")
    try:
        yield name
    finally:
        admin.delete_topics([name])[name].result(60)


def leaders(kafka: KafkaSettings, topic: str) -> list[int]:
    """Return the leader of each partition, or −1 if it has none."""
    return [p.leader for _, p in sorted(_partitions(kafka, topic).items())]


def has_new_leader(kafka: KafkaSettings, topic: str, old: int) -> bool:
    """Return whether another broker than ``old`` leads the first partition."""
    return leaders(kafka, topic)[:1] not in ([], [-1], [old])


def in_sync(kafka: KafkaSettings, topic: str) -> list[list[int]]:
    """Return the in-sync replicas of each partition."""
    return [sorted(p.isrs) for _, p in sorted(_partitions(kafka, topic).items())]


def _partitions(kafka: KafkaSettings, topic: str) -> Mapping[int, object]:
    admin = AdminClient(librdkafka_config(kafka) | {"log_level": 0})
    try:
        found = admin.list_topics(topic, timeout=5).topics[topic]
    except KafkaException:
        return {}
    return {} if found.error else found.partitions


def whole(kafka: KafkaSettings, topic: str, brokers: int = 3) -> bool:
    """Return whether every replica is in sync."""
    found = in_sync(kafka, topic)
    return bool(found) and all(len(r) == brokers for r in found)


def pid_of(cluster: LocalCluster, name: str) -> int:
    pid = next(s.pid for s in cluster.status() if s.name == name)
    assert pid is not None
    return pid


@contextmanager
def wrong_clock(cluster: LocalCluster, name: str, seconds: int, folder: Path) -> Iterator[None]:
    """Restart a server with its wall clock shifted by ``seconds``, and with the correct one afterwards. Needs a C compiler."""
    assert COMPILER is not None
    shim = folder / "clock_shift.so"
    subprocess.run([COMPILER, "-shared", "-fPIC", "-O1", "-o", str(shim), str(SHIM), "-ldl"], check=True)
    cluster.stop_server(name)
    os.environ |= {"LD_PRELOAD": str(shim), "CLOCK_SHIFT_SECONDS": str(seconds)}
    try:
        cluster.start_server(name)
    finally:
        del os.environ["LD_PRELOAD"], os.environ["CLOCK_SHIFT_SECONDS"]
    try:
        yield
    finally:
        cluster.restart(name)


def fill_disk(cluster: LocalCluster, name: str) -> None:
    """Stop the files of a running server from growing until it restarts. Writes fail with EFBIG instead of ENOSPC.

    This sets a limit of the process, because mounting a small file system needs root.
    """
    _, hard_limit = resource.prlimit(pid_of(cluster, name), resource.RLIMIT_FSIZE)
    resource.prlimit(pid_of(cluster, name), resource.RLIMIT_FSIZE, (0, hard_limit))
