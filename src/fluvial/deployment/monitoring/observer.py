"""Observes a whole deployment for `fluvial status` and the API: topics, rates, lag, ledger, tables and servers.

An observation is cheap enough to repeat every few seconds. In this module, ``view`` is often an observation (`DeploymentStatus`),
and ``facts`` are Kafka's offsets and groups. The servers and the checkpoints are queried in parallel, each with a timeout, so
that one that is down does not hide the others. A `DeploymentObserver` keeps its connections and the previous state; the first
state has no rates.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields, replace
from typing import Any

from fluvial.base.cassandra import close, connect, require_answer
from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.counts import count_of
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.formats.division import remove_division_number
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.passed_ranges import PassedRanges
from fluvial.deployment.ledger.balance import LedgerLine, list_ledger_lines
from fluvial.deployment.ledger.ledger_counts import LedgerCounts
from fluvial.deployment.monitoring.incomplete import IncompleteView, find_incomplete_views
from fluvial.deployment.monitoring.inspection import Inspector
from fluvial.deployment.monitoring.kafka_state import GroupState, KafkaObserver, KafkaState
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
from fluvial.deployment.monitoring.server_status import describe_nodes, list_nodes, list_tables, registry_status
from fluvial.deployment.monitoring.servers import UnreachableError, unreachable
from fluvial.deployment.monitoring.stored_tables import summarize_table
from fluvial.deployment.monitoring.view_costs import find_view_costs
from fluvial.deployment.monitoring.view_health import SETTLE_SECONDS, is_undecided
from fluvial.serving.freshness import FreshnessObserver
from fluvial.settings import Settings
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


POLL_SECONDS = 0.5
CHECKPOINTS_SECONDS = 4.0
TABLES_SECONDS = 30.0
INCOMPLETE_VIEWS_SECONDS = 30.0
# Topics with these roles belong to certain tables or views; the topic of alerts belongs to all.
_OWNED_ROLES = frozenset({"events", "rekeyed", "results", "dead-letter"})


class DeploymentObserver:
    """Observes a deployment repeatedly. Blocking; not thread-safe."""

    def __init__(self, settings: Settings, catalog: Catalog, *, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        """Prepare without connecting. ``timeout_seconds`` limits each request for offsets.

        Raises:
            PipelineError: the settings name an unknown table or view.
        """
        self._settings = settings
        self._watch(catalog)
        self._kafka = KafkaObserver(settings.kafka, timeout_seconds)
        self._manifests: dict[StateId, Manifest] = {}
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
            view = DeploymentStatus(self._settings.clients.now_ms(), ways=self._routes)
        else:
            view = replace(view, inspection=self._inspector.read_latest(self._catalog, self._manifests))
        return assess(replace(view, servers=servers, tables=self._tables))

    def observe_once(self, max_sampled_tables: int) -> DeploymentStatus:
        """Return one status, without the health of the servers and without the list of problems that `assess` adds.

        It takes some seconds if a view may be behind. With more than ``max_sampled_tables`` result tables, their rows are not
        sampled.

        Raises:
            FluvialError: Kafka does not answer, or refuses a request.
        """
        view = self._view(self._read_kafka())
        deadline = self._settings.clients.clock() + SETTLE_SECONDS
        view = replace(view, inspection=self._inspector.inspect(self._catalog, self._manifests, max_sampled_tables))
        while is_undecided(view):
            is_last = self._settings.clients.clock() >= deadline
            self._settings.clients.sleep(POLL_SECONDS)
            view = replace(
                view, at=self._settings.clients.now_ms(), freshness=tuple(self._freshness_observer.observe())
            )
            if is_last:
                break
        return view

    def close(self) -> None:
        """Close every connection."""
        self._requests.close()
        self._inspector.close()
        self._kafka.close()
        if self._session is not None:
            close(self._session)
            self._session = None

    def _query_kafka(self) -> ServerView:
        facts = self._read_kafka()
        self._latest = self._view(facts)
        summary = count_of(len(facts.brokers), "broker")
        if lacking := sum(topic.under_replicated for topic in self._latest.topics):
            summary += f", {lacking} partitions under-replicated"
        return ServerView("kafka", True, summary)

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
            self._manifests = self._checkpoints_reader.poll()
            self._checkpoints_read_at = self._settings.clients.clock()
        if self._settings.clients.clock() - self._views_checked_at >= INCOMPLETE_VIEWS_SECONDS:
            self._incomplete_views = find_incomplete_views(self._settings, self._views, self._manifests)
            self._views_checked_at = self._settings.clients.clock()
        return facts

    def _query_registry(self) -> ServerView:
        registry = registry_status(self._settings.registry, self._settings.kafka.topic_prefix)
        return ServerView("registry", True, count_of(len(registry.subjects), "subject"))

    def _query_cassandra(self) -> ServerView:
        if self._session is None:
            for missing in unreachable(self._settings, ["cassandra"]):
                raise UnreachableError(missing.reason)
            self._session = connect(self._settings.cassandra, "read")
        require_answer(self._session)
        if self._settings.clients.clock() - self._tables_at >= TABLES_SECONDS:
            self._tables = list_tables(self._session, self._settings.cassandra.keyspace)
            self._tables_at = self._settings.clients.clock()
        return describe_nodes(list_nodes(self._session))

    def _view(self, facts: KafkaState) -> DeploymentStatus:
        now = self._settings.clients.clock()
        before_at, before = self._before or (now, facts)
        self._before = (now, facts)
        seconds = now - before_at or None
        running_groups = [group for group in self._group_roles if self._find_members(facts, group).members]
        tables = (step for plan in self._plans.values() for step in plan.tables)
        return DeploymentStatus(
            self._settings.clients.now_ms(),
            seconds,
            ways=self._routes,
            topics=tuple(self._list_topics(facts, before, seconds)),
            groups=tuple(self._list_groups(facts, before, seconds)),
            ledger=tuple(ledger_by_topic(self._manifests, facts.ends)),
            aside=tuple(
                SideTopicsView(name, facts.count_offsets(name + DEAD_LETTER_SUFFIX)) for name in self._side_topics
            ),
            tables=self._tables,
            incomplete_views=self._incomplete_views,
            stored_tables=tuple(summarize_table(step, self._manifests, facts.ends) for step in tables),
            freshness=self._freshness,
            paused_views=find_paused_views(self._manifests),
            view_costs=find_view_costs(self._manifests, [view.name for view in self._views]),
            paused_inputs=find_paused_inputs(self._catalog, self._list_notes(facts, self._group_roles), self._passed),
            failing_tasks=find_failing_tasks(self._list_notes(facts, running_groups)),
        )

    def _find_members(self, facts: KafkaState, group: str) -> GroupState:
        """Return the group whose members do a group's work. A router's group only stores offsets, and workers run the router."""
        return facts.groups[self._settings.worker.group if self._group_roles[group] == "worker" else group]

    def _list_notes(self, facts: KafkaState, groups: Iterable[str]) -> Iterator[ServiceNotes]:
        for group in groups:
            for (topic, _), notes in facts.groups[group].notes.items():
                yield ServiceNotes(self._group_roles[group], topic, notes)

    def _list_topics(self, facts: KafkaState, before: KafkaState, seconds: float | None) -> Iterator[TopicView]:
        for name, role in self._roles.items():
            if places := facts.topic(name):
                ends = tuple(facts.ends[place] for place in places)
                rate = _measure_rate(places, before.ends, facts.ends, seconds)
                yield TopicView(name, role, ends, facts.count_offsets(name), rate, facts.count_under_replicated(name))

    def _list_groups(self, facts: KafkaState, before: KafkaState, seconds: float | None) -> Iterator[GroupView]:
        for name, role in self._group_roles.items():
            group = self._find_members(facts, name)
            committed = facts.groups[name].committed
            committed_before = before.groups[name].committed if name in before.groups else committed
            for topic in self._reads[name]:
                if not (places := facts.topic(topic)):
                    continue
                parts = []
                for place in places:
                    lag = facts.lag(name, place)
                    age = facts.ages.get((name, *place)) if lag else 0.0
                    parts.append(PartitionLag(place[1], committed.get(place), facts.ends[place], lag, age))
                ages = [part.lag_seconds for part in parts]
                oldest = max(filter(None, ages), default=None if None in ages else 0.0)
                rate = _measure_rate(places, committed_before, committed, seconds)
                lag = sum(part.lag for part in parts)
                yield GroupView(name, role, group.state, group.members, topic, lag, oldest, rate, tuple(parts))


def _measure_rate(
    places: Iterable[PartitionId],
    before: Mapping[PartitionId, int],
    after: Mapping[PartitionId, int],
    seconds: float | None,
) -> float | None:
    """Return by how much some offsets have grown in a second. That is unknown in the first observation."""
    growth = sum(max(after[place] - before[place], 0) for place in places if place in before and place in after)
    return growth / seconds if seconds else None


def ledger_by_topic(manifests: Mapping[StateId, Manifest], ends: Mapping[tuple[str, int], int]) -> list[LedgerView]:
    """Return one ledger for each topic and each of its readers, summed over the partitions that have a checkpoint.

    It adds up only if it does for every partition, as differences of partitions could cancel each other.
    """
    lines: dict[tuple[str, str], list[LedgerLine]] = {}
    for line in list_ledger_lines(manifests, ends):
        lines.setdefault((line.topic, line.name), []).append(line)
    ledgers = []
    for (topic, name), parts in sorted(lines.items()):
        counts = {count.name: sum(getattr(line, count.name) for line in parts) for count in fields(LedgerCounts)}
        behind = sum(max(0, line.end - line.covered) for line in parts)
        ledgers.append(LedgerView(topic, name, behind, all(line.adds_up for line in parts), **counts))
    return ledgers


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
