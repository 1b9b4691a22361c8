"""Provides the frozen states for the seeds of new and rebuilt views, and keeps them aligned with the seeds of their table.

While `fluvial apply` reads the table's log, further events expire or are erased, and the states must get these updates. If the
table's rows move to other partitions, the states move with them.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.views.deployed_tables import DeployedPartition
from fluvial.deployment.changes.views.rewriting import ChoosePartitions
from fluvial.deployment.changes.views.table_inputs import TableInputs
from fluvial.operations.apply.seeding.adapted_states import adapt_state
from fluvial.operations.apply.seeding.frozen_moves import FrozenMove, open_frozen_state
from fluvial.operations.apply.views.expired_events import ExpiredEvents
from fluvial.stream_apps.checkpoints.frozen_states import select_frozen_state
from fluvial.stream_apps.checkpoints.snapshots import arrays_of, part_of
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import FirstStatefulNode
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.dataflow.frozen import FrozenState
from fluvial.stream_apps.views.deployment.table_reader import TablePartition
from fluvial.stream_apps.views.runtime.table_operator import ObserveUpdate
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate, open_table
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays
from fluvial.stream_apps.worker.shared_state import SOURCE

log = logging.getLogger(__name__)

# Applies the records before an offset to a partition.
ReadLog = Callable[[TablePartition, int, ObserveUpdate], object]


class FrozenSeeds:
    """The frozen states with which some views begin.

    Its methods block, and raise a `ChangeError` if a state cannot be read or moved.
    """

    def __init__(
        self, inputs: TableInputs, views: Sequence[PlannedView], expired: ExpiredEvents, read_log: ReadLog
    ) -> None:
        self._recipe = inputs.recipe
        self._deployed_table = inputs.deployed
        self._workspace = inputs.deployed.workspace
        self._overtaken = inputs.deployed.overtaken
        self._memory_mb = inputs.settings.worker.view_memory_mb
        self._expired = expired
        self._read_log = read_log
        stateful_nodes = {
            (stateful.part.name, stateful.digest): stateful
            for view in views
            for stateful in expired.list_continued_nodes(view)
        }
        # For each node, by partition.
        self._states = [
            [self._load(stateful, deployed) for deployed in inputs.deployed.partitions]
            for stateful in stateful_nodes.values()
        ]

    def _load(self, stateful: FirstStatefulNode, deployed: DeployedPartition) -> FrozenState:
        """Return a node's stored frozen state in a partition, brought up to the horizon and the erasures of the table."""
        table = open_table(self._recipe.step.table, self._workspace, deployed.number)
        state = open_frozen_state(stateful, self._workspace, table)
        if not deployed.history.horizon_ms:
            return state
        source, component = self._expired.load_source(stateful, deployed.number)
        arrays = select_frozen_state(component["arrays"], source.stored_digest)
        if source.adaptation is None:
            state.restore(arrays)
        else:
            adapt_state(state, source.adaptation, arrays, self._workspace)
        if source.is_overtaken:
            for update, offset in self._overtaken[deployed.number].removals:
                self._apply_update([state], source.next_offset, update, offset)
        elif source.horizon_ms < deployed.history.horizon_ms:
            table.restore(part_of(SOURCE, component["arrays"]))
            fork = TablePartition(table, component["next_offset"])
            self._read_log(fork, deployed.next_offset, partial(self._apply_update, [state], fork.next_offset))
        for mark in self._deployed_table.list_erasures(deployed):
            state.erase(mark, None)  # no node has seen the removed rows
        return state

    def observe(self, deployed: DeployedPartition) -> ObserveUpdate:
        """Return a function that applies the further updates of a partition to its frozen states."""
        return partial(self._apply_update, [states[deployed.number] for states in self._states], deployed.next_offset)

    def _apply_update(self, states: Iterable[FrozenState], first_offset: int, update: TableUpdate, offset: int) -> None:
        for state in states if offset >= first_offset else ():
            if update.replaced is not None:
                state.erase(None, update.replaced)
            if update.erased is not None and update.records.erasure is not None:
                state.erase(update.records.erasure, update.open_erased())
            if update.before_expiry is not None:
                state.add_events(update.before_expiry.scan_before(update.records.horizon_ms), self._memory_mb)

    def move(self, tables: Sequence[StoredTable], choose: ChoosePartitions) -> None:
        """Move the states along with the rows into new partitions.

        The new partitions get the latest of the old horizons, so further events can expire.
        """
        expiring = [table for table in tables if table.history.horizon_ms]
        self._states = [self._move_node(states, tables, choose) for states in self._states] if expiring else []
        for table in expiring:
            for states in self._states:
                states[table.partition].add_events(table.scan_before(table.history.horizon_ms), self._memory_mb)
            table.expire(table.history.horizon_ms)

    def _move_node(
        self, states: Sequence[FrozenState], tables: Sequence[StoredTable], choose: ChoosePartitions
    ) -> list[FrozenState]:
        stateful = states[0].stateful
        move = FrozenMove(stateful, self._workspace, tables, choose)
        for partition, state in enumerate(states):
            move.add(state, partition)
        if move.split_scopes:
            problem = (
                f"{move.split_scopes:,} groups of view {stateful.part.name} have expired events in several partitions"
            )
            if not self._recipe.accepts_losses:
                raise ChangeError(problem, hint="with `fluvial apply --incomplete`, each keeps those of one partition")
            log.warning("%s; each keeps those of one partition", problem)
        return move.states

    def select_partition(self, view: PlannedView, number: int) -> dict[str, Arrays]:
        """Return the states of a view in a partition, by the digests of their nodes."""
        names = {part.name for part in view.parts}
        own = (states[number] for states in self._states if states[number].stateful.part.name in names)
        return {state.stateful.digest: arrays_of(state.state()) for state in own}
