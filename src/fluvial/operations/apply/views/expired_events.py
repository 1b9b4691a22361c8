"""Finds the frozen states with which a new or rebuilt view begins. For plan and apply alike.

A first stateful node can take the state of any view that has all it needs. A state that lacks some of its columns must be the
view's own.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache, cached_property, partial

from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.views.edits.earlier_names import ABSENT_SUFFIX
from fluvial.deployment.changes.views.table_inputs import TableInputs
from fluvial.errors import LostFileError
from fluvial.operations.apply.views.adaptations import Adaptation, StoredState, can_lack, plan_adaptation
from fluvial.stream_apps.checkpoints.frozen_states import (
    FROZEN_AT,
    FROZEN_CONTENTS,
    FROZEN_LACKS,
    FROZEN_NODES,
    LATE_NODES,
    Component,
    rank_completeness,
    select_frozen_state,
)
from fluvial.stream_apps.checkpoints.snapshots import list_segments
from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms, remove_suffixes
from fluvial.stream_apps.plan.views.expiry.completeness import FrozenTimes
from fluvial.stream_apps.plan.views.expiry.contents import FrozenContents
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import FirstStatefulNode, list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.lacking_columns import Lacks, merge_lacks
from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.worker.shared_state import SOURCE_HISTORY


@dataclass(frozen=True, slots=True)
class FrozenSource:
    """A view whose checkpoint has a frozen state, or a table whose list has one.

    Attributes:
        adaptation: None if the state is of an equal node, and lacks no column.
        is_overtaken: a replay has continued its table, and the state follows with `OvertakenPartition.removals`.
    """

    partition: int
    name: str
    horizon_ms: int
    next_offset: int
    complete_from: int | None
    began_late: bool
    stored_digest: str
    is_overtaken: bool
    stored: StoredState | None = None
    adaptation: Adaptation | None = None

    @property
    def lacks(self) -> Lacks:
        """What the stored columns of the new node lack."""
        return self.adaptation.lacks if self.adaptation else {}


class ExpiredEvents:
    """What is left of those of one table. Blocking. ``horizons`` is by partition, and by default that of the checkpoints.

    Attributes:
        horizon_ms: the latest one. Whoever moves the table and its frozen states further updates it.
    """

    def __init__(self, inputs: TableInputs, horizons: Mapping[int, int] | None = None) -> None:
        self._inputs = inputs
        self._former = inputs.former
        self._recipe = inputs.recipe
        self._load_components = cache(inputs.former.load_components)
        if horizons is None:
            horizons = {one.number: one.history.horizon_ms for one in inputs.former.partitions}
        self._horizons = {number: horizon_ms for number, horizon_ms in horizons.items() if horizon_ms}
        self._chosen: dict[Node, dict[int, FrozenSource]] = {}
        self.table_name = inputs.table.name
        self.horizon_ms = max(self._horizons.values(), default=0)

    def list_continued_nodes(self, view: PlannedView) -> list[FirstStatefulNode]:
        """Return the first stateful nodes of a view that begin with a frozen state."""
        if not self._horizons and not self._recipe.step.table.retention_ms:
            return []
        return [
            stateful
            for part in view.parts
            for stateful in list_first_stateful_nodes(part)
            if stateful.scan.table == self.table_name and (stateful.can_move or not self._recipe.redistributes)
            if len(self._choose_sources(stateful)) == len(self._horizons)
        ]

    def _find_digest(self, stateful: FirstStatefulNode) -> str:
        """Return the digest under which the state of a node is stored. It is another one if a column is renamed."""
        former_digest = stateful.compute_former_digest({new: old for old, new in self._former.edit.new_names.items()})
        return former_digest if self._find_sources(former_digest) else stateful.digest

    def find_frozen_times(self, view: PlannedView) -> FrozenTimes:
        """Return from when the frozen states of a view are complete in all partitions."""
        times = {}
        for stateful in self.list_continued_nodes(view):
            sources = self._choose_sources(stateful).values()
            is_younger = any(one.began_late and one.name not in (view.name, stateful.part.name) for one in sources)
            if is_younger and not self._has_begun_late(view, stateful):
                continue  # the state of a younger view must not silently replace its totals
            times[stateful.digest] = max((one.complete_from for one in sources), key=rank_completeness, default=None)
        return times

    def find_lacks(self, view: PlannedView) -> dict[FirstStatefulNode, Lacks]:
        """Return the stored columns of the continued nodes that lack expired events, in any partition."""
        lacks = {}
        for stateful in self.list_continued_nodes(view):
            if of_node := merge_lacks(source.lacks for source in self._choose_sources(stateful).values()):
                lacks[stateful] = of_node
        return lacks

    def has_own_state(self, stateful: FirstStatefulNode) -> bool:
        """Return whether the view of a node has had that node so far."""
        sources = self._choose_sources(stateful).values()
        return bool(sources) and all(map(partial(self._is_own, stateful), sources))

    def _is_own(self, stateful: FirstStatefulNode, source: FrozenSource) -> bool:
        return source.name in (stateful.part.name, self._recipe.step.name)

    def _has_begun_late(self, view: PlannedView, stateful: FirstStatefulNode) -> bool:
        components = (component for _, name, component in self._former.list_components() if name == view.name)
        late_digests = {digest for component in components for digest in component.get(LATE_NODES, ())}
        return not late_digests.isdisjoint(list_stored_forms(self._find_digest(stateful)))

    def load_source(self, stateful: FirstStatefulNode, number: int) -> tuple[FrozenSource, Component]:
        """Return what has the state of a continued node, in a partition with a horizon.

        Raises:
            ChangeError: it cannot be read.
        """
        source = self._choose_sources(stateful)[number]
        if (component := self._load_intact(source)) is None:
            raise ChangeError(
                f"cannot read what {source.name} keeps of the expired events of {self.table_name}",
                hint="repeat the command. If a file is lost, run `fluvial storage restore BACKUP`; "
                "without a backup, `fluvial plan --incomplete` shows what is left",
            )
        return source, component

    def _choose_sources(self, stateful: FirstStatefulNode) -> dict[int, FrozenSource]:
        """Return the most complete state for a node, by partition. That of an equal node wins a tie."""
        if stateful.node not in self._chosen:
            equal = self._find_sources(self._find_digest(stateful)).values()
            equal_and_valid = (one for one in equal if not self._list_dropped_fields(one))
            adapted = filter(None, (self._adapt(stateful, source) for source in self._candidates))
            sources = [one for one in equal_and_valid if not (one.stored and any(one.stored.lacking_before))]
            sources += adapted
            chosen = self._chosen[stateful.node] = {}
            for source in sorted(sources, key=partial(self._rank_for, stateful)):
                if source.partition not in chosen and self._can_load(source):
                    chosen[source.partition] = source
        return self._chosen[stateful.node]

    def _list_dropped_fields(self, source: FrozenSource) -> set[str]:
        """Return the fields of a state whose names now belong to new columns. It may be restored from before the drop."""
        return source.stored.contents.field_types.keys() & self._former.edit.cleared_names if source.stored else set()

    def _rank_for(self, stateful: FirstStatefulNode, source: FrozenSource) -> tuple[float, ...]:
        is_adapted = source.adaptation is not None
        completeness = rank_completeness(source.complete_from)
        return source.began_late, completeness, len(source.lacks), is_adapted, not self._is_own(stateful, source)

    def _adapt(self, stateful: FirstStatefulNode, source: FrozenSource) -> FrozenSource | None:
        if source.stored is None:
            return None
        # The state has the new names if an interrupted run has made it.
        renames = self._former.edit.new_names.items()
        former_names = {name: name + ABSENT_SUFFIX for name in self._list_dropped_fields(source)}
        former_names |= {new: old for old, new in renames if old in source.stored.contents.field_types}
        adaptation = plan_adaptation(stateful, source.stored, former_names)
        if adaptation is None or (
            adaptation.lacks and not (self._is_own(stateful, source) and can_lack(stateful, adaptation))
        ):
            return None
        return replace(source, adaptation=adaptation, complete_from=adaptation.complete_from)

    def _can_load(self, source: FrozenSource) -> bool:
        return not self._recipe.accepts_losses or self._load_intact(source) is not None

    @cached_property
    def _candidates(self) -> list[FrozenSource]:
        """All states, the preferred ones first."""
        return sorted(self._list_candidates(), key=self._rank) if self._horizons and self._keeps_groups() else []

    def _find_sources(self, digest: str) -> dict[int, FrozenSource]:
        """Return the states of an equal node, by partition."""
        return self._sources.get(remove_suffixes(digest), {}) | self._sources.get(digest, {})

    @cached_property
    def _sources(self) -> dict[str, dict[int, FrozenSource]]:
        """By the digest of a node, and by partition."""
        sources: dict[str, dict[int, FrozenSource]] = {}
        for source in self._candidates:
            own = sources.setdefault(source.stored_digest, {})
            if source.partition not in own and self._can_load(source):
                own[source.partition] = source
        return sources

    def _keeps_groups(self) -> bool:
        """Return whether the same events count, under the same record keys."""
        former = self._former
        stateful = self._recipe.step
        # A restore repeats the edits since its snapshot at once. One by one, new checks have left the frozen states as they were.
        keeps_events = former.edit.keeps_keys_and_times if former.restored else former.edit.keeps_events
        has_same_rules = not self._recipe.converts or keeps_events
        has_same_key = former.record_key in ("", stateful.describe()["record key"])
        return has_same_rules and has_same_key

    def _list_candidates(self) -> Iterator[FrozenSource]:
        for number, name, component in self._list_holders():
            if FROZEN_AT not in component:
                continue
            is_overtaken = self._is_overtaken(component, number)
            if is_overtaken or self._can_reach_horizon(component, number):
                yield from _list_states(number, name, component, is_overtaken=is_overtaken)

    def _list_holders(self) -> Iterator[tuple[int, str, Component]]:
        """Yield the partition, name and state of everything that may have frozen states."""
        former = self._former
        table = self._recipe.step.name
        yield from ((one.number, table, one.component) for one in (*former.partitions, *former.overtaken.values()))
        # The present views have divided their events otherwise than rows that are restored from other tasks.
        if not (former.restored and former.has_other_topic):
            yield from (one for one in former.list_components() if one[1] != table)

    def _is_overtaken(self, component: Component, number: int) -> bool:
        table = self._former.overtaken.get(number)
        if table is None or SOURCE_HISTORY in component or (self._recipe.converts and table.removals):
            return False
        return (component["next_offset"], component[FROZEN_AT]) == (table.next_offset, table.history.horizon_ms)

    def _can_reach_horizon(self, component: Component, number: int) -> bool:
        """A view that is behind has a fork of the table. With the log, that gives the events which have expired since."""
        missed_ms: int = self._horizons.get(number, 0) - component[FROZEN_AT]
        can_read_on = self._inputs.has_former_log and not self._recipe.converts
        if missed_ms > 0 and SOURCE_HISTORY in component and can_read_on:
            return bool(self._inputs.available_offsets[number] <= component["next_offset"])
        return missed_ms == 0

    def _rank(self, source: FrozenSource) -> tuple[float, ...]:
        """A list precedes views, because these may have lost files then. The newest state has applied the most erasures."""
        is_of_view = source.name != self._recipe.step.name
        return source.began_late, is_of_view, rank_completeness(source.complete_from), -source.next_offset

    def _load_intact(self, source: FrozenSource) -> Component | None:
        """Return None if its checkpoint or one of the state's files is lost."""
        if source.name == self._recipe.step.name:
            partitions = self._former.overtaken if source.is_overtaken else self._former.partitions
            component = partitions[source.partition].component
        else:
            component = self._load_components(source.name).get(source.partition, {})
        if component.get(FROZEN_AT) != source.horizon_ms:
            return None
        try:
            for segment in list_segments(select_frozen_state(component["arrays"], source.stored_digest)):
                segment.read()
        except LostFileError:
            return None
        return component


def _list_states(number: int, name: str, component: Component, *, is_overtaken: bool) -> Iterator[FrozenSource]:
    horizon_ms = component[FROZEN_AT]
    offset = component["next_offset"]
    for digest, complete_from in component[FROZEN_NODES].items():
        began_late = digest in component.get(LATE_NODES, ())
        stored = None
        if text := component.get(FROZEN_CONTENTS, {}).get(digest):
            lacking_before = component[FROZEN_LACKS].get(digest, ())
            stored = StoredState(FrozenContents.from_json(text), lacking_before, horizon_ms, complete_from)
        yield FrozenSource(number, name, horizon_ms, offset, complete_from, began_late, digest, is_overtaken, stored)
