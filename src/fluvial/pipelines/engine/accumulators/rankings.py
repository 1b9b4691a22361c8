"""The accumulator of `Top`: it gives each item of a window a slot, and runs the ranking aggregate over a tape of these."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluvial.base.compiling import inlined, internal, kernel
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, Column, DoubleLists, Doubles, Longs, Mask, Spans, StringLists
from fluvial.errors import PipelineError
from fluvial.pipelines.aggregates.top import Top
from fluvial.pipelines.engine.accumulators.base import (
    Accumulator,
    Context,
    Extent,
    Inputs,
    intern,
    present,
    selected,
    texts_of,
)
from fluvial.pipelines.engine.layout import ADD, CLOSE, SKIP, STEP, enlarged, fields, grown, no_places
from fluvial.pipelines.engine.regions import NO_ENTRY, Regions, entry_of, has_room, places_of, release
from fluvial.pipelines.engine.tape import Tape
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, part_of, with_prefix

# `slots`: how many items have ever had a slot at the same time; `free`: how many of these slots are free.
COUNTERS = fields("slots free steps rows")


class ItemTape(NamedTuple):
    """The steps of the items. The rows ``first[row]`` to ``end[row]`` of these belong to a window's row, and to ``items``."""

    steps: Table
    items: I64
    first: I64
    end: I64


@inlined
def _write_step(action, slot, index, counters, out):
    step = out.steps[counters.steps]
    step.action = action
    step.slot = slot
    step.index = index
    counters.steps += 1


@kernel
def _split_tape(steps, first, valid, items, regions, all_counters, free_slots, out):
    """Write the steps of the items. An entry of a window has an item as its key, and the item's slot + 1 as its value."""
    counters, arena = all_counters[0], regions.arena
    for at in range(first, len(steps)):
        step = steps[at]
        header = regions.headers[step.slot]
        if step.action == ADD:
            if not valid[step.index]:
                continue
            if not has_room(header, 1, regions):
                return at
            entry = entry_of((header, regions), items[step.index])
            if entry.value == 0 and counters.free:
                counters.free -= 1
                entry.value = free_slots[counters.free] + 1
            elif entry.value == 0:
                counters.slots += 1
                entry.value = counters.slots
            _write_step(ADD, entry.value - 1, step.index, counters, out)
        elif step.action != SKIP:
            out.first[step.index] = counters.rows
            for place in places_of(header):
                if arena[place].key != NO_ENTRY:
                    out.items[counters.rows] = arena[place].key
                    _write_step(step.action, arena[place].value - 1, counters.rows, counters, out)
                    counters.rows += 1
                    if step.action == CLOSE:
                        free_slots[counters.free] = arena[place].value - 1
                        counters.free += 1
            out.end[step.index] = counters.rows
            if step.action == CLOSE:
                release(header, regions)
    return len(steps)


@kernel
def _rank(tape, values, valid, k, names, offsets, top_items, top_values):
    """Write the k greatest items of each row as lists: the greatest values first, equal ones by name."""
    for row in range(len(tape.first)):
        first = end = offsets[row]
        for candidate in range(tape.first[row], tape.end[row]):
            item, value, at = tape.items[candidate], values[candidate], end
            if not valid[candidate] or value != value:
                continue
            while at > first and (
                value > top_values[at - 1]
                or (value == top_values[at - 1] and _is_before(item, top_items[at - 1], names))
            ):
                at -= 1
            if at - first < k:
                end = min(end + 1, first + k)
                for later in range(end - 1, at, -1):
                    top_items[later] = top_items[later - 1]
                    top_values[later] = top_values[later - 1]
                top_items[at] = item
                top_values[at] = value
        offsets[row + 1] = end


@internal
def _is_before(item, other, names):
    """Return whether an item's name comes before another's in byte order."""
    i, j = names.at[item], names.at[other]
    while i < names.at[item + 1] and j < names.at[other + 1]:
        if names.text[i] != names.text[j]:
            return names.text[i] < names.text[j]
        i += 1
        j += 1
    return names.at[item + 1] - names.at[item] < names.at[other + 1] - names.at[other]


class RankingAccumulator(Accumulator):
    """A table of items for each open window. ``by`` accumulates the ranking aggregate under the same name."""

    def __init__(self, name: str, top: Top, by: Accumulator, context: Context) -> None:
        self.name, self.top, self.by, self.context = name, top, by, context
        self.regions = Regions()
        self._counters = np.zeros(1, COUNTERS)
        self._free_slots = no_places(0)

    def input_types(self) -> dict[str, type]:
        return {"field": str, **with_prefix("by", self.by.input_types())}

    def read(self, columns: Mapping[str, Column], is_event: Mask) -> Inputs:
        items = columns[self.top.field]
        if not isinstance(items, Spans):
            raise PipelineError(
                f"pipeline {self.context.pipeline}: field {self.top.field} is not a string", hint="see its schema"
            )
        by = self.by.read(columns, selected(self.top, columns, is_event, self.context) & present(items))
        return Inputs(by.valid, (intern(items, by.valid, self.context.texts), *by.values))

    def no_inputs(self) -> Inputs:
        by = self.by.no_inputs()
        return Inputs(by.valid, (no_places(0), *by.values))

    def run(self, tape: Tape, inputs: Inputs) -> dict[str, Column]:
        items = self._split(tape, inputs)
        counters = self._counters[0]
        item_tape = replace(
            tape, steps=items.steps[: counters["steps"]], row_count=int(counters["rows"]), slots=int(counters["slots"])
        )
        results = self.by.run(item_tape, Inputs(inputs.valid, inputs.values[1:]))[self.name]
        assert isinstance(results, Doubles | Longs)
        offsets = np.zeros(tape.row_count + 1, np.int64)
        top_items, top_values = np.empty(len(results), np.int64), np.empty(len(results))
        values, names = results.values.astype(np.float64, copy=False), self.context.texts.names()
        _rank(items, values, results.valid, self.top.k, names, offsets, top_items, top_values)
        return {
            self.name: StringLists(offsets, texts_of(top_items[: offsets[-1]], self.context.texts)),
            self.name + self.top.values_suffix: DoubleLists(offsets, top_values[: offsets[-1]].copy()),
        }

    def state(self, buffer: SnapshotBuffer, extent: Extent) -> State:
        self.regions.reserve(extent.slots)
        return {
            **self.regions.state(buffer, extent.slots),
            "slots": self._counters["slots"].copy(),
            "free": buffer.copy(self._free_slots[: self._counters["free"][0]]),
            **with_prefix("by", self.by.state(buffer, self._item_extent)),
        }

    def state_bytes(self, extent: Extent) -> int:
        free_bytes = 8 * int(self._counters["free"][0])
        return self.regions.state_bytes(extent.slots) + free_bytes + self.by.state_bytes(self._item_extent)

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        self.regions.restore(state)
        self._counters["slots"], self._counters["free"] = state["slots"], len(state["free"])
        self._free_slots = enlarged(state["free"], int(state["slots"][0]), no_places)
        self.by.restore(part_of("by", state))

    def text_ids(self) -> list[I64]:
        return [self.regions.entries()[1]["key"], *self.by.text_ids()]

    def renumber_texts(self, new_ids: I64) -> None:
        windows, entries = self.regions.entries()
        self.regions = Regions.of_entries(windows, new_ids[entries["key"]], entries["value"])
        self.by.renumber_texts(new_ids)

    @property
    def _item_extent(self) -> Extent:
        return Extent(slots=int(self._counters["slots"][0]), keys=0)

    def _split(self, tape: Tape, inputs: Inputs) -> ItemTape:
        self.regions.reserve(tape.slots)
        self._counters["steps"] = self._counters["rows"] = 0
        # Each item is emitted at most once. What is not written takes no memory.
        most_items = self._item_extent.slots + len(tape.steps)
        self._free_slots = grown(self._free_slots, most_items, no_places)
        first, end = np.empty((2, tape.row_count), np.int64)
        items = ItemTape(np.empty(len(tape.steps) + most_items, STEP), np.empty(most_items, np.int64), first, end)
        events, slots, done = (inputs.valid, inputs.values[0]), (self._counters, self._free_slots), 0
        while (done := _split_tape(tape.steps, done, *events, self.regions.arrays, *slots, items)) < len(tape.steps):
            self.regions.grow()
        return items
