"""Where in the log views are refreshed: at their marks, at erasures and deletions, and after so many bytes of records.

`cut_batch` cuts a fetched batch into "slices" at these records. A `Flow` is that batch, as raw ``records`` and as a decoded
``batch``; a row is an index into either. In the shuffle topic, a "piece" is the part of a record that is meant for one view.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import pairwise

import numpy as np

from fluvial.base.formats.columnar.records import EARLIEST_MS, I64
from fluvial.base.formats.packs import VALUE
from fluvial.base.formats.record_batches import null_value_longs
from fluvial.base.formats.row_versions import OFFSET_BITS
from fluvial.stream_apps.views.messages.deletion_marks import DeletionMark, read_deletion_marks
from fluvial.stream_apps.views.messages.expiry_marks import read_horizons
from fluvial.stream_apps.views.messages.marks import ErasureMark, read_erasure_marks
from fluvial.stream_apps.views.messages.shuffle import Piece
from fluvial.stream_apps.views.storage.hashing import mix
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED
from fluvial.stream_apps.worker.operators.protocol import Flow

# Without a mark, a view is refreshed after so many bytes of records, each of which counts a little more than its value.
REFRESH_BYTES = 8 << 20
RECORD_OVERHEAD_BYTES = 32


class RefreshCause(Enum):
    """Why a view is refreshed at a record."""

    MARK = auto()
    ERASURE = auto()
    BACKLOG = auto()
    BARRIER = auto()


@dataclass(slots=True, eq=False)
class RefreshSchedule:
    """The refreshes of one view in one partition. Its marks have the header ``mark_header`` with one of ``generations``."""

    mark_header: str
    generations: range
    unrefreshed_bytes: int = 0

    def advance(self, sizes: I64, stops: Mapping[int, RefreshCause]) -> Iterator[tuple[int, RefreshCause]]:
        """Move past a batch, and yield the rows at which the view refreshes, each with its cause.

        ``sizes[i]`` is the number of bytes before row i, and the last item is the total. ``stops`` has the rows of marks that
        cause a refresh anyway.
        """
        rows = len(sizes) - 1
        begin = 0
        for stop in (*sorted(stops), rows):
            while (
                full_at := int(sizes.searchsorted(sizes[begin] + REFRESH_BYTES - self.unrefreshed_bytes)) - 1
            ) < stop:
                yield full_at, RefreshCause.BACKLOG
                begin = full_at + 1
                self.unrefreshed_bytes = 0
            if stop < rows:
                yield stop, stops[stop]
                begin = stop + 1
                self.unrefreshed_bytes = 0
        self.unrefreshed_bytes += int(sizes[rows] - sizes[begin])


@dataclass(frozen=True, slots=True)
class BatchSlice:
    """Consecutive records of a batch, at the last of which some views may refresh.

    ``ticks`` counts its records that are no events, such as marks, and ``filtered`` those that were filtered out.

    Attributes:
        event_rows: the rows of its events in `Flow.batch`.
        checksum: a checksum of the offsets of its events.
        newest_ms: the latest broker time of its events, or 0.
        first_record: the row of its first record in `Flow.records`, and ``last_record`` that of the last.
        erasure: the last record, if it is a mark that removes rows.
        horizon_ms: the horizon that the last record sets, if it is an expiry mark.
    """

    event_rows: I64
    checksum: int
    newest_ms: int
    ticks: int
    filtered: int
    first_record: int
    last_record: int
    erasure: ErasureMark | DeletionMark | None
    refreshes: Mapping[RefreshSchedule, RefreshCause]
    horizon_ms: int = 0


def sum_offsets(offsets: I64) -> int:
    """Return a checksum of offsets. Checksums of batches add up, so the total does not depend on how the log was fetched."""
    return int(mix(offsets, 0).sum())


def sum_pieces(flow: Flow, pieces: Sequence[Piece]) -> int:
    """Return a checksum of pieces' offsets and numbers. Runners with different pieces of one record must not count as equal."""
    offsets = flow.records.offset
    return sum_offsets(np.array([offsets.item(piece.row) | piece.number << OFFSET_BITS for piece in pieces], np.int64))


def list_refreshes(flow: Flow, schedule: RefreshSchedule, pieces: Sequence[Piece] | None) -> dict[int, RefreshCause]:
    """Move one view's schedule past a batch, and return the causes of its refreshes, by their rows in `Flow.records`."""
    if pieces is not None and len(flow.batch) == len(flow.records) and (flow.batch.kind == EVENT).all():
        size = sum(piece.size_bytes for piece in pieces) + RECORD_OVERHEAD_BYTES * len(pieces)
        if schedule.unrefreshed_bytes + size < REFRESH_BYTES:  # as in most batches of the shuffle topic
            schedule.unrefreshed_bytes += size
            return {}
    slices = cut_batch(flow, [schedule], pieces)
    return {batch_slice.last_record: cause for batch_slice in slices for cause in batch_slice.refreshes.values()}


def _measure_table_records(flow: Flow) -> I64:
    """Return the bytes that count for each record. A pack counts like its records, so routing adds no refreshes."""
    sizes: I64 = flow.records.value.length + RECORD_OVERHEAD_BYTES
    if flow.batch.unpacked is not None:
        packs = flow.batch.unpacked.packed.packs
        for row, pack in zip(flow.records.offset.searchsorted(list(packs)), packs.values(), strict=True):
            sizes[row] = pack.entries["lengths"][:, VALUE].clip(min=0).sum() + RECORD_OVERHEAD_BYTES * len(pack.entries)
    return sizes


def cut_batch(
    flow: Flow, schedules: Sequence[RefreshSchedule], pieces: Sequence[Piece] | None = None
) -> list[BatchSlice]:
    """Cut a batch after each mark that removes rows, and wherever one of some views refreshes. Their schedules move past it.

    With ``pieces``, only the bytes of these count.
    """
    batch = flow.batch
    records = flow.records
    record_rows = np.arange(len(batch)) if len(batch) == len(records) else records.offset.searchsorted(batch.offset)
    is_event = batch.kind == EVENT
    [mark_rows] = (~is_event & (batch.tick == EARLIEST_MS)).nonzero()
    erasures: dict[int, ErasureMark | DeletionMark] = {
        int(batch.offset.searchsorted(offset)): mark
        for offset, mark in read_erasure_marks(records, record_rows[mark_rows]).items()
    }
    if len(mark_rows) and (deletions := read_deletion_marks(records)):
        erasures |= {row: deletions[batch.offset[row]] for row in mark_rows.tolist() if batch.offset[row] in deletions}
    horizons = read_horizons(records) if len(mark_rows) else {}
    expiry_rows = [row for row in mark_rows.tolist() if batch.offset[row] in horizons] if horizons else []
    sizes = np.append(0, np.cumsum(_measure_records(flow, pieces)[record_rows] * is_event))
    refreshes = defaultdict[int, dict[RefreshSchedule, RefreshCause]](dict)
    for schedule in dict.fromkeys(schedules):
        stops = dict.fromkeys(erasures, RefreshCause.ERASURE)
        if len(mark_rows):
            generations = null_value_longs(records, schedule.mark_header)
            for row in mark_rows[generations.valid[record_rows[mark_rows]]].tolist():
                if generations.values.item(record_rows[row]) in schedule.generations:
                    stops[row] = RefreshCause.MARK
        for row, cause in schedule.advance(sizes, stops):
            refreshes[row][schedule] = cause
    slices = []
    for begin, end in pairwise(sorted({0, len(batch), *(row + 1 for row in (*refreshes, *erasures, *expiry_rows))})):
        event_rows = begin + is_event[begin:end].nonzero()[0]
        filtered = int(np.count_nonzero(batch.kind[begin:end] == FILTERED))
        batch_slice = BatchSlice(
            event_rows,
            checksum=sum_offsets(batch.offset[event_rows]),
            newest_ms=int(records.timestamp[record_rows[event_rows]].max(initial=0)),
            ticks=end - begin - len(event_rows) - filtered,
            filtered=filtered,
            first_record=int(record_rows[begin]),
            last_record=int(record_rows[end - 1]),
            erasure=erasures.get(end - 1),
            refreshes=refreshes[end - 1],
            horizon_ms=horizons[int(batch.offset[end - 1])] if end - 1 in expiry_rows else 0,
        )
        slices.append(batch_slice)
    return slices


def _measure_records(flow: Flow, pieces: Sequence[Piece] | None) -> I64:
    if pieces is None:
        return _measure_table_records(flow)
    sizes = np.zeros(len(flow.records), np.int64)
    for piece in pieces:
        sizes[piece.row] += piece.size_bytes + RECORD_OVERHEAD_BYTES
    return sizes
