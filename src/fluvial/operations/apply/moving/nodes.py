"""Moves the stored rows of one view's nodes into new tasks, for a resize or a restore. Each node follows its inputs.

a gathered node                     its rows follow their keys. All tasks get a running total whose key has expired
a clock filter, or a map            what it has stored for a row follows that row
a partial node                      is computed again from the input of each new task; see `partials`
an exact merge of partial totals    is computed again too, which leaves its output as it was
any other reader of partial rows    is gathered, and exchanges the previous rows for the new ones in its first epoch

`StateMover` creates a `PartMove` in each of its passes, each time with a later "version" of the old `Part`. Only the last version
is settled. A "host" is the view's runner in one partition, and a "side" is the index of one input of a node.
"""

from collections.abc import Hashable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.errors import MoveError
from fluvial.operations.apply.moving.partials import PartialMove, expires_with_input, has_expired_input, must_subtract
from fluvial.operations.apply.moving.parts import Part
from fluvial.operations.apply.moving.placing import KeyPlacement
from fluvial.operations.apply.moving.stores import (
    UNKNOWN,
    ChooseTasks,
    StoreCopy,
    TaskIndex,
    choose_by_scope,
    copy_stores,
    find_heir,
    spread_store,
)
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.views.expiry.bounds import Bounds
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    POSITION,
    SCOPE,
    SHUFFLE,
    Access,
    Accumulate,
    ClockFilter,
    Exchange,
    KeptEvents,
    Map,
    Node,
    Recompute,
    Union,
)
from fluvial.stream_apps.plan.views.placement import find_alert_exchange, find_key, is_key_in_scope_hash, is_partial
from fluvial.stream_apps.views.messages.shuffle import Sender, choose_partitions
from fluvial.stream_apps.views.nodes.runner import NodeRunner
from fluvial.stream_apps.views.storage.changes import ADDED, REMOVED, numbers_of, take_rows, with_sign
from fluvial.stream_apps.views.storage.hashing import hash_rows, positions_of
from fluvial.stream_apps.views.storage.segments import serialize_rows
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace

# The arrays in the state of a node's runner in which each row begins with a scope.
_ARRAYS_BY_SCOPE = ("dirty", "failed", "oversized", "scope_keys", "listed_scopes")
_OVERSIZED_IDS = "oversized_rows"


class _StoreName(NamedTuple):
    """Names a store of a node or of its frozen state, in all partitions."""

    node: int
    role: str = "node"
    side: int = 0


def has_partial_rows(node: Node) -> bool:
    """Return whether the rows of a node depend on the division."""
    return is_partial(node) or (isinstance(node, Map | Union) and any(map(has_partial_rows, node.inputs)))


class PartMove:
    """Fills the empty runners of a ``new`` part with one version of an old part.

    Call `begin_with` if an earlier pass has moved this part, then `copy_nodes`, and in the last pass `finish`.
    """

    def __init__(
        self, new: Part, horizons: Hashable, placements: Mapping[str, KeyPlacement], workspace: Workspace
    ) -> None:
        """``horizons`` differs between two versions if any rows have expired meanwhile."""
        self.new = new
        self._horizons = horizons
        self._placements = placements
        self._workspace = workspace
        self._tasks = new.view.division.tasks
        # What the next version can begin with, by the numbers of nodes.
        self._copies: dict[_StoreName, StoreCopy | None] = {}
        self._indexes: dict[int, TaskIndex] = {}
        self._computed: set[int] = set()
        self._since: Part | None = None

    def begin_with(self, previous: "PartMove") -> None:
        """Continue the move of an earlier version. Nodes begin anew where they would take an expired row for a removed one."""
        self._since = previous.new
        if previous._horizons == self._horizons:
            self._copies = dict(previous._copies)
            self._indexes = dict(previous._indexes)
            self._computed = set(previous._computed)
            return
        for name, copy in previous._copies.items():
            node = self.new.view.nodes[name.node]
            # An event without a key gets another task once it has expired.
            follows_table = isinstance(node, KeptEvents) and not node.traits.partitioning
            if isinstance(node, Recompute) and node not in self.new.frontiers.cutoffs and not follows_table:
                self._copies[name] = copy
        self._computed = {number for number in previous._computed if not has_expired_input(self.new, number)}

    def copy_nodes(self, old: Part, *, is_settled: bool) -> None:
        """Move the stored rows. Unless the old part is settled, the result is only good for `begin_with`."""
        self._copy_limits(old)
        for number, node in enumerate(self.new.view.nodes):
            self._open_frozen(old, number)
            if is_partial(node) or self._is_exact_merge(number):
                self._compute_node(old, number, is_settled=is_settled)
            elif isinstance(node, ClockFilter | Map):
                self._copy_by_row(old, number)
            elif isinstance(node, KeptEvents):
                self._copy_kept_events(old, number)
            elif isinstance(node, Recompute):
                self._copy_gathered(old, number, "node", old.list_runners(number), self.new.list_runners(number))
                if sources := [state.runner for state in old.list_frozen(number)]:
                    targets = [state.runner for state in self.new.list_frozen(number)]
                    self._copy_gathered(old, number, "frozen", sources, targets)
        self._since = None

    def finish(self, old: Part, readers: Sequence[Part]) -> None:
        """Finish the last pass: check merges, exchange partial rows, and move alerts.

        ``readers`` are the parts of all views that include this plan.
        """
        view = self.new.view
        merges = list(filter(self._is_exact_merge, range(len(view.nodes))))
        for number in merges:
            self._check_merge(old, number)
        for number in sorted(view.exchanges.keys() - map(self.new.find_input, merges)):
            if has_partial_rows(view.nodes[number].inputs[0]):
                self._exchange_partial_rows(old, number, _find_open_bounds(old, number, readers))
        if view.declared.alert:
            self._copy_alerts(old)

    def _copy_limits(self, old: Part) -> None:
        for place, targets in self.new.runners.items():
            sources = old.runners[place]
            for target in targets:
                # With the lowest memory limit, a later mark still retries every group that was too large.
                target.dataflow.set_memory(min(source.dataflow.memory_mb for source in sources))
                target.expiry.horizons.update(sources[0].expiry.horizons)
            targets[0].dataflow.untracked_oversized = sum(source.dataflow.untracked_oversized for source in sources)

    def _open_frozen(self, old: Part, number: int) -> None:
        sources = old.list_frozen(number)
        for host in self.new.list_hosts(number) if sources else ():
            frozen = host.expiry.open_frozen(number)
            frozen.add_events([], host.dataflow.memory_mb)
            for source in sources:
                frozen.adopt_gaps(source)

    # --- rows that are copied

    def _copy_store(
        self, name: _StoreName, sources: Sequence[Store], targets: Sequence[Store], choose: ChooseTasks
    ) -> None:
        self._copies[name] = copy_stores(sources, targets, choose, self._copies.get(name))

    def _choose_by_key(self, place: str, key: Sequence[str], rows: pa.Table, partition: int) -> I64:
        if place == SHUFFLE or not key:
            return hash_rows(rows, key) % self._tasks
        placement = self._placements[place]
        return placement.choose_tasks(rows.select(key).rename_columns([placement.table.key]), partition)

    def _copy_gathered(
        self, old: Part, number: int, role: str, sources: Sequence[NodeRunner], targets: Sequence[NodeRunner]
    ) -> None:
        """Divide the stores of a gathered node, or of its frozen state, by the node's key.

        Stored output may lack the columns of that key. Its task then follows from its scope, or from an input row with that
        scope.
        """
        node = self.new.view.nodes[number]
        assert isinstance(node, Recompute)
        keys = [find_key(node, side) or () for side in range(max(len(node.inputs), 1))]

        def choose_by_input(side: int, stored: pa.Table, partition: int) -> I64:
            return self._choose_by_key(node.traits.place, keys[side], targets[0].unpack(side, stored), partition)

        by_input = [partial(choose_by_input, side) for side in range(len(keys))]

        # A frozen state has less input than its node, and so shows fewer keys.
        with_keys = old.list_runners(number)

        def choose_without_key(rows: pa.Table, partition: int) -> I64:
            if not keys[0]:
                return np.zeros(len(rows), np.int64)
            if is_key_in_scope_hash(node):
                return numbers_of(rows, SCOPE) % self._tasks
            return choose_by_scope(rows, partition, list(zip(with_keys[partition].stores, by_input, strict=False)))

        by_output: ChooseTasks = choose_without_key
        output_key = node.traits.partitioning
        if output_key is not None and set(output_key) <= set(targets[0].stores[-1].schema.names):
            by_output = partial(self._choose_by_key, node.traits.place, output_key)
        self._divide_arrays(_ARRAYS_BY_SCOPE, sources, targets, choose_without_key)
        stores_input = not node.stores_only_output
        for side in range(len(targets[0].stores)):
            choose = by_input[side] if stores_input and side < len(node.inputs) else by_output
            source_stores = [runner.stores[side] for runner in sources]
            target_stores = [runner.stores[side] for runner in targets]
            if choose is by_output and old.forgets_keys(number):
                spread_store(source_stores, target_stores, choose)
            else:
                self._copy_store(_StoreName(number, role, side), source_stores, target_stores, choose)

    def _copy_by_row(self, old: Part, number: int) -> None:
        """Divide what a map or a clock filter has stored for single rows, so that it is in the task that now has the row."""
        node = self.new.view.nodes[number]
        sources = old.list_runners(number)
        targets = self.new.list_runners(number)
        previous_index = self._indexes.pop(number, None)
        if not any(runner.stores or runner.status.oversized for runner in sources):
            return
        key = node.traits.partitioning
        choose: ChooseTasks
        if isinstance(node, ClockFilter) and key is not None and set(key) <= set(node.inputs[0].columns):
            choose = partial(self._choose_by_key, node.traits.place, key)
        else:
            index = self._index_input(number, previous_index)
            choose = partial(_choose_by_id, index, ID if isinstance(node, ClockFilter) else POSITION)
            self._divide_arrays([_OVERSIZED_IDS], sources, targets, partial(_choose_by_id, index, SCOPE))
        if sources[0].stores:
            for target in targets:
                target.adopt_times(sources[0])
            self._copy_store(
                _StoreName(number), [one.stores[0] for one in sources], [one.stores[0] for one in targets], choose
            )

    def _copy_kept_events(self, old: Part, number: int) -> None:
        """Copy stored events.

        An event follows its key, or else its row in the table. An expired one without a key can be in any task.
        """
        node = self.new.view.nodes[number]
        choose: ChooseTasks
        if key := node.traits.partitioning:
            choose = partial(self._choose_by_key, node.traits.place, key)
        else:
            choose = partial(_choose_by_id, self._index_input(number, self._indexes.pop(number, None)), ID)
        copies = {"node": (old.list_runners(number), self.new.list_runners(number))}
        if frozen := old.list_frozen(number):
            copies["frozen"] = ([one.runner for one in frozen], [one.runner for one in self.new.list_frozen(number)])
        for role, (sources, targets) in copies.items():
            source_stores = [runner.stores[0] for runner in sources]
            self._copy_store(_StoreName(number, role), source_stores, [one.stores[0] for one in targets], choose)

    def _index_input(self, number: int, previous: TaskIndex | None) -> TaskIndex:
        """Return the new task of each input row of a node. The index of the ``previous`` pass is updated if that is possible."""
        source = self.new.find_input(number)
        can_read_changes = self.new.can_read_changes(source)
        previous = previous if can_read_changes else None
        index = TaskIndex(self._workspace, previous)
        index.add_changes(self.new.read_rows(source, None if previous is None else self._since))
        if can_read_changes:
            self._indexes[number] = index
        return index

    def _divide_arrays(
        self, names: Sequence[str], sources: Sequence[NodeRunner], targets: Sequence[NodeRunner], choose: ChooseTasks
    ) -> None:
        """Divide some arrays of runners. ``choose`` gets the first number of each row as a scope."""
        portions: dict[str, list[tuple[I64, I64]]] = {}
        for partition, source in enumerate(sources):
            for name, array in arrays_of(source.state()).items():
                if name not in names:
                    continue
                scopes = array if array.ndim == 1 else array[:, 0].copy()
                rows = pa.table({SCOPE: scopes, POSITION: np.zeros_like(scopes)})
                tasks = choose(rows, partition) if len(rows) else scopes
                tasks = np.where(tasks == UNKNOWN, find_heir(partition, self._tasks), tasks)
                portions.setdefault(name, []).append((array, tasks))
        for task, target in enumerate(targets if portions else ()):
            arrays = {
                name: np.unique(np.concatenate([array[tasks == task] for array, tasks in pairs]), axis=0)
                for name, pairs in portions.items()
            }
            target.restore(arrays_of(target.state()) | arrays)

    def _copy_alerts(self, old: Part) -> None:
        view = self.new.view
        exchange = view.exchanges[view.nodes.index(find_alert_exchange(view.nodes))]

        def choose(keys: Sequence[str]) -> I64:
            # A view that reads another one renames its columns behind the exchange.
            rows = pa.table({exchange.key[0] if exchange.key else "key": pa.array(keys, pa.large_string())})
            return choose_partitions(exchange, rows, self._tasks)

        targets = [runner.alerts for runner in self.new.runners[SHUFFLE] if runner.alerts is not None]
        for runner in old.runners[SHUFFLE]:
            assert runner.alerts is not None
            runner.alerts.hand_over(targets, choose)

    # --- partial results

    def _is_exact_merge(self, number: int) -> bool:
        """Return whether a node is the only reader of partial totals, and any division of these gives it the same output."""
        nodes = self.new.view.nodes
        node = nodes[number]
        if not isinstance(node, Accumulate) or not node.can_subtract or not isinstance(node.inputs[0], Exchange):
            return False
        if self.new.view.stored_function_names:  # a frozen state may have got other answers
            return False
        [exchange] = node.inputs
        is_only_reader = sum(exchange in other.inputs for other in nodes) == 1
        return is_only_reader and is_partial(exchange.inputs[0]) and expires_with_input(self.new, number)

    def _compute_node(self, old: Part, number: int, *, is_settled: bool) -> None:
        """Compute a partial node or an exact merge in the new tasks, or update the result of the previous pass.

        If a later pass could not update the result, the work is left to the last pass.
        """
        move = PartialMove(old, self.new, number)
        if must_subtract(old, number):
            self._computed.discard(number)
            if is_settled:
                move.compute()
        elif self._since is not None and number in self._computed and move.can_follow(self._since):
            move.follow(self._since)
        elif is_settled or self.new.can_read_changes(self.new.find_input(number)):
            move.compute()
            self._computed.add(number)
        else:
            self._computed.discard(number)

    def _check_merge(self, old: Part, number: int) -> None:
        """Raise a `MoveError` unless a merge that was computed again has as many groups as before, which its readers keep."""
        old_groups = 0
        for partition in range(len(old.list_hosts(number))):
            runner = old.fork_runner(number, partition)
            runner.expire(old.frontiers)
            old_groups += runner.stores[-1].count_rows()
        groups = sum(runner.stores[-1].count_rows() for runner in self.new.list_runners(number))
        if groups != old_groups:
            name = old.view.name
            raise MoveError(
                f"cannot move view {name}: it has {old_groups:,} totals, but its stored input gives {groups:,}",
                hint=f"run `fluvial apply --rebuild {name}` before the resize",
            )

    def _exchange_partial_rows(self, old: Part, number: int, bounds: Bounds) -> None:
        """Queue the removal of the previous rows and the addition of the new ones, ahead of all that their senders will send."""
        new = self.new
        for part, sign in ((old, REMOVED), (new, ADDED)):
            for partition, rows in part.read_rows(new.find_input(number)):
                can_change = np.ones(len(rows), np.bool_)
                for column, time in bounds.items():
                    can_change &= positions_of(rows, Access(position=column)) >= time
                sender = Sender(number, find_heir(partition, self._tasks))
                for task, changes in new.route_rows(number, with_sign(take_rows(rows, can_change), sign)):
                    new.runners[SHUFFLE][task].input.queue_changes(sender, serialize_rows(changes))
        for runners in new.runners.values():
            for runner in runners:
                runner.input.request_epoch()


def _find_open_bounds(part: Part, exchange: int, readers: Sequence[Part]) -> Bounds:
    """Return the bounds outside of which later nodes may have dropped what partial rows have become.

    Totals by month and day stay for their month. If all later nodes keep them as long, an erasure can still remove any.
    """
    sources = [part.view.nodes[number] for _, number in part.trace_sources(exchange)]
    own_times = _list_cutoff_times(part, sources)
    for reader in readers:
        shuffled = [node for node in reader.frontiers.cutoffs if node.traits.place == SHUFFLE]
        if part.view.has_clock or _list_cutoff_times(reader, shuffled) - own_times:
            return part.frontiers.bounds[part.view.nodes[exchange]]
    return {}


def _list_cutoff_times(part: Part, nodes: Sequence[Node]) -> set[int]:
    by_node = filter(None, map(part.frontiers.cutoffs.get, nodes))
    return {cutoff.time for cutoffs in by_node for cutoff in (*cutoffs.inputs, cutoffs.output) if cutoff is not None}


def _choose_by_id(index: TaskIndex, column: str, rows: pa.Table, _partition: int) -> I64:
    return index.find_tasks(numbers_of(rows, column))
