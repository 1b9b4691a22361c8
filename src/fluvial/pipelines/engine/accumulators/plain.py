"""The accumulator of aggregates whose state has a fixed size."""

import numpy as np

from fluvial.base.compiling import items_at, non_negative, prefetch
from fluvial.base.formats.columnar.records import Column
from fluvial.pipelines.engine.accumulators.base import Inputs, RecordAccumulator, adding_method
from fluvial.pipelines.engine.accumulators.methods import template_name
from fluvial.pipelines.engine.layout import ADD, AHEAD_STEPS, CLOSE, SKIP
from fluvial.pipelines.engine.tape import Tape

add_event = merge_state = template_name


def _add_events(steps, time, valid, values, parameters, blank, states, emitted):
    for at in range(len(steps)):
        if at + AHEAD_STEPS < len(steps):
            prefetch(states, steps[at + AHEAD_STEPS].slot, 0)
            prefetch(states, steps[at + AHEAD_STEPS].slot + 1, -1)
        step = steps[at]
        slot, i = non_negative(step.slot), non_negative(step.index)
        if step.action == ADD:
            if valid[i]:
                states[slot].count += 1
                add_event(parameters[0], states[slot], time[i], *items_at(values, i))
        elif step.action != SKIP:
            emitted[i] = states[slot]
            if step.action == CLOSE:
                states[slot] = blank[0]


def _merge_states(steps, time, valid, values, parameters, blank, states, emitted):
    others = values[0]
    for step in steps:
        if step.action == ADD:
            if valid[step.index]:
                states[step.slot].count += others[step.index].count
                merge_state(parameters[0], states[step.slot], others[step.index])
        elif step.action != SKIP:
            emitted[step.index] = states[step.slot]
            if step.action == CLOSE:
                states[step.slot] = blank[0]


class PlainAccumulator(RecordAccumulator):
    """One record for each open window."""

    def run(self, tape: Tape, inputs: Inputs) -> dict[str, Column]:
        self.reserve(tape.slots)
        emitted = np.empty(tape.row_count, self.blank.dtype)
        if self.aggregate.merges_states:
            kernel = self.kernel(_merge_states, merge_state=adding_method(self.aggregate))
        else:
            kernel = self.kernel(_add_events, add_event=adding_method(self.aggregate))
        events = tape.steps, tape.time, inputs.valid, inputs.values
        kernel.run(self.label(self.name), *events, self.parameters, self.blank, self.states, emitted)
        columns = self.columns(emitted)
        if self.is_exported:
            sizes = np.full(len(emitted), self.blank.itemsize // 8)
            columns |= self.exported_states(emitted.view(np.int64), sizes, emitted["count"])
        return columns
