"""The state of the whole deployment: topics, rates, lag, ledger, tables, servers; cheap enough for every few seconds.

Kafka, the registry, Cassandra and the checkpoints are queried in parallel, each with a timeout, so that one that is
down does not hide the others. A `DeploymentObserver` keeps its connections and the previous state; the first state has no
rates.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from typing import Any

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.formats.division import remove_division_number
from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError
from fluvial.base.transport.commit_notes import CommitNotes, read_notes
from fluvial.base.transport.group_members import MISSING_GROUP
from fluvial.base.transport.groups import CommittedOffsets
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.passed_ranges import PassedRanges
from fluvial.base.transport.ranges import SMALL_FETCHES, ReadOptions, RecordReader
from fluvial.deployment.ledger.balance import LedgerLine
from fluvial.deployment.ledger.ledger_counts import LedgerCounts
from fluvial.deployment.monitoring.incomplete import IncompleteView, find_incomplete_views
from fluvial.deployment.monitoring.inspection import Inspector
from fluvial.deployment.monitoring.observations import (
    DeploymentStatus,
    GroupView,
    LedgerView,
    PartitionLag,
    ServerView,
    SideTopicsView,
    TableView,
    TopicView,
    ViewRoute,
)
from fluvial.deployment.monitoring.paused_inputs import ServiceNotes, find_failing_tasks, find_paused_inputs
from fluvial.deployment.monitoring.paused_views import find_paused_views
from fluvial.deployment.monitoring.problems import assess
from fluvial.deployment.monitoring.server_requests import ServerRequests
from fluvial.deployment.monitoring.servers import UnreachableError, unreachable
from fluvial.deployment.monitoring.stored_tables import summarize_table
from fluvial.deployment.monitoring.view_costs import find_view_costs
from fluvial.deployment.monitoring.view_health import SETTLE_SECONDS, is_undecided
from fluvial.errors import TransportError
from fluvial.serving.freshness import FreshnessObserver
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from fluvial.stream_apps.declare.alerts import ALERTS_TOPIC
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX, SOURCE_SUFFIX
from fluvial.stream_apps.plan.copy_names import copier_id, letter_topic
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from fluvial.stream_apps.views.freshness.tracking import ViewFreshness
from fluvial.stream_apps.views.routing.positions import router_group

TIMEOUT_SECONDS = 4.0
# Time limit for reading the ages of unprocessed records.
AGES_SECONDS = 1.5


@dataclass(frozen=True, slots=True)
class GroupState:
    """A consumer group. ``state`` is Kafka's name of its state, or ``missing``."""

    state: str
    members: int
    committed: Mapping[PartitionId, int]
    notes: Mapping[PartitionId, CommitNotes] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class KafkaState:
    """Begin and end offsets by topic and partition, and the number of under-replicated partitions by topic."""

    brokers: int
    begins: Mapping[PartitionId, int]
    ends: Mapping[PartitionId, int]
    under_replicated: Mapping[str, int]
    groups: Mapping[str, GroupState]
    ages: Mapping[tuple[str, str, int], float]

    def topic(self, name: str) -> list[PartitionId]:
        """Return the partitions of a topic, in order."""
        return sorted(p for p in self.ends if p[0] == name)

    def lag(self, group: str, place: PartitionId) -> int:
        """Return the number of records that the group has not committed."""
        at = max(self.groups[group].committed.get(place, 0), self.begins[place])
        return max(self.ends[place] - at, 0)


class KafkaObserver:
    """Queries Kafka repeatedly with the same connections. Must be closed."""

    def __init__(self, kafka: KafkaSettings, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        self._timeout_seconds = timeout_seconds
        self._kafka = kafka
        self._admin = KafkaAdmin.connect(kafka, timeout_seconds)
        self._committed: dict[str, CommittedOffsets] = {}
        self._reader = RecordReader(kafka, ReadOptions("fluvial-look", SMALL_FETCHES, AGES_SECONDS))

    def observe(self, topics: Iterable[str], groups: Mapping[str, Sequence[str]]) -> KafkaState:
        """Return the state of the topics, and of each group in its own topics.

        Raises:
            TransportError: Kafka does not answer.
        """
        metadata = self._admin.metadata()
        partitions = {name: metadata.topics[name].partitions for name in topics if name in metadata.topics}
        places = [(name, partition) for name in partitions for partition in partitions[name]]
        state = KafkaState(
            brokers=len(metadata.brokers),
            begins=self._admin.first_offsets(places),
            ends=self._admin.end_offsets(places),
            under_replicated={
                name: sum(len(p.isrs) < len(p.replicas) for p in partitions[name].values()) for name in partitions
            },
            groups={name: self._read_group(name, [p for p in places if p[0] in groups[name]]) for name in groups},
            ages={},
        )
        return replace(state, ages=self._read_ages(state, groups))

    def close(self) -> None:
        """Close the connections."""
        for committed in self._committed.values():
            committed.close()
        self._committed = {}
        self._reader.close()

    def _read_group(self, name: str, places: list[PartitionId]) -> GroupState:
        if name not in self._committed:
            self._committed[name] = CommittedOffsets(self._kafka, name)
        commits = self._committed[name].read_commits(places, self._timeout_seconds)
        committed = {place: offset for place, (offset, _) in commits.items()}
        notes = {place: read_notes(metadata) for place, (_, metadata) in sorted(commits.items())}
        try:
            group = self._admin.describe_group(name)
        except TransportError as error:
            if isinstance(error, KafkaRequestError) and error.is_timeout:
                raise  # its services would be shown as stopped
            group = MISSING_GROUP
        return GroupState(group.state, len(group.members), committed, notes)

    def _read_ages(self, state: KafkaState, groups: Mapping[str, Sequence[str]]) -> dict[tuple[str, str, int], float]:
        """Return the age in seconds of each group's oldest uncommitted records, without those not received in time."""
        ages: dict[tuple[str, str, int], float] = {}
        deadline = self._kafka.clients.clock() + AGES_SECONDS
        for group, topics in groups.items():
            lags = {place: state.lag(group, place) for place in state.ends if place[0] in topics}
            offsets = {place: state.ends[place] - lag for place, lag in lags.items() if lag}
            with suppress(TransportError):
                for (topic, partition), record in self._reader.read_first(offsets):
                    ages[group, topic, partition] = max(0.0, self._kafka.clients.wall_clock() - record.timestamp / 1000)
            if self._kafka.clients.clock() > deadline:
                break
        return ages


POLL_SECONDS = 0.5
CHECKPOINTS_SECONDS = 4.0
TABLES_SECONDS = 30.0
INCOMPLETE_VIEWS_SECONDS = 30.0
# Topics with these roles belong to certain tables or views; that of alerts belongs to all.
_OWNED_ROLES = frozenset({"events", "rekeyed", "results", "dead-letter"})


class DeploymentObserver:
    """Observes a deployment repeatedly. Blocking; not thread-safe."""

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        *,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        timeout_seconds: float = TIMEOUT_SECONDS,
    ) -> None:
        """Prepare without connecting. ``timeout_seconds`` limits each request for offsets.

        Raises:
            PipelineError: the settings name an unknown table or view.
        """
        # Imported in this thread: confluent_kafka has circular imports, which fail if two threads run them at once.
        import fluvial.base.transport.registry  # noqa: F401

        self._settings = settings
        self._wall_ms = wall_ms
        self._watch(catalog)
        self._kafka = KafkaObserver(settings.kafka, timeout_seconds)
        self._kept: dict[StateId, Manifest] = {}
        self._checkpoints_read_at = self._tables_at = float("-inf")
        self._incomplete_views: tuple[IncompleteView, ...] = ()
        self._views_checked_at = float("-inf")
        self._freshness_observer = FreshnessObserver(settings, catalog, self._views, timeout_seconds)
        self._freshness: tuple[ViewFreshness, ...] = ()
        self._session: Any = None
        self._tables: tuple[TableView, ...] = ()
        self._requests = ServerRequests(settings)
        self._inspector = Inspector(settings)
        self._passed = PassedRanges(settings.kafka)
        self._latest: DeploymentStatus | None = None
        self._before: tuple[float, KafkaState] | None = None

    def _watch(self, catalog: Catalog) -> None:
        """Choose the topics and groups to observe."""
        settings = self._settings
        self._catalog = catalog
        catalog.check_names(settings.worker.pipelines)
        self._views = catalog.select_views(settings.worker.pipelines)
        self._plans = catalog.plans(settings.worker.pipelines)
        self._routes = tuple(
            ViewRoute(view.name, topic, view.result_topic, self._plans[topic].dead_letter_topic, view.name)
            for view in self._views
            for topic in view.topics.values()
        )
        self._checkpoints = settings.kafka.topic(checkpoint_topic(settings.worker.group))
        origin_topics = dict.fromkeys(map(remove_division_number, self._plans))
        own_topics = {*self._plans, *origin_topics, *(w.result_topic for w in self._routes)}
        own_topics |= {topic + DEAD_LETTER_SUFFIX for topic in own_topics}
        self._roles: dict[str, str] = {
            t.name: t.role for t in catalog.topics if t.name in own_topics or t.role not in _OWNED_ROLES
        }
        self._roles[self._checkpoints] = "checkpoints"
        written = list(dict.fromkeys(route.result_topic for route in self._routes))
        written += [settings.kafka.topic(ALERTS_TOPIC)] if any(view.declared.alert for view in self._views) else []
        self._reads = {settings.worker.group: tuple(self._plans), settings.sink.group: tuple(written)}
        self._group_roles = {settings.worker.group: "worker", settings.sink.group: "sink"}
        for table in catalog.select_tables(settings.worker.pipelines) if catalog.division.is_routed else ():
            group = router_group(settings, table)
            self._reads[group] = (table.topic,)
            self._group_roles[group] = "worker"
        for topic in catalog.external_topics(settings.worker.pipelines):
            assert topic.source is not None
            group = copier_id(settings.kafka, topic.name)
            self._reads[group], self._group_roles[group] = (topic.source.topic,), "copier"
            self._roles |= {topic.source.topic: "external", letter_topic(topic.name): "dead-letter"}
        self._side_topics = [
            *origin_topics,
            *(t.name + SOURCE_SUFFIX for t in catalog.external_topics(settings.worker.pipelines)),
        ]
        self._checkpoints_reader: CheckpointFollower | None = None

    def observe(self) -> DeploymentStatus:
        """Return the current state. While Kafka is slow, that is the last one that could be read."""
        servers = self._requests.ask(
            {"kafka": self._query_kafka, "registry": self._query_registry, "cassandra": self._query_cassandra}
        )
        view = self._latest
        if view is None or servers[0].state == "down":
            view = DeploymentStatus(self._wall_ms(), ways=self._routes)
        else:
            view = replace(view, inspection=self._inspector.read_latest(self._catalog, self._kept))
        return assess(replace(view, servers=servers, tables=self._tables))

    def observe_once(self, max_sampled_tables: int) -> DeploymentStatus:
        """Return the state without that of the servers, not yet assessed. Takes some seconds if a view may be behind.

        Raises:
            FluvialError: Kafka does not answer, or refuses a request.
        """
        view = self._view(self._read_kafka())
        deadline = self._settings.clients.clock() + SETTLE_SECONDS
        view = replace(view, inspection=self._inspector.inspect(self._catalog, self._kept, max_sampled_tables))
        while is_undecided(view):
            is_last = self._settings.clients.clock() >= deadline
            self._settings.clients.sleep(POLL_SECONDS)
            view = replace(view, at=self._wall_ms(), freshness=tuple(self._freshness_observer.observe()))
            if is_last:
                break
        return view

    def close(self) -> None:
        """Close every connection."""
        self._requests.close()
        self._inspector.close()
        self._kafka.close()
        if self._session is not None:
            from fluvial.base.cassandra import close

            close(self._session)
            self._session = None

    def _query_kafka(self) -> ServerView:
        facts = self._read_kafka()
        self._latest = self._view(facts)
        return _brokers(facts)

    def _read_kafka(self) -> KafkaState:
        facts = self._kafka.observe(self._roles, self._reads)
        self._freshness = tuple(self._freshness_observer.observe())
        catalog = (
            self._freshness_observer.catalog if self._views else read_deployed_catalog(self._settings, self._catalog)
        )
        if catalog is not self._catalog:
            self._watch(catalog)
            self._checkpoints_read_at = float("-inf")
            facts = self._kafka.observe(self._roles, self._reads)
        partitions = len(facts.topic(self._checkpoints))
        if partitions and self._settings.clients.clock() - self._checkpoints_read_at >= CHECKPOINTS_SECONDS:
            if self._checkpoints_reader is None:
                places = [
                    StateId(t, p, self._settings.worker.generation) for t in self._plans for _, p in facts.topic(t)
                ]
                self._checkpoints_reader = CheckpointFollower(
                    self._settings.kafka, self._checkpoints, partitions, places
                )
            self._kept = self._checkpoints_reader.poll()
            self._checkpoints_read_at = self._settings.clients.clock()
        if self._settings.clients.clock() - self._views_checked_at >= INCOMPLETE_VIEWS_SECONDS:
            self._incomplete_views = find_incomplete_views(self._settings, self._views, self._kept)
            self._views_checked_at = self._settings.clients.clock()
        return facts

    def _query_registry(self) -> ServerView:
        from fluvial.deployment.monitoring.servers import registry_status

        found = registry_status(self._settings.registry, self._settings.kafka.topic_prefix)
        return ServerView("registry", True, f"{len(found.subjects)} subjects")

    def _query_cassandra(self) -> ServerView:
        from fluvial.base.cassandra import connect, require_answer
        from fluvial.deployment.monitoring.servers import table_sizes

        if self._session is None:
            for missing in unreachable(self._settings, ["cassandra"]):
                raise UnreachableError(missing.reason)
            self._session = connect(self._settings.cassandra, "read")
        require_answer(self._session)
        hosts = list(self._session.cluster.metadata.all_hosts())
        down = sorted(str(h.address) for h in hosts if not h.is_up)
        if self._settings.clients.clock() - self._tables_at >= TABLES_SECONDS:
            sizes = table_sizes(self._session, self._settings.cassandra.keyspace)
            self._tables = tuple(TableView(*table) for table in sizes.items())
            self._tables_at = self._settings.clients.clock()
        message = f"{len(hosts) - len(down)} of {len(hosts)} nodes up"
        return ServerView("cassandra", not down, message + (f", down: {', '.join(down)}" if down else ""))

    def _view(self, facts: KafkaState) -> DeploymentStatus:
        now, before = self._settings.clients.clock(), self._before
        seconds = now - before[0] if before else None
        at = self._wall_ms()
        self._before = (now, facts)
        rates = Rates(before[1], seconds) if before and seconds else None
        ends = dict(facts.ends)
        running_groups = [group for group in self._group_roles if self._find_members(facts, group).members]
        return DeploymentStatus(
            at, seconds, (), self._routes,
            tuple(self._topic(facts, name, rates) for name in self._roles if facts.topic(name)),
            tuple(self._groups(facts, rates)), tuple(ledger_by_topic(self._kept, ends)),
            tuple(side_topic_counts(facts, self._side_topics)), self._tables, self._incomplete_views,
            tuple(summarize_table(step, self._kept, ends) for plan in self._plans.values() for step in plan.tables),
            self._freshness, find_paused_views(self._kept),
            find_view_costs(self._kept, [view.name for view in self._views]),
            find_paused_inputs(self._catalog, self._list_notes(facts, self._group_roles), self._passed),
            find_failing_tasks(self._list_notes(facts, running_groups)),
        )  # fmt: skip

    def _find_members(self, facts: KafkaState, group: str) -> GroupState:
        """The group of a router only stores offsets. Workers run it."""
        return facts.groups[self._settings.worker.group if self._group_roles[group] == "worker" else group]

    def _list_notes(self, facts: KafkaState, groups: Iterable[str]) -> Iterator[ServiceNotes]:
        for group in groups:
            for (topic, _), notes in facts.groups[group].notes.items():
                yield ServiceNotes(self._group_roles[group], topic, notes)

    def _topic(self, facts: KafkaState, name: str, rates: "Rates | None") -> TopicView:
        places = facts.topic(name)
        return TopicView(
            name,
            self._roles[name],
            tuple(facts.ends[p] for p in places),
            records_of(facts, name),
            rates.written(facts, name) if rates else None,
            facts.under_replicated.get(name, 0),
        )

    def _groups(self, facts: KafkaState, rates: "Rates | None") -> "list[GroupView]":
        found = []
        for group, role in self._group_roles.items():
            g = self._find_members(facts, group)
            for topic in self._reads[group]:
                parts = tuple(partition_lag(facts, group, place) for place in facts.topic(topic))
                if not parts:
                    continue
                unknown = any(p.lag_seconds is None for p in parts)
                ages = [p.lag_seconds for p in parts if p.lag_seconds is not None]
                found.append(
                    GroupView(
                        group, role, g.state, g.members, topic, sum(p.lag for p in parts),
                        None if unknown and not any(ages) else max(ages, default=0.0),
                        rates.handled(facts, group, topic) if rates else None, parts,
                    )
                )  # fmt: skip
        return found


def _brokers(facts: KafkaState) -> ServerView:
    lacking = sum(facts.under_replicated.values())
    message = f"{facts.brokers} brokers" if facts.brokers != 1 else "1 broker"
    return ServerView("kafka", True, message + (f", {lacking} partitions under-replicated" if lacking else ""))


class Rates:
    """Rates since the previous observation."""

    def __init__(self, before: KafkaState, seconds: float) -> None:
        self._before = before
        self._seconds = seconds

    def written(self, facts: KafkaState, topic: str) -> float:
        """Return the number of records written to a topic per second."""
        new = sum(max(0, facts.ends[p] - self._before.ends.get(p, facts.ends[p])) for p in facts.topic(topic))
        return new / self._seconds

    def handled(self, facts: KafkaState, group: str, topic: str) -> float:
        """Return the number of records of a topic that a group has committed per second."""
        now = facts.groups[group].committed
        before = self._before.groups[group].committed if group in self._before.groups else now
        return sum(max(0, now[p] - before.get(p, now[p])) for p in facts.topic(topic) if p in now) / self._seconds


def ledger_by_topic(manifests: Mapping[StateId, Manifest], ends: Mapping[tuple[str, int], int]) -> list[LedgerView]:
    """Return one ledger for each topic and each of its readers, summed over the partitions that have a checkpoint.

    It adds up only if it does for every partition, as differences of partitions could cancel each other.
    """
    lines: dict[tuple[str, str], list[LedgerLine]] = {}
    for place, manifest in manifests.items():
        end = ends.get((place.topic, place.partition), 0)
        for name, counts in manifest.ledger.items():
            line = LedgerLine.from_checkpoint(place, name, counts, manifest.next_offset, end)
            lines.setdefault((place.topic, name), []).append(line)
    return [_summed(topic, name, parts) for (topic, name), parts in sorted(lines.items())]


def _summed(topic: str, name: str, parts: list[LedgerLine]) -> LedgerView:
    counts = {count.name: sum(getattr(line, count.name) for line in parts) for count in fields(LedgerCounts)}
    behind = sum(max(0, line.end - line.covered) for line in parts)
    return LedgerView(topic, name, behind, all(line.adds_up for line in parts), **counts)


def partition_lag(facts: KafkaState, group: str, place: tuple[str, int]) -> PartitionLag:
    """Return the progress of a group in a partition."""
    lag = facts.lag(group, place)
    age = facts.ages.get((group, *place)) if lag else 0.0
    return PartitionLag(place[1], facts.groups[group].committed.get(place), facts.ends[place], lag, age)


def side_topic_counts(facts: KafkaState, topics: Iterable[str]) -> list[SideTopicsView]:
    """Return the numbers of dead letters of source topics."""
    return [SideTopicsView(t, records_of(facts, t + DEAD_LETTER_SUFFIX)) for t in topics]


def records_of(facts: KafkaState, topic: str) -> int:
    """Return the number of offsets in a topic."""
    return sum(facts.ends[p] - facts.begins[p] for p in facts.topic(topic))


def status_metrics(view: DeploymentStatus) -> Iterator[MetricFamily]:
    """Return metrics of servers, lag, the ledger and dead letters."""
    yield MetricFamily(metrics.SERVER_UP, {(s.name,): float(s.ok) for s in view.servers})
    yield MetricFamily(metrics.UNDER_REPLICATED, {(t.name,): t.under_replicated for t in view.topics})
    ends = {(t.name, str(p)): float(end) for t in view.topics for p, end in enumerate(t.ends)}
    yield MetricFamily(metrics.LATEST_OFFSET, ends)
    parts = [((g.group, g.topic, str(p.partition)), p) for g in view.groups for p in g.partitions]
    yield MetricFamily(metrics.GROUP_LAG, {labels: p.lag for labels, p in parts})
    ages = {labels: p.lag_seconds for labels, p in parts if p.lag_seconds is not None}
    yield MetricFamily(metrics.GROUP_LAG_SECONDS, ages)
    complete = {(one.view,): one.complete_through / 1000 for one in view.freshness if one.complete_through is not None}
    yield MetricFamily(metrics.VIEW_COMPLETE_THROUGH, complete)
    # Zero only if every partition adds up: in a sum, differences of partitions could cancel each other.
    apart = {(x.topic, x.name): 0 if x.adds_up else max(1, abs(x.records - x.outcomes)) for x in view.ledger}
    yield MetricFamily(metrics.LEDGER_DIFFERENCE, apart)
    yield MetricFamily(metrics.SIDE_TOPIC_RECORDS, {(a.topic, "dead-letter"): a.dead_letters for a in view.aside})
