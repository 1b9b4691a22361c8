"""The valid records of a fetch, as operators get them."""

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.records import I64, EventColumns, RowError, Spans, take_columns

if TYPE_CHECKING:
    from fluvial.base.formats.packs import PackedRecords

# Kinds of records; `FILTERED` are events that the pipeline's `where` drops.
EVENT, PARTITION_TICK, KEYED_TICK, FILTERED = 0, 1, 2, 3


@dataclass(frozen=True, slots=True)
class StageBatch:
    """The events and ticks of one partition between two offsets, without bad records.

    ``kind`` uint8[n] (`EVENT` …), ``offset``, ``tick`` (its time, epoch ms; 0 for events), ``record_key``,
    ``upstream`` (the tick's upstream partition or −1); ``events`` has a row per record (zeros for ticks). ``shared``
    has what one pipeline has computed from them and the next may need too; a copy with other records starts without it.
    In a task topic, the events are packs, and ``unpacked`` has the contents of the whole fetch.
    """

    kind: NDArray[np.uint8]
    offset: I64
    tick: I64
    record_key: Spans
    upstream: I64
    events: EventColumns
    unpacked: "Unpacked | None" = None
    shared: dict[tuple[Any, ...], Any] = field(default_factory=dict, init=False, repr=False, compare=False)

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
        record_key=batch.record_key.take(rows),
        upstream=batch.upstream[rows],
        events=EventColumns(columns, batch.events.ok[rows], ()),
    )
