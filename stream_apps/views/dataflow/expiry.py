"""The nodes of one partition, when events can expire. Before the first horizon, this adds nothing to their state or output."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np
import pyarrow as pa

from fluvial.declare.digest_suffixes import list_stored_forms
from fluvial.stream_apps.checkpoints.frozen_states import FROZEN
from fluvial.stream_apps.checkpoints.snapshots import State, arrays_of, part_of, with_prefix
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.dataflow.dataflow import Dataflow
from fluvial.stream_apps.views.dataflow.frozen import FrozenState
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.nodes.expiring import expire_rows
from fluvial.stream_apps.views.plan.expiry.completeness import Completeness
from fluvial.stream_apps.views.plan.expiry.first_steps import FirstStep, list_first_steps
from fluvial.stream_apps.views.plan.expiry.frontiers import Frontiers
from fluvial.stream_apps.views.plan.expiry.lifetimes import list_lasting_totals
from fluvial.stream_apps.views.plan.nodes import ID, SIGN
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import Failure, chain_changes, consolidate
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.events import EventTable
from fluvial.stream_apps.views.tables.stored import StoredTable


class ExpiringDataflow(Dataflow):
    """``frozen`` has the frozen states by the numbers of their nodes."""

    def __init__(
        self, view: PlannedView, place: str, partition: int, workspace: Workspace, table: StoredTable | None
    ) -> None:
        super().__init__(view, place, partition, workspace, table)
        self.frozen: dict[int, FrozenState] = {}
        # Those that the nodes have applied, by table.
        self._horizons: Mapping[str, int] = {}
        # What a node that has begun with a frozen state has yet to pass on: those rows, and then their changes.
        self._inherited: dict[int, ChangeQueue] = {}

    @cached_property
    def _first_steps(self) -> dict[int, FirstStep]:
        steps = list_first_steps(self._view)
        return {self._view.nodes.index(step.node): step for step in steps if step.scan.table == self._place}

    def _open_frozen(self, number: int) -> FrozenState:
        assert self.table is not None
        if number not in self.frozen:
            self.frozen[number] = FrozenState(self._first_steps[number], self._workspace, self.table)
        return self.frozen[number]

    def _open_inherited(self, number: int) -> ChangeQueue:
        self._inherited[number] = ChangeQueue(self._workspace, [ID, SIGN, *self._view.nodes[number].columns])
        return self._inherited[number]

    # --- the table

    def inherit(self, horizon_ms: int, states: Mapping[str, Arrays]) -> None:
        """Let new nodes begin with the frozen states that there are at the table's horizon, by the digests of their steps."""
        for number, step in self._first_steps.items():
            frozen = self._open_frozen(number)
            if step.digest not in states:
                bounds = Completeness(step.plan, {self._place: horizon_ms}, {}, horizon_ms).bounds[step.node]
                frozen.complete_from = next(iter((bounds or {}).values()), None)
                frozen.began_late = frozen.complete_from is None
                continue
            frozen.restore(states[step.digest])
            self.stateful[number].restore(arrays_of(frozen.runner.state()))
            queue = self._open_inherited(number)
            for rows in frozen.runner.stores[-1].scan():
                queue.append(rows)
                queue.spill()

    def freeze(self, table: EventTable, horizon_ms: int, report_progress: Callable[[], None]) -> None:
        """Add the events that a table is about to drop to the frozen states."""

        def read_events() -> Iterator[pa.Table]:
            for events in table.scan_before(horizon_ms):
                yield events
                report_progress()

        for number in self._first_steps:
            # A step whose checkpoint had no frozen state has missed events. A rebuild must not take it for complete.
            if number in self.frozen or not table.history.horizon_ms:
                self._open_frozen(number).add_events(read_events(), self.memory_mb)

    def erase_frozen(self, mark: ErasureMark, removals: pa.Table) -> None:
        """Apply an erasure, which has removed these rows from the table, to the frozen states."""
        assert self.table is not None
        for frozen in self.frozen.values():
            frozen.erase(mark, removals, self.table)

    def expire(self, horizons: Mapping[str, int], clock_ms: int, declared_views: Sequence[PlannedView]) -> None:
        """Drop what no later change can reach, at the end of an epoch. The declared views only matter to rebuilds."""
        if horizons == self._horizons:
            return
        self._horizons = horizons
        frontiers = Frontiers(self._view, horizons, clock_ms)
        for number, mapper in self._remembering.items():
            mapper.expire(frontiers.bounds[self._view.nodes[number].inputs[0]])
        for number, runner in self.stateful.items():
            node = self._view.nodes[number]
            if (cutoffs := frontiers.cutoffs.get(node)) is None:
                continue
            expire_rows(node, runner, cutoffs)
            if (frozen := self.frozen.get(number)) is not None:
                is_lasting = frozen.step.digest in list_lasting_totals(declared_views)
                frozen.expire(replace(cutoffs, output=None) if is_lasting else cutoffs)

    # --- refreshes

    @property
    def _stale_nodes(self) -> list[int]:
        return [number for number, frozen in self.frozen.items() if len(frozen.stale_scopes)]

    @property
    def _unfinished_nodes(self) -> list[int]:
        inheriting = (number for number, queue in self._inherited.items() if queue)
        return [*super()._unfinished_nodes, *self._stale_nodes, *inheriting]

    @property
    def is_dirty(self) -> bool:
        return super().is_dirty or bool(self.frozen and self._unfinished_nodes)

    @property
    def is_behind(self) -> bool:
        return super().is_behind or any(self._inherited.values())

    @property
    def needs_table(self) -> bool:
        return super().needs_table or bool(self._stale_nodes)

    def _refresh_node(
        self, number: int, inputs: list[pa.Table | None], failures: list[Failure], *, is_backlog: bool
    ) -> pa.Table | None:
        changes = super()._refresh_node(number, inputs, failures, is_backlog=is_backlog)
        if number not in self.frozen:
            return changes
        if (corrections := self._correct(number)) is not None:
            changes = corrections if changes is None else chain_changes([changes, corrections])
        if queue := self._inherited.get(number):
            queue.append(changes)
            changes = consolidate(queue.take())
            queue.spill()
        return changes

    def _correct(self, number: int) -> pa.Table | None:
        """Return the changes of a node's stale scopes, as soon as it has applied all changes of the table."""
        frozen = self.frozen[number]
        node = frozen.step.node
        runner = self.stateful[number]
        if not len(frozen.stale_scopes) or self._has_work(number):
            return None
        has_waiting_maps = any(self._view.nodes[waiting] in frozen.step.plan.nodes for waiting in self._postponed)
        if self._unfinished_scans or self.is_table_ahead or has_waiting_maps:
            return None
        assert self.table is not None
        return frozen.correct(runner, self.table, Frontiers(frozen.step.plan, self._horizons, 0).cutoffs.get(node))

    # --- checkpoints

    def state(self) -> State:
        state = super().state()
        state |= {f"horizon.{table}": np.array([time], np.int64) for table, time in self._horizons.items()}
        for number, frozen in self.frozen.items():
            state |= with_prefix(f"{FROZEN}.{number}.{frozen.step.digest}", frozen.state())
        for number, queue in self._inherited.items():
            state |= with_prefix(f"inherited.{number}", queue.state())
        return state

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        self._horizons = {table: int(times[0]) for table, times in part_of("horizon", arrays).items()}
        for number, step in self._first_steps.items() if part_of(FROZEN, arrays) else ():
            stored_states = (
                part_of(f"{FROZEN}.{number}.{digest}", arrays) for digest in list_stored_forms(step.digest)
            )
            if frozen_arrays := next(filter(None, stored_states), None):
                self._open_frozen(number).restore(frozen_arrays)
                self._open_inherited(number).restore(part_of(f"inherited.{number}", arrays))
