"""Finds the frozen states with which a new or rebuilt view begins. Planning and seeding both use it.

A new node can take the frozen state of any view that has all it needs. A state that lacks some of its columns must be the view's
own.

A "source" here is one frozen state in a component. A table's partition is "overtaken" if the replay of a snapshot or checkpoint
has got further than its stored rows. A "continued" node is one that begins with a frozen state.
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
    """One frozen state in one partition, which the checkpoint of a view or the list of a table has.

    Attributes:
        name: the name of the step that has it.
        horizon_ms: it has the events before this time.
        next_offset: the offset at which it was stored.
        complete_from: the time in µs from which it has all time buckets; None if it has dropped none.
        began_late: whether its view began after events had expired, and so lacks these.
        stored_digest: the digest of the node that has made it.
        is_overtaken: whether a replay has continued its table. The state then gets the expiries and erasures of that replay.
        stored: what its values mean, if the checkpoint says so.
        adaptation: how it fits the new node. It is None if the state is of an equal node, and lacks no column.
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
    """The frozen states that are left of the expired events of one table. Its methods block.

    ``horizons`` has the time before which the events of each partition have expired. By default, the checkpoints tell it.

    Attributes:
        horizon_ms: the latest of these times. Whoever moves the table and its frozen states further updates it.
    """

    def __init__(self, inputs: TableInputs, horizons: Mapping[int, int] | None = None) -> None:
        self._inputs = inputs
        self._deployed = inputs.deployed
        self._recipe = inputs.recipe
        self._load_components = cache(inputs.deployed.load_components)
        if horizons is None:
            horizons = {one.number: one.history.horizon_ms for one in inputs.deployed.partitions}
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
        old_digest = stateful.compute_digest_with_old_names(
            {new: old for old, new in self._deployed.edit.new_names.items()}
        )
        return old_digest if self._find_sources(old_digest) else stateful.digest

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
        """Return whether the state with which a node begins comes from its own view or from its table."""
        sources = self._choose_sources(stateful).values()
        return bool(sources) and all(map(partial(self._is_own, stateful), sources))

    def _is_own(self, stateful: FirstStatefulNode, source: FrozenSource) -> bool:
        return source.name in (stateful.part.name, self._recipe.step.name)

    def _has_begun_late(self, view: PlannedView, stateful: FirstStatefulNode) -> bool:
        components = (component for _, name, component in self._deployed.list_components() if name == view.name)
        late_digests = {digest for component in components for digest in component.get(LATE_NODES, ())}
        return not late_digests.isdisjoint(list_stored_forms(self._find_digest(stateful)))

    def load_source(self, stateful: FirstStatefulNode, number: int) -> tuple[FrozenSource, Component]:
        """Return the source of the state of a continued node in a partition with a horizon, and its loaded component.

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
        return source.stored.contents.field_types.keys() & self._deployed.edit.cleared_names if source.stored else set()

    def _rank_for(self, stateful: FirstStatefulNode, source: FrozenSource) -> tuple[float, ...]:
        is_adapted = source.adaptation is not None
        completeness = rank_completeness(source.complete_from)
        return source.began_late, completeness, len(source.lacks), is_adapted, not self._is_own(stateful, source)

    def _adapt(self, stateful: FirstStatefulNode, source: FrozenSource) -> FrozenSource | None:
        """Return a source with its adaptation to a node, or None if the node cannot begin with it."""
        if source.stored is None:
            return None
        # The state has the new names if an interrupted run has made it.
        renames = self._deployed.edit.new_names.items()
        old_names = {name: name + ABSENT_SUFFIX for name in self._list_dropped_fields(source)}
        old_names |= {new: old for old, new in renames if old in source.stored.contents.field_types}
        adaptation = plan_adaptation(stateful, source.stored, old_names)
        if adaptation is None or (
            adaptation.lacks and not (self._is_own(stateful, source) and can_lack(stateful, adaptation))
        ):
            return None
        return replace(source, adaptation=adaptation, complete_from=adaptation.complete_from)

    def _can_load(self, source: FrozenSource) -> bool:
        """Return whether to use a state.

        Its files are only checked if the user accepts losses; otherwise a lost one is an error.
        """
        return not self._recipe.accepts_losses or self._load_intact(source) is not None

    @cached_property
    def _candidates(self) -> list[FrozenSource]:
        """All frozen states that fit the events and the keys of the table, the preferred ones first."""
        return sorted(self._list_candidates(), key=self._rank) if self._horizons and self._keeps_groups() else []

    def _find_sources(self, digest: str) -> dict[int, FrozenSource]:
        """Return the states of an equal node, by partition."""
        return self._sources.get(remove_suffixes(digest), {}) | self._sources.get(digest, {})

    @cached_property
    def _sources(self) -> dict[str, dict[int, FrozenSource]]:
        """The most preferred states that can be loaded, by the digest of their node and then by partition."""
        sources: dict[str, dict[int, FrozenSource]] = {}
        for source in self._candidates:
            own = sources.setdefault(source.stored_digest, {})
            if source.partition not in own and self._can_load(source):
                own[source.partition] = source
        return sources

    def _keeps_groups(self) -> bool:
        """Return whether the same events count, under the same record keys."""
        deployed = self._deployed
        stateful = self._recipe.step
        # A restore repeats the edits since its snapshot at once. One by one, new checks have left the frozen states as they were.
        keeps_events = deployed.edit.keeps_keys_and_times if deployed.restored else deployed.edit.keeps_events
        has_same_rules = not self._recipe.converts or keeps_events
        has_same_key = deployed.record_key in ("", stateful.describe()["record key"])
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
        deployed = self._deployed
        table = self._recipe.step.name
        yield from ((one.number, table, one.component) for one in (*deployed.partitions, *deployed.overtaken.values()))
        # The present views have divided their events otherwise than rows that are restored from other tasks.
        if not (deployed.restored and deployed.has_other_topic):
            yield from (one for one in deployed.list_components() if one[1] != table)

    def _is_overtaken(self, component: Component, number: int) -> bool:
        table = self._deployed.overtaken.get(number)
        if table is None or SOURCE_HISTORY in component or (self._recipe.converts and table.removals):
            return False
        return (component["next_offset"], component[FROZEN_AT]) == (table.next_offset, table.history.horizon_ms)

    def _can_reach_horizon(self, component: Component, number: int) -> bool:
        """Return whether a state has all expired events, or can get them.

        A view that is behind has a fork of the table. With the log, that gives the events which have expired since.
        """
        missed_ms: int = self._horizons.get(number, 0) - component[FROZEN_AT]
        can_read_on = self._inputs.has_same_log and not self._recipe.converts
        if missed_ms > 0 and SOURCE_HISTORY in component and can_read_on:
            return bool(self._inputs.available_offsets[number] <= component["next_offset"])
        return missed_ms == 0

    def _rank(self, source: FrozenSource) -> tuple[float, ...]:
        """Return the place of a state in the order of preference.

        A table's list precedes views, because these may have lost files then. The newest state has applied the most erasures.
        """
        is_of_view = source.name != self._recipe.step.name
        return source.began_late, is_of_view, rank_completeness(source.complete_from), -source.next_offset

    def _load_intact(self, source: FrozenSource) -> Component | None:
        """Return the component with a state, or None if its checkpoint or one of the state's files is lost."""
        if source.name == self._recipe.step.name:
            partitions = self._deployed.overtaken if source.is_overtaken else self._deployed.partitions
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
