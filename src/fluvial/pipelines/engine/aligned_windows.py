"""The open tumbling, hopping or calendar windows of one pipeline and partition. `fold` has their kernels."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.record_arrays import Table, as_records, mapped
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.accumulators.base import Extent, Inputs
from fluvial.pipelines.engine.fold import WindowArrays, emit_early, fold, rebuild_table
from fluvial.pipelines.engine.layout import (
    ARENA,
    DUE,
    END,
    ENDS,
    ENTRY,
    STATE,
    WINDOW,
    WINDOWS,
    Output,
    Records,
    enlarged,
    no_places,
    power_of_two,
)
from fluvial.pipelines.engine.open_windows import (
    OUT_ROWS,
    OUT_STEPS,
    ClosingWindows,
    new_clocks,
    new_output,
    open_slots,
    slots_used,
)
from fluvial.pipelines.engine.regions import OWNERS_PER_BLOCK, new_arena, new_free_lists, places_in_use
from fluvial.pipelines.engine.rows import Rows
from fluvial.pipelines.engine.sets import place_sets, take_sets
from fluvial.pipelines.engine.tape import Tape
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.checkpoints.snapshots import Blocks, SnapshotBuffer, State, load_table, store_table

FEWEST_WINDOWS, FEWEST_ENDS = 256, 64


class AlignedWindows(ClosingWindows):
    """Tumbling, hopping and calendar windows."""

    arrays: WindowArrays

    def __init__(
        self, pipeline: PlannedPipeline, *, upstream_partitions: int = 0, exported: Iterable[str] = ()
    ) -> None:
        super().__init__(pipeline, upstream_partitions=upstream_partitions, exported=exported)
        self._cover = self.config.cover
        n = max(FEWEST_WINDOWS, 4 * self._cover)
        self.arrays = WindowArrays(
            **new_clocks(STATE, upstream_partitions=upstream_partitions),
            windows=_new_windows(n),
            free=np.arange(n)[::-1].copy(),
            table=_new_table(n),
            regions=new_free_lists(),
            arena=new_arena(0),
            ends=_new_ends(FEWEST_ENDS + self._cover),
        )
        self.arrays.state["free"] = n
        self._has_due_rows = False

    @property
    def has_due_rows(self) -> bool:
        return self._has_due_rows

    def take_due_rows(self, offset: int) -> Rows | None:
        if not self._has_due_rows:
            return None
        self._has_due_rows = False
        slots = open_slots(self.arrays.windows)
        return self.early_rows(slots[self.arrays.windows["row"][slots] == DUE], offset)

    def early_rows(self, slots: I64, offset: int) -> Rows:
        out = new_output(len(slots), len(slots))
        self.arrays.state["rows"] = self.arrays.state["steps"] = 0
        emit_early(slots, offset, self.config, self.arrays, out)
        return self._aggregate(out, no_places(0), no_places(0), self.accumulators.no_inputs())

    def _begin_batch(self, inputs: Sequence[Inputs], count: int) -> None:
        """Provide the output for this batch only: a worker has the windows of many pipelines and partitions."""
        self._has_due_rows |= self.config.defers_early_rows and self.config.early > 0
        steps = min(OUT_STEPS, count * self._cover + 2 * OUT_ROWS)
        self._out = new_output(OUT_ROWS + 2 * self._cover, steps + 4 * self._cover)

    def _fold(self, records: Records, inputs: Sequence[Inputs], first: int, out: Output) -> tuple[int, Rows]:
        done = int(fold(records, first, self.config, self.arrays, out))
        return done, self._aggregate(out, records.time, records.key, inputs)

    def _aggregate(self, out: Output, time: I64, key: I64, inputs: Sequence[Inputs]) -> Rows:
        steps, rows = self._written(out)
        tape = Tape(steps, time, key, rows, len(rows), slots=len(self.arrays.windows), keys=len(self.arrays.keys))
        return Rows(rows, self.accumulators.run(tape, inputs))

    def _end_batch(self) -> None:
        del self._out
        self.accumulators.forget_unused_texts()

    def _extent(self, keys: int) -> Extent:
        return Extent(slots_used(self.arrays.windows["key"]), keys)

    def _own_state(self, buffer: SnapshotBuffer, counters: Table) -> State:
        arrays, used = self.arrays, slots_used(self.arrays.windows["key"])
        windows = store_table("windows", arrays.windows[:used], buffer)
        counters["arena_used"] = self._arena_places()
        identities = buffer.empty((self._arena_places(), 2), np.int64)
        bounds = np.zeros(-(-used // OWNERS_PER_BLOCK) + 1, np.int64)
        copies = as_records(windows["windows"], WINDOW)
        take_sets(copies, arrays.arena, OWNERS_PER_BLOCK, as_records(identities, ENTRY), bounds)
        return {
            **windows,
            **store_table("ends", arrays.ends[: self._counter("ends")], buffer),
            "identities": Blocks(identities, bounds, shuffled=False),
        }

    def _own_bytes(self) -> int:
        return slots_used(self.arrays.windows["key"]) * WINDOW.itemsize + ENTRY.itemsize * self._arena_places()

    def _restore_own(self, state: Mapping[str, NDArray[Any]]) -> None:
        stored, ends = load_table(state, "windows", _new_windows), load_table(state, "ends", _new_ends)
        n = len(state["free"]) + int((stored["key"] >= 0).sum())
        windows, table = enlarged(stored, n, _new_windows), _new_table(n)
        rebuild_table(windows, table)
        self._has_due_rows = bool((stored["row"] == DUE).any())
        places = self.arrays.state["arena_used"] = place_sets(windows)
        arena = new_arena(places)
        arena[:places] = as_records(state["identities"], ENTRY)
        self.arrays = self.arrays._replace(
            windows=windows,
            free=enlarged(state["free"], n, no_places),
            table=table,
            regions=new_free_lists(),
            arena=arena,
            ends=enlarged(ends, FEWEST_ENDS + self._cover + 2 * len(ends), _new_ends),
        )

    def _make_room(self, need: int) -> None:
        arrays = self.arrays
        if need == WINDOWS:
            n, free = len(arrays.free), self._counter("free")
            windows, table = enlarged(arrays.windows, 2 * n, _new_windows), _new_table(2 * n)
            rebuild_table(windows, table)
            arrays.state["free"] = n + free
            places = np.concatenate([np.arange(n, 2 * n)[::-1], arrays.free[:free], np.zeros(n - free, np.int64)])
            self.arrays = arrays._replace(windows=windows, free=places, table=table)
        elif need == ARENA:
            # Windows grow at the same time, so most of their smaller regions stay free. These are not copied.
            arena = new_arena(self._arena_places() + self._counter("arena_needed"))
            take_sets(arrays.windows, arrays.arena, len(arrays.windows), arena, np.zeros(2, np.int64))
            arrays.state["arena_used"], arrays.state["arena_needed"] = place_sets(arrays.windows), 0
            self.arrays = arrays._replace(regions=new_free_lists(), arena=arena)
        elif need == ENDS:
            self.arrays = arrays._replace(ends=enlarged(arrays.ends, 2 * len(arrays.ends), _new_ends))

    def _rehash(self) -> None:
        self.arrays.table[:] = -1
        rebuild_table(self.arrays.windows, self.arrays.table)

    def _arena_places(self) -> int:
        return places_in_use(self.arrays.state, self.arrays.regions)


def _new_table(windows: int) -> I64:
    return no_places(power_of_two(2 * windows))


def _new_ends(n: int) -> Table:
    return np.zeros(n, END)


def _new_windows(n: int) -> Table:
    windows = mapped(n, WINDOW)
    windows["key"] = -1
    return windows
