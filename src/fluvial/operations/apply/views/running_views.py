"""Decides which running views a new or rebuilt reader continues, instead of computing them again.

Planning and seeding both use this module. The reader gets a copy of each such view from the checkpoints, and gives that up when
it has caught up. Until then, the copy sends shuffled records under the name of its original. So it must do exactly what the
original does, and any doubt is an obstacle.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from fluvial.base.transport.deployment import FrozenRows, ViewRebuild
from fluvial.base.transport.erased import read_skipped_by_views
from fluvial.base.transport.offsets import PartitionId
from fluvial.deployment.changes.views.deployed_tables import DeployedCheckpoints
from fluvial.operations.apply.histories import ViewHistories, ViewHistory
from fluvial.operations.apply.loading.states import StoredStates
from fluvial.stream_apps.checkpoints.snapshots import part_of
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.expiry.listed_rows import find_dropped_rows
from fluvial.stream_apps.plan.views.nodes import SHUFFLE, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.readable import can_read_output
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.runtime.view_operator import split_runners
from fluvial.stream_apps.views.runtime.view_runner import StoredPosition, read_applied_times
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.worker.operators.protocol import Arrays
from fluvial.stream_apps.worker.rebuilds import StageRebuilds, view_generations
from fluvial.stream_apps.worker.shared_state import SHARES, SOURCE, SOURCE_HISTORY

_Component = Mapping[str, Any]
# The states of runners, by partition and by the name of their view.
_Runners = dict[PartitionId, dict[str, Arrays]]


class Start(NamedTuple):
    """The offset at which the new views begin in a partition, and the state of the ``table`` at that offset.

    ``table`` is None in the shuffle topic, and before the partition's first checkpoint.
    """

    offset: int
    table: Arrays | None = None


class _ObstacleError(Exception):
    """Says why a view cannot be continued. Its text follows "because"."""


class _ExpiryObstacleError(_ObstacleError):
    """An obstacle that a rebuild does not remove, because that would continue the view's state."""


class RunningViews:
    """The checkpoints of the views that some new readers scan.

    Its methods block, and raise a `FluvialError` if a server does not answer.

    Attributes:
        starts: where the new views begin in each partition of the continued views. All begin there, so that they share work too.
        effects: the texts that the plan shows about these decisions, by reader.
        continued: for each reader, the views whose state it continues.
        cutoffs: for each reader and continued view, the rows that only that view's table still has, by partition.
    """

    def __init__(self, checkpoints: DeployedCheckpoints, catalog: Catalog, histories: ViewHistories) -> None:
        self.checkpoints = checkpoints
        self._histories = histories
        self._settings = checkpoints.settings
        self._deployment = checkpoints.deployment
        self._plans = catalog.plans()
        self._load_snapshots = cache(checkpoints.load_component)
        self._runners = defaultdict[str, _Runners](dict)
        self.starts: dict[PartitionId, Start] = {}
        self.effects = defaultdict[str, list[str]](list)
        self.continued = defaultdict[str, set[str]](set)
        self.cutoffs = defaultdict[str, dict[str, list[tuple[FrozenRows, ...]]]](dict)

    @property
    def topics(self) -> set[str]:
        """The topics in which the new views need seeds."""
        return {topic for topic, _ in self.starts}

    def select_states(self, reader: str, place: PartitionId) -> Mapping[str, Arrays]:
        """Return the states of the views that a reader continues in a partition, by their names."""
        return self._runners[reader].get(place, {})

    def choose(self, readers: Sequence[PlannedView], intact_topics: Collection[str]) -> None:
        """Decide which views each of the new readers continues.

        ``intact_topics`` are the topics whose logs and rows the change leaves as they are.
        """
        new_digests = {reader.name: reader.digest for reader in readers}
        for reader in readers:
            continued: set[str] = set()
            # Readers come first, because each brings its own states of the views that it reads.
            for view in reversed(reader.parts[:-1]):
                if view.name in continued or new_digests.get(view.name) == view.digest or self._is_unused(view):
                    continue
                try:
                    if view.name in new_digests:
                        raise _ObstacleError("it gets the plan of another release")
                    self._continue(view, reader, _list_read_parts(view, reader, continued), intact_topics)
                except _ObstacleError as obstacle:
                    self.effects[reader.name].append(_describe_obstacle(view, obstacle))
                else:
                    continued.update(part.name for part in view.parts)
                    self.continued[reader.name].add(view.name)
                    self.effects[reader.name].append(f"begin with the rows of view {view.name}, and share its work")

    def _is_unused(self, view: PlannedView) -> bool:
        """Return whether it has had no input. A reader then begins at the first record too, which needs no seed."""
        logs = read_logs(self._settings, list(view.table_topics.values()))
        return not self._is_seeded(view) and not any(any(log.end_offsets) for log in logs.values())

    def _is_seeded(self, view: PlannedView) -> bool:
        return any(table.seed for table in self._find_rebuild(view).inputs)

    def _find_rebuild(self, view: PlannedView) -> ViewRebuild:
        return self._deployment.view_rebuild(view.name)

    def _continue(
        self, view: PlannedView, reader: PlannedView, read_parts: Sequence[PlannedView], intact_topics: Collection[str]
    ) -> None:
        """Give a reader the states of a view in all partitions, or raise an `_ObstacleError` and change nothing."""
        starts: dict[PartitionId, Start] = {}
        runners: _Runners = {}
        for place, start, states in self._load_partitions(view):
            if place[0] not in intact_topics:
                raise _ObstacleError("this change also repairs or replaces some input")
            if self.starts.get(place, start).offset != start.offset:
                raise _ObstacleError("it is not at the offsets of the other views")
            chosen_states = self.select_states(reader.name, place)
            _require_same_inputs(view, states, chosen_states)
            starts[place] = start
            runners[place] = {**states, **chosen_states}
        self.cutoffs[reader.name] |= {part.name: list(self._list_cutoffs(part, runners)) for part in read_parts}
        self.starts |= starts
        self._runners[reader.name] |= runners

    def _list_cutoffs(self, view: PlannedView, runners: _Runners) -> Iterator[tuple[FrozenRows, ...]]:
        """Yield for each partition of a view's last node the rows that it has dropped, or has never computed."""
        last_topic = view.with_division(self._deployment.division).topics[view.nodes[-1].traits.place]
        for states in (states for (topic, _), states in runners.items() if topic == last_topic):
            horizons, clock_ms = read_applied_times(states[view.name]) if states else ({}, 0)
            if (dropped_rows := find_dropped_rows(view, horizons, clock_ms)) is None:
                raise _ExpiryObstacleError(f"no time tells which rows of {view.name} can still change")
            cutoffs = (*dropped_rows, *filter(None, [self._find_rebuild(view).frozen_rows]))
            if cutoffs and not self._histories.get(view.name, ViewHistory()).is_readable:
                raise _ObstacleError(f"the table of {view.name} lacks rows")
            yield cutoffs

    def _load_partitions(self, view: PlannedView) -> Iterator[tuple[PartitionId, Start, dict[str, Arrays]]]:
        topics = list(view.topics.values())
        states = {(topic, at): one for topic in topics for at, one in self._load_snapshots(topic, view.name).items()}
        stored = StoredStates(self._deployment, states, read_logs(self._settings, topics))
        for obstacle in self._find_obstacles(view, stored):
            raise _ObstacleError(obstacle)
        for table, topic in view.topics.items():
            log = stored.logs[topic]
            for number, end in enumerate(log.end_offsets):
                if (topic, number) in states:
                    component = states[topic, number]["components"][view.name]
                    if not log.first_offsets[number] <= component["next_offset"] <= end:
                        raise _ObstacleError(f"{topic} does not have the records that follow its checkpoint")
                    rows = None if table == SHUFFLE else self._find_table(view, table, number, component)
                    runners = split_runners(view, topic, component["generation"], component["arrays"])
                    yield (topic, number), Start(component["next_offset"], rows), runners
                elif end or SHUFFLE in view.topics or self._load_table(view, table, number):
                    raise _ObstacleError(f"it has no checkpoint in {topic}[{number}]")
                else:
                    yield (topic, number), Start(0), {}

    def _find_obstacles(self, view: PlannedView, stored: StoredStates) -> Iterator[str]:
        components = stored.list_components(view.name)
        yield from stored.find_missing_states(view.name, view.topics.values())
        if not all(view.matches(component["fingerprint"]) for component in components):
            yield "it has the plan of another release"
        if stored.has_stopped(view.name):
            yield "it is paused or left out"
        has_losses = any(loss.kind != "former" for loss in self._find_rebuild(view).losses)
        if has_losses or any(component["skipped"] for component in components):
            yield "it is incomplete"

    def _load_table(self, view: PlannedView, table: str, number: int) -> _Component | None:
        snapshot = self._load_snapshots(view.topics[table], TABLE_PREFIX + table).get(number)
        return snapshot["components"][TABLE_PREFIX + table] if snapshot else None

    def _find_table(self, view: PlannedView, table: str, number: int, component: _Component) -> Arrays:
        """Return the rows of a table at the offset of a view. A view that is behind, or has just caught up, has a copy."""
        if (stored := self._load_table(view, table, number)) is None:
            raise _ObstacleError(f"table {table} has no checkpoint")
        history = TableHistory.from_json(stored["history"])
        offset = component["next_offset"]
        if SHARES in component:
            if offset == stored["next_offset"]:
                return dict(stored["arrays"])
        elif offset <= stored["next_offset"] and _is_plain_copy(component, history):
            plan = self._plans[view.topics[table]]
            generations = view_generations([plan], self._deployment)
            erased = read_skipped_by_views(self._settings.kafka, [plan.origin_topic], generations)
            rebuilds = StageRebuilds(plan, number, self._deployment, skipped_by_views=erased)
            if rebuilds.skip_same_events(TABLE_PREFIX + table, view.name, 0):
                return part_of(SOURCE, component["arrays"])
        raise _ObstacleError(f"it has its own rows of table {table}")


def _is_plain_copy(component: _Component, of_table: TableHistory) -> bool:
    """Return whether a view's copy of a table only lacks later records."""
    history = TableHistory.from_json(component[SOURCE_HISTORY])
    has_same_columns = [one.columns for one in history.periods] == [one.columns for one in of_table.periods]
    has_differed = any(generation >= 0 for generation in component["arrays"].get("differs_from", ()))
    # The frozen states of the new views are those at the table's horizon.
    has_same_events = (history.missing_records, history.horizon_ms) == (of_table.missing_records, of_table.horizon_ms)
    return has_same_columns and has_same_events and not has_differed


def _list_read_parts(view: PlannedView, reader: PlannedView, continued: Collection[str]) -> list[PlannedView]:
    """Return the parts of a view that must give their rows to the plans that begin without a state, if they all can."""
    names = {part.name for part in view.parts}
    new_parts = [part for part in reader.parts if part.name not in names and part.name not in continued]
    scanned_names = {node.view_name for part in new_parts for node in part.nodes if isinstance(node, ViewScan)}
    read_parts = [part for part in view.parts if part.name in scanned_names]
    for part in read_parts:
        if not can_read_output(part):
            raise _ObstacleError(f"the workers do not store all rows of {part.name}")
    return read_parts


def _require_same_inputs(view: PlannedView, states: Mapping[str, Arrays], chosen: Mapping[str, Arrays]) -> None:
    """Check that a view would do the same with the states of its inputs that a reader has from another view."""
    exchanges = (one for part in view.parts if part.name not in chosen for one in part.exchanges.values())
    sends_from_shuffle = any(exchange.inputs[0].traits.place == SHUFFLE for exchange in exchanges)
    for part in (part for part in view.parts if part.name in states and part.name in chosen):
        both = (states[part.name], chosen[part.name])
        lineages = {StoredPosition(*state["part"].tolist()).lineage for state in both}
        # Records for another address may come at other offsets, and these decide what the view sends.
        addresses = {state["address"].tobytes() for state in both}
        if len(lineages) > 1 or (sends_from_shuffle and part.exchanges and len(addresses) > 1):
            raise _ObstacleError(f"it and another view each have their own state of {part.name}")


def _describe_obstacle(view: PlannedView, obstacle: _ObstacleError) -> str:
    effect = f"compute view {view.name} again, because"
    if isinstance(obstacle, _ExpiryObstacleError):
        return f"{effect} {obstacle}"
    names = ",".join(part.name for part in view.parts)
    return f"{effect} {obstacle}; with --rebuild {names}, they begin together and share their work"
