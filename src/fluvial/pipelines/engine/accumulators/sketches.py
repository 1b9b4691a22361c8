"""The accumulator of aggregates whose state also has a table of entries."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluvial.base.compiling import inlined, internal, non_negative, prefetch
from fluvial.base.formats.columnar.record_arrays import Table, as_words
from fluvial.base.formats.columnar.records import I64, Column
from fluvial.pipelines.aggregates.base import NEW_ENTRIES, Aggregate
from fluvial.pipelines.engine.accumulators.base import (
    Context,
    Extent,
    Inputs,
    RecordAccumulator,
    adding_method,
)
from fluvial.pipelines.engine.accumulators.methods import template_name
from fluvial.pipelines.engine.layout import ADD, AHEAD_STEPS, CLOSE, ENTRY, SKIP
from fluvial.pipelines.engine.regions import (
    NO_ENTRY,
    Regions,
    has_room,
    places_of,
    ranges,
    release,
    sort_by,
)
from fluvial.pipelines.engine.tape import Tape
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State

CACHE_LINE = 64
locate = add_event = merge_state = result_of = template_name


class Emitted(NamedTuple):
    """The state of each row. Its sorted entries are ``entries[first[row] : end[row]]``; ``used`` int64[1] counts all."""

    states: Table
    entries: Table
    first: I64
    end: I64
    used: I64


@internal
def _emit(step, blank, states, regions, emitted):
    header, arena, row = regions.headers[step.slot], regions.arena, step.index
    first = end = emitted.used[0]
    for place in places_of(header):
        if arena[place].key != NO_ENTRY:
            emitted.entries[end] = arena[place]
            end += 1
    entries = emitted.entries[first:end]
    sort_by(entries["key"], entries["value"])
    emitted.states[row] = states[step.slot]
    emitted.first[row] = first
    emitted.end[row] = end
    emitted.used[0] = end
    if step.action == CLOSE:
        states[step.slot] = blank[0]
        release(header, regions)


@inlined
def _prefetch(at, steps, states, regions):
    if at + AHEAD_STEPS < len(steps):
        prefetch(states, steps[at + AHEAD_STEPS].slot, 0)
        prefetch(regions.headers, steps[at + AHEAD_STEPS].slot, 0)
        first = regions.headers[steps[at + AHEAD_STEPS // 2].slot].first
        prefetch(regions.arena, first, 0)
        prefetch(regions.arena, first, CACHE_LINE)


def _locate_events(steps, values, parameters, located):
    for at in range(len(steps)):
        if steps[at].action == ADD:
            located[at] = locate(parameters[0], values[non_negative(steps[at].index)])


def _add_events(steps, first, time, valid, located, parameters, blank, states, regions, emitted):
    for at in range(first, len(steps)):
        _prefetch(at, steps, states, regions)
        step = steps[at]
        slot, i = non_negative(step.slot), non_negative(step.index)
        if step.action == ADD:
            if valid[i]:
                header = regions.headers[slot]
                if not has_room(header, NEW_ENTRIES, regions):
                    return at
                states[slot].count += 1
                add_event(parameters[0], states[slot], (header, regions), time[i], located[at])
        elif step.action != SKIP:
            _emit(step, blank, states, regions, emitted)
    return len(steps)


def _merge_states(steps, first, time, valid, values, parameters, blank, states, regions, emitted):
    others, first_entry, entry_count, entries = values
    for at in range(first, len(steps)):
        step = steps[at]
        slot, i = step.slot, step.index
        if step.action == ADD:
            if valid[i]:
                header = regions.headers[slot]
                if not has_room(header, NEW_ENTRIES * entry_count[i], regions):
                    return at
                states[slot].count += others[i].count
                other_entries = entries[first_entry[i] : first_entry[i] + entry_count[i]]
                merge_state(parameters[0], states[slot], (header, regions), others[i], other_entries)
        elif step.action != SKIP:
            _emit(step, blank, states, regions, emitted)
    return len(steps)


def _results(parameters, states, is_null_if_empty, values, valid, entries, first, end):
    for row in range(len(states)):
        if states[row].count > 0 or not is_null_if_empty:
            value = result_of(parameters[0], states[row], entries[first[row] : end[row]])
            if value is not None:
                values[row] = value
                valid[row] = True


class SketchAccumulator(RecordAccumulator):
    """One record and one table of entries for each open window."""

    results_template = staticmethod(_results)

    def __init__(self, aggregates: Mapping[str, Aggregate], context: Context) -> None:
        super().__init__(aggregates, context)
        self.regions = Regions()

    def run(self, tape: Tape, inputs: Inputs) -> dict[str, Column]:
        self.reserve(tape.slots)
        self.regions.reserve(tape.slots)
        label, additions = self.label(self.name), len(tape.steps)
        values: Any = inputs.values
        if self.aggregate.merges_states:
            kernel = self.kernel(_merge_states, merge_state=adding_method(self.aggregate))
            values = (*values[:3], values[3].view(ENTRY))
            additions = int(values[2][tape.steps["index"][tape.steps["action"] == ADD]].sum())
        else:
            kernel = self.kernel(_add_events, add_event=adding_method(self.aggregate))
            values = np.empty(len(tape.steps), np.int64)
            locating = self.kernel(_locate_events, locate=type(self.aggregate).locate)  # type: ignore[attr-defined]
            locating.run(label, tape.steps, inputs.values[0], self.parameters, values)
        emitted = self._new_emitted(tape.row_count, NEW_ENTRIES * additions)
        arguments = tape.time, inputs.valid, values, self.parameters, self.blank, self.states
        done = 0
        while (done := kernel.run(label, tape.steps, done, *arguments, self.regions.arrays, emitted)) < len(tape.steps):
            self.regions.grow()
        columns = self.columns(emitted.states, emitted.entries, emitted.first, emitted.end)
        return columns | self._export(emitted) if self.is_exported else columns

    def state(self, buffer: SnapshotBuffer, extent: Extent) -> State:
        self.regions.reserve(extent.slots)
        return super().state(buffer, extent) | self.regions.state(buffer, extent.slots)

    def state_bytes(self, extent: Extent) -> int:
        return super().state_bytes(extent) + self.regions.state_bytes(extent.slots)

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        super().restore(state)
        self.regions.restore(state)

    def _new_emitted(self, rows: int, new_entries: int) -> Emitted:
        # Each entry is emitted at most once. What is not written takes no memory.
        entries = np.empty(int(self.regions.arrays.usage["arena_used"][0]) + new_entries if rows else 0, ENTRY)
        first, end = np.empty((2, rows), np.int64)
        return Emitted(np.empty(rows, self.blank.dtype), entries, first, end, np.zeros(1, np.int64))

    def _export(self, emitted: Emitted) -> dict[str, Column]:
        """Return each row's record, followed by its entries."""
        record, entries = as_words(emitted.states), 2 * (emitted.end - emitted.first)
        sizes = record.shape[1] + entries
        start, words = np.cumsum(sizes) - sizes, np.empty(int(sizes.sum()), np.int64)
        words[start[:, None] + np.arange(record.shape[1])] = record
        words[ranges(start + record.shape[1], entries)] = emitted.entries.view(np.int64)[
            ranges(2 * emitted.first, entries)
        ]
        return self.exported_states(words, sizes, emitted.states["count"])
