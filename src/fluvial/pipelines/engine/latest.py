"""The newest event of each key, for `fluvial.pipelines.declare.windows.Latest`.

Only a batch's last newest event of each key is looked at beyond its time and identity. The inputs of its aggregates are kept as
words, and become a row when that is requested.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluvial.base.compiling import inlined, kernel, non_negative, prefetch
from fluvial.base.formats.columnar.hashing import CACHED_KEYS, mix
from fluvial.base.formats.columnar.record_arrays import Table, as_records, as_words
from fluvial.base.formats.columnar.records import I64, Column, take
from fluvial.pipelines.engine.accumulators.base import Extent
from fluvial.pipelines.engine.clock import advance
from fluvial.pipelines.engine.layout import (
    ADD,
    AHEAD_STEPS,
    CLOSE,
    FEWEST_KEYS,
    NO_TIME,
    ROW,
    STEP,
    Records,
    fields,
    grown,
    no_places,
    power_of_two,
    restored,
)
from fluvial.pipelines.engine.open_windows import OpenWindows, new_clocks
from fluvial.pipelines.engine.rows import Late, Rows
from fluvial.pipelines.engine.tape import Tape
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, load_table, store_table
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED

# `published`: the rows of all events before this offset are published. `changed`: how many keys the batch has changed.
LATEST_STATE = fields(
    "time closed_through oldest newest free ticks filtered late duplicates aggregated published need rows steps late_rows "
    "changed ties"
)
# A key's newest event. `since` is the offset of the key's first event with this time, `record` its number in its batch.
NEWEST = fields("time offset since record identity_a identity_b")
# The identity of an event that one with the same time has replaced. It is obsolete when its key has another `since`.
TIE = fields("key since identity_a identity_b")
FEWEST_TIES = 256


class LatestArrays(NamedTuple):
    """``newest`` has a `NEWEST` per key, ``ties`` is a hash table of `TIE`. The arrays of windows' clocks stay unused."""

    state: Table
    upstream_times: I64
    keys: Table
    record_keys: I64
    free: I64
    newest: Table
    ties: Table


class LatestEvents(OpenWindows):
    """The newest event of each key. `process` returns no rows: a key's window counts as open until `take_due_rows`."""

    arrays: LatestArrays

    def __init__(
        self, pipeline: PlannedPipeline, *, upstream_partitions: int = 0, exported: Iterable[str] = ()
    ) -> None:
        super().__init__(pipeline, upstream_partitions=upstream_partitions, exported=exported)
        self._fields = pipeline.named_aggregates.fields()
        self._input_names = list(self.accumulators.word_types())
        self._input_type = fields(" ".join(self._input_names))
        self._inputs = self._new_inputs(FEWEST_KEYS)
        self._key_count = 0
        self._dirty_keys: list[I64] = []
        self.arrays = LatestArrays(
            **new_clocks(LATEST_STATE, upstream_partitions=upstream_partitions),
            free=no_places(0),
            newest=_new_newest(FEWEST_KEYS),
            ties=_new_ties(FEWEST_TIES),
        )
        self._no_rows: Rows | None = None

    def process(
        self, records: Records, columns: Mapping[str, Column], *, keys: int, record_keys: int
    ) -> tuple[Rows, Late]:
        self.arrays = self.arrays._replace(newest=grown(self.arrays.newest, keys, _new_newest))
        self._inputs, self._key_count = grown(self._inputs, keys, self._new_inputs), keys
        changed, previous_offsets = self._fold(records)
        newest = self.arrays.newest["record"][changed]
        events = {name: take(columns[name], newest) for name in self._fields}
        inputs = self.accumulators.read(events, np.ones(len(newest), np.bool_))
        self._inputs[changed] = self.accumulators.as_words(inputs, len(newest)).T
        self.accumulators.forget_unused_texts(self._inputs)
        if len(dirty_keys := changed[previous_offsets < self._counter("published")]):
            self._dirty_keys.append(dirty_keys)
        if self._no_rows is None:
            self._no_rows = self._rows(no_places(0))
        return self._no_rows, Late(no_places(0), no_places(0), no_places(0))

    @property
    def open_windows(self) -> int:
        """How many keys are dirty."""
        return sum(map(len, self._dirty_keys))

    def open_rows(self, offset: int) -> Rows:
        """Return the dirty rows. Each has the offset of its event."""
        return self._rows(np.concatenate([no_places(0), *self._dirty_keys]))

    @property
    def has_due_rows(self) -> bool:
        return self.open_windows > 0

    def take_due_rows(self, offset: int) -> Rows | None:
        rows = self.open_rows(offset) if self.has_due_rows else None
        self.arrays.state["published"] = offset + 1
        self._dirty_keys = []
        return rows

    def _fold(self, records: Records) -> tuple[I64, I64]:
        """Return the keys that have another newest event after a batch, and the offsets of their previous ones (−1: none)."""
        changed, previous_offsets = np.empty((2, len(records.time)), np.int64)
        self.arrays.state["changed"] = done = 0
        while (done := _fold(records, done, self.config, self.arrays, changed, previous_offsets)) < len(records.time):
            self._place_ties(self._current_ties())
        count = self._counter("changed")
        return changed[:count], previous_offsets[:count]

    def _rows(self, keys: I64) -> Rows:
        newest, count = self.arrays.newest[keys], len(keys)
        time = np.ascontiguousarray(newest["time"])
        rows = np.zeros(count, ROW)
        rows["key"], rows["start"], rows["end"], rows["offset"], rows["count"] = (
            keys,
            time,
            time + 1,
            newest["offset"],
            1,
        )
        steps = np.zeros((count, 2), STEP)
        steps["action"], steps["index"] = (ADD, CLOSE), np.arange(count)[:, None]
        tape = Tape(steps.ravel(), time, keys, rows, count, slots=1, keys=self._key_count)
        inputs = self.accumulators.from_words(np.ascontiguousarray(self._inputs[keys].T))
        return Rows(rows, self.accumulators.run(tape, inputs))

    def _current_ties(self) -> Table:
        ties = self.arrays.ties[self.arrays.ties["key"] >= 0]
        current: Table = ties[ties["since"] == self.arrays.newest["since"][ties["key"]]]
        return current

    def _place_ties(self, ties: Table) -> None:
        self.arrays = self.arrays._replace(ties=_new_ties(power_of_two(max(FEWEST_TIES, 4 * len(ties)))))
        self.arrays.state["ties"] = len(ties)
        _fill(ties, self.arrays.ties)

    def _new_inputs(self, n: int) -> I64:
        return np.zeros((n, len(self._input_names)), np.int64)

    def _extent(self, keys: int) -> Extent:
        return Extent(slots=0, keys=keys)

    def _own_state(self, buffer: SnapshotBuffer, counters: Table) -> State:
        counters["changed"] = counters["ties"] = 0
        state: State = {
            **store_table("newest", self.arrays.newest[: self._key_count], buffer),
            **store_table("ties", self._current_ties(), buffer),
        }
        as_records(np.asarray(state["newest"]), NEWEST)["record"] = 0  # it depends on the batches
        if self._input_names:
            state |= store_table("inputs", self._inputs[: self._key_count].view(self._input_type)[:, 0], buffer)
        return state

    def _own_bytes(self) -> int:
        return self._key_count * (NEWEST.itemsize + self._input_type.itemsize) + int(self.arrays.ties.nbytes) // 2

    def _restore_own(self, state: Mapping[str, NDArray[Any]]) -> None:
        newest = load_table(state, "newest", _new_newest)
        self.arrays, self._key_count = self.arrays._replace(newest=restored(newest, _new_newest)), len(newest)
        self._place_ties(load_table(state, "ties", _new_ties).copy())
        self._dirty_keys = [np.flatnonzero(newest["offset"] >= self._counter("published"))]
        self._inputs = self._new_inputs(len(self.arrays.newest))
        if self._input_names:
            self._inputs[: len(newest)] = as_words(load_table(state, "inputs", lambda n: np.zeros(n, self._input_type)))


def _new_newest(n: int) -> Table:
    newest = np.zeros(n, NEWEST)
    newest["time"], newest["offset"], newest["since"] = NO_TIME, -1, -1
    newest["identity_a"] = newest["identity_b"] = NO_TIME
    return newest


def _new_ties(n: int) -> Table:
    ties = np.zeros(n, TIE)
    ties["key"] = -1
    return ties


@kernel
def _fold(records, first, config, arrays, changed, previous_offsets):
    """Fold records from number ``first`` on. Return where it stopped: at their end, or because the ties need room."""
    state, ties, count = arrays.state[0], arrays.ties, len(records.time)
    for record in range(first, count):
        i = non_negative(record)
        if 2 * state.ties >= len(ties):
            return i
        if len(arrays.newest) > CACHED_KEYS and i + AHEAD_STEPS < count and records.key[i + AHEAD_STEPS] >= 0:
            prefetch(arrays.newest, records.key[i + AHEAD_STEPS], 0)
        kind, time = records.kind[i], records.time[i]
        advance(kind, time, records.upstream[i], config.mode, state, arrays.upstream_times)
        if kind != EVENT:
            if kind == FILTERED:
                state.filtered += 1
            else:
                state.ticks += 1
            continue
        key, a, b = non_negative(records.key[i]), records.identity_a[i], records.identity_b[i]
        newest = arrays.newest[key]
        if time >= newest.time and _is_repeated(key, newest, a, b, ties):
            state.duplicates += 1
            continue
        state.aggregated += 1
        if time < newest.time:
            continue
        if time > newest.time:
            newest.since = records.offset[i]
        elif newest.identity_a != NO_TIME or newest.identity_b != NO_TIME:
            _add_tie(key, newest, ties)
            state.ties += 1
        if newest.offset < records.offset[0]:
            changed[state.changed] = key
            previous_offsets[state.changed] = newest.offset
            state.changed += 1
        newest.time = time
        newest.offset = records.offset[i]
        newest.record = i
        newest.identity_a = a
        newest.identity_b = b
    return count


@inlined
def _is_repeated(key, newest, a, b, ties):
    """Return whether one of a key's events at its newest time has this identity."""
    if a == NO_TIME and b == NO_TIME:
        return False
    if a == newest.identity_a and b == newest.identity_b:
        return True
    return newest.since != newest.offset and ties[_place(key, newest.since, a, b, ties)].key >= 0


@inlined
def _place(key, since, a, b, ties):
    """Return where a tie is, or the free place where it belongs."""
    mask = len(ties) - 1
    at = np.int64(mix(mix(since, a), b)) & mask
    while ties[at].key >= 0:
        tie = ties[at]
        if tie.key == key and tie.since == since and tie.identity_a == a and tie.identity_b == b:
            break
        at = (at + 1) & mask
    return at


@inlined
def _add_tie(key, event, ties):
    tie = ties[_place(key, event.since, event.identity_a, event.identity_b, ties)]
    tie.key = key
    tie.since = event.since
    tie.identity_a = event.identity_a
    tie.identity_b = event.identity_b


@kernel
def _fill(stored, ties):
    for tie in stored:
        _add_tie(tie.key, tie, ties)
