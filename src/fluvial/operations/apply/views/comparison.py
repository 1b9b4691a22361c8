"""Compares one declared view with its deployed state and its Cassandra table.

The planner of `fluvial apply` uses the result to decide whether the view is new, unchanged or rebuilt, and in which generation.
"Its table" always means the Cassandra table.
"""

from fluvial.base.transport.deployment import PRESENT_STATE
from fluvial.deployment.changes.compare import (
    has_state,
    view_changes,
)
from fluvial.deployment.changes.views.removals import list_components
from fluvial.deployment.provision.alterations import TableChange
from fluvial.operations.apply.changes import PlanOptions
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.operations.apply.histories import ViewHistory
from fluvial.operations.apply.sources import Damage, PlanSources
from fluvial.operations.apply.views.lost_table import LostTable
from fluvial.operations.apply.views.row_replacement import overwrites_rows
from fluvial.stream_apps.plan.digests import SELECT_OF
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT, PAUSED


class ViewComparison:
    """What is deployed of a view, and how that differs from its declaration.

    Creating it blocks, and raises a `FluvialError` if a server does not answer.

    Attributes:
        view: the view as it is declared.
        last: the record of its last rebuild.
        table: what must be done to its Cassandra table.
        table_of_frozen_rows: the same change as far as it affects the frozen rows, which can be converted or restored.
        edit: how its columns differ from the stored ones; None if its table has no rows to convert.
        lost_table: the refill that comes first if Cassandra has lost its rows; otherwise None.
        has_state: whether workers have computed it, or a rebuild of it has begun.
        has_foreign_table: whether a Cassandra table with its name belongs to something else.
        has_restored_rows: whether its frozen rows return to those of a snapshot.
        generation_of_rows: the highest generation among rows that no checkpoint accounts for; None if there are no such rows.
        is_new: whether it has neither a state nor any rows.
    """

    def __init__(
        self, view: PlannedView, sources: PlanSources, options: PlanOptions, lost_table: LostTable | None
    ) -> None:
        self.view = view
        self.sources = sources
        self.options = options
        self.lost_table = lost_table
        self._deployed = sources.deployed
        self._generation = self._deployed.deployment.generation(view.name)
        self.last = self._deployed.deployment.view_rebuild(view.name)
        self.table = sources.rows.compare_table(sources.catalog.results[view.name].spec, self._generation)
        self.has_foreign_table = sources.rows.has_table(view.name) and not sources.rows.is_view(view.name)
        self.edit = ViewEdit.find(view, sources.rows)
        if lost_table is not None and lost_table.refill.writes_rows:  # that comes first, and makes the table fit
            self.table = TableChange()
            self.edit = ViewEdit(view, view.layout)
        self.table_of_frozen_rows = self.edit.adjust_change(self.table) if self.edit else self.table
        self.has_restored_rows = view.name in options.restored_rows
        if self.has_restored_rows:  # they fit the declaration, whatever has become of the table
            self.table_of_frozen_rows = TableChange()
            self.edit = None
        self.has_state = has_state(view, self._deployed)
        self.generation_of_rows = None if self.has_state else sources.rows.highest_generation(view.name)
        if lost_table is not None and not self.has_state:
            self.generation_of_rows = max(self.generation_of_rows or 0, lost_table.refill.generation)
        self.is_new = not self.has_state and self.generation_of_rows is None and not self.has_restored_rows

    @property
    def is_added(self) -> bool:
        """Whether it is new, and there is anything to do for it."""
        has_input = any(any(self._deployed.log(table.topic).end_offsets) for table in self.view.tables.values())
        has_input |= any(TABLE_PREFIX + name in self._deployed.deployment.rebuilds for name in self.view.tables)
        return self.is_new and (self.table.is_missing or has_input)

    @property
    def has_rows_to_replace(self) -> bool:
        """Whether its table exists, and has the rows from before the rebuild."""
        return not (self.is_new or self.table.is_missing)

    @property
    def awaits_snapshot(self) -> bool:
        """Whether a command that let it continue a snapshot was interrupted before it had published the rows."""
        return self.last.unpublished_state not in ("", PRESENT_STATE)

    @property
    def old_names(self) -> dict[str, str]:
        """The names that its table has for the renamed columns, by their new names."""
        return {new: old for old, new in self.edit.new_names.items()} if self.edit else {}

    def find_reasons(self) -> list[str]:
        """Return why it must be rebuilt, apart from what has happened to its topics."""
        name = self.view.name
        last = self.last
        reasons = view_changes(self.view, self._deployed)
        # The table of a held view is altered when that has caught up.
        is_altered = self.table.alters and not self._deployed.deployment.is_held(name)
        if (is_altered or self.has_foreign_table) and not reasons:
            reasons.append("its Cassandra table differs")
        # Whoever repeats an interrupted command wants it finished.
        is_continuing = last.snapshot == PRESENT_STATE and last.status == "log"
        if name in self.options.rebuild and (self.options.incomplete or not is_continuing):
            reasons.append("--rebuild names it")
        if last.is_waiting and (last.snapshot or last.archive):  # only that run had its first rows
            reasons.append("its last rebuild was interrupted")
        if self.has_state:
            is_being_replaced = last.is_held and self.may_have_unwritten_frozen_rows()
            if self.table.is_missing and not is_being_replaced:
                reasons.append("its Cassandra table is missing")
            if self._deployed.is_generation_raised:
                reasons.append(f"worker.generation is raised to {self.sources.settings.worker.generation}")
        elif name in self._deployed.deployment.rebuilds:
            reasons.append("it is declared again")
        elif not self.is_new:
            reasons.append("its Cassandra table has rows, but the workers have no state of it")
        if self.lost_table is not None and (reasons or not self.lost_table.refill.is_exact):
            reasons.append(self.lost_table.reason)
        return reasons

    def describe_history(self) -> ViewHistory:
        """Return which results its table has, and whether other views can begin with them."""
        if self.is_new:
            return ViewHistory()
        last = self.last
        table = self.table_of_frozen_rows
        has_lost_rows = self.lost_table is not None and not self.lost_table.refill.is_exact
        has_lost_rows |= any(loss.kind == "frozen" for loss in last.losses)
        has_lost_rows |= self.has_stopped()  # its readers may have gone on
        is_replaced = self.has_restored_rows or last.unpublished_state or self.may_have_unwritten_frozen_rows()
        described = self._deployed.description(self.view.name)
        scanned_names = [part.removeprefix(SELECT_OF) for part in described if part.startswith(SELECT_OF)]
        return ViewHistory(
            table,
            is_readable=self.edit is not None and not (has_lost_rows or is_replaced),
            frozen_rows=last.frozen_rows,
            scanned_names=frozenset(() if last.frozen_rows else scanned_names),
            null_columns=tuple(self.edit.null_columns if self.edit and table.added else table.added),
            dropped_before_ms=self.find_dropped_time(),
        )

    def find_dropped_time(self) -> int:
        """Return the time in ms before which a retention of the view has removed rows from its table; 0 if none has."""
        retention_ms = self.edit.deployed.retention_ms if self.edit else 0
        return max(self.last.dropped_before_ms, retention_ms and self.sources.settings.clients.now_ms() - retention_ms)

    def may_have_unwritten_frozen_rows(self) -> bool:
        """Return whether only its result topic may have its renamed frozen rows. After another rebuild, sinks would skip them."""
        if not (self.last.is_unfinished and self.last.frozen_rows and self.view.declared.renames):
            return False
        return self.edit is None or not (self.last.is_held and self.edit.new_names)

    def has_stopped(self) -> bool:
        """Return whether it is paused, left out or removed."""
        components = list_components(self.view.name, self._deployed)
        is_removed = self.last.status == "removed" and not self.is_new
        return is_removed or any(PAUSED in component or component.get(IS_LEFT_OUT) for component in components)

    def choose_generation(self, damage: Damage) -> int:
        """Return a generation above all of its rows and states. Workers may have begun a new view without a checkpoint."""
        name = self.view.name
        used = [damage.generations.get(name, 0), self.generation_of_rows or 0]
        used += [self.lost_table.refill.generation] if self.lost_table else []
        if not self._deployed.is_generation_raised:
            used.append(self._generation)
            used += [self.sources.settings.worker.generation + state.raised_by for state in self._deployed.stored(name)]
        return max(self._generation, max(used) + 1)

    def blocks_readers(self) -> bool:
        """Return whether a rebuild leaves its table with only some rows, or with two versions of them, for a while."""
        if not self.has_rows_to_replace:
            return False
        if self.table.replaced_because:
            return True
        return not overwrites_rows(self.view, self.old_names, self._deployed, self.sources.rows)
