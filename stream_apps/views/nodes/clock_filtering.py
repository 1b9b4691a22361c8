"""Runs a `ClockFilter`. When the clock advances, only the rows between the old and the new value of a bound can enter or leave.

A *sweep* visits these rows, a portion at each refresh. Changes wait meanwhile, because their rows may lie on either side of it.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.records import I64, Mask
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.nodes.stateful import StatefulNode
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, SIGN, Access, ClockFilter, columns_in
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    Failure,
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

# How far it looks ahead for due rows. A bound need not be invertible, so it is computed for each of these times.
LOOK_AHEAD_MS = (0, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000)
# Before the first epoch. No row passes, so a backlog does not pass on its history only to remove it again.
_NO_TIME = 0
_ALL_ROWS = Regions(*np.array([[0], [-LAST], [LAST]], np.int64))


class ClockFilterRunner(StatefulNode):
    """Stores its input in the order of the compared value.

    Attributes:
        target_ms: the time to which it must advance.
        due_ms: when it wants the next epoch. This only decides when barriers are written, and is in no checkpoint.
    """

    def __init__(self, node: ClockFilter, types: Mapping[str, str], workspace: Workspace, partition: int) -> None:
        del partition  # rows keep their ids
        [source] = node.inputs
        self._node = node
        self._types = types
        self._workspace = workspace
        self._compared = [column for column in source.columns if column in columns_in(node.clauses)]
        schema = workspace.schema_of([*KEY_COLUMNS, *source.columns], types)
        self._store = Store(workspace, schema, is_by_time=True)
        self._waiting = ChangeQueue(workspace, [ID, SIGN, *source.columns])
        self.stores = [self._store]
        self.queues = [self._waiting]
        self.target_ms = _NO_TIME
        self.due_ms = _NO_TIME
        # A sweep leads from the first of these times to the second. It continues at a key in one of its regions.
        self._clock_ms = _NO_TIME
        self._sweep_ms = _NO_TIME
        self._next_region = 0
        self._next_key: Key = ()
        self._bounds: dict[int, pa.Table] = {}

    @property
    def is_dirty(self) -> bool:
        return bool(self._waiting) or self._clock_ms != self.target_ms

    def is_behind(self) -> bool:
        return self.is_dirty

    def refresh(self, inputs: Sequence[pa.Table | None], failures: list[Failure], *, is_backlog: bool) -> pa.Table:
        del failures, is_backlog  # its statements cannot fail, and no work is worth postponing
        self._waiting.append(inputs[0])
        outputs = [self._store.empty]
        if self._sweep_ms == self._clock_ms:
            self._sweep_ms = self.target_ms
            if self._waiting:
                outputs.append(self._apply(consolidate(self._waiting.take())))
        if self._sweep_ms != self._clock_ms:
            outputs.append(self._sweep())
        self._waiting.spill()
        if self._clock_ms != _NO_TIME and not self.is_dirty:
            self.due_ms = self._find_due_time()
        return drop_unchanged(chain_changes([rows.select([ID, SIGN, *self._node.columns]) for rows in outputs]))

    def _apply(self, changes: pa.Table) -> pa.Table:
        keys = {SCOPE: np.zeros(len(changes), np.int64), POSITION: positions_of(changes, self._node.accesses[0])}
        self._store.write(with_columns(changes, keys))
        return take_rows(changes, self._find_passing(changes, self._clock_ms))

    def _sweep(self) -> pa.Table:
        regions = _ALL_ROWS
        if self._clock_ms != _NO_TIME:
            bounds = [self._compute_bounds(time_ms)[:1] for time_ms in (self._clock_ms, self._sweep_ms)]
            regions = _find_crossed(pa.concat_tables(bounds))[0].merged()
        rows = self._store.empty
        if len(regions):
            region = regions[self._next_region : self._next_region + 1]
            rows, self._next_key = self._store.read_page(
                region, self._next_key, count_portion_rows(self._store.row_bytes)
            )
            self._next_region += not self._next_key
        has_passed = self._find_passing(rows, self._clock_ms)
        passes = self._find_passing(rows, self._sweep_ms)
        if self._next_region == len(regions):
            self._bounds.pop(self._clock_ms, None)
            self._clock_ms = self._sweep_ms
            self._next_region = 0
        signs = np.where(passes, ADDED, REMOVED).astype(np.int8)
        return take_rows(with_columns(rows, {SIGN: signs}), passes != has_passed)

    def _find_passing(self, rows: pa.Table, time_ms: int) -> Mask:
        passes = np.zeros(len(rows), np.bool_)
        if len(rows) and time_ms != _NO_TIME:
            bounds = self._compute_bounds(time_ms).take(np.zeros(len(rows), np.int64))
            columns = {ID: np.arange(len(rows)), **{name: bounds[name] for name in self._node.bounds}}
            numbered = with_columns(rows.select(self._compared), columns)
            passing = self._workspace.run(f"SELECT {ID} {self._node.clauses}", [numbered], self._types)
            passes[numbers_of(passing, ID)] = True
        return passes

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
        regions, steps = _find_crossed(self._compute_bounds(self._clock_ms))
        first_step = steps[self._store.count(regions) > 0].min(initial=len(LOOK_AHEAD_MS) - 1)
        return self._clock_ms + LOOK_AHEAD_MS[max(int(first_step), 1)]

    def state(self) -> State:
        progress = [self.target_ms, self._clock_ms, self._sweep_ms, self._next_region, *self._next_key]
        return super().state() | {"clock": np.array(progress, np.int64)}

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        self.target_ms, self._clock_ms, self._sweep_ms, self._next_region, *next_key = arrays["clock"].tolist()
        self._next_key = tuple(next_key)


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
