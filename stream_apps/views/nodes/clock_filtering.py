"""Runs a `ClockFilter`. When the clock advances, only the rows between the old and the new value of a bound can enter or leave.

A *sweep* visits these rows, a portion at each refresh. Changes wait meanwhile, because their rows may lie on either side of it.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Self

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN, Access, ClockFilter, columns_in
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, Rows, RunnerStatus
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    chain_changes,
    consolidate,
    drop_unchanged,
    numbers_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.hashing import LAST, hash_contents, positions_of
from fluvial.stream_apps.views.storage.portions import count_portion_rows
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Key
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import Workspace, select_list
from fluvial.stream_apps.worker.operators.protocol import Arrays

# How far it looks ahead for due rows. A bound need not be invertible, so it is computed for each of these times.
LOOK_AHEAD_MS = (0, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000)
# Before the first epoch. No row passes, so a backlog does not pass on its history only to remove it again.
_NO_TIME = 0
# The outcome of a row: the value of its condition as a number, or that the row is not passed on.
_TRUE = 1
_NULL = 2
_ABSENT = -1
_ALL_ROWS = Regions.of_scopes(np.zeros(1, np.int64))


class _Clock(NamedTuple):
    """The start of the int64 array ``clock``. The key at which a sweep continues follows, if there is one."""

    target_ms: int = _NO_TIME  # the time to which the node must advance
    time_ms: int = _NO_TIME  # a sweep leads from this time
    sweep_ms: int = _NO_TIME  # to this one,
    next_region: int = 0  # and continues in this one of its regions


class ClockFilterRunner(NodeRunner):
    """Filters or flags rows by a condition on ``now()``. It stores its input in the order of the compared value."""

    _node: ClockFilter

    def __init__(
        self,
        node: ClockFilter,
        types: Mapping[str, str],
        workspace: Workspace,
        logical_partitions: NodeLogicalPartitions,
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        [source] = node.inputs
        self._compared = [column for column in source.columns if column in columns_in(node.clauses)]
        schema = workspace.schema_of([*KEY_COLUMNS, *source.columns, *logical_partitions.columns], types)
        self._store = Store(workspace, schema, is_by_time=True)
        self._waiting = ChangeQueue(workspace, [ID, SIGN, *source.columns, *logical_partitions.columns])
        self.stores = [self._store]
        self.queues = [self._waiting]
        # This only decides when barriers are written, and is in no checkpoint.
        self._due_ms = _NO_TIME
        self._clock = _Clock()
        self._next_key: Key = ()
        self._bounds: dict[int, pa.Table] = {}

    @property
    def status(self) -> RunnerStatus:
        is_dirty = bool(self._waiting) or self._clock.time_ms != self._clock.target_ms
        return RunnerStatus(is_dirty=is_dirty, is_behind=is_dirty, clock_due_ms=self._due_ms)

    @property
    def time_ms(self) -> int:
        """The time at which its last sweep has ended."""
        return self._clock.time_ms

    def adopt_times(self, other: Self) -> None:
        self._clock = _Clock(target_ms=other.time_ms, time_ms=other.time_ms, sweep_ms=other.time_ms)

    def set_clock(self, time_ms: int) -> None:
        self._clock = self._clock._replace(target_ms=time_ms)

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table:
        del context  # its statements cannot fail, and no work is worth postponing
        self._waiting.append(inputs[0])
        outputs = [self._compute_output(self._store.empty, _NO_TIME)]
        if self._clock.sweep_ms == self._clock.time_ms:
            self._clock = self._clock._replace(sweep_ms=self._clock.target_ms)
            if self._waiting:
                outputs.append(self._apply(consolidate(self._waiting.take())))
        if self._clock.sweep_ms != self._clock.time_ms:
            outputs.append(self._sweep())
        self._waiting.spill()
        if self._clock.time_ms != _NO_TIME and not self.status.is_dirty:
            self._due_ms = self._find_due_time()
        return drop_unchanged(chain_changes(outputs))

    def read_output(self, inputs: Sequence[Rows]) -> Rows:
        del inputs
        for rows in self._store.scan():
            yield self._compute_output(rows, self._clock.time_ms)

    def _apply(self, changes: pa.Table) -> pa.Table:
        keys = {SCOPE: np.zeros(len(changes), np.int64), POSITION: positions_of(changes, self._node.accesses[0])}
        self._store.write(with_columns(changes, keys))
        return self._compute_output(changes, self._clock.time_ms)

    def _sweep(self) -> pa.Table:
        regions = _ALL_ROWS
        if self._clock.time_ms != _NO_TIME:
            bounds = [self._compute_bounds(time_ms)[:1] for time_ms in (self._clock.time_ms, self._clock.sweep_ms)]
            regions = _find_crossed(pa.concat_tables(bounds))[0].merged()
        rows = self._store.empty
        if len(regions):
            region = regions[self._clock.next_region : self._clock.next_region + 1]
            rows, self._next_key = self._store.read_page(
                region, self._next_key, count_portion_rows(self._store.row_bytes)
            )
            if not self._next_key:
                self._clock = self._clock._replace(next_region=self._clock.next_region + 1)
        changes = self._find_changes(rows, self._clock.time_ms, self._clock.sweep_ms)
        if self._clock.next_region == len(regions):
            self._bounds.pop(self._clock.time_ms, None)
            self._clock = self._clock._replace(time_ms=self._clock.sweep_ms, next_region=0)
        return changes

    def _compute_output(self, rows: pa.Table, time_ms: int) -> pa.Table:
        outcomes = self._evaluate(rows, time_ms)
        return take_rows(self._add_flag(rows, outcomes), outcomes != _ABSENT)

    def _find_changes(self, rows: pa.Table, old_ms: int, new_ms: int) -> pa.Table:
        """Return how the output of some stored rows changes between two times. A row's removal precedes its addition."""
        outcomes = np.column_stack([self._evaluate(rows, old_ms), self._evaluate(rows, new_ms)])
        has_changed = outcomes[:, :1] != outcomes[:, 1:]
        numbers, is_new = np.nonzero(has_changed & (outcomes != _ABSENT))
        signs = np.where(is_new, ADDED, REMOVED).astype(np.int8)
        changes = with_columns(take_rows(rows, np.ascontiguousarray(numbers)), {SIGN: signs})
        return self._add_flag(changes, outcomes[numbers, is_new])

    def _add_flag(self, rows: pa.Table, outcomes: I64) -> pa.Table:
        if self._node.flag:
            rows = with_columns(rows, {self._node.flag: pa.array(outcomes == _TRUE, mask=outcomes == _NULL)})
        return rows.select(self._output_columns)

    def _evaluate(self, rows: pa.Table, time_ms: int) -> I64:
        """Return the outcome of each row at a time."""
        node = self._node
        outcomes = np.full(len(rows), _ABSENT, np.int64)
        if len(rows) and time_ms != _NO_TIME:
            bounds = self._compute_bounds(time_ms).take(np.zeros(len(rows), np.int64))
            columns = {ID: np.arange(len(rows)), **{name: bounds[name] for name in node.bounds}}
            numbered = with_columns(rows.select(self._compared), columns)
            outcome = f"coalesce(try{node.condition}::BIGINT, {_NULL})" if node.flag else f"{_TRUE}::BIGINT"
            clauses = "FROM __input0" if node.flag else node.clauses
            present = self._workspace.run(f"SELECT {ID}, {outcome} AS outcome {clauses}", [numbered], self._types)
            outcomes[numbers_of(present, ID)] = numbers_of(present, "outcome")
        return outcomes

    def _compute_bounds(self, time_ms: int) -> pa.Table:
        """Return the bounds at each time of `LOOK_AHEAD_MS` after one."""
        if time_ms not in self._bounds:
            node = self._node
            times = pa.array(1_000 * (time_ms + np.array(LOOK_AHEAD_MS)), pa.timestamp("us", "UTC"))
            query = f"SELECT {select_list(node.bounds, self._types)} FROM __input0"
            self._bounds[time_ms] = self._workspace.run(query, [pa.table({node.clock: times})], self._types)
        return self._bounds[time_ms]

    def _find_due_time(self) -> int:
        """Return the last time ahead through which no row is due. So epochs come closer together as that time approaches."""
        regions, steps = _find_crossed(self._compute_bounds(self._clock.time_ms))
        first_step = steps[self._store.count(regions) > 0].min(initial=len(LOOK_AHEAD_MS) - 1)
        return self._clock.time_ms + LOOK_AHEAD_MS[max(int(first_step), 1)]

    def state(self) -> State:
        return super().state() | {"clock": np.array([*self._clock, *self._next_key], np.int64)}

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        numbers = arrays["clock"].tolist()
        self._clock = _Clock(*numbers[: len(_Clock._fields)])
        self._next_key = tuple(numbers[len(_Clock._fields) :])


def _find_crossed(bounds: pa.Table) -> tuple[Regions, I64]:
    """Return the positions that a bound crosses from one row to the next, and the number of the earlier row for each region."""
    crossed = []
    for name in bounds.schema.names:
        positions = positions_of(bounds, Access(position=name)).tolist()
        for step in np.flatnonzero(np.diff(hash_contents(bounds, [name]))).tolist():
            first, last = sorted(positions[step : step + 2])
            has_null = last == LAST
            crossed.append((0, -LAST if has_null else first, last, step))
    scopes, firsts, lasts, steps = np.array(crossed, np.int64).reshape(-1, 4).T.copy()
    return Regions(scopes, firsts, lasts), steps
