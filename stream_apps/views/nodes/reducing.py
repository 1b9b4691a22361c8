"""Runs a `Reduce`: DuckDB merges new rows with the stored partial results of their groups."""

from collections.abc import Mapping

import pyarrow as pa

from fluvial.stream_apps.views.nodes.homes import NodeHomes
from fluvial.stream_apps.views.nodes.runner import Rows, RunnerTraits
from fluvial.stream_apps.views.nodes.summaries import SummaryRunner
from fluvial.stream_apps.views.plan.nodes import ID, IS_STALE, Reduce
from fluvial.stream_apps.views.storage.changes import ADDED, with_columns, with_sign
from fluvial.stream_apps.views.storage.equality import make_distinct
from fluvial.stream_apps.views.storage.portions import cut_portions
from fluvial.stream_apps.views.storage.store import FREQUENT_LOOKUPS, KEY_COLUMNS
from fluvial.stream_apps.views.storage.workspace import Workspace, select_list


class ReduceRunner(SummaryRunner):
    """Maintains the aggregates of events that only DuckDB can compute. A group's scope and id are two hashes of its key."""

    traits = RunnerTraits(is_aggregate=True, needs_event_order=True)

    def __init__(self, node: Reduce, types: Mapping[str, str], workspace: Workspace, homes: NodeHomes) -> None:
        super().__init__(node, types, workspace, homes)
        select = {column: text for column, text in node.select.items() if column != IS_STALE}
        self._compared = [column for column in select if column not in KEY_COLUMNS]
        self._open_output(self._compared, FREQUENT_LOOKUPS, is_by_time=self._access.position is not None)
        self._query = f"SELECT {select_list(select, types)} {node.clauses}"
        self._groups = node.groups

    def _combine(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        new = self._workspace.run(self._query, [changes.combine_chunks(), previous.combine_chunks()], self._types)
        ids = make_distinct(self._homes.hash_rows(new, self._groups, first_seed=1))
        return with_sign(with_columns(new, {ID: ids}), ADDED).select(previous.schema.names)

    def _select_stale(self, portions: Rows) -> Rows:
        return cut_portions(super()._select_stale(portions))
