"""Follows the records that a view's tables have at one moment, until their rows are in Cassandra.

Such a *probe* notes the ends of the first topics, and waits until their readers have passed these. Only then does it note
the ends of the next topics. It compares offsets, so a reader who waits for it depends on no clock but their own.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from fluvial.stream_apps.views.freshness.positions import MORE_VIEWS, ViewPosition, decode_positions
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.plan.nodes import SHUFFLE
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.transport.groups import GroupPosition

# While a view is stalled, only the oldest probes and the newest are kept.
MAX_PROBES = 16
_NO_POSITION = ViewPosition(-1, 0)


@dataclass(frozen=True, slots=True)
class Offsets:
    """The offsets of the consumer groups by topic. They were read after ``time_ms``, in the order in which records pass them.

    Attributes:
        copiers: those in the source of each copied topic.
        rebuilding: the views with which `fluvial apply` has not finished.
        routers: those in the topic of each routed table.
    """

    time_ms: int
    copiers: Mapping[str, Sequence[GroupPosition]]
    workers: Mapping[str, Sequence[GroupPosition]]
    sinks: Mapping[str, Sequence[GroupPosition]]
    rebuilding: Collection[str] = ()
    routers: Mapping[str, Sequence[GroupPosition]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ViewFreshness:
    """``complete_through`` is in epoch ms, and None while unknown. ``waiting_for`` names what keeps it from advancing."""

    view: str
    complete_through: int | None
    waiting_for: str | None


@dataclass(frozen=True, slots=True)
class _Probe:
    """Each step says what it waits for, and there is none at its end. Unless it ``is_exact``, it has the time of an epoch."""

    time_ms: int
    steps: Iterator[str]
    is_exact: bool


class FreshnessTracker:
    """The probes of one view. ``confirmed_ms`` is the `Offsets.time_ms` of the last one that has ended."""

    def __init__(self, view: PlannedView) -> None:
        self._view = view
        self._offsets = Offsets(0, {}, {}, {})
        self._probes: list[_Probe] = []
        self._positions: dict[str, ViewPosition] = {}
        self.confirmed_ms = 0
        self.freshness = ViewFreshness(view.name, None, None)

    def use_version(self, view: PlannedView) -> None:
        """Continue with the deployed plan. Probes that follow other topics would never end."""
        if view.topics != self._view.topics:
            self._probes = []
            self._positions = {}
        self._view = view

    def update(self, offsets: Offsets) -> None:
        """Begin a probe, and advance all."""
        self._offsets = offsets
        if obstacle := self._find_obstacle():
            self._probes = []
            self._positions = {}
            self.freshness = replace(self.freshness, waiting_for=obstacle)
            return
        self._update_positions()
        probes = self._probes[: MAX_PROBES - 1]
        if all(probe.is_exact for probe in probes) and (epoch := self._find_published_epoch()):
            probes.append(_Probe(epoch, self._await_sinks(), is_exact=False))
        probes.append(_Probe(offsets.time_ms, self._follow_records(), is_exact=True))
        complete_through = self.freshness.complete_through or 0
        reasons = {probe: next(probe.steps, None) for probe in probes}
        for probe in (probe for probe, reason in reasons.items() if reason is None):
            complete_through = max(complete_through, probe.time_ms)
            self.confirmed_ms = max(self.confirmed_ms, probe.time_ms * probe.is_exact)
        self._probes = [probe for probe in probes if reasons[probe] and probe.time_ms > self.confirmed_ms]
        waiting_for = reasons[self._probes[0]] if self._probes else None
        self.freshness = ViewFreshness(self._view.name, complete_through or None, waiting_for)

    def _update_positions(self) -> None:
        """While it is the turn of other views, the last position remains a lower bound."""
        for topic in self._view.topics.values():
            for at in self._offsets.workers[topic]:
                positions = decode_positions(at.metadata)
                if self._view.name in positions or MORE_VIEWS not in positions:
                    self._positions[_name(at)] = positions.get(self._view.name, _NO_POSITION)

    def _find_obstacle(self) -> str | None:
        view = self._view
        offsets = self._offsets
        if view.name in offsets.rebuilding:
            return "the end of `fluvial apply`"
        missing = {*view.topics.values(), view.result_topic} - {*offsets.workers, *offsets.sinks}
        if view.division.is_routed:
            missing |= {table.topic for table in view.tables.values() if not offsets.routers.get(table.topic)}
        return f"the missing topic {min(missing)}" if missing else None

    def _follow_records(self) -> Iterator[str]:
        view = self._view
        table_topics = view.table_topics.values()
        yield from _await_commits("the copier", lambda: self._select_of_tables(self._offsets.copiers))
        yield from _await_commits("the router", lambda: self._select_of_tables(self._offsets.routers))
        yield from self._await_workers(table_topics)
        if SHUFFLE in view.topics:
            epoch = max((position.epoch for _, position in self._list_positions(table_topics)), default=0)
            yield from self._await_epoch(epoch) if epoch else self._await_workers([view.shuffle_topic])
        yield from self._await_sinks()

    def _select_of_tables(self, by_topic: Mapping[str, Sequence[GroupPosition]]) -> list[GroupPosition]:
        return [at for table in self._view.tables.values() for at in by_topic.get(table.topic, ())]

    def _await_workers(self, topics: Collection[str]) -> Iterator[str]:
        ends = {_name(at): at.end for at, _ in self._list_positions(topics)}
        while behind := [
            at for at, position in self._list_positions(topics) if position.published_before < ends.get(_name(at), 0)
        ]:
            yield self._describe_workers(behind)

    def _await_epoch(self, epoch: int) -> Iterator[str]:
        topics = self._view.topics.values()
        while behind := [at for at, position in self._list_positions(topics) if position.epoch < epoch]:
            yield self._describe_workers(behind)

    def _await_sinks(self) -> Iterator[str]:
        return _await_commits("the sink", lambda: self._offsets.sinks[self._view.result_topic])

    def _describe_workers(self, behind: Sequence[GroupPosition]) -> str:
        """Name the cause: other partitions wait for the barriers of one that does not run, or has unread records."""
        partitions = self._list_positions(self._view.topics.values())
        if absent := next((at for at, position in partitions if position is _NO_POSITION), None):
            return f"a worker that runs it in {_name(absent)}"
        unread = [at for at in behind if at.lag] or [at for at, _ in partitions if at.lag]
        slowest = max(unread or behind, key=lambda at: at.lag)
        return f"the worker of {_name(slowest)}{_describe_gap(slowest)}"

    def _find_published_epoch(self) -> int:
        """Return a time for which workers have published all. A view that stays behind ends no other probe for long."""
        view = self._view
        now_ms = self._offsets.time_ms
        if not view.table_topics or any(table.topic in self._offsets.copiers for table in view.tables.values()):
            return 0
        has_shuffle = SHUFFLE in view.topics
        if view.division.is_routed and not has_shuffle:
            return 0  # its marks overtake the records that wait for the router
        positions = self._list_positions([view.shuffle_topic] if has_shuffle else view.topics.values())
        unfinished = (position.epoch for at, position in positions if has_shuffle or position.published_before < at.end)
        time_ms = time_of(min(unfinished, default=0))
        return time_ms if time_ms < now_ms else 0

    def _list_positions(self, topics: Iterable[str]) -> list[tuple[GroupPosition, ViewPosition]]:
        partitions = (at for topic in topics for at in self._offsets.workers[topic])
        return [(at, self._positions.get(_name(at), _NO_POSITION)) for at in partitions]


def _await_commits(service: str, list_partitions: Callable[[], Sequence[GroupPosition]]) -> Iterator[str]:
    ends = {_name(at): at.end for at in list_partitions()}
    while behind := [at for at in list_partitions() if at.next_offset < ends.get(_name(at), 0)]:
        yield f"{service} of {_name(behind[0])}{_describe_gap(behind[0])}"


def _describe_gap(at: GroupPosition) -> str:
    return ", whose next records Kafka has deleted" if at.next_offset < at.begin else ""


def _name(at: GroupPosition) -> str:
    return f"{at.topic}[{at.partition}]"
