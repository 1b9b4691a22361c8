"""A Cassandra node of a local cluster: its configuration, its command line, its users, and the check that it is ready."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any, Literal

from fluvial.operations.cluster.security import ADMIN, CASSANDRA_NAME, USERS, Security
from fluvial.operations.cluster.servers.base import JVM_OPTIONS, Launch, NotReadyError, require_listening, write_files

CassandraVersion = Literal["4.1", "5.0"]
# The versions' jars in jars.lock, and their archives of Java classes.
CASSANDRA_JARS: Mapping[CassandraVersion, str] = {"4.1": "cassandra4", "5.0": "cassandra"}

NODE_HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4")
# Addresses of nodes behind a proxy, for other nodes.
PROXY_HOSTS = ("127.0.1.1", "127.0.1.2", "127.0.1.3", "127.0.1.4")

# From Cassandra's jvm17-server.options: it accesses these internal packages.
_EXPORTS = (
    "java.base/jdk.internal.misc",
    "java.management.rmi/com.sun.jmx.remote.internal.rmi",
    "java.rmi/sun.rmi.registry",
    "java.rmi/sun.rmi.server",
    "java.sql/java.sql",
    "java.base/java.lang.ref",
    "java.base/jdk.internal.ref",
    "java.base/sun.nio.ch",
    "java.base/jdk.internal.util",
    "jdk.unsupported/sun.misc",
    "jdk.attach/sun.tools.attach",
    "jdk.compiler/com.sun.tools.javac.file",
)
_OPENS = (
    "java.base/java.lang.module",
    "java.base/jdk.internal.loader",
    "java.base/jdk.internal.ref",
    "java.base/jdk.internal.reflect",
    "java.base/jdk.internal.math",
    "java.base/jdk.internal.module",
    "java.base/jdk.internal.util.jar",
    "jdk.management/com.sun.management.internal",
    "java.base/sun.nio.ch",
    "java.base/java.io",
    "java.base/java.lang",
    "java.base/java.util",
    "java.base/java.nio",
    "java.base/java.util.concurrent",
    "java.base/java.util.concurrent.atomic",
)

_READ_OF_THREE_REPLICAS = (
    "SELECT host_id FROM system_distributed.view_build_status WHERE keyspace_name = 'none' AND view_name = 'none'"
)


@dataclass(frozen=True)
class CassandraNode:
    """Node ``number`` (from 1) of ``nodes``, at 127.0.0.<number>; all nodes have the same native and storage port."""

    number: int
    nodes: int
    folder: Path
    port: int
    storage_port: int
    jmx_port: int
    java: Path
    jars: tuple[Path, ...]
    heap_mb: int
    ready_seconds: float = 180
    proxied: bool = False
    version: CassandraVersion = "5.0"
    security: Security | None = None

    @property
    def name(self) -> str:
        """``cassandra-<number>``."""
        return f"cassandra-{self.number}"

    @property
    def host(self) -> str:
        """The address that the node listens at."""
        return NODE_HOSTS[self.number - 1]

    @property
    def has_joined_before(self) -> bool:
        """Whether the node has ever been ready, so that this is a restart and not a join. An earlier join may have failed."""
        return self._joined_marker.exists()

    @property
    def _joined_marker(self) -> Path:
        return self.folder / "joined"

    def prepare(self) -> None:
        """Write the configuration."""
        logback = files("fluvial.operations.cluster").joinpath("cassandra-logback.xml").read_text()
        write_files(self.folder, {"cassandra.yaml": self.configuration(), "logback.xml": logback})

    def launch(self) -> Launch:
        """Return Cassandra's command line."""
        properties = {
            "java.security.manager": "allow",  # Cassandra installs one, which Java 21 rejects by default
            "java.net.preferIPv4Stack": "true",
            "jdk.attach.allowAttachSelf": "true",
            "io.netty.tryReflectionSetAccessible": "true",
            "chronicle.announcer.disable": "true",
            "cassandra-foreground": "yes",  # otherwise it closes its output, and so its log, when it is ready
            "logback.configurationFile": self.folder / "logback.xml",
            "cassandra.config": (self.folder / "cassandra.yaml").as_uri(),
            "cassandra.storagedir": self.folder / "data",
            "cassandra.jmx.local.port": self.jmx_port,
            "cassandra.skip_wait_for_gossip_to_settle": 0,
            "cassandra.ring_delay_ms": 1000,
            # The ring forgets a joining node that is silent for half this time, which by default is only the ring delay.
            "cassandra.gossip_quarantine_delay_ms": 20_000,
            "cassandra.shutdown_announce_in_ms": 100,
            "cassandra.consistent.rangemovement": "false",
            # The consistency level NODE_LOCAL then shows what each replica has.
            "cassandra.enable_nodelocal_queries": "true",
            # With security: the first user exists at once, and its random password needs no slow hash at each login.
            "cassandra.superuser_setup_delay_ms": 0,
            "cassandra.auth_bcrypt_gensalt_log2_rounds": 4,
        }
        agent = next(j for j in self.jars if j.name.startswith("jamm-"))
        return Launch(
            (
                str(self.java),
                f"-Xms{self.heap_mb}m",
                f"-Xmx{self.heap_mb}m",
                "-Xss512k",
                "-XX:+UseParallelGC",
                "-XX:+PerfDisableSharedMem",
                *JVM_OPTIONS,
                f"-javaagent:{agent}",
                *(f"--add-exports={x}=ALL-UNNAMED" for x in _EXPORTS),
                *(f"--add-opens={x}=ALL-UNNAMED" for x in _OPENS),
                *(f"-D{key}={value}" for key, value in properties.items()),
                "-cp",
                ":".join(map(str, self.jars)),
                "org.apache.cassandra.service.CassandraDaemon",
            ),
            program=CASSANDRA_JARS[self.version],
        )

    def check(self) -> None:
        """Run a query on this node."""
        require_listening(self.host, self.port)
        if self.security is not None and not self.has_joined_before:
            create_cassandra_users(self.host, self.port, self.security)
        ask_cassandra(self.host, self.port, security=self.security)
        self._joined_marker.touch()

    def configuration(self) -> str:
        """Render cassandra.yaml: JSON values are YAML."""
        data = self.folder / "data"
        # A node that is its own seed can start while the others are down, but it does not bootstrap data. So new nodes only
        # have the first node as a seed.
        hosts = PROXY_HOSTS if self.proxied else NODE_HOSTS
        seeds = hosts[: self.nodes] if self.has_joined_before else hosts[:1]
        megabytes = max(64, self.heap_mb // 4)
        settings: dict[str, object] = {
            "cluster_name": "fluvial",
            "num_tokens": 16,
            "allocate_tokens_for_local_replication_factor": min(self.nodes, 3),
            "partitioner": "org.apache.cassandra.dht.Murmur3Partitioner",
            "endpoint_snitch": "SimpleSnitch",
            "seed_provider": [
                {
                    "class_name": "org.apache.cassandra.locator.SimpleSeedProvider",
                    "parameters": [{"seeds": ",".join(f"{host}:{self.storage_port}" for host in seeds)}],
                }
            ],
            "listen_address": self.host,
            "broadcast_address": hosts[self.number - 1],
            "rpc_address": self.host,
            "native_transport_port": self.port,
            "storage_port": self.storage_port,
            "data_file_directories": [str(data / "data")],
            "commitlog_directory": str(data / "commitlog"),
            "saved_caches_directory": str(data / "saved_caches"),
            "hints_directory": str(data / "hints"),
            "cdc_raw_directory": str(data / "cdc_raw"),
            # With periodic sync, a SIGKILL can lose writes that were acknowledged in the last 100 ms, and a single node has no
            # replica.
            "commitlog_sync": "group",
            "commitlog_sync_group_window": "5ms",
            # Each write occupies a thread until that sync: the default of 32 allows only about 5,000 partitions per second.
            "concurrent_writes": 128,
            "commitlog_total_space": "512MiB",
            "memtable_allocation_type": "offheap_objects",
            "memtable_heap_space": f"{megabytes}MiB",
            "memtable_offheap_space": f"{megabytes}MiB",
            "file_cache_size": "64MiB",
            "networking_cache_size": "32MiB",
            "key_cache_size": "16MiB",
            "counter_cache_size": "0MiB",
            "concurrent_compactors": 1,
            "read_request_timeout": "10s",
            "range_request_timeout": "10s",
            "write_request_timeout": "5s",
            "auto_snapshot": False,
            "user_defined_functions_enabled": False,
        }
        if self.security is not None:
            settings |= {
                "authenticator": "PasswordAuthenticator",
                "authorizer": "CassandraAuthorizer",
                "role_manager": "CassandraRoleManager",
                # New permissions apply at once.
                "permissions_validity": "100ms",
                "roles_validity": "100ms",
                "client_encryption_options": {
                    "enabled": True,
                    "optional": False,
                    "ssl_context_factory": {"class_name": "org.apache.cassandra.security.PEMBasedSslContextFactory"},
                    "keystore": str(self.security.certificate(CASSANDRA_NAME)),
                    "keystore_password": "",
                },
            }
        elif self.version == "5.0":
            # With security, it is the default, as on clusters that were upgraded from 4.1.
            settings["storage_compatibility_mode"] = "NONE"
        return "".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items())


def ask_cassandra(
    host: str, port: int, *, nodes: int = 1, timeout_seconds: float = 5, security: Security | None = None
) -> None:
    """Query one node, and check that it sees ``nodes`` live nodes (including itself) with the same schema.

    Without this check, if the node through which two others have joined fails too early, those two never find each other.

    Raises:
        NotReadyError: the node is not ready.
    """
    from cassandra import ConsistencyLevel, DriverException
    from cassandra.cluster import NoHostAvailable
    from cassandra.connection import ConnectionException
    from cassandra.query import SimpleStatement

    login = {} if security is None else _cassandra_login(security, ADMIN, security.password(ADMIN))
    cluster = _driver(host, port, timeout_seconds, login)
    try:
        session = cluster.connect()
        local = session.execute("SELECT bootstrapped, schema_version FROM system.local").one()
        peers = list(session.execute("SELECT schema_version FROM system.peers_v2"))
        if nodes > 1:
            session.execute(SimpleStatement(_READ_OF_THREE_REPLICAS, consistency_level=ConsistencyLevel.ALL))
    except (NoHostAvailable, DriverException, ConnectionException, OSError) as e:
        raise NotReadyError(f"Cassandra at {host}:{port}: {e}") from None
    finally:
        cluster.shutdown()
    if local.bootstrapped != "COMPLETED":
        raise NotReadyError(f"Cassandra at {host} is still joining")
    if len(peers) < nodes - 1:
        raise NotReadyError(f"Cassandra at {host} sees {len(peers) + 1} of {nodes} nodes")
    if nodes > 1 and any(p.schema_version != local.schema_version for p in peers):
        raise NotReadyError("the Cassandra nodes have not agreed on the schema")


def _driver(host: str, port: int, timeout_seconds: float, login: Mapping[str, Any]) -> Any:
    """Return a driver that only connects to one node."""
    from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile
    from cassandra.policies import WhiteListRoundRobinPolicy

    profile = ExecutionProfile(WhiteListRoundRobinPolicy([host]), request_timeout=timeout_seconds)
    return Cluster(
        [host],
        port,
        protocol_version=5,
        connect_timeout=timeout_seconds,
        control_connection_timeout=timeout_seconds,
        execution_profiles={EXEC_PROFILE_DEFAULT: profile},
        schema_metadata_enabled=False,
        **login,
    )


def _cassandra_login(security: Security, user: str, password: str) -> dict[str, Any]:
    """Return the driver's arguments for TLS and a user."""
    from cassandra.auth import PlainTextAuthProvider

    return {
        "auth_provider": PlainTextAuthProvider(user, password),
        "ssl_context": security.client_tls(),
        "ssl_options": {"server_hostname": CASSANDRA_NAME},
    }


def create_cassandra_users(host: str, port: int, security: Security) -> None:
    """Create all users as Cassandra's first user, whose well-known password is then replaced.

    Raises:
        NotReadyError: the node does not respond, or has not created the first user yet.
    """
    from cassandra import AuthenticationFailed, DriverException
    from cassandra.cluster import NoHostAvailable
    from cassandra.connection import ConnectionException

    default_user = "cassandra"
    cluster = _driver(host, port, 10, _cassandra_login(security, default_user, default_user))
    try:
        session = cluster.connect()
        for user in USERS:
            privileges = "LOGIN = true" + " AND SUPERUSER = true" * (user == ADMIN)
            session.execute(
                f'CREATE ROLE IF NOT EXISTS "{user}" WITH {privileges} AND PASSWORD = %s', (security.password(user),)
            )
        session.execute(f"ALTER ROLE {default_user} WITH PASSWORD = %s", (security.password(default_user),))
    except (NoHostAvailable, DriverException, ConnectionException, OSError) as e:
        causes = e.errors.values() if isinstance(e, NoHostAvailable) and isinstance(e.errors, dict) else ()
        if not any(isinstance(c, AuthenticationFailed) for c in causes):
            raise NotReadyError(f"cannot create Cassandra's users: {e}") from None
        # The first user does not exist yet, or its password was already replaced: the administrator's login will show it.
    finally:
        cluster.shutdown()
