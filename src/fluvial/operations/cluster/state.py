"""The state of a local cluster in ``cluster.json``: its servers, their ports and processes, and the clients' settings.

A data directory keeps its ports while they are free.
"""

import fcntl
import json
import os
import random
import re
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from fluvial.base.formats.versions import CLUSTER_STATE
from fluvial.errors import ClusterError, UnknownFormatError
from fluvial.operations.cluster.security import HOST, write_private
from fluvial.operations.cluster.servers.cassandra import NODE_HOSTS, CassandraVersion
from fluvial.operations.cluster.servers.registry import API_PATH
from fluvial.paths import private_folder
from fluvial.processes import ProcessId, describe_listener, is_free
from fluvial.settings.cluster_identity import read_own_processes

SIZES = {"brokers": (0, 1, 3), "nodes": (0, 1, 3, 4)}


@dataclass(frozen=True)
class ClusterSpec:
    """The number of servers of each kind, and the heap (MiB) of each.

    ``brokers`` and ``nodes`` are 1 or 3, or 0 to omit Kafka or Cassandra; 4 nodes are for tests of a growing ring.
    ``ports`` "usual" prefers 9092, 8081, 9042 …; "any" selects random ones, so that clusters that start at the same time do
    not conflict. ``proxied`` is for tests with proxies between the servers: each broker has a second listener at port
    ``proxied`` that advertises port ``proxy`` to clients and other brokers, and nodes connect to node n at 127.0.1.n.
    """

    brokers: int = 1
    nodes: int = 1
    registry: bool = True
    broker_heap_mb: int = 768
    node_heap_mb: int = 1024
    registry_heap_mb: int = 320
    ports: Literal["usual", "any"] = "usual"
    proxied: bool = False
    cassandra: CassandraVersion = "5.0"
    secure: bool = False

    def __post_init__(self) -> None:
        for what, n in (("brokers", self.brokers), ("nodes", self.nodes)):
            if n not in SIZES[what]:
                raise ClusterError(f"{n} {what}: a local cluster has 1 or 3", hint=f"choose --{what} 1 or 3")
        if self.secure and (self.nodes > 1 or self.proxied):
            raise ClusterError("a secured cluster has one Cassandra node and no proxies", hint="choose --nodes 1")

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the servers, in the order of their dependencies."""
        return (
            *(f"kafka-{i}" for i in range(1, self.brokers + 1)),
            *(f"cassandra-{i}" for i in range(1, self.nodes + 1)),
            *(("registry",) if self.registry else ()),
            *(("tokens",) if self.secure and self.brokers else ()),
        )

    @property
    def kafka_replication(self) -> int:
        """Replicas of a topic: one on each broker."""
        return max(1, self.brokers)

    @property
    def kafka_min_insync(self) -> int:
        """Replicas that must acknowledge: one of three brokers may be down."""
        return max(1, self.brokers - 1)


@dataclass(frozen=True)
class ServerState:
    """The ports of one server, by purpose, and its process while it is running."""

    ports: Mapping[str, int]
    process: ProcessId | None = None


@dataclass(frozen=True)
class ClusterState:
    """The content of ``cluster.json``. `fluvial.settings.load_settings` merges ``settings``, which is empty after a stop."""

    spec: ClusterSpec
    kafka_cluster_id: str
    servers: Mapping[str, ServerState] = field(default_factory=dict)
    settings: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    def list_addresses(self, name: str) -> list[tuple[str, int]]:
        """Return the hosts and ports on which a server listens."""
        kind, _, number = name.partition("-")
        own_host = NODE_HOSTS[int(number) - 1] if kind == "cassandra" else HOST
        ports = self.servers[name].ports
        return [(HOST if purpose == "jmx" else own_host, ports[purpose]) for purpose in ports if purpose != "proxy"]

    def with_server(self, name: str, server: ServerState) -> "ClusterState":
        """Return a copy in which the server ``name`` is ``server``."""
        return replace(self, servers={**self.servers, name: server})


def new_kafka_cluster_id() -> str:
    """Return a random id in Kafka's format: 16 bytes in URL-safe base64, without a dash at the beginning."""
    while (text := urlsafe_b64encode(secrets.token_bytes(16)).decode().rstrip("=")).startswith("-"):
        pass
    return text


def read_state(path: Path) -> ClusterState | None:
    """Return the stored state, None if there is no file.

    Raises:
        ClusterError: the file is damaged, or was written by a newer release.
    """
    try:
        data = CLUSTER_STATE.parse(path.read_text(), str(path))
    except FileNotFoundError:
        return None
    except UnknownFormatError as e:
        raise ClusterError(
            e.message, hint="use that release, or delete the cluster with `fluvial up --fresh`"
        ) from None
    except ValueError as e:
        raise ClusterError(f"{path} is damaged: {e}", hint="delete the cluster with `fluvial up --fresh`") from None
    if not isinstance(data, dict) or "servers" not in data:
        raise ClusterError(
            f"{path} is damaged: it names no servers", hint="delete the cluster with `fluvial up --fresh`"
        )
    processes = read_own_processes(data, path)
    servers = {name: ServerState(server["ports"], processes.get(name)) for name, server in data["servers"].items()}
    return ClusterState(ClusterSpec(**data["spec"]), data["kafka_cluster_id"], servers, data["settings"])


def processes_in(path: Path) -> list[ProcessId]:
    """Return the processes that a damaged or incompatible file still names."""
    found = re.findall(r'"pid": (\d+),\s*"started": "([^"]*)"', path.read_text(errors="replace"))
    return [ProcessId(int(pid), started) for pid, started in found]


def write_state(path: Path, state: ClusterState) -> None:
    """Replace the file atomically. With passwords, only its owner can read it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(path.name + ".partial")
    text = json.dumps(CLUSTER_STATE.add_version({"path": str(path.resolve()), **asdict(state)}), indent=2) + "\n"
    if state.spec.secure:
        write_private(path, text.encode())
        return
    partial.write_text(text)
    os.replace(partial, path)


Ports = Mapping[str, int]

# Below the ephemeral ports of outgoing connections (Linux from 32768, macOS from 49152).
FIRST_PORT, LAST_PORT = 20_000, 32_000
TRIES = 200


class PortPicker:
    """Selects ports that are free and were not selected before.

    A server only starts listening seconds later. So until ``held`` is closed, other pickers with such a stack do not select
    the same port, in any process of this user.
    """

    def __init__(self, taken: Iterable[int] = (), *, seed: int | None = None, held: ExitStack | None = None) -> None:
        self._taken = set(taken)
        self._held = held
        self._random = random.Random(seed)  # noqa: S311 -- spreads clusters over ports, nothing secret

    def pick(self, wanted: Iterable[int] = (), hosts: Sequence[str] = ("127.0.0.1",)) -> int:
        """Return the first port in ``wanted`` that is free at all hosts, or else any free port.

        Raises:
            ClusterError: no port is free.
        """
        anywhere = (self._random.randint(FIRST_PORT, LAST_PORT) for _ in range(TRIES))
        for port in (*wanted, *anywhere):
            if port not in self._taken and self._reserved(port) and is_free(port, hosts):
                self._taken.add(port)
                return port
        raise ClusterError(
            f"no free port between {FIRST_PORT} and {LAST_PORT} at {', '.join(hosts)}",
            hint="stop processes that use them",
        )

    def _reserved(self, port: int) -> bool:
        if self._held is None:
            return True
        file = self._held.enter_context((private_folder("ports") / str(port)).open("w"))
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return False
        return True


def plan_ports(
    spec: ClusterSpec, before: Mapping[str, Ports], running: set[str], picker: PortPicker, avoided: Collection[int] = ()
) -> dict[str, Ports]:
    """Return the ports of each server, by purpose: the previous ones if they are free, else the usual ones, else any.

    ``before`` are the ports of the last run; servers in ``running`` keep theirs. ``avoided`` ports are only kept if other
    servers have stored them.

    Raises:
        ClusterError: a port is in use that other servers of the cluster have stored.
    """
    return _Planner(spec, before, running, picker, avoided).all_ports()


def moved_ports(before: Mapping[str, Ports], after: Mapping[str, Ports]) -> list[str]:
    """Describe the ports that have changed since the last run."""
    return [
        f"{name}: {purpose} port {old} {_explain_move(old)}, now {after[name][purpose]}"
        for name in after
        for purpose, old in before.get(name, {}).items()
        if after[name].get(purpose, old) != old
    ]


def _explain_move(port: int) -> str:
    return "may be needed by another cluster" if is_free(port) else f"is in use by {describe_listener(port)}"


def settings_of(spec: ClusterSpec, ports: Mapping[str, Ports]) -> dict[str, dict[str, Any]]:
    """Return the sections of `fluvial.settings.Settings` for clients of the cluster."""
    settings: dict[str, dict[str, Any]] = {}
    if spec.brokers:
        clients = [ports[f"kafka-{i}"]["client"] for i in range(1, spec.brokers + 1)]
        settings["kafka"] = {
            "brokers": ",".join(f"{HOST}:{port}" for port in clients),
            "replication_factor": spec.kafka_replication,
            "min_insync_replicas": spec.kafka_min_insync,
        }
    if spec.registry:
        scheme = "https" if spec.secure else "http"
        settings["registry"] = {"url": f"{scheme}://{HOST}:{ports['registry']['http']}{API_PATH}"}
    if spec.nodes:
        settings["cassandra"] = {
            "contact_points": ",".join(NODE_HOSTS[: spec.nodes]),
            "port": ports["cassandra-1"]["native"],
            "replication_factor": min(spec.nodes, 3),
            "bulk_load": not spec.secure,
        }
    return settings


@dataclass(frozen=True)
class _Planner:
    """Chooses the ports for `plan_ports`. A port is "fixed" if other servers have stored it, so that it cannot change."""

    spec: ClusterSpec
    before: Mapping[str, Ports]
    running: set[str]
    picker: PortPicker
    avoided: Collection[int]

    def all_ports(self) -> dict[str, Ports]:
        brokers = [f"kafka-{i}" for i in range(1, self.spec.brokers + 1)]
        some_run = any(name in self.running for name in brokers)
        ports = {name: self._own(name, self._of_broker(i), fixed=some_run) for i, name in enumerate(brokers, 1)}
        if self.spec.nodes:
            ports |= self._cassandra()
        if self.spec.registry:
            ports["registry"] = self._own("registry", {"http": 8081, "management": 8082}, fixed=False)
        if "tokens" in self.spec.names:
            ports["tokens"] = self._own("tokens", {"http": 8083}, fixed=False)
        return ports

    def _of_broker(self, i: int) -> Ports:
        proxied = {"proxied": 9190 + 2 * i, "proxy": 9191 + 2 * i} if self.spec.proxied else {}
        certificate = {"certificate": 9290 + 2 * i} if self.spec.secure else {}
        return {"client": 9090 + 2 * i, "controller": 9091 + 2 * i, **proxied, **certificate}

    def _own(self, name: str, usual: Ports, *, fixed: bool) -> Ports:
        had = self.before.get(name, {})
        if name in self.running:
            return had
        return {purpose: self._port(purpose, had.get(purpose), port, HOST, fixed) for purpose, port in usual.items()}

    def _cassandra(self) -> dict[str, Ports]:
        """All nodes have the same native and storage port, at different addresses; JMX ports are all at the first address."""
        names = [f"cassandra-{i}" for i in range(1, self.spec.nodes + 1)]
        idle = [host for name, host in zip(names, NODE_HOSTS, strict=False) if name not in self.running]
        had = self.before.get(names[0], {})
        fixed = self.spec.nodes > 1
        shared = {
            purpose: had[purpose]
            if purpose in had and not idle
            else self._port(purpose, had.get(purpose), usual, idle, fixed)
            for purpose, usual in {"native": 9042, "storage": 7000}.items()
        }
        return {
            name: self.before[name]
            if name in self.running
            else {**shared, **self._own(name, {"jmx": 7099 + 100 * i}, fixed=False)}
            for i, name in enumerate(names, 1)
        }

    def _port(self, purpose: str, had: int | None, usual: int, hosts: str | Sequence[str], fixed: bool) -> int:
        hosts = (hosts,) if isinstance(hosts, str) else hosts
        preferred = (usual,) if self.spec.ports == "usual" and not self.avoided else ()
        if had is None or (had in self.avoided and not fixed):
            return self.picker.pick(preferred, hosts)
        if fixed and not is_free(had, hosts):
            raise ClusterError(
                f"the {purpose} port {had} is in use by {describe_listener(had)}, "
                "and other servers of the cluster have stored it",
                hint="stop the process that uses it, or delete the data with --fresh",
            )
        return self.picker.pick((had, *preferred), hosts)
