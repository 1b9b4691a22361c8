"""Computes the partial results of the new tasks in a resize. They cannot be divided: a count does not say which rows it has.

A later removal arrives in the task that has its row then. So each task computes a partial node from the rows that it has got.
What an old partition has computed from expired rows is its "remainder". Nothing removes these rows, so any one task, the "heir",
can take the remainder. In this example, six of nine counted rows have expired:

    partition 0:  count = 9, of the rows a a b       task 0:  remainder 6 + a a = 8       task 1:  b = 1

A `Part` is the plan of a view with its runners in all partitions. Nodes are passed by their numbers.
"""

import logging
from collections import deque
from collections.abc import Sequence

import pyarrow as pa

from fluvial.errors import MoveError
from fluvial.operations.apply.moving.differences import PlacedRows
from fluvial.operations.apply.moving.parts import Part, run_node
from fluvial.operations.apply.moving.stores import find_heir
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import reads_input_again
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    POSITION,
    SCOPE,
    SIGN,
    Access,
    Accumulate,
    Fold,
    Leaders,
    Node,
    Partial,
    Recompute,
    Scan,
    Total,
)
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.traversal import before_exchange
from fluvial.stream_apps.views.nodes.partials import fold_groups
from fluvial.stream_apps.views.nodes.ranking import SOURCE_ID
from fluvial.stream_apps.views.nodes.runner import NodeRunner
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    Failure,
    has_removals,
    numbers_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.equality import make_distinct
from fluvial.stream_apps.views.storage.hashing import LAST, hash_rows, positions_of
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import ExpressionError, select_list

log = logging.getLogger(__name__)


def can_take_removals(node: Node) -> bool:
    """Return whether a node can remove a row without reading the others again."""
    return not reads_input_again(node) and not isinstance(node, Fold)


def must_subtract(part: Part, number: int) -> bool:
    """Return whether a node's remainder must be found by removing all remaining input, because no frozen state has it."""
    if not part.horizons or part.list_frozen(number) or expires_with_input(part, number):
        return False
    return has_expired_input(part, number)


def has_expired_input(part: Part, number: int) -> bool:
    """Return whether the stores from which the input of a node is read may have dropped rows."""
    for owner, source in part.trace_sources(part.find_input(number)):
        node = owner.view.nodes[source]
        if node in owner.frontiers.cutoffs or (isinstance(node, Scan) and node.table in owner.horizons):
            return True
    return False


def expires_with_input(part: Part, number: int) -> bool:
    """Return whether a node totals earlier totals, and drops a group exactly when these go."""
    node = part.view.nodes[number]
    source = before_exchange(node.inputs[0])
    if not isinstance(node, Accumulate) or not isinstance(source, Accumulate):
        return False
    cutoffs = part.frontiers.cutoffs
    return node.accesses[0].position == source.accesses[0].position and cutoffs.get(node) == cutoffs.get(source)


class PartialMerge:
    """Adds the partial results of one node to those in another task.

    Attributes:
        failures: the first row that the node has left out, if any.
    """

    def __init__(self, node: Recompute, view: PlannedView) -> None:
        self._node = node
        self._view = view
        self.failures: list[Failure] = []

    def add(self, remainder: NodeRunner, heir: NodeRunner, task: int) -> None:
        """Add a remainder to the results of the runner in a task."""
        if isinstance(self._node, Total):
            self._add_totals(remainder, heir, task)
        else:
            self._add_rows(remainder.stores[0], heir)

    def feed(self, runner: NodeRunner, changes: pa.Table) -> None:
        """Apply changes of the node's input."""
        deque(run_node(runner, [changes if len(changes) else None], self.failures), maxlen=0)
        del self.failures[1:]

    def _add_rows(self, store: Store, heir: NodeRunner) -> None:
        """Give the heir the stored input of a remainder, without the shortlists of a top N, which only repeat rows."""
        for rows in store.scan():
            ids = rows[SOURCE_ID if isinstance(self._node, Leaders) else ID]
            inputs = with_columns(rows, {ID: ids}).select([ID, SIGN, *self._node.inputs[0].columns])
            is_shortlist = numbers_of(rows, POSITION) > LAST
            self.feed(heir, take_rows(inputs, ~is_shortlist))

    def _add_totals(self, remainder: NodeRunner, heir: NodeRunner, task: int) -> None:
        """Copy the other stores of a remainder to the heir, and merge its totals with the heir's totals of the same groups."""
        node = self._node
        assert isinstance(node, Total)
        for source, target in zip(remainder.stores[:-1], heir.stores[:-1], strict=True):
            for rows in source.scan():
                target.write(rows)
                heir.adopt_failures(remainder, numbers_of(rows, SCOPE))
        output = heir.stores[-1]
        for totals in remainder.stores[-1].scan():
            old = output.read(Regions.of_rows(numbers_of(totals, SCOPE), numbers_of(totals, POSITION)))
            new = self._merge_totals(node, output, old, totals)
            new = with_columns(new, {ID: make_distinct(hash_rows(new, node.groups, seed=1 + task))})
            output.write(pa.concat_tables([with_sign(old, REMOVED), with_sign(new, ADDED).select(old.schema.names)]))

    def _merge_totals(self, node: Total, store: Store, first: pa.Table, second: pa.Table) -> pa.Table:
        if isinstance(node, Accumulate | Fold):
            merges = {
                column: Partial("sum" if partial.function == "count" else partial.function, column)
                for column, partial in node.partials.items()
            }
            return fold_groups(node.groups, merges, first, second)[0]
        # The statement of a total merges all previous results of a group.
        view = self._view
        no_changes = store.workspace.schema_of([*KEY_COLUMNS, *node.inputs[0].columns], view.types).empty_table()
        query = f"SELECT {select_list(node.select, view.types)} {node.clauses}"
        try:
            return store.workspace.run(query, [no_changes, pa.concat_tables([first, second])], view.types)
        except ExpressionError as error:
            raise MoveError(
                f"cannot add up the partial results of view {view.name}: {view.describe_column(str(error))}",
                hint="do not lower worker.parallelism, or give the sum a wider type",
            ) from None


class PartialMove:
    """Fills the runners of one node in a new part, whose earlier nodes have their rows."""

    def __init__(self, old: Part, new: Part, number: int) -> None:
        node = new.view.nodes[number]
        assert isinstance(node, Recompute)
        self._node = node
        self._old = old
        self._new = new
        self._number = number
        self._runners = new.list_runners(number)
        self._merge = PartialMerge(node, new.view)

    def compute(self) -> None:
        """Compute the node and its frozen states from the beginning. If it `must_subtract`, the old part must be idle."""
        if frozen := self._old.list_frozen(self._number):
            heirs = [state.runner for state in self._new.list_frozen(self._number)]
            self._inherit([state.runner for state in frozen], heirs)
            _copy_states(heirs, self._runners)
        elif must_subtract(self._old, self._number):
            self._inherit(self._compute_remainders(), self._runners)
        self._apply(self._read_input(self._new, None))

    def can_follow(self, previous: Part) -> bool:
        """Return whether `follow` can continue an earlier version of the new part, which has had the same horizons."""
        source = self._new.find_input(self._number)
        if not previous.can_read_changes(source) or not self._new.can_read_changes(source):
            return False
        changes = (rows for _, rows in self._read_input(self._new, previous))
        return can_take_removals(self._node) or not any(map(has_removals, changes))

    def follow(self, previous: Part) -> None:
        """Copy the node's states from an earlier pass, and apply the input that has changed since."""
        _copy_states(previous.list_runners(self._number), self._runners)
        old_frozen = [state.runner for state in previous.list_frozen(self._number)]
        _copy_states(old_frozen, [state.runner for state in self._new.list_frozen(self._number)])
        self._apply(self._read_input(self._new, previous))

    def _apply(self, portions: PlacedRows) -> None:
        for task, rows in portions:
            self._merge.feed(self._runners[task], rows)
        for runner in self._runners:
            runner.expire(self._new.frontiers)
        if self._merge.failures:
            view = self._new.view
            log.warning(
                "view %s leaves out a result: %s", view.name, view.describe_column(self._merge.failures[0].message)
            )

    def _read_input(self, part: Part, since: Part | None) -> PlacedRows:
        """Yield the rows whose groups the node still has."""
        node = self._node
        if isinstance(node, Fold):
            packer = part.list_hosts(self._number)[0].dataflow.inbox.projection
            for task, events in part.read_table(node.traits.place, since):
                yield task, packer.consolidate(packer.project(events))
            return
        cutoffs = self._new.frontiers.cutoffs.get(node)
        cutoff = cutoffs.inputs[0] if cutoffs else None
        for task, rows in part.read_rows(part.find_input(self._number), since):
            if cutoff is None:
                yield task, rows
                continue
            access = node.accesses[0] if cutoff.column == POSITION else Access(position=cutoff.column)
            yield task, take_rows(rows, positions_of(rows, access) >= cutoff.time)

    def _compute_remainders(self) -> list[NodeRunner]:
        """Return a copy of the node in each old partition, from which all input that has not expired is removed."""
        partitions = range(len(self._old.list_hosts(self._number)))
        remainders = [self._old.fork_runner(self._number, partition) for partition in partitions]
        for partition, rows in self._read_input(self._old, None):
            self._merge.feed(remainders[partition], with_sign(rows, REMOVED))
        return remainders

    def _inherit(self, remainders: Sequence[NodeRunner], heirs: Sequence[NodeRunner]) -> None:
        for partition, remainder in enumerate(remainders):
            task = find_heir(partition, len(heirs))
            if task == partition:
                _copy_states([remainder], [heirs[task]])
            else:
                self._merge.add(remainder, heirs[task], task)


def _copy_states(sources: Sequence[NodeRunner], targets: Sequence[NodeRunner]) -> None:
    for source, target in zip(sources, targets, strict=True):
        target.restore(arrays_of(source.state()))
