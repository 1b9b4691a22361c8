"""What a new or rebuilt view gets instead of the expired events of its tables. For plan and apply alike.

Its first steps continue the frozen states of equal steps, of any view. Old rows that do not follow from these stay in Cassandra.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property

from fluvial.errors import LostFileError
from fluvial.formats.parsing.timestamps import iso_from_ms
from fluvial.operations.provision.alterations import TableChange
from fluvial.operations.rebuild import ChangeError
from fluvial.operations.rebuild.changes import Change
from fluvial.operations.rebuild.reach import now_ms
from fluvial.stream_apps.checkpoints.snapshots import Immutable
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.expiry.dataflow import select_frozen_state
from fluvial.stream_apps.views.plan.expiry.completeness import Completeness, FrozenTimes, name_old_rows
from fluvial.stream_apps.views.plan.expiry.first_steps import list_first_steps
from fluvial.stream_apps.views.plan.expiry.frontiers import Frontiers
from fluvial.stream_apps.views.plan.nodes import UNLIMITED
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.plan.step import FROZEN_AT, FROZEN_STEPS
from fluvial.stream_apps.views.rebuild.table_inputs import TableInputs
from fluvial.transport.deployment import APPLY_HINT, FrozenRows

_LOST_SHARE = "the share of the expired events of"
EXPIRED_EVENTS = (
    "events that have expired. To keep its results, leave it as it is, and declare the new query as another view. "
    "`fluvial apply --incomplete` computes it without them"
)


@dataclass(frozen=True, slots=True)
class _FrozenSource:
    """A view whose checkpoint has a frozen state."""

    view: str
    complete_from: int | None


class ExpiredEvents:
    """What is left of those of one table. Blocking. ``horizons`` is by partition, and by default that of the checkpoints."""

    def __init__(self, inputs: TableInputs, horizons: Mapping[int, int] | None = None) -> None:
        self._former = inputs.former
        self._recipe = inputs.recipe
        self._load_components = cache(inputs.former.load_components)
        if horizons is None:
            horizons = {one.number: one.history.horizon_ms for one in inputs.former.partitions}
        self._horizons = {number: horizon_ms for number, horizon_ms in horizons.items() if horizon_ms}
        self.table_name = inputs.recipe.step.table.name
        self.horizon_ms = max(self._horizons.values(), default=0)

    @cached_property
    def _sources(self) -> dict[str, dict[int, _FrozenSource]]:
        """By the digest of a step, and by partition. Only the steps that all partitions have count."""
        has_other_rules = any(one["fingerprint"] != self._recipe.step.digest for one in self._former.own_components)
        if self._recipe.redistributes or has_other_rules or not self._horizons:
            return {}
        candidates = [
            (component["next_offset"], digest, number, _FrozenSource(name, complete_from))
            for number, name, component in self._former.list_components()
            if FROZEN_AT in component and component[FROZEN_AT] == self._horizons.get(number)
            for digest, complete_from in component[FROZEN_STEPS].items()
        ]
        sources: dict[str, dict[int, _FrozenSource]] = {}
        # The most complete state is preferred, and then the newest, which has applied the most erasures.
        for _, digest, number, source in sorted(candidates, key=lambda one: (_rank(one[-1].complete_from), -one[0])):
            own = sources.setdefault(digest, {})
            if number not in own and (not self._recipe.accepts_losses or self._load_state(source, number, digest)):
                own[number] = source
        return {digest: own for digest, own in sources.items() if len(own) == len(self._horizons)}

    @property
    def frozen_times(self) -> FrozenTimes:
        """From when the frozen states are complete in all partitions."""
        return {
            digest: max((source.complete_from for source in own.values()), key=_rank)
            for digest, own in self._sources.items()
        }

    def load_frozen_states(self, views: Sequence[PlannedView]) -> dict[int, dict[str, Arrays]]:
        """Return the states that some views can continue, by partition and digest.

        Raises:
            ChangeError: one cannot be read.
        """
        digests = {step.digest for view in views for part in view.parts for step in list_first_steps(part)}
        states: dict[int, dict[str, Arrays]] = {}
        for digest in digests:
            for number, source in self._sources.get(digest, {}).items():
                if (arrays := self._load_state(source, number, digest)) is None:
                    raise ChangeError(
                        f"cannot read what view {source.view} keeps of the expired events of {self.table_name}",
                        hint="repeat the command; if a file is lost, `fluvial plan --incomplete` shows what is left",
                    )
                states.setdefault(number, {})[digest] = arrays
        return states

    def _load_state(self, source: _FrozenSource, number: int, digest: str) -> Arrays | None:
        """Return None if its checkpoint or one of its files is lost."""
        component = self._load_components(source.view).get(number, {})
        if component.get(FROZEN_AT) != self._horizons[number]:
            return None
        arrays = select_frozen_state(component["arrays"], digest)
        parts: Iterable[object] = arrays.values()
        try:
            for file in (part for part in parts if isinstance(part, Immutable)):
                file.read()
        except LostFileError:
            return None
        return arrays


def _rank(complete_from: int | None) -> int:
    return -UNLIMITED if complete_from is None else complete_from


class ExpiredInput:
    """What the expired events of its tables mean for a view that begins now.

    Attributes:
        frozen_rows: those that it does not compute.
        lacks_events: whether the others may lack expired events.
    """

    def __init__(self, view: PlannedView, tables: Sequence[ExpiredEvents]) -> None:
        horizons = {table.table_name: table.horizon_ms for table in tables if table.horizon_ms}
        frozen = {digest: time for table in tables for digest, time in table.frozen_times.items()}
        clock_ms = now_ms()
        completeness = Completeness(view, horizons, frozen, clock_ms)
        self._events = " and ".join(f"{name} before {iso_from_ms(time)}" for name, time in horizons.items())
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

    def list_losses(self, table: TableChange) -> dict[str, str]:
        """Return each loss of a rebuilt view, and what it needs unless it is accepted. Without that, a confirmation suffices."""
        losses = {}
        frozen = self.frozen_rows
        settled = self._settled_rows
        if self.lacks_events:
            losses[f"{_LOST_SHARE} {self._events} in the rows that it computes"] = EXPIRED_EVENTS
        if frozen is not None and not self.keeps_frozen_rows(table):
            losses[f"{_describe_rows(frozen)}, whose events have expired"] = EXPIRED_EVENTS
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
