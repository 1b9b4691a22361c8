"""The status of Kafka, the registry and Cassandra. Each is queried separately, so that a failure hides no other server.

The attributes of these classes are the fields of ``fluvial status --format json``. All functions block.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any

from cassandra import InvalidRequest, Unauthorized

from fluvial.base.cassandra import DRIVER_ERRORS, connected
from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.formats.division import ROUTER_INFIX, is_task_topic
from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError
from fluvial.base.transport.groups import CommittedOffsets, split_revision
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.monitoring.kafka_state import KafkaState, read_topics
from fluvial.deployment.monitoring.observations import ServerView, TableView
from fluvial.deployment.monitoring.servers import TIMEOUT_SECONDS, Server, probe_all
from fluvial.errors import FluvialError
from fluvial.settings import CassandraSettings, KafkaSettings, RegistrySettings, Settings
from fluvial.stream_apps.plan.copy_names import POSITION_SUFFIX

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class TopicStatus:
    """A topic. ``records`` is the number of offsets in its log, including compacted records and transaction markers."""

    name: str
    partitions: int
    replicas: int
    under_replicated: int
    records: int


@dataclass(frozen=True)
class GroupStatus:
    """A consumer group and its lag in one topic, in records."""

    group: str
    state: str
    topic: str
    lag: int


@dataclass(frozen=True)
class KafkaStatus:
    """Available brokers, topics without internal ones, and groups."""

    brokers: tuple[str, ...]
    topics: tuple[TopicStatus, ...]
    groups: tuple[GroupStatus, ...]


@dataclass(frozen=True)
class RegistryStatus:
    """The registry's subjects."""

    url: str
    subjects: tuple[str, ...]


@dataclass(frozen=True)
class NodeStatus:
    """A Cassandra node in the driver's view."""

    address: str
    datacenter: str
    version: str
    up: bool


@dataclass(frozen=True)
class CassandraStatus:
    """The nodes, and the tables of the keyspace."""

    nodes: tuple[NodeStatus, ...]
    keyspace: str
    tables: tuple[TableView, ...]


@dataclass(frozen=True)
class NotAnswering:
    """A server that does not answer, and the reason."""

    reason: str


@dataclass(frozen=True)
class Status:
    """The status of all three servers."""

    kafka: KafkaStatus | NotAnswering
    registry: RegistryStatus | NotAnswering
    cassandra: CassandraStatus | NotAnswering
    slow_servers: tuple[Server, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether all three answer and every node is up."""
        if (
            isinstance(self.kafka, NotAnswering)
            or isinstance(self.registry, NotAnswering)
            or isinstance(self.cassandra, NotAnswering)
        ):
            return False
        return all(n.up for n in self.cassandra.nodes)


def read_status(settings: Settings) -> Status:
    """Query all three servers in parallel, in detail only if they answer."""
    failures, slow_servers = probe_all(settings)
    missing = {m.server: NotAnswering(f"{m.reason} at {m.address}") for m in failures}
    with ThreadPoolExecutor(3) as pool:
        kafka = pool.submit(_answer, lambda: kafka_status(settings.kafka), missing.get("kafka"))
        registry = pool.submit(
            _answer, lambda: registry_status(settings.registry, settings.kafka.topic_prefix), missing.get("registry")
        )
        cassandra = pool.submit(_answer, lambda: cassandra_status(settings.cassandra), missing.get("cassandra"))
        return Status(kafka.result(), registry.result(), cassandra.result(), tuple(slow_servers))


def kafka_status(settings: KafkaSettings) -> KafkaStatus:
    """Query Kafka about the topics with the configured prefix, and the groups that read them.

    Raises:
        FluvialError: Kafka does not answer.
    """
    admin = KafkaAdmin.connect(settings, TIMEOUT_SECONDS)
    metadata = admin.metadata()
    names = [name for name in metadata.topics if name.startswith(settings.topic_prefix) and not name.startswith("__")]
    names += _sources(settings, names)
    state = read_topics(admin, metadata, names)
    topics = tuple(
        TopicStatus(
            name,
            partitions=len(state.topic(name)),
            replicas=max(state.replicas[place][0] for place in state.topic(name)),
            under_replicated=state.count_under_replicated(name),
            records=state.count_offsets(name),
        )
        for name in sorted({name for name, _ in state.ends})
    )
    return KafkaStatus(state.brokers, topics, _read_groups(settings, admin, state))


def _sources(settings: KafkaSettings, topics: Sequence[str]) -> list[str]:
    """Return the external topics that are copied into some of these, which the prefix does not select."""
    copies = [name.removesuffix(POSITION_SUFFIX) for name in topics if name.endswith(POSITION_SUFFIX)]
    if not copies or not settings.topic_prefix:
        return []
    from fluvial.producers.external.positions import read_position

    return [position.source for name in copies if (position := asyncio.run(read_position(settings, name)))]


def registry_status(settings: RegistrySettings, topic_prefix: str) -> RegistryStatus:
    """Query the registry about the subjects of the topics with a prefix.

    Raises:
        FluvialError: the registry does not answer.
    """
    try:
        with open_registry(settings, timeout_seconds=TIMEOUT_SECONDS, retries=0) as registry:
            subjects = [subject for subject in registry.subjects() if subject.startswith(topic_prefix)]
    except RegistryUnavailableError as e:
        raise FluvialError(e.message) from None
    return RegistryStatus(settings.url, tuple(subjects))


def cassandra_status(settings: CassandraSettings) -> CassandraStatus:
    """Query Cassandra.

    Raises:
        FluvialError: Cassandra does not answer.
    """
    with connected(settings, "read") as session:
        return CassandraStatus(list_nodes(session), settings.keyspace, list_tables(session, settings.keyspace))


def list_nodes(session: Any) -> tuple[NodeStatus, ...]:
    """Return the nodes that the driver knows, in the order of their addresses."""
    hosts = sorted(session.cluster.metadata.all_hosts(), key=lambda host: str(host.address))
    return tuple(
        NodeStatus(str(one.address), one.datacenter, str(one.release_version), bool(one.is_up)) for one in hosts
    )


def describe_nodes(nodes: Sequence[NodeStatus]) -> ServerView:
    """Say how many nodes are up. Cassandra is only healthy if all of them are."""
    down = [node.address for node in nodes if not node.up]
    summary = f"{len(nodes) - len(down)} of {len(nodes)} nodes up"
    return ServerView("cassandra", not down, f"{summary}, down: {', '.join(down)}" if down else summary)


def list_tables(session: Any, keyspace: str) -> tuple[TableView, ...]:
    """Return the tables of a keyspace with their sizes. Raises a `FluvialError` if Cassandra does not answer."""
    return tuple(TableView(name, mebibytes) for name, mebibytes in table_sizes(session, keyspace).items())


def table_sizes(session: Any, keyspace: str) -> dict[str, int | None]:
    """Return the tables of a keyspace with their sizes in MiB on the queried node.

    The size is None if a table is empty, if the session's role cannot read system views, or if the server has none.

    Raises:
        FluvialError: Cassandra does not answer.
    """
    try:
        names = session.execute("SELECT table_name FROM system_schema.tables WHERE keyspace_name = %s", [keyspace])
        sizes: dict[str, int | None] = {row.table_name: None for row in names}
        with suppress(InvalidRequest, Unauthorized):
            # Cassandra 4 cannot select a keyspace.
            usage = session.execute("SELECT keyspace_name, table_name, mebibytes FROM system_views.disk_usage")
            sizes |= {
                row.table_name: row.mebibytes
                for row in usage
                if row.keyspace_name == keyspace and row.table_name in sizes
            }
        return sizes
    except (*DRIVER_ERRORS, OSError) as e:
        raise FluvialError(f"Cassandra does not answer: {e}") from None


def _answer[T](read: Callable[[], T], failure: NotAnswering | None) -> T | NotAnswering:
    if failure is not None:
        return failure
    try:
        return read()
    except FluvialError as e:
        return NotAnswering(e.message)


def _read_groups(settings: KafkaSettings, admin: KafkaAdmin, kafka: KafkaState) -> tuple[GroupStatus, ...]:
    listing = admin.list_groups()
    if listing.problems:
        log.warning("some consumer groups may be missing: %s", listing.problems[0])
    statuses = []
    for group, state in sorted(listing.states.items()):
        workers, _, task_topic = group.partition(ROUTER_INFIX)
        is_router = is_task_topic(task_topic)
        if is_router and (task_topic, 0) not in kafka.ends:
            continue  # a resize has replaced it
        shown_state = listing.states.get(workers, state) if is_router else state
        try:
            with closing(CommittedOffsets(settings, group)) as committed:
                offsets = committed.read(kafka.ends, TIMEOUT_SECONDS)
                if any(other.startswith(group + ROUTER_INFIX) for other in listing.states):
                    offsets = _drop_replaced_tasks(committed.read_commits(offsets, TIMEOUT_SECONDS))
        except KafkaRequestError as error:
            if error.is_timeout:  # each further group could take as long
                raise
            log.warning("%s", error.message)
            continue
        lags = Counter[str]()
        for place, offset in offsets.items():
            lags[place[0]] += kafka.count_after(place, offset)
        statuses += [GroupStatus(group, shown_state, topic, lag) for topic, lag in sorted(lags.items())]
    return tuple(statuses)


def _drop_replaced_tasks(commits: Mapping[tuple[str, int], tuple[int, str]]) -> dict[tuple[str, int], int]:
    """Return a worker group's offsets without those that it had committed in the tables' own topics before it got routers.

    Kafka keeps these offsets. They would show a growing lag in topics that only routers read now.
    """
    from fluvial.stream_apps.views.freshness.positions import decode_table_digest

    has_tasks = any(is_task_topic(topic) for topic, _ in commits)
    return {
        place: offset
        for place, (offset, metadata) in commits.items()
        if not has_tasks or is_task_topic(place[0]) or not decode_table_digest(split_revision(metadata)[0])
    }
