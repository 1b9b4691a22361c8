"""The open sessions of one pipeline and partition, with their events. `sessions` has their kernels."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.record_arrays import Table, as_words
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.declare.pipelines import UPSTREAM_IDENTITY
from fluvial.pipelines.engine.accumulators.base import Extent, Inputs
from fluvial.pipelines.engine.accumulators.ordered import Readings
from fluvial.pipelines.engine.layout import (
    BY_KEY,
    ENTRY,
    EVENTS,
    HEAP,
    IDENTITIES,
    NO_TIME,
    ROWS,
    SESSION,
    SESSION_END,
    SESSION_EVENT,
    SESSION_STATE,
    WINDOWS,
    Output,
    Records,
    enlarged,
    fields,
    no_places,
    power_of_two,
)
from fluvial.pipelines.engine.open_windows import (
    OUT_ROWS,
    ClosingWindows,
    new_clocks,
    new_output,
    slots_used,
)
from fluvial.pipelines.engine.rows import Rows
from fluvial.pipelines.engine.sessions import (
    FIRST_INPUT,
    KEY_ID,
    TIME,
    SessionArrays,
    emit_open,
    fill_heap,
    fill_identities,
    fold,
    settle,
)
from fluvial.pipelines.engine.tape import Tape
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, arrays_of, load_table, store_table

FEWEST_SESSIONS, FEWEST_EVENTS, FEWEST_IDENTITIES, FEWEST_STEPS = 256, 1024, 1 << 12, 1 << 15
# Settling only pays when the partition and the session keep so many events: the states of the aggregates need memory too.
TOLERATED_EVENTS = 1 << 14
TOLERATED_EVENTS_PER_SESSION = 128


class SessionWindows(ClosingWindows):
    """Sessions and their events."""

    arrays: SessionArrays

    def __init__(
        self, pipeline: PlannedPipeline, *, upstream_partitions: int = 0, exported: Iterable[str] = ()
    ) -> None:
        super().__init__(pipeline, upstream_partitions=upstream_partitions, exported=exported)
        self._out = new_output(OUT_ROWS, FEWEST_STEPS)
        # Without the time, an event at any time can repeat one of the session's first.
        self._can_settle = not pipeline.identity or (
            pipeline.identity_has_time and pipeline.identity != UPSTREAM_IDENTITY
        )
        self._slot_count = 1
        self._input_names = list(self.accumulators.word_types())
        self.arrays = SessionArrays(
            **new_clocks(SESSION_STATE, upstream_partitions=upstream_partitions),
            windows=_new_sessions(FEWEST_SESSIONS),
            events=_new_events(FEWEST_EVENTS),
            record_inputs=np.empty((len(self._input_names), 0), np.int64),
            event_inputs=self._new_event_inputs(FEWEST_EVENTS),
            tape_inputs=self._new_tape_inputs(len(self._out.steps)),
            free=np.arange(FEWEST_SESSIONS),
            free_events=np.arange(FEWEST_EVENTS),
            identities=_new_identities(FEWEST_IDENTITIES),
            heap=np.zeros(FEWEST_EVENTS, SESSION_END),
            former_starts=np.empty(0, np.int64),
        )
        self.arrays.state["free"], self.arrays.state["free_events"] = FEWEST_SESSIONS, FEWEST_EVENTS

    def early_rows(self, slots: I64, offset: int) -> Rows:
        """See `ClosingWindows`. Ordered aggregates need all open sessions of a key together."""
        sessions = self.arrays.windows[slots]
        steps = len(slots) + int(_unsettled_counts(sessions).sum())
        out, arrays = new_output(len(slots), steps), self.arrays._replace(tape_inputs=self._new_tape_inputs(steps))
        arrays.state["rows"] = arrays.state["steps"] = 0
        emit_open(slots, offset, self.config, arrays, out)
        # Closing a session moves the baseline of ordered aggregates and empties its slot, but these sessions remain open.
        changed = list(self.accumulators.by_name.values() if sessions["slot"].any() else self.accumulators.ordered)
        extent = self._extent(len(arrays.keys))
        states = [arrays_of(accumulator.state(SnapshotBuffer(0), extent)) for accumulator in changed]
        rows = self._aggregate(out, arrays.tape_inputs)
        for accumulator, state in zip(changed, states, strict=True):
            accumulator.restore(state)
        rows["final"][:] = 0
        return rows

    def open_readings(self) -> list[Readings]:
        events, accumulators = self.arrays.events, self.accumulators
        used = np.flatnonzero(events["offset"] >= 0)
        keys, times = self.arrays.windows["key"][events["session"][used]], events["time"][used]
        order = np.lexsort((events["offset"][used], times, keys))
        inputs = accumulators.from_words(np.ascontiguousarray(self.arrays.event_inputs[used[order]].T))
        return [
            Readings(keys[order][own.valid], times[order][own.valid], own.values[0][own.valid])
            for accumulator, own in zip(accumulators.by_name.values(), inputs, strict=True)
            if accumulator in accumulators.ordered
        ]

    def former_starts(self) -> tuple[I64, I64]:
        """Return the records of the last batch that have taken the start of a session, by their numbers, and these starts."""
        records = np.flatnonzero(self.arrays.former_starts != NO_TIME)
        return records, self.arrays.former_starts[records]

    def open_spans(self) -> tuple[I64, I64, I64]:
        """Return key id, start and end of each open session."""
        sessions = self.arrays.windows[self.arrays.windows["key"] >= 0]
        return sessions["key"], sessions["start"], sessions["last"] + self.config.size

    def settle(self, slots: I64) -> None:
        """Add the oldest events of some long sessions to their aggregates, and drop them. No row shows when this happens."""
        self._assign_aggregate_slots(slots)
        sessions = self.arrays.windows[slots]
        steps = int(_unsettled_counts(sessions).sum())
        out = new_output(0, steps)
        arrays = self.arrays._replace(tape_inputs=self._new_tape_inputs(steps))
        arrays.state["rows"] = arrays.state["steps"] = 0
        complete_before = self._complete_before(sessions["key"])
        settle(slots, complete_before, arrays, out)
        self._aggregate(out, arrays.tape_inputs)
        for accumulator in self.accumulators.ordered:
            accumulator.settle_sessions(sessions["key"], sessions["start"], complete_before)

    def _complete_before(self, keys: I64) -> I64:
        """Return for each key the least time of an event that is not late (R10)."""
        is_by_key = self.config.mode == BY_KEY
        closed_through: I64 = (
            self.keys["closed_through"][keys] if is_by_key else np.full(len(keys), self.closed_through)
        )
        return closed_through - self.config.size + 1

    def _find_long_sessions(self) -> I64:
        slots = np.flatnonzero(self.arrays.windows["key"] >= 0)
        sessions = self.arrays.windows[slots]
        complete_before = self._complete_before(sessions["key"])
        # The loop may have stopped in the middle of closing them.
        closing_keys = sessions["key"][sessions["last"] < complete_before]
        is_long = (sessions["start"] < complete_before) & (_unsettled_counts(sessions) >= TOLERATED_EVENTS_PER_SESSION)
        long_slots: I64 = slots[is_long & ~np.isin(sessions["key"], closing_keys)]
        return long_slots

    def _assign_aggregate_slots(self, slots: I64) -> None:
        sessions = self.arrays.windows
        lacking = slots[sessions["slot"][slots] == 0]
        unused = np.setdiff1d(np.arange(1, self._slot_count + len(lacking)), sessions["slot"][sessions["key"] >= 0])
        sessions["slot"][lacking] = unused[: len(lacking)]
        self._slot_count = int(sessions["slot"].max()) + 1

    def _begin_batch(self, inputs: Sequence[Inputs], count: int) -> None:
        words = self.accumulators.as_words(inputs, count)
        self.arrays = self.arrays._replace(record_inputs=words, former_starts=np.full(count, NO_TIME))

    def _fold(self, records: Records, inputs: Sequence[Inputs], first: int, out: Output) -> tuple[int, Rows]:
        done = int(fold(records, first, self.config, self.arrays, out))
        return done, self._aggregate(out, self.arrays.tape_inputs)

    def _aggregate(self, out: Output, tape_inputs: I64) -> Rows:
        steps, rows = self._written(out)
        words = tape_inputs[:, : len(steps)]
        tape = Tape(
            steps, words[TIME], words[KEY_ID], rows, len(rows), slots=self._slot_count, keys=len(self.arrays.keys)
        )
        return Rows(rows, self.accumulators.run(tape, self.accumulators.from_words(words[FIRST_INPUT:])))

    def _end_batch(self) -> None:
        self.arrays = self.arrays._replace(record_inputs=self.accumulators.as_words(self.accumulators.no_inputs(), 0))
        self.accumulators.forget_unused_texts(self.arrays.event_inputs)

    def _extent(self, keys: int) -> Extent:
        return Extent(slots=self._slot_count if self._slot_count > 1 else 0, keys=keys)

    def _own_state(self, buffer: SnapshotBuffer, counters: Table) -> State:
        arrays, events = self.arrays, slots_used(self.arrays.events["offset"])
        counters["identities"] = counters["heap"] = counters["steps_needed"] = 0
        state: State = {
            **store_table("sessions", arrays.windows[: slots_used(arrays.windows["key"])], buffer),
            **store_table("events", arrays.events[:events], buffer),
            "free_events": buffer.copy(arrays.free_events[: self._counter("free_events")]),
        }
        if self._input_names:
            inputs = arrays.event_inputs[:events].view(self._input_type())[:, 0]
            state |= store_table("event_inputs", inputs, buffer)
        return state

    def _own_bytes(self) -> int:
        arrays = self.arrays
        return sum(
            int(part.nbytes) for part in (arrays.windows, arrays.events, arrays.event_inputs, arrays.free_events)
        )

    def _restore_own(self, state: Mapping[str, NDArray[Any]]) -> None:
        sessions, events = load_table(state, "sessions", _new_sessions), load_table(state, "events", _new_events)
        session_count = len(state["free"]) + int((sessions["key"] >= 0).sum())
        event_count = len(state["free_events"]) + int((events["offset"] >= 0).sum())
        self._slot_count = int(sessions["slot"].max(initial=0)) + 1
        inputs = self._new_event_inputs(event_count)
        if self._input_names:
            inputs[: len(events)] = as_words(
                load_table(state, "event_inputs", lambda n: np.zeros(n, self._input_type()))
            )
        self.arrays = self.arrays._replace(
            windows=enlarged(sessions, session_count, _new_sessions),
            events=enlarged(events, event_count, _new_events),
            event_inputs=inputs,
            free=enlarged(state["free"], session_count, no_places),
            free_events=enlarged(state["free_events"], event_count, no_places),
        )
        self._rehash()
        self._rebuild_heap()

    def _make_room(self, need: int) -> None:
        arrays = self.arrays
        if need == WINDOWS:
            sessions = enlarged(arrays.windows, 2 * len(arrays.windows), _new_sessions)
            free, arrays.state["free"] = _free_places(sessions["key"])
            self.arrays = arrays._replace(windows=sessions, free=free)
        elif need == EVENTS:
            if self._can_settle and len(arrays.events) >= TOLERATED_EVENTS:
                self.settle(self._find_long_sessions())
            # Otherwise the next attempt would come too soon.
            if 2 * self._counter("free_events") >= len(arrays.events):
                return
            events = enlarged(arrays.events, 2 * len(arrays.events), _new_events)
            inputs = enlarged(arrays.event_inputs, len(events), self._new_event_inputs)
            free, arrays.state["free_events"] = _free_places(events["offset"])
            self.arrays = arrays._replace(events=events, event_inputs=inputs, free_events=free)
        elif need == IDENTITIES:
            self._rehash()
        elif need == HEAP:
            self._rebuild_heap()
        elif need == ROWS and self._counter("steps_needed") > len(self._out.steps):
            self._out = new_output(OUT_ROWS, power_of_two(self._counter("steps_needed")))
            self.arrays = arrays._replace(tape_inputs=self._new_tape_inputs(len(self._out.steps)))

    def _rehash(self) -> None:
        arrays = self.arrays
        events = len(arrays.events) - self._counter("free_events")
        identities = _new_identities(power_of_two(max(FEWEST_IDENTITIES, 4 * (events + 1))))
        arrays.state["identities"] = fill_identities(arrays.windows, arrays.events, identities)
        self.arrays = arrays._replace(identities=identities)

    def _rebuild_heap(self) -> None:
        heap = np.zeros(max(FEWEST_EVENTS, 4 * self.open_windows), SESSION_END)
        fill_heap(self.arrays.windows, self.config.size, self.arrays.state, heap)
        self.arrays = self.arrays._replace(heap=heap)

    def _input_type(self) -> np.dtype[Any]:
        return fields(" ".join(self._input_names))

    def _new_event_inputs(self, events: int) -> I64:
        return np.zeros((events, len(self._input_names)), np.int64)

    def _new_tape_inputs(self, steps: int) -> I64:
        return np.empty((FIRST_INPUT + len(self._input_names), steps), np.int64)


def _unsettled_counts(sessions: Table) -> I64:
    counts: I64 = sessions["count"] - sessions["settled"]
    return counts


def _free_places(field: NDArray[np.int64]) -> tuple[NDArray[np.int64], int]:
    """Return the places whose field is negative, at the front of an array of all places, and how many they are."""
    places, free = np.flatnonzero(field < 0), np.zeros(len(field), np.int64)
    free[: len(places)] = places
    return free, len(places)


def _new_identities(n: int) -> Table:
    identities = np.empty(n, ENTRY)
    identities["key"] = -1
    return identities


def _new_sessions(n: int) -> Table:
    sessions = np.zeros(n, SESSION)
    sessions["key"] = -1
    return sessions


def _new_events(n: int) -> Table:
    events = np.zeros(n, SESSION_EVENT)
    events["offset"] = -1
    return events
