"""Fixtures for real servers. Each server starts on first use and stops at the end of the session.

Parallel test processes share one cluster, so each test needs its own topics, consumer groups and keyspaces.

FLUVIAL_TEST_SERVERS=containers uses containers instead of local processes and needs a container engine.
FLUVIAL_TEST_CLUSTER_DIR is the directory of a running cluster (`fluvial up`) to use instead. It is not stopped.
"""

import os
import shutil
import socket
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import psutil
import pytest

from fluvial.operations.cluster.java import DISPOSABLE_DATA, JAVA_OPTIONS, QUICK_START

if TYPE_CHECKING:
    from fluvial.operations.cluster import ClusterSpec, LocalCluster
    from fluvial.settings import CassandraSettings, KafkaSettings, RegistrySettings, Settings

LOCAL, CONTAINERS = "local", "containers"
# Environment variable with the directory of the cluster that parallel processes share. It is outside of pytest's temporary
# directory, which another run may delete while the servers stop.
SHARED = "SHARED_TEST_CLUSTER"
LEAST_FREE_MEMORY_BYTES = 6 << 30
# Parallel tests overload a small machine, and the speed of a request is not what they check. Tests of timeouts set their own.
SHARED_REQUEST_SECONDS = 60
_SHARED_TIMEOUTS = " -Dcassandra.config.allow_system_properties=true" + "".join(
    f" -Dcassandra.settings.{kind}_timeout={SHARED_REQUEST_SECONDS}s"
    for kind in ("request", "read_request", "range_request", "write_request", "native_transport")
)
# Each write would otherwise wait for a sync of the commit log, and its thread would wake 200 times per second.
_UNSYNCED_COMMIT_LOG = " -Dcassandra.settings.commitlog_sync=periodic -Dcassandra.settings.commitlog_sync_period=10s"
_PLAIN_REGISTRY = (
    " -Dquarkus.http.access-log.enabled=false -Dapicurio.rest.compression.enabled=false -Dapicurio.log.level=WARN"
)
# Each dropped table flushes all system tables that have changed. These options stop the statistics in three of them.
_FEWER_SYSTEM_TABLES = (
    " -Dcassandra.size_recorder_interval=0 -Dcassandra.settings.uuid_sstable_identifiers_enabled=true"
)
# For servers that are never restarted.
_DISPOSABLE_SERVERS = DISPOSABLE_DATA + _SHARED_TIMEOUTS + _UNSYNCED_COMMIT_LOG + _FEWER_SYSTEM_TABLES + _PLAIN_REGISTRY
# It only pays for servers that live at least as long as the trials.
OPTIMISING_COMPILER = " -XX:TieredStopAtLevel=4"


class Servers(Protocol):
    """The servers behind the fixtures. Each method starts its server if necessary and returns when it is ready."""

    def kafka(self) -> "KafkaSettings": ...
    def registry(self) -> "RegistrySettings": ...
    def cassandra(self) -> "CassandraSettings": ...
    def close(self) -> None: ...


class LocalServers:
    """A local cluster for this session. If it is ``shared`` with other processes, `close` does not stop it."""

    def __init__(self, directory: Path, *, shared: bool, java_options: str = _DISPOSABLE_SERVERS) -> None:
        from fluvial.operations.cluster import ClusterSpec, LocalCluster

        self._cluster = LocalCluster(directory, ClusterSpec(ports="any"))
        self._shared = shared
        self._java_options = java_options
        self._settings: Settings | None = None

    def kafka(self) -> "KafkaSettings":
        return self._settings_with("kafka-1").kafka

    def registry(self) -> "RegistrySettings":
        return self._settings_with("registry").registry

    def cassandra(self) -> "CassandraSettings":
        cassandra = self._settings_with("cassandra-1").cassandra
        return cassandra.model_copy(update={"request_timeout_seconds": float(SHARED_REQUEST_SECONDS)})

    def close(self) -> None:
        if not self._shared:
            self._cluster.wipe()

    def _settings_with(self, name: str) -> "Settings":
        with pytest.MonkeyPatch.context() as environ:
            environ.setenv(JAVA_OPTIONS, self._java_options)
            return self._started_with(name)

    def _started_with(self, name: str) -> "Settings":
        if not self._shared:
            self._cluster.start_server(name)
            return self._cluster.settings
        if self._settings is None:
            from fluvial.operations.cluster.artifacts import locked

            with locked(self._cluster.directory / "starting"):
                if not any(s.running for s in self._cluster.status()):
                    self._cluster.start()
                    _provision(self._cluster.settings)
            self._settings = self._cluster.settings
        return self._settings


def _provision(settings: "Settings") -> None:
    """Create the built-in topics and the keyspace once, because `fluvial init` must not run in several processes at a time."""
    from fluvial.deployment.provision.deployment import provision
    from fluvial.stream_apps.declare.declaration import Declaration
    from fluvial.stream_apps.declare.topics import SHIPPED_TOPICS
    from fluvial.stream_apps.plan.graph import Catalog

    provision(
        settings.kafka,
        settings.registry,
        settings.cassandra,
        settings.worker.group,
        Catalog([Declaration(topics=SHIPPED_TOPICS)]),
    )


class RunningServers:
    """An existing cluster, which is never stopped."""

    def __init__(self, directory: Path) -> None:
        from fluvial.operations.cluster import LocalCluster

        self._settings = LocalCluster(directory).settings

    def kafka(self) -> "KafkaSettings":
        return self._settings.kafka

    def registry(self) -> "RegistrySettings":
        return self._settings.registry

    def cassandra(self) -> "CassandraSettings":
        return self._settings.cassandra

    def close(self) -> None:
        pass


def _is_xdist_controller(config: pytest.Config) -> bool:
    """Return whether this process distributes the tests to other processes."""
    return bool(getattr(config.option, "numprocesses", None)) and not hasattr(config, "workerinput")


def _find_memory_folder() -> Path | None:
    """Return a file system in memory, if there is a large one: each topic and table is many small files that are synced."""
    folder = Path("/dev/shm")
    has_room = os.access(folder, os.W_OK) and shutil.disk_usage(folder).free > LEAST_FREE_MEMORY_BYTES
    return folder if has_room and psutil.virtual_memory().available > 2 * LEAST_FREE_MEMORY_BYTES else None


def pytest_configure(config: pytest.Config) -> None:
    """Create the directory of the shared cluster."""
    os.environ.setdefault(JAVA_OPTIONS, QUICK_START)
    if _is_xdist_controller(config):
        os.environ[SHARED] = tempfile.mkdtemp(prefix="fluvial-tests-", dir=_find_memory_folder())


def pytest_unconfigure(config: pytest.Config) -> None:
    """Stop the shared cluster and those that interrupted processes left running, since these skip fixture teardown."""
    if not _is_xdist_controller(config):
        return
    from fluvial.operations.cluster import LocalCluster
    from fluvial.settings import CLUSTER_FILE

    LocalCluster(Path(os.environ[SHARED])).wipe()
    shutil.rmtree(os.environ.pop(SHARED))
    folder = config._tmp_path_factory.getbasetemp()
    for depth in ("popen-gw*/*", "popen-gw*/*/*"):
        for state in folder.glob(f"{depth}/{CLUSTER_FILE}"):
            LocalCluster(state.parent).wipe()


def measure_shared_servers() -> dict[str, float]:
    """Return the CPU seconds of each running server that parallel processes share."""
    from fluvial.operations.cluster import LocalCluster

    if SHARED not in os.environ:
        return {}
    running = [server for server in LocalCluster(Path(os.environ[SHARED])).status() if server.running]
    return {server.name: sum(psutil.Process(server.pid).cpu_times()[:2]) for server in running}


@pytest.fixture(scope="session")
def servers(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    """Return the servers of this session; none of them is started yet."""
    running: Servers
    if directory := os.environ.get("FLUVIAL_TEST_CLUSTER_DIR"):
        running = RunningServers(Path(directory))
    elif (kind := os.environ.get("FLUVIAL_TEST_SERVERS", LOCAL)) == CONTAINERS:
        from support.containers import ContainerServers

        running = ContainerServers()
    elif kind == LOCAL:
        shared = os.environ.get(SHARED)
        is_long_run = pytestconfig.getoption("--suite") == "trials"
        java_options = _DISPOSABLE_SERVERS + (OPTIMISING_COMPILER if is_long_run else "")
        folder = Path(shared or tmp_path_factory.mktemp("cluster"))
        running = LocalServers(folder, shared=bool(shared), java_options=java_options)
    else:
        pytest.fail(f"FLUVIAL_TEST_SERVERS={kind} is invalid: use {LOCAL} or {CONTAINERS}")
    yield running
    running.close()


@pytest.fixture(scope="session")
def kafka(servers: Servers) -> "KafkaSettings":
    """Return the settings of a real broker."""
    return servers.kafka()


@pytest.fixture(scope="session")
def registry(servers: Servers) -> "RegistrySettings":
    """Return the settings of a real schema registry."""
    return servers.registry()


@pytest.fixture(scope="session")
def cassandra(servers: Servers) -> "CassandraSettings":
    """Return the settings of a real Cassandra node."""
    return servers.cassandra()


@pytest.fixture(scope="session")
def cluster_settings(
    kafka: "KafkaSettings",
    registry: "RegistrySettings",
    cassandra: "CassandraSettings",
    tmp_path_factory: pytest.TempPathFactory,
) -> "Settings":
    """Return settings for Kafka, the schema registry and Cassandra, with a directory for files like `fluvial up`."""
    from fluvial.settings import GatewaySettings, Settings, StorageSettings
    from fluvial.settings.loading import local_storage

    # Processes that share the servers must share the storage and the pseudonym keys too.
    directory = os.environ.get("FLUVIAL_TEST_CLUSTER_DIR") or os.environ.get(SHARED) or tmp_path_factory.mktemp("files")
    storage = StorageSettings(**local_storage(Path(directory)))
    gateway = GatewaySettings(pseudonym_keys=Path(directory).absolute() / "pseudonyms.keys")
    return Settings(kafka=kafka, registry=registry, cassandra=cassandra, storage=storage, gateway=gateway)


@contextmanager
def absent_cassandra() -> Iterator["CassandraSettings"]:
    """Yield settings whose port refuses connections. Workers would otherwise try whatever has Cassandra's default port."""
    from fluvial.settings import CassandraSettings

    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield CassandraSettings(port=unused.getsockname()[1])


@contextmanager
def own_cluster(directory: Path, spec: "ClusterSpec") -> Iterator["LocalCluster"]:
    """Start a cluster that tests may stop, pause and kill, and delete it afterwards."""
    from fluvial.operations.cluster import LocalCluster

    cluster = LocalCluster(directory, spec)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.wipe()


@contextmanager
def disposable_cluster(directory: Path, spec: "ClusterSpec") -> Iterator["LocalCluster"]:
    """Like `own_cluster` for servers that are never restarted, which saves their work for durability."""
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as environ:
            environ.setenv(JAVA_OPTIONS, _DISPOSABLE_SERVERS)
            cluster = stack.enter_context(own_cluster(directory, spec))
        yield cluster


@pytest.fixture(scope="module")
def own_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator["LocalCluster"]:
    """Start a broker for the tests of one module."""
    from fluvial.operations.cluster import ClusterSpec

    with own_cluster(tmp_path_factory.mktemp("broker"), ClusterSpec(nodes=0, registry=False, ports="any")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def three_brokers(tmp_path_factory: pytest.TempPathFactory) -> Iterator["LocalCluster"]:
    """Start three brokers for the tests of one module."""
    from fluvial.operations.cluster import ClusterSpec

    spec = ClusterSpec(brokers=3, nodes=0, registry=False, broker_heap_mb=384, ports="any")
    with own_cluster(tmp_path_factory.mktemp("brokers"), spec) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator["LocalCluster"]:
    """Start three Cassandra nodes for the tests of one module."""
    from fluvial.operations.cluster import ClusterSpec

    spec = ClusterSpec(brokers=0, nodes=3, registry=False, node_heap_mb=512, ports="any")
    with own_cluster(tmp_path_factory.mktemp("nodes"), spec) as cluster:
        yield cluster


@pytest.fixture
def topic(request: pytest.FixtureRequest) -> str:
    """Return a unique topic name. The topic is not created."""
    return unique_topic(request.node.name)


def unique_topic(prefix: str = "topic") -> str:
    """Return a unique topic name. The prefix may contain any characters."""
    return f"{''.join(c if c.isalnum() else '-' for c in prefix)[:80]}-{uuid.uuid4().hex[:8]}"


def unique_keyspace(prefix: str = "test") -> str:
    """Return a unique keyspace name. The prefix may contain any characters."""
    return f"{''.join(c if c.isalnum() else '_' for c in prefix.lower())[:32]}_{uuid.uuid4().hex[:8]}"


def drop_keyspace(cassandra: "CassandraSettings", name: str) -> None:
    """Drop a test's keyspace. Every remaining table slows down the connections and schema changes of later tests."""
    from fluvial.base.cassandra import connected

    with connected(cassandra, "write") as session:
        session.execute(f"DROP KEYSPACE IF EXISTS {name}", timeout=60)
