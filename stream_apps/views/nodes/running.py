"""Runs a `RunningWindow`: computes the rows from the earliest change on, and takes the rest from the output before it.

A `RunningWindow` computes window functions over all earlier rows, such as running totals. A scope is one partition of the window.
The base class, `RecomputeRunner`, stores input and output, tracks the dirty regions, and calls `_compute` for a portion of them.
It would read each scope from its start. This runner gives the statement the last output row before a region instead, whose values
the statement continues.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import POSITION, SCOPE, Access, Reach, RunningWindow
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.reach import find_needed
from fluvial.stream_apps.views.nodes.recomputing import RecomputeRunner
from fluvial.stream_apps.views.nodes.runner import RefreshContext
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows
from fluvial.stream_apps.views.storage.hashing import LAST
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS
from fluvial.stream_apps.views.storage.workspace import Workspace

_PRECEDING_ROW = Access(before=Reach(rows=1))


class RunningWindowRunner(RecomputeRunner):
    """Maintains running totals and ranks.

    A change makes the rest of its scope dirty, and portions begin at its start. So all earlier output is up to date.
    """

    def __init__(
        self,
        node: RunningWindow,
        types: Mapping[str, str],
        workspace: Workspace,
        logical_partitions: NodeLogicalPartitions,
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        self._input = self.stores[0]
        # A long region can be cut into portions, because each portion only needs the row before it.
        self._divisible = [self._input]
        self._counts_rows = True

    def _find_needed(self, regions: Regions) -> list[Regions]:
        """Return the input that some dirty regions need: only their own rows, or the whole scope if two keys share its hash."""
        return [self._shared.widen(regions)]

    def _compute(self, regions: Regions, needed: Sequence[Regions], max_rows: int, context: RefreshContext) -> pa.Table:
        """Replace the output in some regions, continuing from the output row before each, and return the difference."""
        del needed, max_rows, context  # the statement cannot fail, and only adds numbers to each row
        [access] = self._node.accesses
        computed = self._shared.widen(regions).merged()
        before = Regions(
            computed.scopes, find_needed(self._output, _PRECEDING_ROW, computed).firsts, computed.firsts - 1
        )
        preceding = self._output.read(before).select([*KEY_COLUMNS, *self._values])
        rows = self._input.read(computed)
        # The preceding row may belong to another key with the same hash. Such a scope then becomes dirty as a whole, and from
        # then on `self._shared` widens its regions to all positions (see `shared_scopes`).
        self._observe_keys(rows, access)
        self._observe_keys(preceding if set(access.scope) <= set(self._values) else self._input.read(before), access)
        rows = self._add_logical_partitions(self._workspace.run(self._query, [rows, preceding], self._types), [rows])
        if len(self._shared.scopes):
            rows = take_rows(rows, regions.contain(numbers_of(rows, SCOPE), numbers_of(rows, POSITION)))
        return self._replace(self._output.read(regions), [rows])

    def _leave_out(self, region: Regions) -> pa.Table:
        """Leave out the rest of the scope too: its values would lack these rows."""
        self.dirty = self.dirty[self.dirty.scopes != region.scopes[0]]
        return super()._leave_out(replace(region, lasts=np.array([LAST])))
