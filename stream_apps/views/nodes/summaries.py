"""The base class of the runners that store no input, because their next output follows from the previous one and the changes.

Its subclasses run `Accumulate`, `Reduce` and `Leaders`. A maximum or a top N cannot take a row back. The planner therefore only
uses them for rows that only an erasure or DELETE removes, and that can be read again from an earlier store in the same partition.
A removal makes its scope "stale", until the scope has been computed again from that store.
"""

from abc import abstractmethod
from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Access, Recompute, Total
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, Rows, RunnerStatus
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    Failure,
    has_removals,
    is_among,
    numbers_of,
    take_rows,
    with_columns,
    with_sign,
)
from fluvial.stream_apps.views.storage.equality import make_distinct
from fluvial.stream_apps.views.storage.hashing import positions_of, scopes_of
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, MergePolicy, Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays


class SummaryRunner(NodeRunner):
    """Combines changes with its stored output. Subclasses open that store, and say how."""

    # The columns that are compared to tell whether an output row has changed.
    _compared: list[str]
    _can_subtract = False

    def __init__(
        self, node: Recompute, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        [self._access] = node.accesses
        self._stale_scopes: I64 = np.zeros(0, np.int64)

    def _open_output(self, columns: Sequence[str], policy: MergePolicy, *, is_by_time: bool) -> None:
        schema = self._workspace.schema_of([*KEY_COLUMNS, *columns], self._types)
        self._output = Store(self._workspace, schema, is_by_time=is_by_time, policy=policy.adapt_to(self._access))
        self.stores = [self._output]

    @abstractmethod
    def _combine(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        """Return the new output rows, given the previous ones and changes that have their scopes and positions."""

    def _limit_scopes(self, rows: pa.Table, failures: list[Failure]) -> pa.Table:
        """Return the output rows that fit into the memory, and report the others."""
        del failures
        return rows

    def _take_portion(self, changes: pa.Table | None) -> pa.Table | None:
        """Take new changes, and return those to apply now."""
        return changes

    @property
    def status(self) -> RunnerStatus:
        if any(self.queues):
            return RunnerStatus(is_dirty=True, is_behind=True)
        is_stale = len(self._stale_scopes) > 0
        return RunnerStatus(is_dirty=is_stale, needs_table=is_stale)

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table:
        output = self._apply(inputs, context.failures)
        if self.status.needs_table and (rows := context.read_input(self._node)) is not None:
            return pa.concat_tables([output, self._recompute_stale(rows, context.failures)])
        return output

    def _apply(self, inputs: Inputs, failures: list[Failure]) -> pa.Table:
        changes = self._take_portion(None if inputs[0] is None else self._with_scopes(inputs[0]))
        if changes is None or not len(changes := self._drop_stale(changes)):
            return self._select_output(self._output.empty)
        old = self._output.read(Regions.of_rows(numbers_of(changes, SCOPE), numbers_of(changes, POSITION)))
        return self._replace(old, self._limit_scopes(self._combine(old, changes), failures))

    def _with_scopes(self, changes: pa.Table) -> pa.Table:
        # A time among the columns of the scope lets reads skip older segments. Other orders are not stored.
        access = self._access
        positions = positions_of(changes, access if access.position in access.scope else Access())
        return with_columns(changes, {SCOPE: scopes_of(changes, access), POSITION: positions})

    def _drop_stale(self, changes: pa.Table) -> pa.Table:
        """Note the scopes with removals as stale, and return the changes of the scopes that are not stale."""
        if self._can_subtract or not (len(self._stale_scopes) or has_removals(changes)):
            return changes
        scopes = numbers_of(changes, SCOPE)
        self._stale_scopes = np.union1d(self._stale_scopes, scopes[numbers_of(changes, SIGN) == REMOVED])
        return take_rows(changes, ~is_among(scopes, self._stale_scopes))

    def _recompute_stale(self, portions: Rows, failures: list[Failure]) -> pa.Table:
        """Compute the stale scopes from all rows of the input, and return the changes of the output."""
        new = self._output.empty
        for rows in self._select_stale(portions):
            new = self._limit_scopes(self._combine(new, rows), failures)
        old = self._output.read(Regions.of_scopes(self._stale_scopes))
        self._stale_scopes = np.zeros(0, np.int64)
        return self._replace(old, new)

    def _select_stale(self, portions: Rows) -> Rows:
        """Yield the rows of stale scopes. The ends of the portions differ between workers, and must not change the output."""
        for rows in map(self._with_scopes, portions):
            if (is_stale := is_among(numbers_of(rows, SCOPE), self._stale_scopes)).any():
                yield take_rows(rows, is_stale)

    def _replace(self, old: pa.Table, new: pa.Table) -> pa.Table:
        return self._select_output(self._output.write_difference(old, new, self._compared))

    def adopt_totals(self, totals: pa.Table) -> None:
        """Store the partial results of groups that a total does not have yet, and pass nothing on."""
        assert isinstance(self._node, Total)
        ids = make_distinct(self._logical_partitions.hash_rows(totals, self._node.groups, first_seed=1))
        rows = with_sign(with_columns(self._with_scopes(totals), {ID: ids}), ADDED)
        self._output.write(rows.select(self._output.schema.names))

    def state(self) -> State:
        return super().state() | {"stale": self._stale_scopes}

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        self._stale_scopes = arrays["stale"].copy()
