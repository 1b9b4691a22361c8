"""A local cluster: real servers as child processes, with all of their files in one directory.

`fluvial up`, `fluvial down` and the tests use `LocalCluster`, which chooses ports and keeps the state in ``cluster.json``.
`assemble` describes the Kafka brokers, Cassandra nodes and the registry, and a `Starter` launches them and waits until they are
ready.
"""

import fcntl
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.errors import ClusterError
from fluvial.operations.cluster.artifacts import read_lock, resolve, unpack
from fluvial.operations.cluster.java import ClassArchive, advise_after_failed_start, find_java
from fluvial.operations.cluster.processes import (
    is_alive,
    memory_mb,
    quote_log,
    rotate_log,
    send_signal,
    spawn,
    terminate,
    wait_gone,
)
from fluvial.operations.cluster.security import ADMIN, HOST, Security
from fluvial.operations.cluster.servers.base import NotReadyError, Server
from fluvial.operations.cluster.servers.cassandra import CASSANDRA_JARS, CassandraNode, ask_cassandra
from fluvial.operations.cluster.servers.kafka import KafkaBroker
from fluvial.operations.cluster.servers.registry import SchemaRegistry
from fluvial.operations.cluster.servers.tokens import TokenServer
from fluvial.operations.cluster.state import (
    ClusterSpec,
    ClusterState,
    PortPicker,
    ServerState,
    moved_ports,
    new_kafka_cluster_id,
    plan_ports,
    processes_in,
    read_state,
    settings_of,
    write_state,
)
from fluvial.processes import ProcessId, describe_listener, is_free, is_used_by_another
from fluvial.settings import CLUSTER_FILE, DECLARATIONS_FILE, Settings
from fluvial.settings.loading import STORAGE_FOLDER, local_storage

GRACE_SECONDS = 10.0

CHECK_EVERY_SECONDS = 0.2
SETTLE_SECONDS = 60.0
# A joining node exits if the ring does not respond within seconds, which happens on a busy machine.
JOINS = 4
JOIN_FAILURES = ("Unable to contact any seeds", "RuntimeException: Unable to gossip with any peers")
PORT_ATTEMPTS = 3
# How Java, Cassandra and the registry report that a port is taken.
PORT_FAILURE = re.compile(
    r"(?i)already in use|in use by another process|port(\(s\))? already bound|failed to bind port"
)


class PortTakenError(ClusterError):
    """Another process has taken a port of a starting server."""


@dataclass(frozen=True)
class ServerStatus:
    """The state of a server's process; ``memory_mb`` is its resident memory."""

    name: str
    running: bool
    pid: int | None
    ports: Mapping[str, int]
    memory_mb: float | None
    log: Path


@dataclass(frozen=True)
class Starter:
    """Starts servers. ``log_of`` returns the log file of a server; ``started`` is called with each new process."""

    log_of: Callable[[str], Path]
    addresses_of: Callable[[str], Iterable[tuple[str, int]]]
    started: Callable[[str, ProcessId], None]
    report: ReportProgress
    aborted: threading.Event

    def start_all(self, servers: Mapping[str, Server]) -> None:
        """Start all servers in parallel, except that new Cassandra nodes join one after the other.

        Raises:
            ClusterError: a server did not start; others may be running.
        """
        ready = {name: threading.Event() for name in servers}

        def start(name: str) -> None:
            for other in _waits_for(name, servers):
                while not ready[other].wait(CHECK_EVERY_SECONDS):
                    self._give_up_when_aborted()
            self.start_one(servers[name])
            ready[name].set()

        with ThreadPoolExecutor(max(1, len(servers))) as pool:
            try:
                for future in as_completed([pool.submit(start, name) for name in servers]):
                    future.result()
            except BaseException:
                self.aborted.set()
                raise

    def start_one(self, server: Server) -> None:
        """Start one server and return when it is ready.

        Raises:
            ClusterError: it exited, or is not ready in time; the message quotes its log.
        """
        for tries_left in reversed(range(JOINS)):
            try:
                self._start_once(server)
                return
            except ClusterError as e:
                if not tries_left or not any(reason in str(e) for reason in JOIN_FAILURES):
                    raise
            self.report(ProgressUpdate(server.name, "the other nodes did not respond in time, retrying"))

    def _start_once(self, server: Server) -> None:
        started = time.monotonic()
        self.report(ProgressUpdate(server.name, "starting"))
        server.prepare()
        launch = server.launch()
        classes = ClassArchive(launch.program or server.name.partition("-")[0], launch.argv)
        argv = classes.recording_command(lambda message: self.report(ProgressUpdate(server.name, message)))
        self._give_up_when_aborted()
        log = self.log_of(server.name)
        rotate_log(log)
        process = spawn(argv, {**os.environ, **launch.env}, log)
        self.started(server.name, process)
        unbound_addresses = set(self.addresses_of(server.name))

        def require_own_ports() -> None:
            for host, port in sorted(unbound_addresses):
                if is_free(port, [host]):
                    continue
                unbound_addresses.remove((host, port))
                if is_used_by_another(host, port, process):
                    raise PortTakenError(
                        f"{server.name} cannot listen at {host}:{port}, which {describe_listener(port)} has taken",
                        hint="run `fluvial up` again",
                    )
            if not is_alive(process):
                kind = PortTakenError if PORT_FAILURE.search(log.read_text(errors="replace")) else ClusterError
                raise kind(
                    f"{server.name} exited during its start:{quote_log(log)}", hint=advise_after_failed_start(log)
                )

        def check() -> None:
            # A JVM lives for seconds before it binds its ports. Until then, another cluster's server may answer there.
            require_own_ports()
            server.check()
            require_own_ports()

        try:
            self._wait(check, server.ready_seconds)
        except NotReadyError as e:
            seconds = f"{server.ready_seconds:.0f} s"
            raise ClusterError(
                f"{server.name} is not ready after {seconds}: {e}{quote_log(log)}", hint=f"see its log {log}"
            ) from None
        classes.save()
        self.report(ProgressUpdate(server.name, f"ready after {time.monotonic() - started:.1f} s", is_finished=True))

    def settle(self, servers: Mapping[str, Server]) -> None:
        """Wait until all brokers have joined, and all nodes see each other.

        Raises:
            ClusterError: this took too long.
        """
        brokers = [s for s in servers.values() if isinstance(s, KafkaBroker)]
        nodes = [s for s in servers.values() if isinstance(s, CassandraNode)]

        def check() -> None:
            if brokers:
                brokers[0].check_members(len(brokers))
            for node in nodes if len(nodes) > 1 else ():
                ask_cassandra(node.host, node.port, nodes=len(nodes))

        try:
            self._wait(check, SETTLE_SECONDS)
        except NotReadyError as e:
            raise ClusterError(
                f"the servers are running, but {e}", hint="see their logs, or delete the data with --fresh"
            ) from None

    def _wait(self, check: Callable[[], None], seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while True:
            self._give_up_when_aborted()
            try:
                return check()
            except NotReadyError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(CHECK_EVERY_SECONDS)

    def _give_up_when_aborted(self) -> None:
        if self.aborted.is_set():
            raise AbortedError


class LocalCluster:
    """The cluster whose data, logs and ``cluster.json`` are in ``directory``.

    Servers are named ``kafka-1``…, ``cassandra-1``…, ``registry``. They outlive this object and this process. Without a ``spec``,
    the cluster has the servers that the directory records, or else one of each kind.
    """

    def __init__(self, directory: Path, spec: ClusterSpec | None = None) -> None:
        self.directory = directory.absolute()
        self._requested_spec = spec
        self._lock = threading.RLock()

    @property
    def state_file(self) -> Path:
        """The path of ``cluster.json``."""
        return self.directory / CLUSTER_FILE

    @property
    def spec(self) -> ClusterSpec:
        """The servers of the cluster."""
        state = read_state(self.state_file)
        return self._requested_spec or (state.spec if state else ClusterSpec())

    @property
    def settings(self) -> Settings:
        """The settings for clients of this cluster.

        Raises:
            ClusterError: it is not running.
        """
        settings = self._state().settings
        if not settings:
            raise ClusterError(f"the cluster in {self.directory} is down", hint="`fluvial up` starts it")
        return Settings.model_validate({**settings, "storage": local_storage(self.directory)})

    def start(self, report: ReportProgress = no_report) -> None:
        """Start all servers that are not running, and return when all are ready.

        Raises:
            ClusterError: a server did not start. The servers that this call has started are stopped again.
        """
        self._start(self.spec.names, report, Starter.settle)

    def stop(self, report: ReportProgress = no_report) -> list[str]:
        """Stop all servers, also paused ones; return the names of those that were running."""
        if read_state(self.state_file) is None:
            return []
        with self._exclusive():
            state = self._state()
            self._save(replace(state, settings={}))
            running = [name for name in state.servers if self.is_running(name)]
            for name in running:
                report(ProgressUpdate(name, "stopping"))
            self._end(state.servers)
            for name in running:
                report(ProgressUpdate(name, "stopped"))
        return running

    def wipe(self, report: ReportProgress = no_report) -> list[str]:
        """Stop the cluster and delete its data, even if its state file is damaged; return the servers that were running."""
        stopped: list[str] = []
        try:
            stopped = self.stop(report)
        except ClusterError:
            terminate(processes_in(self.state_file), GRACE_SECONDS)
        folders = [*self.directory.glob("kafka-[0-9]"), *self.directory.glob("cassandra-[0-9]")]
        for folder in (*folders, *(self.directory / name for name in ("registry", "security", "logs", STORAGE_FOLDER))):
            shutil.rmtree(folder, ignore_errors=True)
        self.state_file.unlink(missing_ok=True)
        (self.directory / DECLARATIONS_FILE).unlink(missing_ok=True)
        return stopped

    def store_declarations(self, declarations: str) -> None:
        """Make this the default of ``worker.declarations`` for all commands that use the cluster."""
        (self.directory / DECLARATIONS_FILE).write_text(f"{declarations}\n", encoding="utf-8")

    def start_server(self, name: str, report: ReportProgress = no_report) -> None:
        """Start one server, unless it is running, and wait until it is ready; the others may be down.

        Raises:
            ClusterError: there is no such server, its port is in use, or it did not start.
        """
        self._start([name], report, lambda starter, servers: None)

    def stop_server(self, name: str) -> None:
        """Stop one server by SIGTERM, and by SIGKILL if it does not exit."""
        self._known(name)
        self._end([name])

    def restart(self, name: str, report: ReportProgress = no_report) -> None:
        """Stop one server if it is running, and start it again on the same ports."""
        self.stop_server(name)
        self.start_server(name, report)

    def kill(self, name: str) -> None:
        """Send SIGKILL to one server, and return when its process has ended."""
        process = self._running(name)
        send_signal(process, SIGKILL)
        wait_gone([process], GRACE_SECONDS)

    def pause(self, name: str) -> None:
        """Send SIGSTOP to one server: it keeps its connections and does not respond."""
        send_signal(self._running(name), SIGSTOP)

    def resume(self, name: str) -> None:
        """Send SIGCONT to one server."""
        send_signal(self._running(name), SIGCONT)

    def is_running(self, name: str) -> bool:
        """Return whether the server's process exists, also if it is paused."""
        server = self._state().servers.get(name)
        return server is not None and server.process is not None and is_alive(server.process)

    def status(self) -> list[ServerStatus]:
        """Return the current state of all servers; empty if the directory has no cluster."""
        state = read_state(self.state_file)
        return [self._status_of(name, server) for name, server in state.servers.items()] if state else []

    def log(self, name: str) -> Path:
        """Return the path of a server's log."""
        return self.directory / "logs" / f"{name}.log"

    def _start(
        self, names: Sequence[str], report: ReportProgress, settle: Callable[[Starter, Mapping[str, Server]], None]
    ) -> None:
        """Start some servers, and try again if another program takes a port between its choice and the start of its server."""
        with self._exclusive():
            is_new = read_state(self.state_file) is None
            avoided_ports: set[int] = set()
            for attempts_left in reversed(range(PORT_ATTEMPTS)):
                try:
                    self._start_on_free_ports(names, report, settle, avoided_ports)
                    return
                except PortTakenError:
                    if not attempts_left:
                        raise
                servers = self.status()
                if not any(server.running for server in servers):
                    # Two starts can each take a port of the other. If both gave way and chose alike, they would meet again.
                    avoided_ports |= {port for server in servers for port in server.ports.values()}
                if is_new:  # no ring has stored its ports yet
                    self._save(replace(self._state(), servers={}))
                report(ProgressUpdate("ports", "another program has taken a port meanwhile, starting again"))

    def _start_on_free_ports(
        self,
        names: Sequence[str],
        report: ReportProgress,
        settle: Callable[[Starter, Mapping[str, Server]], None],
        avoided_ports: Collection[int],
    ) -> None:
        with ExitStack() as until_started:
            state = self._prepared(names, report, PortPicker(held=until_started), avoided_ports)
            idle = [name for name in names if not self.is_running(name)]
            starter = Starter(self.log, state.list_addresses, self._record, report, threading.Event())
            try:
                servers = assemble(state, names, self.directory, report)
                starter.start_all({name: servers[name] for name in idle})
                try:
                    settle(starter, servers)
                except ClusterError:
                    # On a busy machine, a node can miss that another has joined. After a restart, each asks all others.
                    nodes = [name for name in idle if name.startswith("cassandra-")]
                    if len(nodes) < 2:
                        raise
                    report(ProgressUpdate("cassandra", "the nodes do not see each other, starting them again"))
                    self._end(nodes)
                    starter.start_all({name: servers[name] for name in nodes})
                    settle(starter, servers)
                self._publish(state)
            except BaseException:
                starter.aborted.set()
                self._end(idle)
                raise

    def _prepared(
        self, names: Sequence[str], report: ReportProgress, picker: PortPicker, avoided_ports: Collection[int]
    ) -> ClusterState:
        """Choose ports for all servers, and store and return the state."""
        before = read_state(self.state_file) or ClusterState(self.spec, new_kafka_cluster_id())
        spec = self.spec
        if unknown := set(names) - set(spec.names):
            raise ClusterError(
                f"{self.directory} has no server {unknown.pop()!r}", hint=f"it has {', '.join(spec.names)}"
            )
        if (before.spec.brokers, before.spec.nodes) != (spec.brokers, spec.nodes):
            held = f"{before.spec.brokers} brokers and {before.spec.nodes} nodes"
            raise ClusterError(
                f"{self.directory} has a cluster of {held}, not {spec.brokers} and {spec.nodes}",
                hint="delete it with --fresh, or choose another directory with FLUVIAL_CLUSTER_DIR",
            )
        if (before.spec.cassandra, before.spec.secure) != (spec.cassandra, spec.secure):
            secured = "a secured" if before.spec.secure else "an unsecured"
            raise ClusterError(
                f"{self.directory} has {secured} cluster with Cassandra {before.spec.cassandra}",
                hint="delete it with --fresh, or choose another directory with FLUVIAL_CLUSTER_DIR",
            )
        running = {name: s for name, s in before.servers.items() if self.is_running(name)}
        had = {name: s.ports for name, s in before.servers.items()}
        ports = plan_ports(spec, had, set(running), picker, avoided_ports)
        for change in moved_ports(had, ports):
            report(ProgressUpdate("ports", change))
        servers = {name: running.get(name) or ServerState(ports[name]) for name in spec.names}
        state = replace(before, spec=spec, servers=servers)
        self._save(state)
        return state

    def _record(self, name: str, process: ProcessId | None) -> None:
        with self._lock:
            state = self._state()
            self._save(state.with_server(name, replace(state.servers[name], process=process)))

    def _publish(self, state: ClusterState) -> None:
        """Store the settings for clients, which `fluvial.settings.load_settings` reads: those of the administrator."""
        ports = {name: server.ports for name, server in state.servers.items()}
        settings = settings_of(state.spec, ports)
        if state.spec.secure:
            security = Security(self.directory / "security")
            brokers = [f"{HOST}:{p['certificate']}" for p in ports.values() if "certificate" in p]
            tokens = TokenServer(ports["tokens"]["http"], security).url if brokers else ""
            security.write_settings({**settings, "storage": local_storage(self.directory)}, ",".join(brokers), tokens)
            settings = security.settings(ADMIN, settings)
        with self._lock:
            self._save(replace(self._state(), settings=settings))

    def _end(self, names: Iterable[str]) -> None:
        servers = self._state().servers
        terminate([p for name in names if (p := servers[name].process)], GRACE_SECONDS)
        for name in names:
            self._record(name, None)

    def _running(self, name: str) -> ProcessId:
        process = self._known(name).process
        if process is None or not is_alive(process):
            raise ClusterError(f"{name} is not running", hint="see `fluvial status`")
        return process

    def _known(self, name: str) -> ServerState:
        servers = self._state().servers
        if name not in servers:
            raise ClusterError(f"{self.directory} has no server {name!r}", hint=f"it has {', '.join(servers)}")
        return servers[name]

    def _status_of(self, name: str, server: ServerState) -> ServerStatus:
        process = server.process if self.is_running(name) else None
        memory = memory_mb(process) if process else None
        pid = process.pid if process else None
        return ServerStatus(name, process is not None, pid, server.ports, memory, self.log(name))

    def _state(self) -> ClusterState:
        state = read_state(self.state_file)
        if state is None:
            raise ClusterError(f"there is no cluster in {self.directory}", hint="`fluvial up` starts one")
        return state

    def _save(self, state: ClusterState) -> None:
        with self._lock:
            write_state(self.state_file, state)

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        """Lock the cluster against other commands that start or stop it."""
        self.directory.mkdir(parents=True, exist_ok=True)
        (self.directory / ".gitignore").write_text("*\n")
        with (self.directory / "lock").open("w") as f:
            try:
                fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise ClusterError(
                    f"another command is starting or stopping the cluster in {self.directory}",
                    hint="wait for it to end",
                ) from None
            yield


def assemble(state: ClusterState, names: Collection[str], directory: Path, report: ReportProgress) -> dict[str, Server]:
    """Return the servers ``names`` of the cluster; missing jars are downloaded.

    Raises:
        ClusterError: there is no Java, or a download failed.
    """
    java = find_java(report=report)
    lock = read_lock()
    groups = {name.partition("-")[0] for name in names}
    kafka = lock["kafka"] if "kafka" in groups else ()
    cassandra = lock[CASSANDRA_JARS[state.spec.cassandra]] if "cassandra" in groups else ()
    processes = [state.servers[name].process for name in names]
    starts_any = not all(process and is_alive(process) for process in processes)
    # Verifying the jars reads all of them, and `fluvial up` is repeated after each edit.
    jar_paths = resolve([*kafka, *cassandra], report) if starts_any else []
    ports = {name: server.ports for name, server in state.servers.items()}
    security = None
    if state.spec.secure:
        security = Security(directory / "security")
        security.create()
    servers: list[Server] = []
    if kafka:
        servers += _brokers(state, ports, directory, java, tuple(jar_paths[: len(kafka)]), security)
    if cassandra:
        servers += _nodes(state, ports, directory, java, tuple(jar_paths[len(kafka) :]), security)
    if security is not None and "tokens" in groups:
        servers.append(TokenServer(ports["tokens"]["http"], security))
    if "registry" in groups:
        servers.append(
            SchemaRegistry(
                home=unpack(lock["registry"][0], report),
                folder=directory / "registry",
                port=ports["registry"]["http"],
                management_port=ports["registry"]["management"],
                java=java,
                heap_mb=state.spec.registry_heap_mb,
                security=security,
            )
        )
    return {server.name: server for server in servers if server.name in names}


def _brokers(
    state: ClusterState,
    ports: Mapping[str, Mapping[str, int]],
    directory: Path,
    java: Path,
    jars: tuple[Path, ...],
    security: Security | None,
) -> list[KafkaBroker]:
    ids = range(1, state.spec.brokers + 1)
    return [
        KafkaBroker(
            node_id=i,
            folder=directory / f"kafka-{i}",
            port=ports[f"kafka-{i}"]["client"],
            controllers=tuple(ports[f"kafka-{n}"]["controller"] for n in ids),
            cluster_id=state.kafka_cluster_id,
            java=java,
            jars=jars,
            heap_mb=state.spec.broker_heap_mb,
            proxied=(ports[f"kafka-{i}"]["proxied"], ports[f"kafka-{i}"]["proxy"]) if state.spec.proxied else None,
            certificate_port=ports[f"kafka-{i}"].get("certificate", 0),
            security=security,
        )
        for i in ids
    ]


def _nodes(
    state: ClusterState,
    ports: Mapping[str, Mapping[str, int]],
    directory: Path,
    java: Path,
    jars: tuple[Path, ...],
    security: Security | None,
) -> list[CassandraNode]:
    return [
        CassandraNode(
            number=i,
            nodes=state.spec.nodes,
            folder=directory / f"cassandra-{i}",
            port=ports[f"cassandra-{i}"]["native"],
            storage_port=ports[f"cassandra-{i}"]["storage"],
            jmx_port=ports[f"cassandra-{i}"]["jmx"],
            java=java,
            jars=jars,
            heap_mb=state.spec.node_heap_mb,
            proxied=state.spec.proxied and state.spec.nodes > 1,
            version=state.spec.cassandra,
            security=security,
        )
        for i in range(1, state.spec.nodes + 1)
    ]


class AbortedError(Exception):
    """The start was cancelled because another server failed, or by Ctrl-C."""


def _waits_for(name: str, starting: Mapping[str, Server]) -> list[str]:
    server = starting[name]
    if isinstance(server, CassandraNode) and server.number > 1 and not server.has_joined_before:
        return [other for other in (f"cassandra-{server.number - 1}",) if other in starting]
    return []
