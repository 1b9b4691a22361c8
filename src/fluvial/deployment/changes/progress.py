"""Follows the workers' checkpoints until some tables and views have caught up. Commands such as `fluvial apply` poll this.

An "operator" here is a table or view in one of the topics that it reads. Changes pass through a view's topics in order: its
tables' topics, and then the shuffle topic once for each repartition. So the wait has "rounds", and each round waits for the end
offsets that its topics have once the round before is over. With a routed table, a round first waits until the router has copied
the origin into the task topic.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, zip_longest
from typing import NamedTuple

from fluvial.base.transport.admin import KafkaAdmin, partition_counts
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.pause_watch import PauseWatch
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.ledger.balance import has_published
from fluvial.deployment.monitoring.paused_views import find_paused_views
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.freshness.waits import WaitAnnouncer
from fluvial.stream_apps.views.routing.positions import count_unrouted
from fluvial.stream_apps.worker.usage import count_changed_rows

# While a backlog stands still, the commits of the workers are searched for a bad range at this interval.
PAUSE_CHECK_SECONDS = 5.0

AwaitedStep = TableStep | PlannedView


@dataclass(frozen=True, slots=True)
class Backlog:
    """The progress of the first table or view that has not caught up.

    Attributes:
        name: the name of the view or table.
        done: the records that it has processed.
        total: all records that it needs to process.
        is_outdated: whether a worker has checkpointed the present revision of the deployment without running this step.
        pause: why workers have paused the view, if they have.
        changed_rows: how many rows the view has changed in its unfinished partitions. This shows progress even when ``done``
            stands still, because most of the work may follow the last record of a backlog.
    """

    name: str
    done: int
    total: int
    is_outdated: bool = False
    pause: str = ""
    changed_rows: int = 0


class _AwaitedOperator(NamedTuple):
    name: str
    topic: str


class RebuildProgress:
    """Tracks how far the workers are with some steps. In ``steps``, a view must follow the steps that it reads. Blocking."""

    def __init__(self, settings: Settings, deployment: DeploymentRecord, steps: Sequence[AwaitedStep]) -> None:
        self._settings = settings
        self._deployment = deployment
        self._rounds = _list_rounds(steps)
        self._views = [step for step in steps if isinstance(step, PlannedView)]
        self._announcer = WaitAnnouncer(settings)
        tables = [step.table for step in steps if isinstance(step, TableStep)]
        tables += [table for step in steps if isinstance(step, PlannedView) for table in step.tables.values()]
        # The routed tables by task topic. Each is removed once its router has passed the end offsets in `_origin_logs`.
        self._routed_tables = {table.task_topic: table for table in tables if table.division.is_routed}
        origins = [table.topic for table in self._routed_tables.values()]
        self._origin_logs = read_logs(settings, origins) if origins else {}
        # The offsets of the current round's topics when that round began.
        self._logs: Mapping[str, Log] = {}
        topics = {awaited.topic for operators in self._rounds for awaited in operators}
        checkpoints = settings.kafka.topic(checkpoint_topic(settings.worker.group))
        counts = partition_counts(settings.kafka, {*topics, checkpoints})
        places = [StateId(topic, p, settings.worker.generation) for topic in topics for p in range(counts[topic])]
        self._follower = CheckpointFollower(settings.kafka, checkpoints, counts[checkpoints], places)
        self._stretches: Mapping[int, tuple[int, int]] | None = None
        # The partitions in which the operator has caught up and has published all of its rows.
        self._complete: set[int] = set()
        self._pause_watch = PauseWatch(settings.kafka)
        self._last_backlog: Backlog | None = None
        self._next_pause_check = 0.0

    def poll(self) -> Backlog | None:
        """Return what is left; None if all steps have caught up.

        Raises:
            CheckpointError, TransportError: Kafka does not answer.
            BadRangeError: running workers have paused a topic that it waits for.
        """
        backlog = self._find_backlog()
        if backlog is not None:
            self._announcer.announce(self._views)
            self._require_no_pause(backlog)
        return backlog

    def _require_no_pause(self, backlog: Backlog) -> None:
        last = self._last_backlog
        self._last_backlog = backlog
        has_advanced = last is None or (last.name, last.done) != (backlog.name, backlog.done)
        if not has_advanced and self._settings.clients.clock() < self._next_pause_check:
            return
        self._next_pause_check = self._settings.clients.clock() + PAUSE_CHECK_SECONDS
        if has_advanced:
            return
        kafka, group = self._settings.kafka, self._settings.worker.group
        positions = GroupProgress(kafka).positions(group, {awaited.topic for awaited in self._rounds[0]})
        # Without workers, the notes in the commits are from the last workers, which may have had other declarations.
        is_current = (
            any(at.notes.bad_range for at in positions) and KafkaAdmin.connect(kafka).describe_group(group).members
        )
        self._pause_watch.require_no_pause(positions if is_current else ())

    def _find_backlog(self) -> Backlog | None:
        deployed = Deployed(self._deployment, {}, self._follower.poll())
        while self._rounds:
            if (unrouted := self._poll_routers(deployed)) is not None:
                return unrouted
            if not self._logs:  # only now is the output of the earlier rounds complete
                self._logs = read_logs(self._settings, sorted({awaited.topic for awaited in self._rounds[0]}))
            backlog = self._backlog(deployed, *self._rounds[0][0])
            if backlog.done < backlog.total:
                return backlog
            self._skip()
        return None

    def merge_rounds(self) -> None:
        """Await only the records that the topics have now, not the output that follows. Call it before the first poll."""
        self._rounds = [list(dict.fromkeys(chain(*self._rounds)))] if self._rounds else []

    def _skip(self) -> None:
        """Stop waiting for the operator of the last backlog."""
        del self._rounds[0][0]
        if not self._rounds[0]:
            del self._rounds[0]
            self._logs = {}
        self._forget_operator()

    def _forget_operator(self) -> None:
        self._stretches = None
        self._complete = set()

    def _poll_routers(self, deployed: Deployed) -> Backlog | None:
        """Return the backlog of an operator in the next round whose input is not all in its task topic yet."""
        for awaited in (one for one in self._rounds[0] if one.topic in self._routed_tables):
            if not (unrouted := self._count_unrouted(deployed, self._routed_tables[awaited.topic])):
                del self._routed_tables[awaited.topic]
                continue
            self._logs = read_logs(self._settings, [awaited.topic])
            backlog = self._backlog(deployed, *awaited)
            self._logs = {}
            self._forget_operator()
            return replace(backlog, total=backlog.total + unrouted)
        return None

    def _count_unrouted(self, deployed: Deployed, table: SqlTable) -> int:
        """Return how many awaited records are not in a table's task topic yet. Routers from before a rebuild do not count."""
        name = TableStep(table).name
        ends = self._origin_logs.get(table.topic, Log()).end_offsets
        components = (
            manifest.values["components"].get(name) for manifest in deployed.checkpoints_of(table.task_topic).values()
        )
        generations = {
            component["history"].get("router_generation", 0)
            for component in components
            if component is not None and component["generation"] == self._deployment.generation(name)
        }
        progress = GroupProgress(self._settings.kafka)
        return count_unrouted(progress, self._settings, table, dict(enumerate(ends)), generations)

    def _backlog(self, deployed: Deployed, name: str, topic: str) -> Backlog:
        """Return an operator's progress through `_stretches`: the range of offsets that it must read in each partition."""
        if self._stretches is None:
            log = self._logs[topic]
            rebuild = self._deployment.rebuilds.get(name, Rebuild())
            inputs = [one for one in rebuild.inputs if one.topic == topic]
            is_seeded = rebuild.is_unfinished and any(one.seed for one in inputs)
            firsts = next((one.first_offsets for one in inputs), ()) or log.first_offsets
            self._stretches = {
                p: at for p, at in enumerate(zip(firsts, log.end_offsets, strict=False)) if at[0] < at[1]
            }
            if is_seeded:
                # The rows of the seed count as one record, so that even an idle partition is awaited.
                self._stretches = {
                    p: (first - 1, end) for p, (first, end) in enumerate(zip(firsts, log.end_offsets, strict=False))
                }
        reached = {
            state.partition: state.next_offset
            for state in deployed.current(name)
            if state.topic == topic and not state.is_left_out
        }
        checkpoints = deployed.checkpoints_of(topic)
        done = 0
        for partition, (first, end) in self._stretches.items():
            offset = reached.get(partition, first)
            # Old rows are deleted next, so the rows that a backlog holds back must have replaced theirs.
            if offset >= end and has_published(checkpoints[partition].ledger.get(name, {}), max(end, 1)):
                self._complete.add(partition)
            done += (end if partition in self._complete else min(max(offset, first), end - 1)) - first
        total = sum(end - first for first, end in self._stretches.values())
        manifests = {
            place: one
            for place, one in deployed.manifests.items()
            if one.values.get("revision", 0) == self._deployment.revision
        }
        unfinished_partitions = (self._stretches.keys() - self._complete) & reached.keys() & checkpoints.keys()
        return Backlog(
            name,
            done,
            total,
            any(
                manifest.values.get("revision") == self._deployment.revision and partition not in reached
                for partition, manifest in checkpoints.items()
            ),
            next((paused.reason for paused in find_paused_views(manifests) if paused.view == name), ""),
            sum(count_changed_rows(checkpoints[partition].values, name) for partition in unfinished_partitions),
        )


def list_awaited_steps(catalog: Catalog, names: str) -> list[AwaitedStep]:
    """Return the steps that a worker runs for some names (comma separated; empty: all), tables first."""
    return [*map(TableStep, catalog.select_tables(names)), *catalog.select_views(names)]


def _list_rounds(steps: Sequence[AwaitedStep]) -> list[list[_AwaitedOperator]]:
    """Group the operators that can be awaited together. Under traffic, each round takes at least one checkpoint.

    The route of a view includes those of the views that it reads.
    """
    routes = (
        [
            _AwaitedOperator(step.name, topic)
            for topic in ([step.table.task_topic] if isinstance(step, TableStep) else step.route)
        ]
        for step in steps
    )
    return [list(filter(None, operators)) for operators in zip_longest(*routes)]
