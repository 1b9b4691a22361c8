"""Works out what a new or rebuilt view loses because events have expired. Planning and seeding both use it.

Three things stand in for these events. The view's first stateful nodes begin with frozen states, which `expired_events` finds.
Its scans of other views begin with the old rows in their Cassandra tables. And its own old rows that follow from neither stay
in Cassandra as they are: these are its frozen rows. Whatever is still missing is a loss that the plan shows.

"Bounds" give, by time column, the time in µs from which a node has all its rows; None means that it lacks none. A `Lack` says
that a column misses the events before some time. Rows are "settled" here if no future event can change them any more.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.deployment import APPLY_HINT, FrozenRows
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.provision.alterations import TableChange
from fluvial.operations.apply.changes import Change
from fluvial.operations.apply.edits.view_losses import RowRange, ViewLosses
from fluvial.operations.apply.histories import ViewHistories, ViewHistory
from fluvial.operations.apply.views.expired_events import ExpiredEvents
from fluvial.stream_apps.plan.views.expiry.bounds import Bounds, scan_bounds
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness, FrozenTimes, name_old_rows
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.expiry.lacking_columns import Lack, LackingColumns, Lacks, find_side_branches
from fluvial.stream_apps.plan.views.nodes import Node, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.traversal import list_nodes

EXPIRED_EVENTS = (
    "events that have expired. To keep its results, leave it as it is, and declare the new query as another view. "
    "`fluvial apply --incomplete` computes it without them"
)
_EVENTS_OF_NEW_COLUMNS = (
    "events that have expired, which other columns of the view would count. Declare the columns that lack them in a view "
    "of their own. `fluvial apply --incomplete` computes them without these events"
)


class _LostShare(str):
    """The text of a loss which says that computed rows lack their expired events. Its type lets a later check find it."""

    __slots__ = ()

    @classmethod
    def of(cls, events: str, columns: str, rows: str) -> "_LostShare":
        return cls(f"the share of the expired events of {events} in {columns}, {rows}")


@dataclass(frozen=True, slots=True)
class _Outcome:
    """Which rows of a view are complete, apart from what some of its columns lack."""

    completeness: Completeness
    lacks: Lacks

    @property
    def lacks_events(self) -> bool:
        return not self.completeness.is_whole and self.completeness.find_incomplete_rows() is None


class ExpiredInput:
    """What the expired events of its tables mean for a view that begins now.

    ``histories`` says which Cassandra tables it can take rows from; without them it takes none. ``continued`` names the views
    whose running state it shares.

    Attributes:
        frozen_rows: the rows that it does not compute, as a time column and a limit.
        lacks_events: whether the computed rows may lack expired events in all columns.
        lacks: otherwise, the events that single columns of these rows lack, by the name of the column.
        cutoffs: the rows that it takes from the table of each scanned view which it computes again, by the name of that view.
    """

    def __init__(
        self,
        view: PlannedView,
        tables: Sequence[ExpiredEvents],
        now_ms: int,
        histories: Mapping[str, ViewHistory] = {},
        continued: Collection[str] = (),
    ) -> None:
        self._view = view
        self._tables = tables = [table for table in tables if table.table_name in view.tables]
        self._history = histories.get(view.name, ViewHistory(TableChange()))
        self._horizons = {table.table_name: table.horizon_ms for table in tables if table.horizon_ms}
        self._clock_ms = now_ms
        self._events = " and ".join(f"{name} before {iso_from_ms(time)}" for name, time in self._horizons.items())
        frontier = Frontiers(view, self._horizons, self._clock_ms).bounds[view.nodes[-1]]
        self._settled_rows = name_old_rows(view, frontier)
        self.cutoffs: dict[str, FrozenRows] = {}
        self._scan_bounds: dict[Node, Bounds | None] = {}
        self._scan_lacks: dict[Node, Lacks] = {}
        # The scanned views of which it does not follow all rows that can still change, with these rows.
        self._outdated_rows: dict[str, FrozenRows] = {}
        for scan in view.nodes if self._horizons else ():
            if isinstance(scan, ViewScan):
                self._follow_scan(scan, histories, continued)
        outcome = self._choose_outcome()
        self._bounds = outcome.completeness.bounds[view.nodes[-1]]
        self.lacks_events = outcome.lacks_events
        self._freezes_open_rows = not self.lacks_events and outcome.completeness.lacks_open_rows()
        self.lacks = {} if self.lacks_events else outcome.lacks
        self.frozen_rows = self._settled_rows if self.lacks_events else outcome.completeness.find_incomplete_rows()
        if (kept := self._find_better_rows()) is not None:
            self.frozen_rows = kept
            self._bounds = {view.output_by_name[kept.column]: 1000 * kept.before_ms}

    def _find_better_rows(self) -> FrozenRows | None:
        """Return a wider range of frozen rows, if the table has good values where a computed column would lack events.

        Computing these rows would give a count of 0 instead of null, which nobody could tell from a true value.
        """
        history = self._history
        table = history.table
        if not self.lacks or table is None or not history.is_readable or table.replaced_because:
            return None
        own = self.frozen_rows
        candidates = (rows for rows in (self._settled_rows, history.frozen_rows) if rows is not None)
        later = [
            rows
            for rows in candidates
            if rows.column in self._view.output_by_name and rows.column not in table.added
            if own is None or (own.column == rows.column and own.before_ms < rows.before_ms)
        ]
        return max(later, key=lambda rows: rows.before_ms, default=None)

    def _follow_scan(self, scan: ViewScan, histories: ViewHistories, continued: Collection[str]) -> None:
        """Record from when a scanned view gives all of its rows, and what its columns lack."""
        name = scan.view_name
        history = histories.get(name, ViewHistory())
        if name in continued:
            self._scan_bounds[scan] = self._bound_stored_rows(scan, history)
            return
        scanned = ExpiredInput(scan.view, self._tables, self._clock_ms, histories, continued)
        self.cutoffs |= scanned.cutoffs
        self._outdated_rows |= scanned._outdated_rows
        lacks = dict(scanned.lacks)
        bounds = None if scanned._bounds is None else scan_bounds(scan, scanned._bounds)
        frozen = scanned.frozen_rows
        if frozen and history.is_readable and history.table is not None and scanned.keeps_frozen_rows(history.table):
            self.cutoffs[name] = frozen
            lacks = dict.fromkeys(history.null_columns, Lack(frozen.before_ms, is_new=True)) | lacks
            if not scanned.lacks_events:
                bounds = self._bound_stored_rows(scan, history)
            if scanned._has_changing_frozen_rows:
                self._outdated_rows[name] = frozen
        self._scan_bounds[scan] = bounds
        self._scan_lacks[scan] = {column: lacks[field] for column, field in scan.fields.items() if field in lacks}

    def _bound_stored_rows(self, scan: ViewScan, history: ViewHistory) -> Bounds | None:
        """Return from when the table of a scanned view has all rows that the results of this view have had."""
        view = scan.view
        missing = [] if self._history.trusts(view.name) or not history.frozen_rows else [history.frozen_rows]
        retention_ms = view.layout.retention_ms
        if dropped_before_ms := max(history.dropped_before_ms, retention_ms and self._clock_ms - retention_ms):
            missing.append(FrozenRows(view.time or "", dropped_before_ms + 1))
        if not missing:
            return None
        columns = {name: column for column, name in scan.fields.items()}
        if len({rows.column for rows in missing}) > 1 or missing[0].column not in columns:
            return {}
        return {columns[missing[0].column]: 1000 * max(rows.before_ms for rows in missing)}

    def _choose_outcome(self) -> _Outcome:
        """Decide whether single columns or whole rows do without expired events.

        Only new columns may lack them. If an existing column would, the outcome is computed again without the frozen states that
        cause this, so that more rows stay frozen. That outcome is chosen if its computed rows lack no events.
        """
        view = self._view
        frozen = {digest: time for table in self._tables for digest, time in table.find_frozen_times(view).items()}
        node_lacks = {stateful: one for table in self._tables for stateful, one in table.find_lacks(view).items()}
        by_node: dict[Node, Lacks] = {stateful.node: lacks for stateful, lacks in node_lacks.items()}
        by_column = self._compute(frozen, by_node, excuses_branches=True)
        if not self._list_harmed_columns(by_column.lacks):
            return by_column
        harming = {
            stateful.digest for stateful, lacks in node_lacks.items() if any(one.is_new for one in lacks.values())
        }
        frozen = {digest: time for digest, time in frozen.items() if digest not in harming}
        by_node = {stateful.node: lacks for stateful, lacks in node_lacks.items() if stateful.digest in frozen}
        by_row = self._compute(frozen, by_node, excuses_branches=False)
        return by_column if by_row.lacks_events else by_row

    def _compute(self, frozen: FrozenTimes, node_lacks: Mapping[Node, Lacks], *, excuses_branches: bool) -> _Outcome:
        """Return which rows are complete if the nodes begin with some frozen states.

        With ``excuses_branches``, aggregates that are computed beside the others may lack events in their own columns only.
        """
        view = self._view
        given = dict(self._scan_bounds)
        origins = {**self._scan_lacks, **node_lacks}
        completeness = Completeness(view, self._horizons, frozen, self._clock_ms, given)
        if excuses_branches and (branches := list(find_side_branches(view, completeness.bounds))):
            for branch, first, columns in branches:
                given[branch] = completeness.bounds[first]
                lack = Lack(max(self._horizons.values()), is_new=not self._continues(branch, frozen))
                origins[branch] = dict.fromkeys(columns, lack)
            completeness = Completeness(view, self._horizons, frozen, self._clock_ms, given)
        return _Outcome(completeness, LackingColumns(view, origins).by_name)

    def _continues(self, branch: Node, frozen: FrozenTimes) -> bool:
        """Return whether a branch has all events that it has had so far."""
        nodes = list_nodes(branch)
        stateful_nodes = [stateful for stateful in list_first_stateful_nodes(self._view) if stateful.node in nodes]
        return bool(stateful_nodes) and all(
            stateful.digest in frozen and any(table.has_own_state(stateful) for table in self._tables)
            for stateful in stateful_nodes
        )

    def _list_harmed_columns(self, lacks: Lacks) -> list[str]:
        """Return the columns that lose events which they have had. All columns of a new view count."""
        added = self._history.table.added if self._history.table else ()
        return [name for name, lack in lacks.items() if lack.is_new and name not in added]

    @property
    def _has_changing_frozen_rows(self) -> bool:
        """Whether late events or joined rows could still have changed some of the frozen rows."""
        frozen = self.frozen_rows
        settled = self._settled_rows
        return frozen is not None and (settled is None or settled.before_ms < frozen.before_ms)

    def keeps_frozen_rows(self, table: TableChange) -> bool:
        """Return whether the frozen rows stay in the view's table, and can be told from the computed ones."""
        return self.frozen_rows is not None and table.keeps_column(self.frozen_rows.column)

    @property
    def counted_ranges(self) -> set[RowRange]:
        """The ranges of rows that must be counted for its descriptions."""
        frozen = self.frozen_rows
        return {RowRange(None, frozen), RowRange(self._settled_rows, frozen), RowRange(frozen, self._reached_rows)}

    @cached_property
    def _reached_rows(self) -> FrozenRows | None:
        """The rows to which expired events may have contributed, if a time tells them from the others."""
        completeness = Completeness(self._view, self._horizons, {}, self._clock_ms)
        return name_old_rows(self._view, completeness.bounds[self._view.nodes[-1]] or {})

    def list_effects(self, table: TableChange | None, counts: ViewLosses | None = None) -> list[str]:
        """Return the texts that say where its old rows come from.

        ``table`` is the change of the view's table, or None for a new view.
        """
        effects = [f"take {_describe_rows(rows)} from the table of view {name}" for name, rows in self.cutoffs.items()]
        if table is None:
            return effects + list(self._list_gaps_of_new_view())
        if self.frozen_rows is not None and self.keeps_frozen_rows(table):
            nulls = self._history.null_columns
            without = f", without {', '.join(nulls)}" if nulls else ""
            derived = [name for name in table.added if name not in nulls]
            without += f"; compute {', '.join(derived)} from their other columns" if derived else ""
            count = _count(counts, RowRange(None, self.frozen_rows))
            effects.append(f"keep {_describe_rows(self.frozen_rows)}{count} as they are{without}")
        if added := [name for name in self.lacks if name in table.added and name not in self._incomplete_new_columns]:
            events = self._describe_events(added)
            effects.append(f"compute {', '.join(added)} without the expired events of {events}, {self._locate(counts)}")
        return effects

    def _list_gaps_of_new_view(self) -> Iterator[str]:
        if self.frozen_rows is not None:
            yield f"lack {_describe_rows(self.frozen_rows)}, whose events have expired"
        if self.lacks_events:
            yield f"lack the expired events of {self._events}"
        elif self.lacks and not self._incomplete_new_columns:
            yield f"lack the expired events of {self._describe_events(self.lacks)} in {_name_columns(self.lacks)}"
        yield from (f"miss {changes}" for changes in self._list_missed_changes())

    def _list_missed_changes(self) -> Iterator[str]:
        for name, rows in self._outdated_rows.items():
            yield f"further changes of {_describe_rows(rows)} in view {name}, by late events or joined rows"

    def list_restored_rows(self) -> list[str]:
        """Return the texts that say where its old rows come from during an undo."""
        return [f"take {_describe_rows(self.frozen_rows)} from the snapshot"] if self.frozen_rows else []

    def list_losses(self, table: TableChange, counts: ViewLosses | None = None) -> dict[str, str]:
        """Return each loss of a rebuilt view with what the user must do about it. If that is empty, a confirmation suffices."""
        losses = dict.fromkeys(self._list_missed_changes(), "")
        frozen = self.frozen_rows
        if self.lacks_events:
            losses[_LostShare.of(self._events, "all columns", self._locate(counts))] = EXPIRED_EVENTS
        elif harmed := self._list_harmed_columns(self.lacks):
            events = self._describe_events(harmed)
            losses[_LostShare.of(events, _name_columns(harmed), self._locate(counts))] = EXPIRED_EVENTS
        if frozen is not None and not self.keeps_frozen_rows(table):
            count = f": {counts.describe_frozen_rows()}" if counts else ""
            losses[f"{_describe_rows(frozen)}, whose events have expired{count}"] = EXPIRED_EVENTS
        elif frozen is not None and self._has_changing_frozen_rows:
            count = _count(counts, RowRange(self._settled_rows, frozen))
            changes = f"further changes of {_describe_rows(frozen)}{count}"
            if self._freezes_open_rows:
                losses[f"{changes}, even by punctual events"] = EXPIRED_EVENTS
            else:
                losses[f"{changes}, by late events or joined rows"] = ""
        return losses

    def list_losses_of_new_columns(self, counts: ViewLosses | None) -> dict[str, str]:
        """Return the losses of new columns that would count fewer events than the others, in the form of `list_losses`.

        All columns of a new view are new. Readers cannot see such a loss, and ``sum(x) / count(*)`` would give a mean that was
        never true.
        """
        if self._history.table is None and self.lacks_events and self._has_whole_totals():
            return {_LostShare.of(self._events, "some of its columns", self._locate(counts)): _EVENTS_OF_NEW_COLUMNS}
        if not (names := self._incomplete_new_columns):
            return {}
        loss = _LostShare.of(self._describe_events(names), _name_columns(names), self._locate(counts))
        return {loss: _EVENTS_OF_NEW_COLUMNS}

    def _has_whole_totals(self) -> bool:
        """Return whether one of its own nodes begins with all expired events, which another view has kept."""
        frozen = {
            digest: time for table in self._tables for digest, time in table.find_frozen_times(self._view).items()
        }
        return any(frozen.get(stateful.digest, 0) is None for stateful in list_first_stateful_nodes(self._view))

    @property
    def _incomplete_new_columns(self) -> list[str]:
        """The new columns that lack events in computed rows. In frozen rows, they are visibly null."""
        table, reached, frozen = self._history.table, self._reached_rows, self.frozen_rows
        if reached and frozen and reached.column == frozen.column and reached.before_ms <= frozen.before_ms:
            return []
        return [name for name, lack in self.lacks.items() if lack.is_new and (table is None or name in table.added)]

    def _describe_events(self, columns: Collection[str]) -> str:
        before_ms = max(self.lacks[name].before_ms for name in columns)
        return f"{' and '.join(self._horizons)} before {iso_from_ms(before_ms)}"

    def _locate(self, counts: ViewLosses | None) -> str:
        """Return which of the computed rows can have expired events."""
        reached = self._reached_rows
        rows = "the rows that it computes"
        if counts is not None:
            rows = f"up to {counts.describe_range(RowRange(self.frozen_rows, reached))}"
        return f"in {rows}" + (f" whose {reached.column} is before {iso_from_ms(reached.before_ms)}" if reached else "")

    def require_planned(self, change: Change) -> None:
        """Raise a `ChangeError` if a rebuilt view would lack events or miss changes, which its plan has not shown."""
        is_lack_shown = any(isinstance(loss, _LostShare) for loss in change.losses)
        lacking_names = [*self._list_harmed_columns(self.lacks), *self._incomplete_new_columns]
        has_new_lack = (self.lacks_events or lacking_names) and not is_lack_shown
        misses_changes = self._outdated_rows or self._has_changing_frozen_rows
        if change.action != "add" and (has_new_lack or (misses_changes and not change.losses)):
            raise ChangeError(
                f"events that view {change.name} needs have expired since the plan was made", hint=APPLY_HINT
            )


def _count(counts: ViewLosses | None, rows: RowRange) -> str:
    return f" ({counts.describe_range(rows)})" if counts else ""


def _name_columns(names: Collection[str]) -> str:
    return f"column{'s' if len(names) > 1 else ''} {', '.join(names)}"


def _describe_rows(rows: FrozenRows) -> str:
    return f"the rows whose {rows.column} is before {iso_from_ms(rows.before_ms)}"
