"""Works out the rebuild of one view: its record for the workers, and its description for the user.

A view either computes its rows from the stored tables, or continues a stored state. Both ways can lose something. Each loss is
listed, and some also have a need, which makes `fluvial apply` refuse the plan unless the user passes ``--incomplete``.

A `Rebuild` is the record, and a `Change` the description. A rebuild normally publishes all rows in a new generation. After a
plain edit it gets a `KeptGeneration` instead, and only publishes the rows that differ.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace

from fluvial.base.transport.deployment import PRESENT_STATE, AcceptedLoss, KeptGeneration, Rebuild
from fluvial.deployment.changes import HarmlessLoss
from fluvial.deployment.changes.compare import (
    find_state_failures,
    lost_checkpoints,
)
from fluvial.deployment.changes.rebuilds import plan_view_rebuild
from fluvial.deployment.changes.views.removals import list_components
from fluvial.operations.apply.changes import Change, table_effects
from fluvial.operations.apply.edits.view_losses import ViewLosses, describe_replacement
from fluvial.operations.apply.histories import Continuation, Obstacle, ViewHistories
from fluvial.operations.apply.loading.states import UNFINISHED
from fluvial.operations.apply.sources import Damage
from fluvial.operations.apply.views.comparison import ViewComparison
from fluvial.operations.apply.views.expired_input import ExpiredInput
from fluvial.operations.apply.views.gaps import NEEDS, InputGaps, list_repaired_losses
from fluvial.operations.apply.views.row_replacement import plan_kept_generation
from fluvial.operations.apply.views.tables import TablePlanner
from fluvial.stream_apps.plan.views.step import HAS_IDS_BY_KEY, TABLE_PREFIX

_FINISHED_REBUILD = "the end of that rebuild: run `fluvial apply` with its declarations first; or --incomplete"
_FINISHED_RESTORE = "the end of that restore: repeat `fluvial storage restore`. With --incomplete, it is computed again"
_NEW_IDS = "give its rows ids that later edits keep"
_DIFFERENCES = "write only the rows that differ from the previous ones"
_MIXED_ROWS = HarmlessLoss("correct rows until the next `fluvial apply`: with --no-wait, old and new ones are mixed")
_MISSING_ROWS = HarmlessLoss(
    "its rows for a while: with --no-wait, the new Cassandra table is incomplete until they are written"
)


@dataclass
class _Description:
    """Collects the texts of a `Change`, in the order in which the user reads them."""

    effects: list[str] = field(default_factory=list)
    losses: list[str] = field(default_factory=list)
    needs: list[str] = field(default_factory=list)


class RebuildPlanner:
    """Plans the rebuild of one view. ``tables`` has the plan of each of its tables, and ``reasons`` says why it is rebuilt.

    All methods block, and raise a `FluvialError` if a server does not answer.
    """

    def __init__(
        self, comparison: ViewComparison, tables: Sequence[TablePlanner], damage: Damage, reasons: Sequence[str]
    ) -> None:
        self._comparison = comparison
        self._view = view = comparison.view
        self._sources = sources = comparison.sources
        self._options = comparison.options
        self._deployed = sources.deployed
        self._tables = tables
        self._damage = damage
        self._reasons = tuple(reasons)
        self._gaps = InputGaps(comparison, tables, damage)
        self._generation = comparison.choose_generation(damage)
        raised_by = self._generation - sources.settings.worker.generation
        self._rebuild = replace(
            plan_view_rebuild(view, self._deployed, raised_by, [table.plan_input() for table in tables]),
            dropped_before_ms=comparison.find_dropped_time(),
            is_held=self._options.waits and comparison.has_rows_to_replace,
        )

    def plan_computed(
        self, obstacle: Obstacle | None, histories: ViewHistories, shared_names: Collection[str]
    ) -> tuple[Rebuild, Change]:
        """Return a rebuild that computes all rows, and its description.

        ``obstacle`` is what keeps the view from continuing a state. It shares the running views in ``shared_names``.
        """
        comparison = self._comparison
        text = _Description()
        self._describe_computation(text, obstacle)
        input_losses, frozen_losses, has_new_gaps = self._describe_gaps(text)
        expired_events = [table.find_expired_events() for table in self._tables]
        expired = ExpiredInput(
            self._view, expired_events, self._sources.settings.clients.now_ms(), histories, shared_names
        )
        self._describe_expiry(text, expired)
        if comparison.lost_table is not None and not comparison.has_restored_rows:
            frozen_losses += comparison.lost_table.list_lasting_losses(expired.frozen_rows)
        last = comparison.last
        if obstacle == Obstacle(UNFINISHED) and self._options.snapshot_views is None:
            text.needs = [_FINISHED_REBUILD]
        elif last.unpublished_state and self._options.snapshot_views is None:
            text.needs.append(_FINISHED_REBUILD if last.snapshot == PRESENT_STATE else _FINISHED_RESTORE)
        kept_generation = None
        if comparison.has_rows_to_replace and not comparison.table.replaced_because:
            kept_generation = None if has_new_gaps else self._plan_kept_generation()
            self._describe_switch(text, kept_generation, expired)
            input_losses = input_losses or self._gaps.list_lacks_of_old_rows()
        elif comparison.table.replaced_because and not comparison.is_new:
            text.losses.append(self._describe_replacement())
        losses = (*input_losses, *dict.fromkeys(frozen_losses))
        rebuild = replace(
            self._rebuild, frozen_rows=expired.frozen_rows, kept_generation=kept_generation, losses=losses
        )
        change = self._make_change(text)
        return rebuild, replace(change, action="add", reasons=()) if comparison.is_new else change

    def plan_continued(self, continuation: Continuation) -> tuple[Rebuild, Change]:
        """Return a rebuild that continues a state, and its description.

        The view lacks what it has lacked in that state, and what its tables have missed since.
        """
        gaps = list(self._gaps.find_present())
        repaired_topics = {topic for _, topic in list_repaired_losses(self._tables)}

        def is_lasting(loss: AcceptedLoss) -> bool:
            return loss in gaps or loss.kind not in ("deleted", "lost") or loss.topic not in repaired_topics

        known_losses = [loss for loss in continuation.rebuild.losses if loss.kind != "former" and is_lasting(loss)]
        losses = filter(is_lasting, dict.fromkeys([*gaps, *self._gaps.find_recorded()]))
        accepted_gaps = self._gaps.list_accepted(continuation.rebuild)
        new_losses = [loss for loss in losses if loss not in (*known_losses, *accepted_gaps)]
        is_plain_edit = continuation.snapshot_id == PRESENT_STATE and not new_losses
        kept_generation = self._plan_kept_generation() if is_plain_edit else None
        writing = _DIFFERENCES if kept_generation else "write all its rows again"
        table = self._comparison.table
        text = _Description(
            effects=[*table_effects(table), *self._describe_continuation(continuation, writing)],
            losses=[*(f"what follows from {loss.description}" for loss in new_losses), *continuation.gaps.values()],
            needs=[NEEDS[loss.kind] for loss in new_losses],
        )
        if continuation.deployed_view and table.replaced_because:
            text.losses.append(self._describe_replacement())
        rebuild = replace(
            self._rebuild,
            losses=(*known_losses, *new_losses),
            frozen_rows=continuation.rebuild.frozen_rows,
            has_restored_rows=continuation.rebuild.frozen_rows is not None and kept_generation is None,
            snapshot=continuation.snapshot_id,
            kept_generation=kept_generation,
        )
        return rebuild, self._make_change(text)

    def _make_change(self, text: _Description) -> Change:
        needs = () if self._options.incomplete else tuple(dict.fromkeys(text.needs))
        effects, losses = tuple(text.effects), tuple(text.losses)
        return Change(self._view.name, "rebuild", self._generation, self._reasons, effects, losses, needs)

    def _describe_computation(self, text: _Description, obstacle: Obstacle | None) -> None:
        """Say what happens to its table, and from what its rows are computed."""
        comparison = self._comparison
        inputs = " and ".join(f"table {table}" for table in self._view.tables) or "its constants"
        cause = f", because {obstacle.reason}" if obstacle else ""
        text.effects += comparison.lost_table.list_effects() if comparison.lost_table else []
        text.effects += [*table_effects(comparison.table), f"compute all rows, from {inputs}{cause}"]
        if comparison.edit is not None and comparison.edit.converts_rows:
            text.effects += [f"keep the values of {old} as {new}" for old, new in comparison.edit.new_names.items()]

    def _describe_gaps(self, text: _Description) -> tuple[list[AcceptedLoss], list[AcceptedLoss], bool]:
        """Say which records it lacks.

        Return the losses of its input, the lost frozen rows, and whether the user has yet to accept any loss of its input.
        """
        comparison = self._comparison
        input_losses = list(self._gaps.find_present())
        ended_losses = {("split", table.step.table.topic) for table in self._tables if table.redistributes}
        recorded_losses = [
            loss
            for loss in self._gaps.find_recorded()
            if loss not in input_losses and (loss.kind, loss.topic) not in ended_losses
        ]
        frozen_losses = [loss for loss in comparison.last.losses if loss.kind == "frozen" and not comparison.is_new]
        # Only the user knows whether the records were published again.
        is_declared_complete = self._view.name in self._options.rebuild and not self._options.incomplete
        repaired_losses = list_repaired_losses(self._tables)
        for loss in recorded_losses:
            if is_declared_complete or (loss.kind, loss.topic) in repaired_losses:
                text.losses.append(HarmlessLoss(f"the warning that it lacks {loss.description}"))
            else:
                input_losses.append(loss)
        if is_declared_complete:
            text.losses += [HarmlessLoss(f"the warning that it lacks {loss.description}") for loss in frozen_losses]
            frozen_losses = []
        accepted_gaps = self._gaps.list_accepted(comparison.last)
        text.effects += [f"still lack {gap.description}" for gap in accepted_gaps]
        new_losses = [loss for loss in input_losses if loss not in accepted_gaps]
        text.needs += [NEEDS[loss.kind] for loss in new_losses]
        text.losses += [loss.description for loss in new_losses if loss.kind == "split"]
        gaps = [loss.description for loss in new_losses if loss.kind != "split"]
        if comparison.is_new:
            text.effects += [f"lack {gap}" for gap in gaps]
        else:
            text.losses += [f"what follows from {gap}" for gap in gaps]
        return input_losses, frozen_losses, bool(new_losses)

    def _describe_expiry(self, text: _Description, expired: ExpiredInput) -> None:
        """Say which rows and values it keeps or loses because their events have expired."""
        comparison = self._comparison
        counts = None
        if comparison.edit is not None:
            now_ms = self._sources.settings.clients.now_ms()
            counts = ViewLosses(
                comparison.edit, expired.frozen_rows, expired.counted_ranges, self._sources.rows, now_ms
            )
        if comparison.has_restored_rows:
            text.effects += expired.list_restored_rows()
        else:
            text.effects += expired.list_effects(None if comparison.is_new else comparison.table_of_frozen_rows, counts)
        if self._view not in self._sources.catalog.newest.views and not self._view.variant:
            text.effects.append(self._explain_earlier_plan())
        row_losses = {} if comparison.is_new else self._list_row_losses(expired, counts)
        row_losses |= expired.list_losses_of_new_columns(counts)
        if comparison.lost_table is not None and not comparison.has_restored_rows:
            row_losses |= comparison.lost_table.list_losses(expired.frozen_rows)
        text.losses += row_losses
        text.needs += filter(None, row_losses.values())
        if expired.frozen_rows and comparison.has_stopped() and not comparison.has_restored_rows:
            text.losses.append("any changes of its frozen rows that it has missed while it did not run")
        text.losses += self._list_lost_kept_events()

    def _describe_switch(
        self, text: _Description, kept_generation: KeptGeneration | None, expired: ExpiredInput
    ) -> None:
        """Say how the new rows replace the old ones in a table that stays."""
        components = list_components(self._view.name, self._deployed)
        if self._view.id_key is not None and not all(component.get(HAS_IDS_BY_KEY) for component in components):
            text.effects.append(_NEW_IDS)
        if kept_generation is not None:
            text.effects.append(_DIFFERENCES)
        else:
            text.effects.append(f"delete the {'other ' if expired.frozen_rows else ''}previous rows in the end")
        if not self._options.waits:
            text.losses.append(_MIXED_ROWS)

    def _describe_continuation(self, continuation: Continuation, writing: str) -> Iterator[str]:
        if continuation.snapshot_id != PRESENT_STATE:
            yield f"continue its state of snapshot {continuation.snapshot_id}, and {writing}"
            return
        yield from (f"keep the values of {old} as {new}" for new, old in self._comparison.old_names.items())
        yield f"continue its state, which has the results of expired events, and {writing}"
        if self._view not in self._sources.catalog.newest.views:
            yield f"keep its earlier plan; `fluvial plan --rebuild {self._view.name} --incomplete` shows what the newest costs"

    def _describe_replacement(self) -> HarmlessLoss:
        if not self._options.waits:
            return _MISSING_ROWS
        return HarmlessLoss(describe_replacement(sum(map(len, self._sources.rows.scan_view(self._view.name)))))

    def _explain_earlier_plan(self) -> str:
        if any(table.find_expired_events().horizon_ms for table in self._tables):
            return (
                "keep its earlier plan, because the newest would lose results of expired events; "
                f"`fluvial apply --rebuild {self._view.name} --incomplete` accepts that"
            )
        names = ",".join(part.name for part in self._view.parts[:-1])
        return f"get an earlier plan, like the views that it reads; with --rebuild {names}, all get the newest"

    def _list_row_losses(self, expired: ExpiredInput, counts: ViewLosses | None) -> dict[str, str]:
        """Return what the rows of its table lose, each with its need. If that is empty, a confirmation suffices."""
        comparison = self._comparison
        table = comparison.table_of_frozen_rows
        if comparison.has_restored_rows:
            return expired.list_losses(table)
        losses = {}
        if comparison.last.is_unfinished and comparison.last.has_restored_rows:
            losses["any frozen rows that its unfinished restore has yet to write"] = _FINISHED_REBUILD
        if comparison.may_have_unwritten_frozen_rows():
            losses["any renamed values of frozen rows that its unfinished rebuild has yet to write"] = _FINISHED_REBUILD
        if counts is None:
            losses |= {f"the values of column {column}": "" for column in table.dropped}
            return losses | expired.list_losses(table)
        return losses | dict(counts.list_losses()) | expired.list_losses(table, counts)

    def _list_lost_kept_events(self) -> list[str]:
        """Return the events that are lost if the option ``on_expiry = 'keep'`` is removed, even if no row changes."""
        has_kept_events = self._deployed.description(self._view.name).get("on_expiry") == "keep"
        if not has_kept_events or self._view.declared.on_expiry == "keep":
            return []
        expired = [table.find_expired_events() for table in self._tables]
        return [f"the expired events of {one.table_name} that it has kept" for one in expired if one.horizon_ms]

    def _plan_kept_generation(self) -> KeptGeneration | None:
        if not self._has_comparable_rows():
            return None
        restarts_workers = any(table.inputs.recipe.is_rebuilt for table in self._tables)
        return plan_kept_generation(
            self._sources.settings, self._deployed, self._view.name, restarts_workers=restarts_workers
        )

    def _has_comparable_rows(self) -> bool:
        """Return whether this is a plain edit, and its published rows are complete and have the new layout.

        Repairs write all rows again. Their user may distrust the published ones, and the offsets of a lost log begin again.
        """
        comparison = self._comparison
        options = self._options
        damage = self._damage
        name = self._view.name
        has_same_layout = comparison.edit is not None and comparison.edit.deployed == self._view.layout
        if not has_same_layout or comparison.table.alters or comparison.old_names or not options.waits:
            return False
        is_repair = bool(options.restored or options.restored_rows or damage.emptied or damage.widened)
        is_repair |= (
            name in damage.generations or comparison.lost_table is not None or self._deployed.is_generation_raised
        )
        is_repair |= any(table.inputs.recipe.log != "same" for table in self._tables)
        is_repair |= bool(find_state_failures(self._view, self._deployed))
        is_repair |= any(lost_checkpoints(state.topic, self._deployed) for state in self._deployed.current(name))
        is_repair |= any(one.removeprefix(TABLE_PREFIX) in (name, *self._view.tables) for one in options.rebuild)
        return (
            not is_repair and comparison.has_state and comparison.last.status == "done" and not comparison.has_stopped()
        )
