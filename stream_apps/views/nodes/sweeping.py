"""Filters rows by a comparison with bounds that move: the clock, or a global value.

Only the rows between the old and the new value of a bound can enter or leave. A "sweep" visits these rows, a portion at each
refresh. Changes must wait meanwhile, because their rows may lie before or after the point that the sweep has reached. The runners
of `ClockFilter` and `DynamicFilter` hold these changes, and each owns a `Sweeper`.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    POSITION,
    SCOPE,
    SIGN,
    Access,
    ClockFilter,
    DynamicFilter,
    columns_in,
)
from fluvial.stream_apps.views.nodes.runner import Rows
from fluvial.stream_apps.views.storage.changes import ADDED, REMOVED, numbers_of, take_rows, with_columns
from fluvial.stream_apps.views.storage.hashing import LAST, hash_contents, positions_of
from fluvial.stream_apps.views.storage.portions import count_portion_rows
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Key
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import Workspace

# One row with the value of each bound. With None, no row is passed on.
type BoundValues = pa.Table | None

ALL_ROWS = Regions.of_scopes(np.zeros(1, np.int64))
# The outcome of a row: the value of its condition as a number, or that the row is not passed on.
_TRUE = 1
_NULL = 2
_ABSENT = -1


class SweepProgress(NamedTuple):
    """Where a sweep continues: in which of its regions, and at which key. An empty key is the start of the region."""

    region: int = 0
    key: Key = ()


class Sweeper:
    """Keeps the input of a filter in ``store``, in the order of the compared value, and finds the changes of its output.

    Attributes:
        progress: how far an unfinished sweep has come. The runner puts it into its checkpoints.
    """

    def __init__(
        self,
        node: ClockFilter | DynamicFilter,
        types: Mapping[str, str],
        workspace: Workspace,
        store: Store,
        output_columns: Sequence[str],
    ) -> None:
        self._node = node
        self._types = types
        self._workspace = workspace
        self._store = store
        self._output_columns = output_columns
        self._compared = [column for column in node.inputs[0].columns if column in columns_in(node.clauses)]
        self._flag = ""
        self._query = f"SELECT {ID}, {_TRUE}::BIGINT AS outcome {node.clauses}"
        if isinstance(node, ClockFilter) and node.flag:
            self._flag = node.flag
            self._query = f"SELECT {ID}, coalesce(try{node.condition}::BIGINT, {_NULL}) AS outcome FROM __input0"
        self.no_changes = self._compute_output(store.empty, None)
        self.progress = SweepProgress()

    @property
    def is_sweeping(self) -> bool:
        """Whether `sweep` must be called again with the same bounds."""
        return self.progress != SweepProgress()

    def apply(self, changes: pa.Table, bounds: BoundValues) -> pa.Table:
        """Store consolidated changes of the input, and return the changes of the output."""
        self._store.write(add_keys(changes, self._node.accesses[0]))
        return self._compute_output(changes, bounds)

    def read_output(self, bounds: BoundValues) -> Rows:
        """Yield all rows that are passed on with some bounds."""
        for rows in self._store.scan():
            yield self._compute_output(rows, bounds)

    def sweep(self, old: BoundValues, new: BoundValues) -> pa.Table:
        """Return how the output of the next portion of rows changes when the bounds move."""
        regions = ALL_ROWS if old is None or new is None else find_crossed(pa.concat_tables([old, new]))[0].merged()
        if not len(regions):
            return self.no_changes
        number, key = self.progress
        rows, key = self._store.read_page(regions[number : number + 1], key, count_portion_rows(self._store.row_bytes))
        self.progress = SweepProgress(number if key else (number + 1) % len(regions), key)
        return self._find_changes(rows, old, new)

    def _compute_output(self, rows: pa.Table, bounds: BoundValues) -> pa.Table:
        outcomes = self._evaluate(rows, bounds)
        return take_rows(self._add_flag(rows, outcomes), outcomes != _ABSENT)

    def _find_changes(self, rows: pa.Table, old: BoundValues, new: BoundValues) -> pa.Table:
        """Return how the output of some stored rows changes. A row's removal precedes its addition."""
        outcomes = np.column_stack([self._evaluate(rows, old), self._evaluate(rows, new)])
        has_changed = outcomes[:, :1] != outcomes[:, 1:]
        numbers, is_new = np.nonzero(has_changed & (outcomes != _ABSENT))
        signs = np.where(is_new, ADDED, REMOVED).astype(np.int8)
        changes = with_columns(take_rows(rows, np.ascontiguousarray(numbers)), {SIGN: signs})
        return self._add_flag(changes, outcomes[numbers, is_new])

    def _add_flag(self, rows: pa.Table, outcomes: I64) -> pa.Table:
        if self._flag:
            rows = with_columns(rows, {self._flag: pa.array(outcomes == _TRUE, mask=outcomes == _NULL)})
        return rows.select(self._output_columns)

    def _evaluate(self, rows: pa.Table, bounds: BoundValues) -> I64:
        """Return the outcome of each row."""
        outcomes = np.full(len(rows), _ABSENT, np.int64)
        if len(rows) and bounds is not None:
            repeated = bounds.take(np.zeros(len(rows), np.int64))
            columns = {ID: np.arange(len(rows)), **{name: repeated[name] for name in bounds.schema.names}}
            present = self._workspace.run(
                self._query, [with_columns(rows.select(self._compared), columns)], self._types
            )
            outcomes[numbers_of(present, ID)] = numbers_of(present, "outcome")
        return outcomes


def add_keys(changes: pa.Table, access: Access) -> pa.Table:
    """Return changes with their keys in a store that has a single scope."""
    return with_columns(changes, {SCOPE: np.zeros(len(changes), np.int64), POSITION: positions_of(changes, access)})


def find_crossed(bounds: pa.Table) -> tuple[Regions, I64]:
    """Return the regions that the bounds cross from each row to the next, and for each region the index of the earlier row."""
    crossed = []
    for name in bounds.schema.names:
        positions = positions_of(bounds, Access(position=name)).tolist()
        for step in np.flatnonzero(np.diff(hash_contents(bounds, [name]))).tolist():
            first, last = sorted(positions[step : step + 2])
            has_null = last == LAST
            crossed.append((0, -LAST if has_null else first, last, step))
    scopes, firsts, lasts, steps = np.array(crossed, np.int64).reshape(-1, 4).T.copy()
    return Regions(scopes, firsts, lasts), steps
