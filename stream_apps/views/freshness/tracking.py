"""Finds out through which time a view is complete in Cassandra, and what it waits for.

The API and monitoring use it. Records may pass a copier and a router, and then pass the workers and a sink. A "probe" follows the
records that the view's tables have at one moment. It notes the ends of the first topics, and waits until their consumers have
passed these. Only then does it note the ends of the next topics. When the sink has passed its ends, the view is complete through
the probe's time. Probes compare offsets, so a reader who waits for one depends on no clock but their own.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from fluvial.base.transport.groups import GroupPosition
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.freshness.positions import MORE_VIEWS, ViewPosition, decode_positions
from fluvial.stream_apps.views.messages.epoch_numbers import time_of

# While a view is stalled or rests for its lag, only so many probes are kept.
MAX_PROBES = 16
# After a longer time without an observation, nothing is known about what a view did meanwhile.
MAX_OBSERVATION_GAP_MS = 45_000
# The causes that no service ends by catching up.
UNFINISHED_APPLY = "the end of `fluvial apply`"
MISSING_APPLY = "`fluvial apply` to create its missing topics"
MISSING_WORKER = "a worker that runs it"
_NO_POSITION = ViewPosition(-1, 0)


@dataclass(frozen=True, slots=True)
class Offsets:
    """The offsets of the consumer groups by topic. They were read after ``time_ms``, in the order in which records pass them.

    Attributes:
        copiers: the copiers' offsets in the source of each copied topic.
        rebuilding: the views with which `fluvial apply` has not finished.
        routers: the routers' offsets in the topic of each routed table.
        open_transactions: the topics of tables in which a producer has an open transaction.
    """

    time_ms: int
    copiers: Mapping[str, Sequence[GroupPosition]]
    workers: Mapping[str, Sequence[GroupPosition]]
    sinks: Mapping[str, Sequence[GroupPosition]]
    rebuilding: Collection[str] = ()
    routers: Mapping[str, Sequence[GroupPosition]] = field(default_factory=dict)
    open_transactions: Collection[str] = ()

    def select_positions(self, view: PlannedView) -> list[GroupPosition]:
        """Return the positions of the copiers, workers and sinks that a view needs."""
        groups = [self.copiers.get(table.topic, ()) for table in view.tables.values()]
        groups += [self.workers.get(topic, ()) for topic in view.topics.values()]
        return [at for positions in (*groups, self.sinks.get(view.result_topic, ())) for at in positions]


@dataclass(frozen=True, slots=True)
class ViewFreshness:
    """How far the rows of a view have got.

    Attributes:
        complete_through: in epoch ms, and None while unknown.
        waiting_for: what keeps it from advancing, with the topic and the partition.
        cause: the same reason, with the name of a table instead of a partition.
        waited_seconds: for how long all observations have found records on their way.
        lag_seconds: the lag that the view declares.
    """

    view: str
    complete_through: int | None
    waiting_for: str | None
    cause: str | None = None
    waited_seconds: float = 0.0
    lag_seconds: float = 0.0


class _Wait(NamedTuple):
    """The fields of a `ViewFreshness` that say what it waits for, and why."""

    waiting_for: str
    cause: str


@dataclass(frozen=True, slots=True)
class _Probe:
    """One probe. ``steps`` yields what it waits for, and ends when the probe's records are in Cassandra.

    If it ``is_exact``, ``time_ms`` is when its offsets were read. Otherwise, that is the time of an epoch that workers have
    published.
    """

    time_ms: int
    steps: Iterator[_Wait]
    is_exact: bool


def _thin_out(probes: Sequence[_Probe]) -> list[_Probe]:
    """Make room for one more probe, by dropping those with the closest neighbours. So the rest cover the whole wait evenly."""
    remaining = list(probes)

    def measure_gap_ms(number: int) -> int:
        return remaining[number + 1].time_ms - remaining[number - 1].time_ms

    while len(remaining) >= MAX_PROBES:
        del remaining[min(range(1, len(remaining) - 1), key=measure_gap_ms)]
    return remaining


class FreshnessTracker:
    """Runs the probes of one view. ``freshness`` has the result, and ``confirmed_ms`` the time of the last ended exact probe."""

    def __init__(self, view: PlannedView) -> None:
        self._view = view
        self._offsets = Offsets(0, {}, {}, {})
        self._probes: list[_Probe] = []
        self._positions: dict[str, ViewPosition] = {}
        self._waiting_since_ms = 0
        self.confirmed_ms = 0
        self.freshness = ViewFreshness(view.name, None, None)

    def use_version(self, view: PlannedView) -> None:
        """Continue with the deployed plan. Probes that follow other topics would never end."""
        if view.topics != self._view.topics:
            self._probes = []
            self._positions = {}
        self._view = view

    def update(self, offsets: Offsets) -> None:
        """Begin a probe with newly read offsets, advance all probes, and update ``freshness``."""
        if not self.freshness.waiting_for or offsets.time_ms - self._offsets.time_ms > MAX_OBSERVATION_GAP_MS:
            self._waiting_since_ms = offsets.time_ms
        self._offsets = offsets
        if obstacle := self._find_obstacle():
            self._probes = []
            self._positions = {}
            self._waiting_since_ms = offsets.time_ms
            self.freshness = self._describe(self.freshness.complete_through, obstacle)
            return
        self._update_positions()
        probes = _thin_out(self._probes)
        if all(probe.is_exact for probe in probes) and (epoch := self._find_published_epoch()):
            probes.append(_Probe(epoch, self._await_sinks(), is_exact=False))
        probes.append(_Probe(offsets.time_ms, self._follow_records(), is_exact=True))
        complete_through = self.freshness.complete_through or 0
        reasons = {probe: next(probe.steps, None) for probe in probes}
        for probe in (probe for probe, reason in reasons.items() if reason is None):
            complete_through = max(complete_through, probe.time_ms)
            self.confirmed_ms = max(self.confirmed_ms, probe.time_ms * probe.is_exact)
        self._probes = [probe for probe in probes if reasons[probe] and probe.time_ms > self.confirmed_ms]
        wait = reasons[self._probes[0]] if self._probes else None
        self.freshness = self._describe(complete_through or None, wait)

    def _describe(self, complete_through: int | None, wait: _Wait | None) -> ViewFreshness:
        if wait is None:
            return ViewFreshness(self._view.name, complete_through, None)
        waited_seconds = (self._offsets.time_ms - self._waiting_since_ms) / 1000
        lag_seconds = self._view.declared.lag_ms / 1000
        return ViewFreshness(self._view.name, complete_through, *wait, waited_seconds, lag_seconds)

    def _update_positions(self) -> None:
        """Read the view's positions from the workers' commits. If a commit had no room for it, the last remains a lower bound."""
        for topic in self._view.topics.values():
            for at in self._offsets.workers[topic]:
                positions = decode_positions(at.metadata)
                if self._view.name in positions or MORE_VIEWS not in positions:
                    self._positions[_name(at)] = positions.get(self._view.name, _NO_POSITION)

    def _find_obstacle(self) -> _Wait | None:
        view = self._view
        offsets = self._offsets
        if view.name in offsets.rebuilding:
            return _Wait(UNFINISHED_APPLY, UNFINISHED_APPLY)
        missing = {*view.topics.values(), view.result_topic} - {*offsets.workers, *offsets.sinks}
        if view.division.is_routed:
            missing |= {table.topic for table in view.tables.values() if not offsets.routers.get(table.topic)}
        return _Wait(f"the missing topic {min(missing)}", MISSING_APPLY) if missing else None

    def _follow_records(self) -> Iterator[_Wait]:
        view = self._view
        table_topics = view.table_topics.values()
        yield from self._await_commits("the copier", lambda: self._select_of_tables(self._offsets.copiers))
        yield from self._await_commits("the router", lambda: self._select_of_tables(self._offsets.routers))
        yield from self._await_workers(table_topics)
        if SHUFFLE in view.topics:
            epoch = max((position.epoch for _, position in self._list_positions(table_topics)), default=0)
            yield from self._await_epoch(epoch) if epoch else self._await_workers([view.shuffle_topic])
        yield from self._await_sinks()

    def _select_of_tables(self, by_topic: Mapping[str, Sequence[GroupPosition]]) -> list[GroupPosition]:
        return [at for table in self._view.tables.values() for at in by_topic.get(table.topic, ())]

    def _await_workers(self, topics: Collection[str]) -> Iterator[_Wait]:
        ends = {_name(at): at.end for at, _ in self._list_positions(topics)}
        while behind := [
            at for at, position in self._list_positions(topics) if position.published_before < ends.get(_name(at), 0)
        ]:
            yield self._describe_workers(behind)

    def _await_epoch(self, epoch: int) -> Iterator[_Wait]:
        topics = self._view.topics.values()
        while behind := [at for at, position in self._list_positions(topics) if position.epoch < epoch]:
            yield self._describe_workers(behind)

    def _await_sinks(self) -> Iterator[_Wait]:
        return self._await_commits("the sink", lambda: self._offsets.sinks[self._view.result_topic])

    def _describe_workers(self, behind: Sequence[GroupPosition]) -> _Wait:
        """Name the cause: other partitions wait for the barriers of one that does not run, or has unread records."""
        partitions = self._list_positions(self._view.topics.values())
        if absent := next((at for at, position in partitions if position is _NO_POSITION), None):
            return _Wait(f"{MISSING_WORKER} in {_name(absent)}", MISSING_WORKER)
        unread = [at for at in behind if at.lag] or [at for at, _ in partitions if at.lag]
        slowest = max(unread or behind, key=lambda at: at.lag)
        return self._describe_wait("the worker", slowest)

    def _await_commits(self, service: str, list_partitions: Callable[[], Sequence[GroupPosition]]) -> Iterator[_Wait]:
        ends = {_name(at): at.end for at in list_partitions()}
        while behind := [at for at in list_partitions() if at.next_offset < ends.get(_name(at), 0)]:
            yield self._describe_wait(service, behind[0])

    def _describe_wait(self, service: str, at: GroupPosition) -> _Wait:
        detail = ", whose next records Kafka has deleted" if at.next_offset < at.begin else ""
        if not detail and at.topic in self._offsets.open_transactions:
            detail = ", and a producer's open transaction there"
        table = self._find_table(at)
        cause = f"{service} of table {table}" if table else service
        return _Wait(f"{service} of {_name(at)}{detail}", cause + detail)

    def _find_table(self, at: GroupPosition) -> str | None:
        for name, table in self._view.tables.items():
            if at.topic in (table.topic, table.task_topic) or at in self._offsets.copiers.get(table.topic, ()):
                return name
        return None

    def _find_published_epoch(self) -> int:
        """Return a time through which workers have published all rows, or 0.

        A probe that begins there lets the time of a view advance even while the view stays behind, and its exact probes do not
        end.
        """
        view = self._view
        now_ms = self._offsets.time_ms
        if not view.table_topics or any(table.topic in self._offsets.copiers for table in view.tables.values()):
            return 0
        has_shuffle = SHUFFLE in view.topics
        if view.division.is_routed and not view.has_barriers:
            return 0  # its marks overtake the records that wait for the router
        positions = self._list_positions([view.shuffle_topic] if has_shuffle else view.topics.values())
        unfinished = (position.epoch for at, position in positions if has_shuffle or position.published_before < at.end)
        time_ms = time_of(min(unfinished, default=0))
        return time_ms if time_ms < now_ms else 0

    def _list_positions(self, topics: Iterable[str]) -> list[tuple[GroupPosition, ViewPosition]]:
        partitions = (at for topic in topics for at in self._offsets.workers[topic])
        return [(at, self._positions.get(_name(at), _NO_POSITION)) for at in partitions]


class CopyTracker:
    """Runs the probes of an external table, which only wait for its copier. ``confirmed_ms`` is the last ended probe's time."""

    def __init__(self) -> None:
        # The time of each probe, and the ends that the source had then.
        self._probes: list[tuple[int, dict[int, int]]] = []
        self.confirmed_ms = 0

    def update(self, time_ms: int, positions: Sequence[GroupPosition]) -> None:
        """Begin a probe with the positions of the copier, and end those that it has passed."""
        probes = [*self._probes[: MAX_PROBES - 1], (time_ms, {at.partition: at.end for at in positions})]
        for probe_ms, ends in probes:
            # A source that was created again may end earlier.
            if all(at.next_offset >= min(ends.get(at.partition, 0), at.end) for at in positions):
                self.confirmed_ms = probe_ms
        self._probes = [(probe_ms, ends) for probe_ms, ends in probes if probe_ms > self.confirmed_ms]


def _name(at: GroupPosition) -> str:
    return f"{at.topic}[{at.partition}]"
