"""What the expiry of events does to the nodes. Before the first horizon, this adds nothing to their state or output.

`ViewRunner` applies it to its dataflow. The module `frozen` explains the frozen states of the first stateful nodes.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.frozen_states import FROZEN
from fluvial.stream_apps.checkpoints.snapshots import State, arrays_of, part_of, with_prefix
from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import FirstStatefulNode, list_first_stateful_nodes
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.expiry.lifetimes import list_lasting_totals
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.dataflow.dataflow import Dataflow
from fluvial.stream_apps.views.dataflow.frozen import FrozenState
from fluvial.stream_apps.views.messages.deletion_marks import DeletionMark
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, RunnerStatus, RunnerWrapper
from fluvial.stream_apps.views.storage.changes import chain_changes, consolidate
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays


class NodeExpiry:
    """Keeps the frozen states of a dataflow's first stateful nodes, and applies the horizons to all its nodes."""

    def __init__(self, view: PlannedView, place: str, dataflow: Dataflow, workspace: Workspace) -> None:
        self._view = view
        self._place = place
        self._dataflow = dataflow
        self._workspace = workspace
        self.horizons: dict[str, int] = {}  # the horizons that the nodes have applied, by table
        self.frozen: dict[int, FrozenState] = {}  # by the numbers of their nodes
        # What a node that has begun with a frozen state has yet to pass on: the rows of that state, and then their changes.
        self._inherited: dict[int, ChangeQueue] = {}

    @cached_property
    def _first_nodes(self) -> dict[int, FirstStatefulNode]:
        stateful_nodes = list_first_stateful_nodes(self._view)
        return {
            self._view.nodes.index(stateful.node): stateful
            for stateful in stateful_nodes
            if stateful.scan.table == self._place
        }

    def open_frozen(self, number: int) -> FrozenState:
        """Return the frozen state of a first stateful node. It begins empty."""
        if number not in self.frozen:
            stateful = self._first_nodes[number]
            frozen = self.frozen[number] = FrozenState(
                stateful, self._workspace, self._dataflow.partition, self._dataflow.logical_partitions
            )
            queue = self._inherited[number] = ChangeQueue(self._workspace, [ID, SIGN, *stateful.node.columns])
            runners = self._dataflow.runners
            runners[number] = FrozenStateRunner(runners[number], frozen, queue, self.horizons)
        return self.frozen[number]

    def inherit(self, horizon_ms: int, states: Mapping[str, Arrays]) -> None:
        """Let new nodes begin with the frozen states at the table's horizon. ``states`` has them by their nodes' digests."""
        for number, stateful in self._first_nodes.items():
            frozen = self.open_frozen(number)
            if stateful.digest not in states:
                bounds = Completeness(stateful.plan, {self._place: horizon_ms}, {}, horizon_ms).bounds[stateful.node]
                frozen.complete_from = next(iter((bounds or {}).values()), None)
                frozen.began_late = frozen.complete_from is None
                continue
            frozen.restore(states[stateful.digest])
            self._dataflow.runners[number].restore(arrays_of(frozen.runner.state()))
            queue = self._inherited[number]
            for rows in frozen.runner.stores[-1].scan():
                queue.append(rows)
                queue.spill()
        self._dataflow.update_statuses(self.frozen)

    def freeze(self, table: StoredTable, horizon_ms: int, report_progress: Callable[[], None]) -> None:
        """Add the events that a table is about to drop to the frozen states."""

        def read_events() -> Iterator[pa.Table]:
            for events in table.scan_before(horizon_ms):
                yield events
                report_progress()

        for number in self._first_nodes:
            # A node whose checkpoint had no frozen state has missed events. A rebuild must not take it for complete.
            if number in self.frozen or not table.history.horizon_ms:
                self.open_frozen(number).add_events(read_events(), self._dataflow.memory_mb)

    def erase_frozen(self, mark: ErasureMark | DeletionMark | None, removals: pa.Table) -> None:
        """Apply a mark, which has removed these rows from the table, to the frozen states."""
        for frozen in self.frozen.values():
            frozen.erase(mark, removals)
        self._dataflow.update_statuses(self.frozen)

    def expire(self, horizons: Mapping[str, int], clock_ms: int, declared_views: Sequence[PlannedView]) -> None:
        """Drop what no later change can reach, at the end of an epoch. The declared views only matter to rebuilds."""
        if horizons == self.horizons:
            return
        self.horizons.clear()  # the runners of first stateful nodes share it
        self.horizons.update(horizons)
        frontiers = Frontiers(self._view, horizons, clock_ms)
        for runner in self._dataflow.runners.values():
            runner.unwrap().expire(frontiers)
        for frozen in self.frozen.values():
            if (cutoffs := frontiers.cutoffs.get(frozen.stateful.node)) is not None:
                is_lasting = frozen.stateful.digest in list_lasting_totals(declared_views)
                frozen.expire(replace(cutoffs, output=None) if is_lasting else cutoffs)

    def describe_frozen(self) -> dict[str, State]:
        """Return what each frozen state lacks, by the digest of its node, in the order of the nodes."""
        return {one.stateful.digest: one.describe_completeness() for _, one in sorted(self.frozen.items())}

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {f"horizon.{table}": np.array([time], np.int64) for table, time in self.horizons.items()}
        for number, frozen in self.frozen.items():
            state |= with_prefix(f"{FROZEN}.{number}.{frozen.stateful.digest}", frozen.state())
            state |= with_prefix(f"inherited.{number}", self._inherited[number].state())
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.horizons |= read_horizons(arrays)
        for number, stateful in self._first_nodes.items() if part_of(FROZEN, arrays) else ():
            stored_states = (
                part_of(f"{FROZEN}.{number}.{digest}", arrays) for digest in list_stored_forms(stateful.digest)
            )
            if frozen_arrays := next(filter(None, stored_states), None):
                self.open_frozen(number).restore(frozen_arrays)
                self._inherited[number].restore(part_of(f"inherited.{number}", arrays))
        self._dataflow.update_statuses(self.frozen)


def read_horizons(arrays: Arrays) -> dict[str, int]:
    """Return `NodeExpiry.horizons` from its state."""
    return {table: int(times[0]) for table, times in part_of("horizon", arrays).items()}


class FrozenStateRunner(RunnerWrapper):
    """Adds to the output of a node what comes from its frozen state: inherited rows, and corrections after an erasure."""

    def __init__(
        self, inner: NodeRunner, frozen: FrozenState, inherited: ChangeQueue, horizons: Mapping[str, int]
    ) -> None:
        super().__init__(inner)
        self._frozen = frozen
        self._inherited = inherited
        self._horizons = horizons

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table | None:
        changes = super().refresh(inputs, context)
        is_stale = len(self._frozen.stale_scopes) > 0
        # A correction needs the node to have applied all changes of the table.
        if is_stale and not self._inner.status.is_dirty and context.read_input(self._node) is not None:
            assert context.table is not None
            corrections = self._select_output(
                self._frozen.correct(self.stores, self._logical_partitions, context.table, self._horizons)
            )
            changes = corrections if changes is None else chain_changes([changes, corrections])
        if self._inherited:
            self._inherited.append(changes)
            changes = consolidate(self._inherited.take())
            self._inherited.spill()
        return changes

    @property
    def status(self) -> RunnerStatus:
        status = self._inner.status
        if len(self._frozen.stale_scopes):
            status = status._replace(is_dirty=True, needs_table=True)
        return status._replace(is_dirty=True, is_inheriting=True) if self._inherited else status

    def list_stores(self) -> Sequence[Store]:
        return [*self._inner.list_stores(), *self._frozen.runner.stores]
