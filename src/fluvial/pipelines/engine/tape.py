"""The tape: what the main loop tells the aggregates, in offset order.

The loop decides about clocks, duplicates and the slots of windows. Each aggregate then runs over the steps with a small
kernel of its own, so no combination of aggregates has to be compiled.

- `ADD`: an event belongs to the window in a slot.
- `EMIT`: a row gets the window's results as of now. A window has at most one row per tape.
- `CLOSE`: the same, and the slot is empty afterwards. The windows of a key close in the order of their starts.
- `SKIP`: a row that a later one has replaced.
"""

from dataclasses import dataclass

from fluvial.base.compiling import inlined
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.layout import CLOSE, EMIT


@dataclass(frozen=True, slots=True)
class Tape:
    """Steps, and what they refer to.

    Attributes:
        steps: `layout.STEP` each.
        time: the time of each event, epoch ms.
        key: the key id of each event.
        rows: the emitted rows, `layout.ROW` each.
        row_count: their number.
        slots: more than the greatest slot.
        keys: more than the greatest key id.
    """

    steps: Table
    time: I64
    key: I64
    rows: Table
    row_count: int
    slots: int
    keys: int


@inlined
def write_step(action, slot, index, state, out):
    """Append a step to the tape."""
    step = out.steps[state.steps]
    step.action = action
    step.slot = slot
    step.index = index
    state.steps += 1


@inlined
def write_row(number, slot, window, end, final, offset, state, out):
    """Write the output row of a window or session, and the step that gives it its aggregates."""
    row = out.rows[number]
    row.key = window.key
    row.start = window.start
    row.end = end
    row.count = window.count
    row.duplicates = window.duplicates
    row.final = final
    row.offset = offset
    row.slot = slot
    row.step = state.steps
    write_step(CLOSE if final else EMIT, slot, number, state, out)
