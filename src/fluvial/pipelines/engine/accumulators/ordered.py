"""The accumulator of aggregates that need a key's events in event-time order.

Any event of an open window can be followed by an older one, so a key keeps its readings, sorted by time, until their last
window closes. Then they pass through the key's state, which is the baseline of later windows.

In long windows, events that are much older than the newest one are late (R64). Readings from before that limit are settled:
they pass through the baseline and through a second state, from which the rows of their window continue.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluvial.base.compiling import inlined, internal, non_negative, prefetch
from fluvial.base.formats.columnar.record_arrays import Table, mapped
from fluvial.base.formats.columnar.records import I64, Column, Mask
from fluvial.pipelines.aggregates.base import Aggregate
from fluvial.pipelines.engine.accumulators.base import Context, Extent, Inputs, RecordAccumulator
from fluvial.pipelines.engine.accumulators.methods import template_name
from fluvial.pipelines.engine.layout import (
    ADD,
    AHEAD_STEPS,
    CLOSE,
    FOREVER,
    READING,
    SKIP,
    SMALLEST_CLASS,
    fields,
    grown,
)
from fluvial.pipelines.engine.regions import (
    Regions,
    allocate,
    copy_region,
    free_region,
    has_room,
    ranges,
    release,
)
from fluvial.pipelines.engine.tape import Tape
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, load_table, store_table
from fluvial.stream_apps.declare.windows import Window

# Two states of each key only save time: `before` has passed its first readings, and `inside` those up to some point of
# the window that starts at `inside_start`. A number of 0 readings means that the state has to be computed again.
PROGRESS = fields("before_readings inside_readings inside_start")

# Of the key's settled readings: the start of their window, and whether there are any.
SETTLED = fields("start exists")
# Settling moves the remaining readings, so it waits until a key has this many, and half of them can be settled.
FEWEST_READINGS_TO_SETTLE = 128

add_event = open_window = close_window = template_name


class Readings(NamedTuple):
    """Readings by ascending key id, and then in the order in which their key's state gets them."""

    keys: I64
    times: I64
    values: NDArray[np.float64]


@internal
def _enlarge(header, usage, free_lists, arena):
    size_class = max(header.size_class + 1, SMALLEST_CLASS)
    first = allocate(size_class, np.int64(0), usage, free_lists, arena)
    if header.size_class:
        copy_region(arena, header.first, header.size_class, arena, first)
        free_region(header.first, header.size_class, free_lists, arena)
    header.first = first
    header.size_class = size_class


@inlined
def _insert(time, value, header, progress, regions, readings):
    """Insert a reading after those that are not later."""
    if header.size_class == 0 or header.count == 1 << header.size_class:
        _enlarge(header, regions.usage[0], regions.free_lists, regions.arena)
    at = header.first + header.count
    while at > header.first and readings[at - 1].time > time:
        readings[at] = readings[at - 1]
        at -= 1
    readings[at].time = time
    readings[at].value = value
    header.count += 1
    if at - header.first < progress.before_readings:
        progress.before_readings = 0
    if at - header.first < progress.inside_readings or time < progress.inside_start:
        progress.inside_readings = 0


@inlined
def _drop_first(count, header, progress, regions, readings):
    header.count -= count
    for at in range(header.first, header.first + header.count):
        readings[at] = readings[at + count]
    if header.count == 0:
        release(header, regions)
    progress.before_readings = 0
    progress.inside_readings = 0


@inlined
def _prefetch(at, steps, keys, regions, all_progress):
    if at + AHEAD_STEPS < len(steps):
        far, near = steps[at + AHEAD_STEPS], steps[at + AHEAD_STEPS // 2]
        if far.action == ADD:
            prefetch(regions.headers, keys[far.index], 0)
            prefetch(all_progress, keys[far.index], 0)
        if near.action == ADD:
            header = regions.headers[keys[near.index]]
            prefetch(regions.arena, header.first + header.count, 0)


def _add_events(steps, first, events, rows, overlap_ms, parameters, key_states, regions, readings, emitted):
    time, keys, valid, values = events
    baselines, before, inside, all_progress, settled_states, settled = key_states

    def add_until(limit, state, header, done):
        while done < header.count and readings[header.first + done].time < limit:
            state.count += 1
            add_event(parameters[0], state, readings[header.first + done].time, readings[header.first + done].value)
            done += 1
        return done

    def update_before(limit, key, header, progress):
        if progress.before_readings == 0 or readings[header.first + progress.before_readings - 1].time >= limit:
            before[key] = baselines[key]
            progress.before_readings = 0
        progress.before_readings = add_until(limit, before[key], header, progress.before_readings)

    previous_event = -1
    for at in range(first, len(steps)):
        _prefetch(at, steps, keys, regions, all_progress)
        step = steps[at]
        i = non_negative(step.index)
        if step.action == ADD:
            # An event of several hopping windows is one reading.
            if valid[i] and i != previous_event:
                if not has_room(regions.headers[keys[i]], 1, regions):
                    return at
                _insert(time[i], values[i], regions.headers[keys[i]], all_progress[keys[i]], regions, readings)
                previous_event = i
        elif step.action != SKIP:
            row = rows[i]
            header, progress = regions.headers[row.key], all_progress[row.key]
            if progress.inside_readings == 0 or progress.inside_start != row.start:
                update_before(row.start, row.key, header, progress)
                if row.key < len(settled) and settled[row.key].exists and settled[row.key].start == row.start:
                    inside[row.key] = settled_states[row.key]
                else:
                    inside[row.key] = before[row.key]
                    inside[row.key].count = 0
                    open_window(parameters[0], inside[row.key], row.start)
                progress.inside_readings = progress.before_readings
                progress.inside_start = row.start
            progress.inside_readings = add_until(row.end, inside[row.key], header, progress.inside_readings)
            emitted[i] = inside[row.key]
            close_window(parameters[0], emitted[i], row.end)
            if step.action == CLOSE:
                update_before(row.end - overlap_ms, row.key, header, progress)
                baselines[row.key] = before[row.key]
                _drop_first(progress.before_readings, header, progress, regions, readings)
    return len(steps)


def _settle(keys, starts, ends, clocks, disorder_ms, parameters, key_states, regions, readings):
    """Settle old readings of each key's first window, which reaches from its start to its end.

    They are more than ``disorder_ms`` before both its newest reading and its time in ``clocks``.
    """
    baselines, _, _, all_progress, settled_states, settled = key_states
    for at in range(len(keys)):
        key, header = keys[at], regions.headers[keys[at]]
        own = readings[header.first : header.first + header.count]
        newest = len(own) - 1
        while own[newest].time >= ends[at]:
            newest -= 1
        # The window has an event that is at least as new, and all earlier windows are closed.
        limit = min(own[newest].time, clocks[at]) - disorder_ms
        if own[len(own) // 2].time >= limit:
            continue
        if not settled[key].exists or settled[key].start != starts[at]:
            settled[key].exists, settled[key].start = 1, starts[at]
            settled_states[key] = baselines[key]
            settled_states[key].count = 0
            open_window(parameters[0], settled_states[key], starts[at])
        count = 0
        while own[count].time < limit:
            for state in (baselines[key], settled_states[key]):
                state.count += 1
                add_event(parameters[0], state, own[count].time, own[count].value)
            count += 1
        _drop_first(count, header, all_progress[key], regions, readings)


def _continue_baselines(keys, times, values, stop_keys, stop_times, parameters, baselines, states):
    at = 0
    for stop in range(len(stop_keys)):
        key = stop_keys[stop]
        while at < len(keys) and (keys[at] < key or (keys[at] == key and times[at] < stop_times[stop])):
            state = baselines[keys[at]]
            state.count += 1
            add_event(parameters[0], state, times[at], values[at])
            at += 1
        states[stop] = baselines[key]


def _open_windows(starts, parameters, states):
    for at in range(len(states)):
        states[at].count = 0
        open_window(parameters[0], states[at], starts[at])


class OrderedAccumulator(RecordAccumulator):
    """For each key, the readings of its open windows and the state after all earlier ones."""

    _before: Table
    _inside: Table
    _progress: Table

    def __init__(self, aggregates: Mapping[str, Aggregate], context: Context) -> None:
        super().__init__(aggregates, context)
        self.regions = Regions()
        self._settled_states, self._settled = self._new_states(0), _new_settled(0)
        self._forget_progress()

    def run(self, tape: Tape, inputs: Inputs) -> dict[str, Column]:
        self.reserve(tape.keys)
        self.regions.reserve(tape.keys)
        self._before, self._inside = (grown(a, tape.keys, self._new_states) for a in (self._before, self._inside))
        self._progress = grown(self._progress, tape.keys, _new_progress)
        kind, emitted = type(self.aggregate), np.empty(tape.row_count, self.blank.dtype)
        methods = {"add_event": "add", "open_window": "open", "close_window": "close"}
        kernel = self.kernel(_add_events, **{name: getattr(kind, method) for name, method in methods.items()})
        events = tape.time, tape.key, inputs.valid, inputs.values[0]
        arguments, done = (events, tape.rows, self.context.overlap_ms, self.parameters, self._key_states()), 0
        while True:
            regions = self.regions.arrays
            readings = regions.arena.view(READING)
            done = kernel.run(self.label(self.name), tape.steps, done, *arguments, regions, readings, emitted)
            if done == len(tape.steps):
                return self.columns(emitted)
            self.regions.grow()

    def settle(self, keys: I64, window: Window, partition_time: int, disorder_ms: int) -> None:
        regions = self.regions.arrays
        keys = np.unique(keys[regions.headers["count"][keys] >= FEWEST_READINGS_TO_SETTLE])
        starts = window.last_start(regions.arena.view(READING)["time"][regions.headers["first"][keys]])
        self._settle_windows(keys, starts, window.end_of(starts), np.full(len(keys), partition_time), disorder_ms)

    def settle_sessions(self, keys: I64, starts: I64, complete_before: I64) -> None:
        """Settle the readings of each key's first session that are before a time. No earlier ones may follow."""
        has_readings = self.regions.arrays.headers["count"][keys] > 0
        ends = np.full(has_readings.sum(), FOREVER)
        self._settle_windows(keys[has_readings], starts[has_readings], ends, complete_before[has_readings], 0)

    def _settle_windows(self, keys: I64, starts: I64, ends: I64, clocks: I64, disorder_ms: int) -> None:
        regions = self.regions.arrays
        kind = type(self.aggregate)
        owners = int(keys.max(initial=-1)) + 1
        self._settled_states = grown(self._settled_states, owners, self._new_states)
        self._settled = grown(self._settled, owners, _new_settled)
        readings = regions.arena.view(READING)
        kernel = self.kernel(_settle, add_event=kind.add, open_window=kind.open)  # type: ignore[attr-defined]
        limits = keys, starts, ends, clocks, disorder_ms
        kernel.run(self.label(self.name), *limits, self.parameters, self._key_states(), regions, readings)

    def has_settled(self, keys: I64, times: I64) -> Mask:
        """Return for each key whether its baseline has passed readings of a window that starts at its time or later."""
        settled = grown(self._settled, int(keys.max(initial=0)) + 1, _new_settled)[keys]
        has_settled: Mask = (settled["exists"] == 1) & (settled["start"] >= times)
        return has_settled

    def open_readings(self) -> Readings:
        """Return the readings that the baselines have not passed yet."""
        regions = self.regions.arrays
        counts = regions.headers["count"]
        readings = regions.arena.view(READING)[ranges(regions.headers["first"], counts)]
        return Readings(np.repeat(np.arange(len(counts)), counts), readings["time"].copy(), readings["value"].copy())

    def states_at(self, keys: I64, times: I64, readings: Readings) -> Table:
        """Return the baselines of keys after their readings before some times. Both ascend like those of the readings."""
        add = type(self.aggregate).add
        kernel, states = self.kernel(_continue_baselines, add_event=add), np.empty(len(keys), self.blank.dtype)
        kernel.run(self.label(self.name), *readings, keys, times, self.parameters, self.states.copy(), states)
        return states

    def opened(self, states: Table, starts: I64) -> Table:
        """Return states as windows that begin at these times get them: without what belongs to earlier windows."""
        kernel = self.kernel(_open_windows, open_window=type(self.aggregate).open)  # type: ignore[attr-defined]
        states = states.copy()
        kernel.run(self.label(self.name), starts, self.parameters, states)
        return states

    def owners(self, extent: Extent) -> int:
        return extent.keys

    def state(self, buffer: SnapshotBuffer, extent: Extent) -> State:
        self.regions.reserve(extent.keys)
        state = super().state(buffer, extent) | self.regions.state(buffer, extent.keys)
        if len(self._settled):
            state |= store_table("settled_states", self._settled_states[: extent.keys], buffer)
            state |= store_table("settled", self._settled[: extent.keys], buffer)
        return state

    def state_bytes(self, extent: Extent) -> int:
        settled_bytes = self._settled_states.nbytes + self._settled.nbytes
        return super().state_bytes(extent) + self.regions.state_bytes(extent.keys) + settled_bytes

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        super().restore(state)
        self.regions.restore(state)
        self._settled_states, self._settled = self._new_states(0), _new_settled(0)
        if "settled" in state:
            self._settled_states = load_table(state, "settled_states", self._new_states).copy()
            self._settled = load_table(state, "settled", _new_settled).copy()
        self._forget_progress()

    def _key_states(self) -> tuple[Table, ...]:
        return self.states, self._before, self._inside, self._progress, self._settled_states, self._settled

    def _forget_progress(self) -> None:
        self._before, self._inside, self._progress = self._new_states(0), self._new_states(0), _new_progress(0)


def _new_settled(n: int) -> Table:
    return mapped(n, SETTLED)


def _new_progress(n: int) -> Table:
    return mapped(n, PROGRESS)
