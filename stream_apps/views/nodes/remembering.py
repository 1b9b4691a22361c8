"""Runs a `Map` that calls Python functions. It stores their answers, and a removal repeats the answers of its addition.

Nothing can make a user's function deterministic. If a removal called it again, another answer or an exception would leave a wrong
amount in a total for ever.

`MapRunner` divides the changes into portions, and calls `_apply` for each. Additions go to the functions (`_call`), and removals
to the store (`_recall`).
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Self

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Mask
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.memory_meter import StatementLimits
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Access, Map, is_time
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.map_queue import MapRunner
from fluvial.stream_apps.views.storage.age_layers import Expiry
from fluvial.stream_apps.views.storage.changes import (
    REMOVED,
    Failure,
    concat_rows,
    measure_each_row,
    measure_rows,
    numbers_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.hashing import LAST, positions_of
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays


class FunctionMapRunner(MapRunner):
    """A map that stores the computed columns of each output row, at the position of the id of its input row.

    It also stores the times of that row, by which answers expire. An input row that is filtered out or fails has no stored row.
    """

    def __init__(
        self, node: Map, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        [source] = node.inputs
        self._times = [column for column in source.columns if is_time(types[column])]
        sources = {column: node.computed.get(column, column) for column in node.columns}
        self._copied = {column: text for column, text in sources.items() if text in source.columns}
        self._copied |= {column: column for column in logical_partitions.columns}
        self._answers = [column for column in node.columns if column not in self._copied]
        columns = tuple(dict.fromkeys((*node.columns, *self._times, POSITION)))
        super().__init__(replace(node, columns=columns), types, workspace, logical_partitions)
        self._output_columns = [ID, SIGN, *node.columns, *logical_partitions.columns]
        schema = workspace.schema_of([*KEY_COLUMNS, *self._answers, *self._times], types)
        # The ids of events ascend, like times.
        self._store = Store(workspace, schema, is_by_time=not source.traits.is_changing)
        self.stores = [self._store]
        # For each time column, the time before which the stored answers have expired.
        self._cutoffs = np.full(len(self._times), -LAST)

    def _apply(self, changes: pa.Table, failures: list[Failure], limits: StatementLimits) -> pa.Table:
        is_removal = numbers_of(changes, SIGN) == REMOVED
        removed, expired = self._recall(take_rows(changes, is_removal), limits)
        added = self._call(take_rows(changes, ~is_removal), failures, limits)
        # The store is written last, because exceeding a limit must leave the state as it was.
        stored = concat_rows([rows.select(self._store.schema.names) for rows in (removed, added)])
        self._store.write(stored)
        return concat_rows([rows.select(self._output_columns) for rows in (removed, expired, added)])

    def _repeat(self, rows: pa.Table, limits: StatementLimits) -> pa.Table:
        return concat_rows([part.select(self._output_columns) for part in self._recall(rows, limits)])

    def _call(self, rows: pa.Table, failures: list[Failure], limits: StatementLimits) -> pa.Table:
        output = self._mapper.apply(with_columns(rows, {POSITION: rows[ID]}), failures, limits)
        return with_columns(output, {SCOPE: np.zeros(len(output), np.int64)})

    def _recall(self, rows: pa.Table, limits: StatementLimits) -> tuple[pa.Table, pa.Table]:
        """Return the output of rows that were added before, with their signs.

        The first table has the stored answers. The second has new answers for the rows whose stored answers have expired.
        """
        has_expired = self._find_expired(rows)
        expired = self._call(take_rows(rows, has_expired), [], limits)
        rows = take_rows(rows, ~has_expired)
        order = np.argsort(numbers_of(rows, ID))
        ids = numbers_of(rows, ID)[order]
        stored = self._store.read(Regions(np.zeros_like(ids), ids, ids))
        limits.check_result_rows(len(stored))
        numbers = order[ids.searchsorted(numbers_of(stored, POSITION))]
        copies = pa.table({SIGN: rows[SIGN], **{column: rows[source] for column, source in self._copied.items()}})
        limits.check_result_bytes(
            measure_rows(stored) + int(measure_each_row(copies)[numbers].sum()) * self._node.multiplies
        )
        copies = take_rows(copies, numbers)
        return with_columns(stored, dict(zip(copies.column_names, copies.columns, strict=True))), expired

    def _find_expired(self, rows: pa.Table) -> Mask:
        has_expired = np.zeros(len(rows), np.bool_)
        for column, cutoff in zip(self._times, self._cutoffs.tolist(), strict=True):
            if cutoff > -LAST:
                has_expired |= positions_of(rows, Access(position=column)) < cutoff
        return has_expired

    def adopt_times(self, other: Self) -> None:
        self._cutoffs = other._cutoffs

    def expire(self, frontiers: Frontiers) -> None:
        """Drop the answers for the rows outside of the bounds that all future changes of the input meet."""
        bounds = frontiers.bounds[self._node.inputs[0]]
        cutoffs = np.maximum(self._cutoffs, np.array([bounds.get(column, -LAST) for column in self._times], np.int64))
        if (cutoffs > self._cutoffs).any():
            self._cutoffs = cutoffs
            for column, cutoff in zip(self._times, cutoffs.tolist(), strict=True):
                if cutoff > -LAST:
                    self._store.drop_expired(Expiry.before(column, cutoff))

    def state(self) -> State:
        return super().state() | {"answers.cutoffs": self._cutoffs} | with_prefix("answers.store", self._store.state())

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        self._cutoffs = arrays["answers.cutoffs"].copy()
        self._store.restore(part_of("answers.store", arrays))
