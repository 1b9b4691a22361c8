"""Runs a `Total` after a frozen join, or over a changing table with a retention. It stores its input only until that expires.

A frozen join is one in which expired events keep the matches that they had.

A total needs its input when it loses the row with a maximum, or nearly all of a sum of doubles. Nothing removes an expired row,
so one "summary" for each group can stand for all of these: the partial results that the total would have of them alone.
`apply_cutoffs` adds the expiring rows to these summaries. When `TotalRunner` computes a group again, it starts from them.
"""

from collections.abc import Mapping

import pyarrow as pa

from fluvial.stream_apps.plan.views.expiry.cutoffs import Cutoff, NodeCutoffs
from fluvial.stream_apps.plan.views.nodes import ID, Access, Total
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.totals import TotalRunner
from fluvial.stream_apps.views.storage.age_layers import Expiry
from fluvial.stream_apps.views.storage.changes import ADDED, REMOVED, keys_of, take_rows, with_columns, with_sign
from fluvial.stream_apps.views.storage.equality import make_distinct
from fluvial.stream_apps.views.storage.hashing import hash_rows, mix, positions_of
from fluvial.stream_apps.views.storage.portions import cut_portions
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import ExpressionError, Workspace


class FrozenTotalRunner(TotalRunner):
    """Its stores are the input, the summaries and the output. After a resize, a group can have several summaries."""

    def __init__(
        self, node: Total, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        self._input = self.stores[0]
        self._summaries = Store(workspace, self._output.schema, is_by_time=self._output.is_by_time)
        self.stores = [self._input, self._summaries, self._output]

    def _read_starting_totals(self, regions: Regions) -> pa.Table:
        return self._summaries.read(regions)

    def apply_cutoffs(self, cutoffs: NodeCutoffs) -> None:
        if (cutoff := cutoffs.inputs[0]) is not None and cutoff.column in self._node.event_times:
            self._summarize_expired(cutoff)
        elif cutoff is not None:
            self._input.drop_expired(Expiry.before(cutoff.column, cutoff.time))
        if (cutoff := cutoffs.output) is not None:
            for store in (self._summaries, self._output):
                store.drop_expired(Expiry.before(cutoff.column, cutoff.time))

    def _summarize_expired(self, cutoff: Cutoff) -> None:
        """Add the input rows before a cutoff to the summaries, and drop them. After a failure, both stores are as they were."""
        time = Access(position=cutoff.column)
        expired = (take_rows(rows, positions_of(rows, time) < cutoff.time) for rows in self._input.scan())
        summaries = self._summaries.fork()
        for rows in filter(len, cut_portions(expired)):
            old = summaries.read(Regions.of_sorted(keys_of(rows)))
            try:
                new = self._workspace.run(self._query, [rows, old], self._types)
            except ExpressionError:  # such as an overflow. The rows stay, which is just as right
                return
            # A resize may bring the summaries of other tasks and horizons here.
            ids = mix(hash_rows(new, self._node.groups, seed=self._logical_partitions.task), cutoff.time)
            new = with_sign(with_columns(new, {ID: make_distinct(ids)}), ADDED).select(old.schema.names)
            summaries.write(pa.concat_tables([with_sign(old, REMOVED), new]))
        self._summaries.take_runs(summaries)
        self._input.drop_expired(Expiry.before(cutoff.column, cutoff.time))
