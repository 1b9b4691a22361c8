"""What `fluvial apply` does to views and their tables.

Any row of a view may depend on any record, so a view is replaced as a whole. It begins with the stored tables. If these lack
something, that needs the user's consent, also for a new view, and the rebuild records it.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from fluvial.base.transport.deployment import PRESENT_STATE, AcceptedLoss, KeptGeneration, Rebuild, ViewRebuild
from fluvial.deployment.changes import HarmlessLoss
from fluvial.deployment.changes.compare import (
    find_state_failures,
    has_state,
    lost_checkpoints,
    view_changes,
)
from fluvial.deployment.changes.rebuilds import plan_view_rebuild
from fluvial.deployment.changes.views.plan_versions import choose_sharing_version
from fluvial.deployment.changes.views.removals import list_components
from fluvial.deployment.monitoring.incomplete import find_incomplete_views, read_copier_gaps
from fluvial.deployment.provision.alterations import TableChange
from fluvial.operations.apply.changes import Change, PlanOptions, table_effects
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.operations.apply.edits.view_losses import ViewLosses, describe_replacement
from fluvial.operations.apply.histories import Continuation, ViewHistories, ViewHistory
from fluvial.operations.apply.loading.states import UNFINISHED
from fluvial.operations.apply.sources import Damage, PlanSources
from fluvial.operations.apply.views.continuation import plan_continuation, would_lose_results
from fluvial.operations.apply.views.expired_input import ExpiredInput
from fluvial.operations.apply.views.lost_table import LostTable
from fluvial.operations.apply.views.plan_choice import choose_plan
from fluvial.operations.apply.views.row_replacement import overwrites_rows, plan_kept_generation
from fluvial.operations.apply.views.tables import ALL_RECORDS, TablePlanner
from fluvial.operations.apply.views.unchanged_views import DeployedVersion, PresentStates
from fluvial.stream_apps.plan.digests import SELECT_OF
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import HAS_IDS_BY_KEY, TABLE_PREFIX
from fluvial.stream_apps.views.tables.completeness import REPAIR_HINT
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT, PAUSED

_LOST_RECORDS = f"the stored table (`fluvial storage restore`), or `fluvial apply --incomplete`. {REPAIR_HINT}"
_KEYS_TOGETHER = "a rebuild of its table (--rebuild TABLE), which brings the rows of each key together"
_FINISHED_REBUILD = "the end of that rebuild: run `fluvial apply` with its declarations first; or --incomplete"
_FINISHED_RESTORE = "the end of that restore: repeat `fluvial storage restore`. With --incomplete, it is computed again"
_NEW_IDS = "give its rows ids that later edits keep"
BLOCKED_READERS = "refuse queries while its rows are switched; CQL can find old and new rows then, or only some"
_DIFFERENCES = "write only the rows that differ from the former ones"
_MIXED_ROWS = HarmlessLoss("correct rows until the next `fluvial apply`: with --no-wait, old and new ones are mixed")
_MISSING_ROWS = HarmlessLoss(
    "its rows for a while: with --no-wait, the new Cassandra table is incomplete until they are written"
)
_NEEDS = {"deleted": ALL_RECORDS, "lost": _LOST_RECORDS, "split": _KEYS_TOGETHER}


class ViewPlanner:
    """Compares one view with what is deployed. Blocking; raises a `FluvialError` if a server does not answer."""

    def __init__(
        self,
        view: PlannedView,
        sources: PlanSources,
        options: PlanOptions,
        lost_table: "LostTable | None" = None,
    ) -> None:

        self.view = view
        self._sources = sources
        self._now_ms = sources.settings.clients.now_ms
        self._deployed = sources.deployed
        self._options = options
        self._last = sources.deployed.deployment.view_rebuild(view.name)
        self._generation = sources.deployed.deployment.generation(view.name)
        spec = sources.catalog.results[view.name].spec
        self._table = sources.rows.compare_table(spec, self._generation)
        self._has_foreign_table = sources.rows.has_table(view.name) and not sources.rows.is_view(view.name)
        self._edit = ViewEdit.find(view, sources.rows)
        self._lost_table = lost_table
        #: Set by `choose_continuation`, or else why it has none.
        self.continuation: Continuation | None = None
        self._obstacle = ""
        self._must_finish_first = False
        if lost_table is not None and lost_table.refill.writes_rows:  # that comes first, and makes the table fit
            self._table = TableChange()
            self._edit = ViewEdit(view, view.layout)
        self._change_of_frozen_rows = self._edit.adjust_change(self._table) if self._edit else self._table
        self._has_restored_rows = view.name in options.restored_rows
        if self._has_restored_rows:  # they fit the declaration, whatever has become of the table
            self._change_of_frozen_rows = TableChange()
            self._edit = None
        self._has_state = has_state(view, sources.deployed)
        # Of rows that no checkpoint accounts for.
        self._generation_of_rows = None if self._has_state else sources.rows.highest_generation(view.name)
        if lost_table is not None and not self._has_state:
            self._generation_of_rows = max(self._generation_of_rows or 0, lost_table.refill.generation)
        self._is_new = not self._has_state and self._generation_of_rows is None and not self._has_restored_rows

    @property
    def is_added(self) -> bool:
        """Whether it is new, and there is anything to do for it."""
        has_input = any(any(self._deployed.log(table.topic).end_offsets) for table in self.view.tables.values())
        has_input |= any(TABLE_PREFIX + name in self._deployed.deployment.rebuilds for name in self.view.tables)
        return self._is_new and (self._table.is_missing or has_input)

    @property
    def awaits_snapshot(self) -> bool:
        """Whether a command that let it continue a snapshot was interrupted before it had published the rows."""
        return self._last.unpublished_state not in ("", PRESENT_STATE)

    def find_reasons(self) -> list[str]:
        """Return why it must be rebuilt, apart from what has happened to its topics."""
        name = self.view.name
        reasons = view_changes(self.view, self._deployed)
        # The table of a held view is altered when that has caught up.
        is_altered = self._table.alters and not self._deployed.deployment.is_held(name)
        if (is_altered or self._has_foreign_table) and not reasons:
            reasons.append("its Cassandra table differs")
        # Whoever repeats an interrupted command wants it finished.
        is_continuing = self._last.snapshot == PRESENT_STATE and self._last.status == "log"
        if name in self._options.rebuild and (self._options.incomplete or not is_continuing):
            reasons.append("--rebuild names it")
        if self._last.is_waiting and (self._last.snapshot or self._last.archive):  # only that run had its first rows
            reasons.append("its last rebuild was interrupted")
        if self._has_state:
            is_being_replaced = self._last.is_held and self._may_have_unwritten_frozen_rows()
            if self._table.is_missing and not is_being_replaced:
                reasons.append("its Cassandra table is missing")
            if self._deployed.is_generation_raised:
                reasons.append(f"worker.generation is raised to {self._sources.settings.worker.generation}")
        elif name in self._deployed.deployment.rebuilds:
            reasons.append("it is declared again")
        elif not self._is_new:
            reasons.append("its Cassandra table has rows, but the workers have no state of it")
        if self._lost_table is not None and (reasons or not self._lost_table.refill.is_exact):
            reasons.append(self._lost_table.reason)
        return reasons

    def choose_continuation(self, tables: "Sequence[TablePlanner]") -> None:
        """Decide whether a restore takes its state from a snapshot."""
        if self._options.snapshot_views is None:
            if self._options.restored:
                self._obstacle = "no snapshot has its state"
            return
        outcome = plan_continuation(self._options.snapshot_views, self.view.name, tables, self._sources)
        if isinstance(outcome, str):
            self._obstacle = outcome
        else:
            self.continuation = outcome

    def needs_present_state(self, tables: "Sequence[TablePlanner]") -> bool:
        """Return whether computing it again would lose anything, which the user has not asked for."""
        if self._is_new or self._accepts_losses:
            return False
        if self._last.unpublished_state == PRESENT_STATE:
            return True
        expired = [table.find_expired_events() for table in tables]
        return any(one.horizon_ms for one in expired) and would_lose_results(
            self.choose_version(tables, ()), expired, self._now_ms()
        )

    def plan_present_state(
        self, states: "PresentStates", damage: Damage, tables: "Sequence[TablePlanner]"
    ) -> "Continuation | str":
        """Return how it would continue its checkpoints, or why it cannot. That text is empty if it is new or changed."""
        can_continue = self._has_state and not self._accepts_losses
        version = states.find_deployed_version(self.view, tables) if can_continue else None
        if version is None:
            return ""
        is_refilled = self._lost_table is not None and self._lost_table.refill.is_exact
        if not self._has_table_of(version) or (self.view.name in damage.generations and not is_refilled):
            return "some of its rows or records are lost"
        return states.plan_continuation(version, tables)

    def _has_table_of(self, version: "DeployedVersion") -> bool:
        if self._last.unpublished_state == PRESENT_STATE and self.view.declared.renames:
            return not self._table.is_missing  # the seeds of the interrupted run have all rows, with the new names
        if version.former_view is not None and self.former_names:
            return self._edit is not None and self._edit.former == version.former_view.layout
        return not (self._table.alters or self._table.is_missing)

    @property
    def former_names(self) -> dict[str, str]:
        """The names that its table has for the renamed columns, by their new ones."""
        return {new: old for old, new in self._edit.new_names.items()} if self._edit else {}

    def keep_present_state(self, outcome: "Continuation | str") -> None:
        """Follow the result of `plan_present_state`."""
        if isinstance(outcome, str):
            self._obstacle = outcome
            self._must_finish_first = outcome == UNFINISHED
        else:
            self.continuation = outcome

    @property
    def _accepts_losses(self) -> bool:
        return self._options.incomplete and self.view.name in self._options.rebuild

    def describe_history(self) -> ViewHistory:
        """Return what its table is worth to the change."""
        if self._is_new:
            return ViewHistory()
        last = self._last
        table = self._change_of_frozen_rows
        has_lost_rows = self._lost_table is not None and not self._lost_table.refill.is_exact
        has_lost_rows |= any(loss.kind == "frozen" for loss in last.losses)
        has_lost_rows |= self._has_stopped()  # its readers may have gone on
        is_replaced = self._has_restored_rows or last.unpublished_state or self._may_have_unwritten_frozen_rows()
        described = self._deployed.description(self.view.name)
        scanned_names = [part.removeprefix(SELECT_OF) for part in described if part.startswith(SELECT_OF)]
        return ViewHistory(
            table,
            is_readable=self._edit is not None and not (has_lost_rows or is_replaced),
            frozen_rows=last.frozen_rows,
            scanned_names=frozenset(() if last.frozen_rows else scanned_names),
            null_columns=tuple(self._edit.null_columns if self._edit and table.added else table.added),
            dropped_before_ms=self._find_dropped_time(),
        )

    def _find_dropped_time(self) -> int:
        """Return `ViewRebuild.dropped_before_ms`."""
        retention_ms = self._edit.former.retention_ms if self._edit else 0
        return max(self._last.dropped_before_ms, retention_ms and self._now_ms() - retention_ms)

    def choose_version(
        self, tables: "Sequence[TablePlanner]", digests: Collection[str], histories: Mapping[str, ViewHistory] = {}
    ) -> PlannedView:
        """Return the plan that loses the least of the expired events, unless the user accepts the loss; see `choose_plan`.

        If no events expire, it is the newest among those that share the most of the plans with some ``digests``.
        """
        if self.continuation is not None:
            return self.continuation.view
        expired = [table.find_expired_events() for table in tables]
        has_retention = any(table.retention_ms for table in self.view.tables.values())
        if not has_retention and not any(table.horizon_ms for table in expired):
            return choose_sharing_version(self.view, digests)
        if self._accepts_losses or self.view.variant or not any(table.horizon_ms for table in expired):
            return self.view
        return choose_plan(
            self.view,
            None if self._is_new else self._change_of_frozen_rows,
            expired,
            histories,
            digests,
            self._now_ms(),
        )

    def plan(
        self,
        reasons: Sequence[str],
        damage: Damage,
        tables: "Sequence[TablePlanner]",
        histories: ViewHistories,
        shared_names: Collection[str],
    ) -> tuple[Rebuild, Change]:
        """Return its rebuild, and the description of that. It shares the running views with some names."""
        rebuild, change = self._plan_rebuild(reasons, damage, tables, histories, shared_names)
        if self._has_foreign_table:  # no option overrides this, because no snapshot has these rows
            need = f"another name: the Cassandra table {self.view.name} is not that of a view. If you do not need it, drop it"
            change = replace(change, effects=(), losses=(), needs=(need,))
        return rebuild, change

    def _plan_rebuild(
        self,
        reasons: Sequence[str],
        damage: Damage,
        tables: "Sequence[TablePlanner]",
        histories: ViewHistories,
        shared_names: Collection[str],
    ) -> tuple[Rebuild, Change]:
        name = self.view.name
        generation = self._choose_generation(damage)
        raised_by = generation - self._sources.settings.worker.generation
        rebuild = plan_view_rebuild(self.view, self._deployed, raised_by, [table.plan_input() for table in tables])
        rebuild = replace(rebuild, dropped_before_ms=self._find_dropped_time())
        if self.continuation is not None:
            return self._plan_continued(self.continuation, rebuild, reasons, damage, tables)
        inputs = " and ".join(f"table {table}" for table in self.view.tables) or "its constants"
        effects = self._lost_table.list_effects() if self._lost_table else []
        cause = f", because {self._obstacle}" if self._obstacle else ""
        effects += [*table_effects(self._table), f"compute all rows, from {inputs}{cause}"]
        if self._edit is not None and self._edit.converts_rows:
            effects += [f"keep the values of {old} as {new}" for old, new in self._edit.new_names.items()]
        input_losses = list(self._find_gaps(damage, tables))
        ended_losses = {("split", table.step.table.topic) for table in tables if table.redistributes}
        earlier_losses = [
            loss
            for loss in self._find_earlier_losses()
            if loss not in input_losses and (loss.kind, loss.topic) not in ended_losses
        ]
        frozen_losses = [loss for loss in self._last.losses if loss.kind == "frozen" and not self._is_new]
        losses: list[str] = []
        # Only the user knows whether the records were published again.
        is_declared_complete = name in self._options.rebuild and not self._options.incomplete
        repaired_losses = list_repaired_losses(tables)
        for loss in earlier_losses:
            if is_declared_complete or (loss.kind, loss.topic) in repaired_losses:
                losses.append(HarmlessLoss(f"the warning that it lacks {loss.description}"))
            else:
                input_losses.append(loss)
        if is_declared_complete:
            losses += [HarmlessLoss(f"the warning that it lacks {loss.description}") for loss in frozen_losses]
            frozen_losses = []
        accepted_gaps = self._list_accepted_gaps(self._last, tables)
        effects += [f"still lack {gap.description}" for gap in accepted_gaps]
        new_losses = [loss for loss in input_losses if loss not in accepted_gaps]
        needs = dict.fromkeys(_NEEDS[loss.kind] for loss in new_losses)
        losses += [loss.description for loss in new_losses if loss.kind == "split"]
        gaps = [loss.description for loss in new_losses if loss.kind != "split"]
        if self._is_new:
            effects += [f"lack {gap}" for gap in gaps]
        else:
            losses += [f"what follows from {gap}" for gap in gaps]
        expired = ExpiredInput(
            self.view, [table.find_expired_events() for table in tables], self._now_ms(), histories, shared_names
        )
        counts = None
        if self._edit is not None:
            counts = ViewLosses(
                self._edit, expired.frozen_rows, expired.counted_ranges, self._sources.rows, self._now_ms()
            )
        if self._has_restored_rows:
            effects += expired.list_restored_rows()
        else:
            effects += expired.list_effects(None if self._is_new else self._change_of_frozen_rows, counts)
        if self.view not in self._sources.catalog.newest.views and not self.view.variant:
            effects.append(self._explain_earlier_plan(tables))
        row_losses = {} if self._is_new else self._list_row_losses(expired, counts)
        row_losses |= expired.list_losses_of_new_columns(counts)
        if self._lost_table is not None and not self._has_restored_rows:
            row_losses |= self._lost_table.list_losses(expired.frozen_rows)
            frozen_losses += self._lost_table.list_lasting_losses(expired.frozen_rows)
        losses += row_losses
        if expired.frozen_rows and self._has_stopped() and not self._has_restored_rows:
            losses.append("any changes of its frozen rows that it has missed while it did not run")
        losses += self._list_lost_kept_events(tables)
        needs |= dict.fromkeys(filter(None, row_losses.values()))
        if self._must_finish_first:
            needs = {_FINISHED_REBUILD: None}
        elif self._last.unpublished_state and self._options.snapshot_views is None:
            needs[_FINISHED_REBUILD if self._last.snapshot == PRESENT_STATE else _FINISHED_RESTORE] = None
        keeps_table = not (self._is_new or self._table.is_missing or self._table.replaced_because)
        kept_generation = self._plan_kept_generation(damage, tables) if keeps_table and not new_losses else None
        if keeps_table:
            effects += [_NEW_IDS] if self._gains_ids_by_key() else []
            if kept_generation is not None:
                effects.append(_DIFFERENCES)
            else:
                effects.append(f"delete the {'other ' if expired.frozen_rows else ''}former rows in the end")
            if not self._options.waits:
                losses.append(_MIXED_ROWS)
        elif self._table.replaced_because and not self._is_new:
            losses.append(self._describe_replacement())
        change = Change(
            name,
            "add" if self._is_new else "rebuild",
            generation,
            () if self._is_new else tuple(reasons),
            tuple(effects),
            losses=tuple(losses),
            needs=() if self._options.incomplete else tuple(needs),
        )
        if keeps_table and not input_losses:
            input_losses = self._find_former_losses()
        input_losses += dict.fromkeys(frozen_losses)
        is_held = self._options.waits and not (self._is_new or self._table.is_missing)
        rebuild = replace(rebuild, is_held=is_held, frozen_rows=expired.frozen_rows, kept_generation=kept_generation)
        return replace(rebuild, losses=tuple(input_losses)), change

    def _plan_kept_generation(self, damage: Damage, tables: "Sequence[TablePlanner]") -> KeptGeneration | None:
        if not self._has_comparable_rows(damage, tables):
            return None
        restarts_workers = any(table.inputs.recipe.is_rebuilt for table in tables)
        return plan_kept_generation(
            self._sources.settings, self._deployed, self.view.name, restarts_workers=restarts_workers
        )

    def _has_comparable_rows(self, damage: Damage, tables: "Sequence[TablePlanner]") -> bool:
        """Return whether this is a plain edit, and its published rows are complete and have the new layout.

        Repairs write all rows again. Their user may distrust the published ones, and the offsets of a lost log begin again.
        """
        options = self._options
        name = self.view.name
        has_same_layout = self._edit is not None and self._edit.former == self.view.layout
        if not has_same_layout or self._table.alters or self.former_names or not options.waits:
            return False
        is_repair = bool(options.restored or options.restored_rows or damage.emptied or damage.widened)
        is_repair |= name in damage.generations or self._lost_table is not None or self._deployed.is_generation_raised
        is_repair |= any(table.inputs.recipe.log != "same" for table in tables)
        is_repair |= bool(find_state_failures(self.view, self._deployed))
        is_repair |= any(lost_checkpoints(state.topic, self._deployed) for state in self._deployed.current(name))
        is_repair |= any(one.removeprefix(TABLE_PREFIX) in (name, *self.view.tables) for one in options.rebuild)
        return not is_repair and self._has_state and self._last.status == "done" and not self._has_stopped()

    def blocks_readers(self) -> bool:
        """Return whether its rebuild leaves its table with only some rows, or with two versions of them, for a while."""
        if self._is_new or self._table.is_missing:
            return False
        if self._table.replaced_because:
            return True
        return not overwrites_rows(self.view, self.former_names, self._deployed, self._sources.rows)

    def _gains_ids_by_key(self) -> bool:
        components = list_components(self.view.name, self._deployed)
        return self.view.id_key is not None and not all(component.get(HAS_IDS_BY_KEY) for component in components)

    def _describe_replacement(self) -> HarmlessLoss:
        if not self._options.waits:
            return _MISSING_ROWS
        return HarmlessLoss(describe_replacement(sum(map(len, self._sources.rows.scan_view(self.view.name)))))

    def _list_lost_kept_events(self, tables: "Sequence[TablePlanner]") -> list[str]:
        """Return what goes with ``on_expiry = 'keep'``, even if no row changes."""
        has_kept_events = self._deployed.description(self.view.name).get("on_expiry") == "keep"
        if not has_kept_events or self.view.declared.on_expiry == "keep":
            return []
        expired = [table.find_expired_events() for table in tables]
        return [f"the expired events of {one.table_name} that it has kept" for one in expired if one.horizon_ms]

    def _plan_continued(
        self,
        continuation: "Continuation",
        rebuild: ViewRebuild,
        reasons: Sequence[str],
        damage: Damage,
        tables: "Sequence[TablePlanner]",
    ) -> tuple[Rebuild, Change]:
        """Like `plan`. It lacks what it has lacked in the snapshot, and what its tables have missed since."""
        gaps = list(self._find_gaps(damage, tables))
        repaired_topics = {topic for _, topic in list_repaired_losses(tables)}

        def is_lasting(loss: AcceptedLoss) -> bool:
            return loss in gaps or loss.kind not in ("deleted", "lost") or loss.topic not in repaired_topics

        known_losses = [loss for loss in continuation.rebuild.losses if loss.kind != "former" and is_lasting(loss)]
        losses = filter(is_lasting, dict.fromkeys([*gaps, *self._find_earlier_losses()]))
        accepted_gaps = self._list_accepted_gaps(continuation.rebuild, tables)
        new_losses = [loss for loss in losses if loss not in (*known_losses, *accepted_gaps)]
        is_plain_edit = continuation.snapshot_id == PRESENT_STATE and not new_losses
        kept_generation = self._plan_kept_generation(damage, tables) if is_plain_edit else None
        writing = _DIFFERENCES if kept_generation else "write all its rows again"
        change = Change(
            self.view.name,
            "rebuild",
            self._sources.settings.worker.generation + rebuild.raised_by,
            tuple(reasons),
            (*table_effects(self._table), *self._describe_continuation(continuation, writing)),
            losses=(
                *(f"what follows from {loss.description}" for loss in new_losses),
                *continuation.gaps.values(),
                *([self._describe_replacement()] if continuation.former_view and self._table.replaced_because else []),
            ),
            needs=() if self._options.incomplete else tuple(dict.fromkeys(_NEEDS[loss.kind] for loss in new_losses)),
        )
        rebuild = replace(
            rebuild,
            is_held=self._options.waits and not (self._is_new or self._table.is_missing),
            losses=(*known_losses, *new_losses),
            frozen_rows=continuation.rebuild.frozen_rows,
            has_restored_rows=continuation.rebuild.frozen_rows is not None and kept_generation is None,
            snapshot=continuation.snapshot_id,
            kept_generation=kept_generation,
        )
        return rebuild, change

    def _describe_continuation(self, continuation: "Continuation", writing: str) -> Iterator[str]:
        if continuation.snapshot_id != PRESENT_STATE:
            yield f"continue its state of snapshot {continuation.snapshot_id}, and {writing}"
            return
        yield from (f"keep the values of {old} as {new}" for new, old in self.former_names.items())
        yield f"continue its state, which has the results of expired events, and {writing}"
        if self.view not in self._sources.catalog.newest.views:
            yield f"keep its earlier plan; `fluvial plan --rebuild {self.view.name} --incomplete` shows what the newest costs"

    def _explain_earlier_plan(self, tables: "Sequence[TablePlanner]") -> str:
        if any(table.find_expired_events().horizon_ms for table in tables):
            return (
                "keep its earlier plan, because the newest would lose results of expired events; "
                f"`fluvial apply --rebuild {self.view.name} --incomplete` accepts that"
            )
        names = ",".join(part.name for part in self.view.parts[:-1])
        return f"get an earlier plan, like the views that it reads; with --rebuild {names}, all get the newest"

    def _list_row_losses(self, expired: "ExpiredInput", counts: "ViewLosses | None") -> dict[str, str]:
        """Return what the rows of its table lose, and what each loss needs; see `ExpiredInput.list_losses`."""
        table = self._change_of_frozen_rows
        if self._has_restored_rows:
            return expired.list_losses(table)
        losses = {}
        if self._last.is_unfinished and self._last.has_restored_rows:
            losses["any frozen rows that its unfinished restore has yet to write"] = _FINISHED_REBUILD
        if self._may_have_unwritten_frozen_rows():
            losses["any renamed values of frozen rows that its unfinished rebuild has yet to write"] = _FINISHED_REBUILD
        if counts is None:
            losses |= {f"the values of column {column}": "" for column in table.dropped}
            return losses | expired.list_losses(table)
        return losses | dict(counts.list_losses()) | expired.list_losses(table, counts)

    def _may_have_unwritten_frozen_rows(self) -> bool:
        """Return whether only its result topic may have them, with new names. Sinks would skip them after another rebuild."""
        if not (self._last.is_unfinished and self._last.frozen_rows and self.view.declared.renames):
            return False
        return self._edit is None or not (self._last.is_held and self._edit.new_names)

    def _has_stopped(self) -> bool:
        """Return whether it is paused, left out or removed."""
        components = list_components(self.view.name, self._deployed)
        is_removed = self._last.status == "removed" and not self._is_new
        return is_removed or any(PAUSED in component or component.get(IS_LEFT_OUT) for component in components)

    def _choose_generation(self, damage: Damage) -> int:
        """Return a generation above all of its rows and states. Workers may have begun a new view without a checkpoint."""
        name = self.view.name
        used = [damage.generations.get(name, 0), self._generation_of_rows or 0]
        used += [self._lost_table.refill.generation] if self._lost_table else []
        if not self._deployed.is_generation_raised:
            used.append(self._generation)
            used += [
                self._sources.settings.worker.generation + state.raised_by for state in self._deployed.stored(name)
            ]
        return max(self._generation, max(used) + 1)

    def _find_gaps(self, damage: Damage, tables: "Sequence[TablePlanner]") -> Iterator[AcceptedLoss]:
        has_input = any(
            table.has_rows or any(self._deployed.log(table.step.table.topic).end_offsets) for table in tables
        )
        for table in tables:
            topic = table.step.table.topic
            if (topic in damage.emptied and not table.has_state) or (
                self._generation_of_rows is not None and not has_input
            ):
                yield AcceptedLoss(
                    "lost", topic, f"the records that {topic} has lost, unless they were published again"
                )
            yield from table.find_losses(self.view)
        copier_gaps = read_copier_gaps(self._sources.settings.kafka, [self.view])
        yield from (gap for gap in copier_gaps if gap.topic not in damage.repaired_copies)

    def _list_accepted_gaps(self, rebuild: Rebuild, tables: "Sequence[TablePlanner]") -> list[AcceptedLoss]:
        """Return the gaps that it lacks already. Another --incomplete would accept other losses too."""
        gaps = [gap for table in tables for gap in table.list_former_gaps(self.view)]
        # Kafka has lost the record of that consent, but no table gets a gap without one.
        if self._options.restored and not self._has_state and self.view.name not in self._deployed.deployment.rebuilds:
            return gaps
        topics = {loss.topic for loss in rebuild.losses if loss.kind == "deleted"}
        return [gap for gap in gaps if gap.topic in topics]

    def _find_earlier_losses(self) -> Iterator[AcceptedLoss]:
        """Yield the losses of its tables that only the record of rebuilds still shows."""
        rebuilds = list(self._deployed.deployment.rebuilds.values())
        for name, topic in self.view.table_topics.items():
            # A table that is new to this view has the losses that other views have accepted.
            readers = [self._last] if any(table.topic == topic for table in self._last.inputs) else rebuilds
            kinds = ("lost", "split") if self.view.needs_keys_together(name) else ("lost",)
            losses = dict.fromkeys(loss for reader in readers for loss in reader.losses)
            yield from (loss for loss in losses if loss.topic == self.view.tables[name].topic and loss.kind in kinds)

    def _find_former_losses(self) -> list[AcceptedLoss]:
        """Return what its table lacks now, and so until the end of the rebuild."""
        # The former declaration may have used another shuffle topic, or none.
        has_shuffled = self.view.name in self._deployed.shuffle_starts
        former = self.view if has_shuffled else as_first_plan(self.view)
        incomplete_views = find_incomplete_views(self._sources.settings, [former], self._deployed.manifests)
        return [AcceptedLoss("former", "", lack) for view in incomplete_views for lack in view.lacks]


def list_repaired_losses(tables: "Collection[TablePlanner]") -> set[tuple[str, str]]:
    """Return the kind and topic of the recorded losses that the user declares repaired."""
    return {("lost", table.step.table.topic) for table in tables if table.forgets_gaps}


def forget_repaired_losses(rebuilds: Mapping[str, Rebuild], tables: "Collection[TablePlanner]") -> dict[str, Rebuild]:
    """Return the records of removed views without the repaired losses, which new views would inherit from them."""
    repaired_losses = list_repaired_losses(tables)
    records = {}
    for name, rebuild in rebuilds.items():
        if rebuild.status == "removed":
            losses = tuple(loss for loss in rebuild.losses if (loss.kind, loss.topic) not in repaired_losses)
            records[name] = replace(rebuild, losses=losses)
    return records
