"""The valid records of a fetch, as operators get them."""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.records import I64, EventColumns, RowError, take_columns

if TYPE_CHECKING:
    from fluvial.base.formats.packs import PackedRecords

# Kinds of records: `TICK` are marks, and the ticks in old topics; `FILTERED` are erased events.
EVENT, TICK, FILTERED = 0, 1, 2


@dataclass(frozen=True, slots=True)
class StageBatch:
    """The events and marks of one partition between two offsets, without bad records.

    ``kind`` uint8[n] (`EVENT` …), ``offset``, ``tick`` (the time in its header, epoch ms; 0 for events); ``events`` has a row
    per record (zeros for marks).
    In a task topic, the events are packs, and ``unpacked`` has the contents of the whole fetch.
    """

    kind: NDArray[np.uint8]
    offset: I64
    tick: I64
    events: EventColumns
    unpacked: "Unpacked | None" = None

    def __len__(self) -> int:
        return len(self.offset)


@dataclass(frozen=True, slots=True)
class Unpacked:
    """The records in some packs, with any repetitions: the valid ones as a batch, and an error for each other one."""

    packed: "PackedRecords"
    batch: StageBatch
    errors: list[RowError]

    def list_errors(self, slots: list[I64]) -> list[RowError]:
        """Return the errors of the records in some slots."""
        if not self.errors or not slots:
            return []
        is_chosen = np.isin(self.packed.records.offset, np.concatenate(slots))
        return [error for error in self.errors if is_chosen[error.row]]


def take_batch(batch: StageBatch, rows: I64) -> StageBatch:
    """Return the given rows of a batch."""
    columns = take_columns(batch.events.columns, rows)
    return replace(
        batch,
        kind=batch.kind[rows],
        offset=batch.offset[rows],
        tick=batch.tick[rows],
        events=EventColumns(columns, batch.events.ok[rows], ()),
    )
