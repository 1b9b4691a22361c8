"""Runs a `ClockFilter`, which passes on the rows that meet a condition on ``now()``.

The node's clock is the time of the current epoch. A "bound" is an expression of the clock with which rows are compared, such as
``now() - INTERVAL 1 HOUR``. Each advance of the clock starts a "sweep" (see `sweeping`), which visits the stored rows that a
bound has crossed. A row is "due" when a bound crosses it. The runner reports when that will happen, so that the worker begins an
epoch then even without new records.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Self

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, ClockFilter
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, Rows, RunnerStatus
from fluvial.stream_apps.views.nodes.sweeping import BoundValues, Sweeper, SweepProgress, find_crossed
from fluvial.stream_apps.views.storage.changes import chain_changes, consolidate, drop_unchanged
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, Store
from fluvial.stream_apps.views.storage.workspace import Workspace, select_list
from fluvial.stream_apps.worker.operators.protocol import Arrays

# The distances at which it looks ahead for due rows. A bound need not be invertible, so it is computed for each of these times.
LOOK_AHEAD_MS = (0, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000)
# `find_next_change` divides a span into this many steps. It repeats that with the first step that has due rows, until a step is
# short enough.
SEARCH_STEPS = 64
SEARCH_PRECISION_MS = 500
# The time before the first epoch. No row passes then, so a backlog does not pass on its history only to remove it again.
_NO_TIME = 0


class _Clock(NamedTuple):
    """The times of the node, which a checkpoint has at the start of the int64 array ``clock``.

    In that array, they are followed by the region and the key, if any, at which a sweep continues.
    """

    target_ms: int = _NO_TIME  # the time to which the node must advance
    time_ms: int = _NO_TIME  # a sweep leads from this time
    sweep_ms: int = _NO_TIME  # to this one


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
        schema = workspace.schema_of([*KEY_COLUMNS, *source.columns, *logical_partitions.columns], types)
        self._store = Store(workspace, schema, is_by_time=True)
        self._waiting = ChangeQueue(workspace, [ID, SIGN, *source.columns, *logical_partitions.columns])
        self.stores = [self._store]
        self.queues = [self._waiting]
        # This only decides when barriers are written, and is in no checkpoint.
        self._due_ms = _NO_TIME
        self._clock = _Clock()
        self._sweeper = Sweeper(node, types, workspace, self._store, self._output_columns)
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
        """Apply the waiting changes at the old time, unless a sweep is under way. Then sweep a portion of the rows."""
        del context  # its statements cannot fail, and no work is worth postponing
        self._waiting.append(inputs[0])
        outputs = [self._sweeper.no_changes]
        if self._clock.sweep_ms == self._clock.time_ms:
            self._clock = self._clock._replace(sweep_ms=self._clock.target_ms)
            if self._waiting:
                changes = consolidate(self._waiting.take())
                outputs.append(self._sweeper.apply(changes, self._find_bounds(self._clock.time_ms)))
        if self._clock.sweep_ms != self._clock.time_ms:
            outputs.append(self._sweep())
        self._waiting.spill()
        if self._clock.time_ms != _NO_TIME and not self.status.is_dirty:
            self._due_ms = self._find_due_time()
        return drop_unchanged(chain_changes(outputs))

    def read_output(self, inputs: Sequence[Rows]) -> Rows:
        del inputs
        return self._sweeper.read_output(self._find_bounds(self._clock.time_ms))

    def _sweep(self) -> pa.Table:
        changes = self._sweeper.sweep(self._find_bounds(self._clock.time_ms), self._find_bounds(self._clock.sweep_ms))
        if not self._sweeper.is_sweeping:
            self._bounds.pop(self._clock.time_ms, None)
            self._clock = self._clock._replace(time_ms=self._clock.sweep_ms)
        return changes

    def _find_bounds(self, time_ms: int) -> BoundValues:
        return None if time_ms == _NO_TIME else self._compute_bounds(time_ms)[:1]

    def _compute_bounds(self, time_ms: int) -> pa.Table:
        """Return the bounds at a time plus each distance of `LOOK_AHEAD_MS`."""
        if time_ms not in self._bounds:
            self._bounds[time_ms] = self._query_bounds(time_ms + np.array(LOOK_AHEAD_MS))
        return self._bounds[time_ms]

    def _query_bounds(self, times_ms: I64) -> pa.Table:
        times = pa.array(1_000 * times_ms, pa.timestamp("us", "UTC"))
        query = f"SELECT {select_list(self._node.bounds, self._types)} FROM __input0"
        return self._workspace.run(query, [pa.table({self._node.clock: times})], self._types)

    def find_next_change(self, within_ms: int) -> float:
        """Return a time just after the first stored row becomes due, or infinity if no row is due within ``within_ms``."""
        if self.status.is_dirty or self._clock.time_ms == _NO_TIME:
            return _NO_TIME
        due_ms = math.inf
        begin_ms = self._clock.time_ms
        span_ms = within_ms
        while span_ms > SEARCH_PRECISION_MS:
            span_ms = -(-span_ms // SEARCH_STEPS)
            regions, steps = find_crossed(self._query_bounds(begin_ms + span_ms * np.arange(SEARCH_STEPS + 1)))
            if not len(due_steps := steps[self._store.count(regions) > 0]):
                break
            begin_ms += span_ms * int(due_steps.min())
            due_ms = begin_ms + span_ms
        return due_ms

    def _find_due_time(self) -> int:
        """Return the last time ahead through which no row is due. So epochs come closer together as that time approaches."""
        regions, steps = find_crossed(self._compute_bounds(self._clock.time_ms))
        first_step = steps[self._store.count(regions) > 0].min(initial=len(LOOK_AHEAD_MS) - 1)
        return self._clock.time_ms + LOOK_AHEAD_MS[max(int(first_step), 1)]

    def state(self) -> State:
        region, key = self._sweeper.progress
        return super().state() | {"clock": np.array([*self._clock, region, *key], np.int64)}

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        numbers = arrays["clock"].tolist()
        self._clock = _Clock(*numbers[: len(_Clock._fields)])
        region, *key = numbers[len(_Clock._fields) :]
        self._sweeper.progress = SweepProgress(region, tuple(key))
