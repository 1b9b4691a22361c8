"""Sessions of Cassandra: load balancing, TLS, credentials, consistency and timeouts; and their prepared statements.

Preparing a statement costs as much as a small read, so sessions keep the latest ones.
"""

import logging
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from threading import Lock
from typing import Any, Literal
from weakref import WeakKeyDictionary

from cassandra import AuthenticationFailed, ConsistencyLevel, DriverException, OperationTimedOut
from cassandra.auth import AuthProvider, PlainTextAuthenticator
from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile, NoHostAvailable
from cassandra.connection import ConnectionBusy, ConnectionException
from cassandra.policies import (
    ConstantSpeculativeExecutionPolicy,
    DCAwareRoundRobinPolicy,
    ExponentialReconnectionPolicy,
    FallthroughRetryPolicy,
    NoSpeculativeExecutionPolicy,
    RetryPolicy,
    TokenAwarePolicy,
)
from cassandra.pool import NoConnectionsAvailable
from cassandra.protocol import ErrorMessage
from cassandra.query import named_tuple_factory

from fluvial.base.cassandra.loop_connections import close_loop_connections
from fluvial.base.cassandra.paging import ignore_late_responses
from fluvial.base.cassandra.schema import limit_schema
from fluvial.base.cassandra.segments import WholeSegments
from fluvial.base.cassandra_services import unsupported_service
from fluvial.base.tls import client_tls
from fluvial.errors import CREATION_HINT, FluvialError, SettingsError
from fluvial.settings import CassandraSettings

# What a failed request raises. They have no common base class: `ConnectionException` means that the node died during the
# request, and `ErrorMessage` is a response for which the driver has no exception of its own, such as "overloaded".
DRIVER_ERRORS = (
    DriverException,
    NoHostAvailable,
    ConnectionException,
    ConnectionBusy,
    NoConnectionsAvailable,
    ErrorMessage,
)

CONNECT_SECONDS = 5.0
# `require_answer` tries two nodes, because one may hang while the others work.
ANSWER_SECONDS = 2.0
HEARTBEAT_SECONDS = 10.0
RECONNECT_SECONDS = (0.5, 10.0)
# A read that takes this long is also sent to another node, up to twice: a node that hangs keeps its connections open.
ANOTHER_NODE_SECONDS = 0.5
_CACHED_ROW_CLASSES = 1024
# Version 5 (Cassandra 4.0 and later) has checksums. Other servers, such as Astra and ScyllaDB, have version 4.
PROTOCOL_VERSION, OLDER_PROTOCOL_VERSION = 5, 4

Purpose = Literal["read", "write"]

# The size of a session's cache of prepared statements, which differ by table, columns and order.
MAX_PREPARED = 500

_lock = Lock()
_statements: "WeakKeyDictionary[Any, OrderedDict[str, tuple[Any, Any]]]" = WeakKeyDictionary()
_max_in_values: "WeakKeyDictionary[Any, int]" = WeakKeyDictionary()

log = logging.getLogger(__name__)


class CassandraError(FluvialError):
    """Cassandra cannot be reached, rejects the credentials, or lacks the keyspace."""


class _Connection(WholeSegments, Cluster.connection_class):  # type: ignore[misc]
    """A connection that sends a request in one piece; the driver's own sends and receives 4 KiB at a time."""

    in_buffer_size = 64 << 10
    out_buffer_size = 1 << 20


class _Cluster(Cluster):  # type: ignore[misc]
    """A cluster that negotiates the protocol version, starting with the newest that is not specific to a product."""

    connection_class = _Connection
    # As an argument, the version would be final. The driver's own default is DSE's, which takes two more connections.
    protocol_version = PROTOCOL_VERSION

    def protocol_downgrade(self, host_endpoint: Any, previous_version: int) -> None:
        """Continue with version 4, without the driver's warning."""
        if previous_version <= OLDER_PROTOCOL_VERSION:
            raise CassandraError(
                f"{host_endpoint} does not support version {OLDER_PROTOCOL_VERSION} of Cassandra's protocol",
                hint="use Cassandra 4.0 or later, or a compatible server",
            )
        log.debug("%s does not support protocol version %d", host_endpoint, previous_version)
        self.protocol_version = OLDER_PROTOCOL_VERSION


class _Login(AuthProvider):  # type: ignore[misc]
    """Logs in with the current password: a file may have a new one by the next connection."""

    def __init__(self, settings: CassandraSettings) -> None:
        self._settings = settings

    def new_authenticator(self, host: str) -> PlainTextAuthenticator:
        """Return the login of a new connection."""
        return PlainTextAuthenticator(self._settings.username, self._settings.secret("password") or "")


def connect(settings: CassandraSettings, purpose: Purpose, *, keyspace: str | None = None) -> Any:
    """Connect and return a driver session; end it with `close`. With ``keyspace`` None, no keyspace is selected.

    Errors of writes are raised at once: writers retry themselves, with the same write timestamps. Reads are retried by the
    driver on the next replica; if a node does not respond, only statements with `is_idempotent`, as from `prepare_cached`.
    Statements have no client timestamp.

    Raises:
        CassandraError: no contact point responds, credentials or data centre are wrong, or the keyspace is missing.
    """
    return (settings.clients.cassandra or _connect_driver)(settings, purpose, keyspace=keyspace)


def _connect_driver(settings: CassandraSettings, purpose: Purpose, *, keyspace: str | None) -> Any:
    where = f"{settings.contact_points} port {settings.port}"
    if settings.secure_connect_bundle is not None:
        where = f"the address in {settings.secure_connect_bundle}"
    cluster = _Cluster(
        **_addresses(settings),
        port=settings.port,
        compression=False,
        connect_timeout=CONNECT_SECONDS,
        control_connection_timeout=CONNECT_SECONDS,
        idle_heartbeat_interval=HEARTBEAT_SECONDS,
        idle_heartbeat_timeout=HEARTBEAT_SECONDS,
        reconnection_policy=ExponentialReconnectionPolicy(*RECONNECT_SECONDS, max_attempts=None),
        execution_profiles={EXEC_PROFILE_DEFAULT: _profile(settings, purpose)},
        auth_provider=_auth(settings),
    )
    limit_schema(cluster, {settings.keyspace, keyspace or settings.keyspace})
    try:
        try:
            session = cluster.connect()
        except NoHostAvailable as e:
            _require_datacenter(cluster, settings, where)
            raise _refused(e, settings, where) from None
        if keyspace is not None:
            if keyspace not in cluster.metadata.keyspaces:
                raise CassandraError(f"Cassandra at {where} has no keyspace {keyspace}", hint=CREATION_HINT)
            try:
                session.set_keyspace(keyspace)
            except DRIVER_ERRORS as e:
                raise CassandraError(
                    f"Cassandra at {where} accepted the connection, but does not respond: {type(e).__name__}: {e}",
                    hint="`fluvial status` shows its nodes",
                ) from None
    except BaseException:
        cluster.shutdown()
        raise
    session.use_client_timestamp = False
    if purpose == "read":
        ignore_late_responses(session)
    _max_in_values[session] = settings.max_in_values
    return session


def require_answer(session: Any) -> None:
    """Execute a minimal query: the driver itself notices a node that hangs only after 20 seconds. Blocking.

    Raises:
        CassandraError: two nodes do not answer within `ANSWER_SECONDS` each.
    """
    for last in (False, True):
        try:
            session.execute("SELECT key FROM system.local", timeout=ANSWER_SECONDS)
        except DRIVER_ERRORS as e:
            if last:
                reason = "no response in time" if isinstance(e, OperationTimedOut) else f"{type(e).__name__}: {e}"
                raise CassandraError(
                    f"Cassandra does not answer: {reason}", hint="`fluvial status` shows its nodes"
                ) from None
        else:
            return


def close(session: Any) -> None:
    """Close a session and its connections."""
    close_loop_connections(session)
    session.cluster.shutdown()


@contextmanager
def connected(settings: CassandraSettings, purpose: Purpose, *, keyspace: str | None = None) -> Iterator[Any]:
    """Provide a session from `connect` for a ``with`` block, and close it afterwards."""
    session = connect(settings, purpose, keyspace=keyspace)
    try:
        yield session
    finally:
        close(session)


@contextmanager
def cassandra_errors() -> Iterator[None]:
    """Raise the driver's errors as `CassandraError`."""
    try:
        yield
    except DRIVER_ERRORS as e:
        raise CassandraError(
            f"a request to Cassandra has failed: {type(e).__name__}: {e}",
            hint="`fluvial status` shows the servers, `fluvial init --rights show` the permissions of each service",
        ) from None


def _profile(settings: CassandraSettings, purpose: Purpose) -> ExecutionProfile:
    level = settings.write_consistency if purpose == "write" else settings.read_consistency
    return ExecutionProfile(
        load_balancing_policy=TokenAwarePolicy(
            DCAwareRoundRobinPolicy(local_dc=settings.local_datacenter), shuffle_replicas=True
        ),
        retry_policy=FallthroughRetryPolicy() if purpose == "write" else RetryPolicy(),
        speculative_execution_policy=NoSpeculativeExecutionPolicy()
        if purpose == "write"
        else ConstantSpeculativeExecutionPolicy(ANOTHER_NODE_SECONDS, 2),
        consistency_level=ConsistencyLevel.name_to_value[level],
        request_timeout=settings.request_timeout_seconds,
        row_factory=name_rows,
    )


def name_rows(names: Sequence[str], rows: Iterable[Sequence[Any]]) -> list[Any]:
    """Return rows as named tuples. The driver's default row factory does that too, but compiles a class for each response."""
    return list(map(_find_row_class(tuple(names))._make, rows))


@lru_cache(_CACHED_ROW_CLASSES)
def _find_row_class(names: tuple[str, ...]) -> Any:
    [example] = named_tuple_factory(names, [[None] * len(names)])
    return type(example)


def max_in_values(session: Any) -> int:
    """Return how many partitions an `IN` restriction may have in a session of `connect`."""
    return _max_in_values.get(session, CassandraSettings().max_in_values)


def _auth(settings: CassandraSettings) -> _Login | None:
    if settings.username is None:
        return None
    settings.secret("password")  # a file that cannot be read is an error here, and not one of the connection
    return _Login(settings)


def _addresses(settings: CassandraSettings) -> dict[str, Any]:
    """Return the driver's arguments for the nodes and their certificates."""
    bundle = settings.secure_connect_bundle
    if bundle is not None:
        if settings.ssl_ca_location is not None:
            raise CassandraError(
                "cassandra.secure_connect_bundle and cassandra.ssl_ca_location are both set",
                hint="remove one of them: a bundle contains its certificates",
            )
        if not bundle.is_file():
            raise CassandraError(
                f"cassandra.secure_connect_bundle {bundle} does not exist", hint="download it from Astra"
            )
        # By default, the driver would unpack it into its own folder, which may be read-only.
        return {"cloud": {"secure_connect_bundle": str(bundle), "use_default_tempdir": True}}
    if (reason := unsupported_service(settings.contact_points)) is not None:
        raise CassandraError(reason, hint="use Cassandra or another compatible service")
    hosts = [h.strip() for h in settings.contact_points.split(",") if h.strip()]
    if settings.ssl_ca_location is None:
        if settings.ssl_certificate_location is not None:
            raise CassandraError(
                "cassandra.ssl_certificate_location is set, but TLS is off", hint="set cassandra.ssl_ca_location"
            )
        return {"contact_points": hosts}
    try:
        context = client_tls(settings, "cassandra")
    except SettingsError as e:
        raise CassandraError(e.message, hint=e.hint) from None
    context.check_hostname = settings.ssl_verify == "hostname"
    # The driver resolves host names itself and would compare certificates with IP addresses.
    name = {"server_hostname": settings.ssl_server_name} if settings.ssl_server_name else None
    return {"contact_points": hosts, "ssl_context": context, "ssl_options": name}


def _refused(error: NoHostAvailable, settings: CassandraSettings, where: str) -> CassandraError:
    causes = error.errors if isinstance(error.errors, dict) else {}
    if any(isinstance(c, AuthenticationFailed) for c in causes.values()):
        return CassandraError(
            f"Cassandra at {where} rejected the credentials of user {settings.username or '(none)'}",
            hint="set cassandra.username and cassandra.password",
        )
    reasons = "; ".join(f"{host}: {cause}" for host, cause in causes.items()) or str(error)
    return CassandraError(
        f"cannot connect to Cassandra at {where} ({reasons})",
        hint="`fluvial up` starts a local one, `fluvial status` shows its state",
    )


def _require_datacenter(cluster: Cluster, settings: CassandraSettings, where: str) -> None:
    """Raise an error if the cluster responded, but has no node in the configured data centre."""
    datacenters = sorted({h.datacenter for h in cluster.metadata.all_hosts() if h.datacenter})
    if datacenters and settings.local_datacenter not in datacenters:
        raise CassandraError(
            f"Cassandra at {where} has no data centre {settings.local_datacenter}; it has {', '.join(datacenters)}",
            hint=f"set cassandra.local_datacenter={datacenters[0]}",
        )


def prepare_cached(session: Any, cql: str) -> Any:
    """Return the session's prepared statement for some CQL; the last `MAX_PREPARED` ones are cached.

    It is shared: do not change it. It is prepared again when its table has changed, because it has the types of the columns.

    Raises:
        DRIVER_ERRORS: Cassandra does not answer, or rejects it.
    """
    with _lock:
        known = _statements.setdefault(session, OrderedDict())
        statement, table = known.get(cql, (None, None))
        if statement is not None and _find_table(session, statement) is table:
            known.move_to_end(cql)
            return statement
    made = session.prepare(cql)
    made.is_idempotent = cql.startswith("SELECT ")
    with _lock:
        known[cql] = made, _find_table(session, made)
        if len(known) > MAX_PREPARED:
            known.popitem(last=False)
    return made


def _find_table(session: Any, statement: Any) -> Any:
    """Return the driver's description of a statement's table, which it replaces after each change; None if it has none."""
    columns = getattr(statement, "column_metadata", None) or getattr(statement, "result_metadata", None)
    if not columns or not isinstance(columns, list):
        return None
    keyspace, name, *_ = columns[0]
    tables = getattr(session.cluster.metadata.keyspaces.get(keyspace), "tables", None)
    # The tables of other keyspaces are a lazy mapping instead of a dict. Looking into it would load the whole schema.
    return tables.get(name) if isinstance(tables, dict) else None
