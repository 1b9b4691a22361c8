"""Runs a `Reduce`: DuckDB merges new rows with the stored partial results of their groups."""

from collections.abc import Iterator, Mapping

import pyarrow as pa

from fluvial.stream_apps.views.nodes.summaries import Summary
from fluvial.stream_apps.views.plan.nodes import ID, IS_STALE, Reduce
from fluvial.stream_apps.views.storage import portions
from fluvial.stream_apps.views.storage.changes import ADDED, with_columns, with_sign
from fluvial.stream_apps.views.storage.equality import make_distinct
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.store import FREQUENT_LOOKUPS, KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import Workspace, select_list


class Reducer(Summary):
    """A group's scope and id are two hashes of its key."""

    def __init__(self, node: Reduce, types: Mapping[str, str], workspace: Workspace, partition: int) -> None:
        select = {column: text for column, text in node.select.items() if column != IS_STALE}
        values = [column for column in select if column not in KEY_COLUMNS]
        schema = workspace.schema_of([*KEY_COLUMNS, *values], types)
        [access] = node.accesses
        output = Store(
            workspace, schema, is_by_time=access.position is not None, policy=FREQUENT_LOOKUPS.adapt_to(access)
        )
        super().__init__(node, output, values)
        self._query = f"SELECT {select_list(select, types)} {node.clauses}"
        self._groups = node.groups
        self._types = types
        self._workspace = workspace
        self._partition = partition

    def _combine(self, previous: pa.Table, changes: pa.Table) -> pa.Table:
        new = self._workspace.run(self._query, [changes.combine_chunks(), previous.combine_chunks()], self._types)
        ids = make_distinct(hash_rows(new, self._groups, seed=1 + self._partition))
        return with_sign(with_columns(new, {ID: ids}), ADDED).select(previous.schema.names)

    def _select_stale(self, parts: Iterator[pa.Table]) -> Iterator[pa.Table]:
        return portions.cut_portions(super()._select_stale(parts))
