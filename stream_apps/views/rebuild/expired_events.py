"""What a new or rebuilt view gets instead of the expired events of its tables. For plan and apply alike.

Its first steps continue the frozen states of equal steps, of any view. Old rows that do not follow from these stay in Cassandra.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property

from fluvial.declare.digest_suffixes import list_stored_forms, remove_suffixes
from fluvial.errors import LostFileError
from fluvial.formats.parsing.timestamps import iso_from_ms
from fluvial.operations.provision.alterations import TableChange
from fluvial.operations.rebuild import ChangeError
from fluvial.operations.rebuild.changes import Change
from fluvial.operations.rebuild.reach import now_ms
from fluvial.stream_apps.checkpoints.frozen_states import (
    FROZEN_AT,
    FROZEN_STEPS,
    LATE_STEPS,
    Component,
    rank_completeness,
    select_frozen_state,
)
from fluvial.stream_apps.checkpoints.snapshots import list_segments
from fluvial.stream_apps.shared_state import SOURCE_HISTORY
from fluvial.stream_apps.views.plan.expiry.completeness import Completeness, FrozenTimes, name_old_rows
from fluvial.stream_apps.views.plan.expiry.first_steps import FirstStep, list_first_steps
from fluvial.stream_apps.views.plan.expiry.frontiers import Frontiers
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.rebuild.table_inputs import TableInputs
from fluvial.transport.deployment import APPLY_HINT, FrozenRows

_LOST_SHARE = "the share of the expired events of"
EXPIRED_EVENTS = (
    "events that have expired. To keep its results, leave it as it is, and declare the new query as another view. "
    "`fluvial apply --incomplete` computes it without them"
)


@dataclass(frozen=True, slots=True)
class FrozenSource:
    """A view whose checkpoint has a frozen state, or a table whose list has one."""

    partition: int
    name: str
    horizon_ms: int
    next_offset: int
    complete_from: int | None
    began_late: bool
    stored_digest: str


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
        self.table_name = inputs.recipe.step.table.name
        self.horizon_ms = max(self._horizons.values(), default=0)

    def list_continued_steps(self, view: PlannedView) -> list[FirstStep]:
        """Return the first steps of a view that get all that they need of the expired events."""
        if not self._horizons and not self._recipe.step.table.retention_ms:
            return []
        return [
            step
            for part in view.parts
            for step in list_first_steps(part)
            if step.scan.table == self.table_name and (step.can_move or not self._recipe.redistributes)
            if len(self._find_sources(self._find_digest(step))) == len(self._horizons)
        ]

    def _find_digest(self, step: FirstStep) -> str:
        """Return the digest under which the state of a step is stored. It is another one if a column is renamed."""
        former_digest = step.compute_former_digest({new: old for old, new in self._former.edit.new_names.items()})
        return former_digest if self._find_sources(former_digest) else step.digest

    def find_frozen_times(self, view: PlannedView) -> FrozenTimes:
        """Return from when the frozen states of a view are complete in all partitions."""
        times = {}
        for step in self.list_continued_steps(view):
            sources = self._find_sources(self._find_digest(step)).values()
            if any(one.began_late for one in sources) and not self._has_begun_late(view, step):
                continue  # the state of a younger view must not silently replace its totals
            times[step.digest] = max((one.complete_from for one in sources), key=rank_completeness, default=None)
        return times

    def _has_begun_late(self, view: PlannedView, step: FirstStep) -> bool:
        components = (component for _, name, component in self._former.list_components() if name == view.name)
        late_digests = {digest for component in components for digest in component.get(LATE_STEPS, ())}
        return not late_digests.isdisjoint(list_stored_forms(self._find_digest(step)))

    def load_source(self, step: FirstStep, number: int) -> tuple[FrozenSource, Component]:
        """Return what has the state of a continued step, in a partition with a horizon.

        Raises:
            ChangeError: it cannot be read.
        """
        source = self._find_sources(self._find_digest(step))[number]
        if (component := self._load_intact(source)) is None:
            raise ChangeError(
                f"cannot read what {source.name} keeps of the expired events of {self.table_name}",
                hint="repeat the command. If a file is lost, run `fluvial storage restore BACKUP`; "
                "without a backup, `fluvial plan --incomplete` shows what is left",
            )
        return source, component

    def _find_sources(self, digest: str) -> dict[int, FrozenSource]:
        """Return those of a step, by partition."""
        return self._sources.get(remove_suffixes(digest), {}) | self._sources.get(digest, {})

    @cached_property
    def _sources(self) -> dict[str, dict[int, FrozenSource]]:
        """By the digest of a step, and by partition."""
        if not self._horizons or not self._keeps_groups():
            return {}
        sources: dict[str, dict[int, FrozenSource]] = {}
        for source in sorted(self._list_candidates(), key=self._rank):
            own = sources.setdefault(source.stored_digest, {})
            if source.partition not in own and (not self._recipe.accepts_losses or self._load_intact(source)):
                own[source.partition] = source
        return sources

    def _keeps_groups(self) -> bool:
        """Return whether the same events count, and no partial results of several partitions would have to be merged."""
        former = self._former
        step = self._recipe.step
        has_same_rules = not self._recipe.converts or former.edit.keeps_events
        has_same_key = former.record_key in ("", step.describe()["record key"])
        return has_same_rules and has_same_key and not self.describe_missing_partitions()

    def describe_missing_partitions(self) -> str:
        """Return what a topic needs that was created again with fewer partitions; otherwise an empty text."""
        count = self._former.partition_count
        if not self._horizons or not 0 < len(self._former.log.end_offsets) < count:
            return ""
        if self._recipe.step.table.division.is_routed:
            return f"at least the former {count} tasks. First run `fluvial apply` with worker.parallelism={count}"
        return f"the former {count} partitions of topic {self._recipe.step.table.topic}. Add them with Kafka's tools"

    def _list_candidates(self) -> Iterator[FrozenSource]:
        table = self._recipe.step.name
        of_table = ((one.number, table, one.component) for one in self._former.partitions)
        of_views = (one for one in self._former.list_components() if one[1] != table)
        for number, name, component in (*of_table, *of_views):
            if FROZEN_AT in component and self._can_reach_horizon(component, number):
                for digest, complete_from in component[FROZEN_STEPS].items():
                    began_late = digest in component.get(LATE_STEPS, ())
                    yield FrozenSource(
                        number, name, component[FROZEN_AT], component["next_offset"], complete_from, began_late, digest
                    )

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
            component = self._former.partitions[source.partition].component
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


class ExpiredInput:
    """What the expired events of its tables mean for a view that begins now.

    Attributes:
        frozen_rows: those that it does not compute.
        lacks_events: whether the others may lack expired events.
    """

    def __init__(self, view: PlannedView, tables: Sequence[ExpiredEvents]) -> None:
        horizons = {table.table_name: table.horizon_ms for table in tables if table.horizon_ms}
        frozen = {digest: time for table in tables for digest, time in table.find_frozen_times(view).items()}
        clock_ms = now_ms()
        completeness = Completeness(view, horizons, frozen, clock_ms)
        self._events = " and ".join(f"{name} before {iso_from_ms(time)}" for name, time in horizons.items())
        self._need = next(filter(None, (table.describe_missing_partitions() for table in tables)), EXPIRED_EVENTS)
        self._settled_rows = name_old_rows(view, Frontiers(view, horizons, clock_ms).bounds[view.nodes[-1]])
        incomplete_rows = completeness.find_incomplete_rows()
        self.lacks_events = not completeness.is_whole and incomplete_rows is None
        self.frozen_rows = self._settled_rows if self.lacks_events else incomplete_rows

    def list_effects(self, table: TableChange | None) -> list[str]:
        """Return what happens. ``table`` is the change of the view's table, or None for a new view."""
        effects = []
        if self.frozen_rows is not None and table is not None and self.keeps_frozen_rows(table):
            without = f", without {', '.join(table.added)}" if table.added else ""
            effects.append(f"keep {_describe_rows(self.frozen_rows)} as they are{without}")
        elif self.frozen_rows is not None and table is None:
            effects.append(f"lack {_describe_rows(self.frozen_rows)}, whose events have expired")
        if self.lacks_events and table is None:
            effects.append(f"lack the expired events of {self._events}")
        return effects

    def list_restored_rows(self) -> list[str]:
        """Like `list_effects`, for an undo."""
        return [f"take {_describe_rows(self.frozen_rows)} from the snapshot"] if self.frozen_rows else []

    def list_losses(self, table: TableChange, describe_count: Callable[[], str] | None = None) -> dict[str, str]:
        """Return each loss of a rebuilt view, and what it needs unless it is accepted. Without that, a confirmation suffices.

        ``describe_count`` says how many frozen rows its table has.
        """
        losses = {}
        frozen = self.frozen_rows
        settled = self._settled_rows
        if self.lacks_events:
            losses[f"{_LOST_SHARE} {self._events} in the rows that it computes"] = self._need
        if frozen is not None and not self.keeps_frozen_rows(table):
            count = f": {describe_count()}" if describe_count else ""
            losses[f"{_describe_rows(frozen)}, whose events have expired{count}"] = self._need
        elif frozen is not None and (settled is None or settled.before_ms < frozen.before_ms):
            losses[f"further changes of {_describe_rows(frozen)}, by late events or joined rows"] = ""
        return losses

    def require_planned(self, change: Change) -> None:
        """Raise a `ChangeError` if a rebuilt view would lack events, which its plan has not shown."""
        is_shown = change.action == "add" or any(loss.startswith(_LOST_SHARE) for loss in change.losses)
        if self.lacks_events and not is_shown:
            raise ChangeError(
                f"events that view {change.name} needs have expired since the plan was made", hint=APPLY_HINT
            )

    def keeps_frozen_rows(self, table: TableChange) -> bool:
        """Return whether they stay in the view's table, and can be told from the others."""
        has_column = self.frozen_rows is not None and self.frozen_rows.column not in table.added
        return has_column and not table.is_missing and not table.replaced_because


def _describe_rows(rows: FrozenRows) -> str:
    return f"the rows whose {rows.column} is before {iso_from_ms(rows.before_ms)}"
