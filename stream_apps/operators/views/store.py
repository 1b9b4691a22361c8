"""Rows on disk in the order of scope, position and id: a log-structured merge tree of Arrow segments.

Each write is a sorted *run* of changes. A read finds its regions in every run by binary search, and consolidates what it finds.
Runs of similar size are merged, so their number grows with the logarithm of the rows. If positions are times, large runs are
left as they are instead: most reads skip them by their range of positions.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise

import numpy as np
import pyarrow as pa

from fluvial.columnar.records import I64
from fluvial.engine.snapshots import State
from fluvial.plan.views.nodes import SIGN
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.operators.views.changes import ADDED, REMOVED, consolidate, keys_of, numbers_of, take_rows
from fluvial.stream_apps.operators.views.kernels import search_keys
from fluvial.stream_apps.operators.views.regions import Regions
from fluvial.stream_apps.operators.views.segments import Segment, serialize_rows
from fluvial.stream_apps.operators.views.workspace import Workspace

SEGMENT_BYTES = 8 << 20
# A run is merged with the newer ones when these have so many times its rows, or when all are small.
MERGE_FACTOR = 3
SMALL_ROWS = 1_000
# A run of this size is left as it is if positions are times, unless a tenth of it are removals.
SEALED_ROWS = 32_000
# All runs are merged when this share of their rows are removals.
MOST_REMOVED_SHARE = 0.3

_Key = tuple[int, ...]


class _Piece:
    """A segment of a run, and what is known without opening it."""

    def __init__(self, segment: Segment, rows: pa.Table) -> None:
        keys = keys_of(rows)
        self.segment = segment
        self.rows = len(rows)
        self.removals = int((numbers_of(rows, SIGN) == REMOVED).sum())
        self.first_key: _Key = tuple(int(numbers[0]) for numbers in keys)
        self.last_key: _Key = tuple(int(numbers[-1]) for numbers in keys)
        self.least_position = int(keys[1].min())
        self.greatest_position = int(keys[1].max())


class Store:
    """Not thread-safe. Which runs it has follows from the sequence of writes alone."""

    def __init__(self, workspace: Workspace, schema: pa.Schema, *, is_by_time: bool) -> None:
        self.schema = schema
        self.empty = schema.empty_table()
        self._workspace = workspace
        self._is_by_time = is_by_time
        self._runs: list[list[_Piece]] = []

    @property
    def size_bytes(self) -> int:
        """The size of all segments."""
        return sum(piece.segment.size_bytes for run in self._runs for piece in run)

    @property
    def row_bytes(self) -> float:
        """The mean size of a row."""
        return self.size_bytes / max(sum(piece.rows for run in self._runs for piece in run), 1)

    def write(self, changes: pa.Table) -> pa.Table:
        """Apply changes, and return them consolidated."""
        changes = consolidate(changes.select(self.schema.names))
        if len(changes):
            self._runs.append(self._cut(changes))
            if (first := self._choose_merge()) < len(self._runs) - 1:
                self.compact(first)
        return changes

    def read(self, regions: Regions, columns: Sequence[str] | None = None) -> pa.Table:
        """Return the rows in merged regions, in their order. ``columns`` include the keys and the sign."""
        columns = columns or self.schema.names
        parts = []
        for rows, _, begins, ends in self._search(regions):
            counts = ends - begins
            numbers = np.arange(counts.sum()) + np.repeat(ends - np.cumsum(counts), counts)
            parts.append(take_rows(rows.select(columns), numbers))
        if not parts:
            return self.empty.select(columns)
        rows = parts[0] if len(parts) == 1 else consolidate(pa.concat_tables(parts))
        return take_rows(rows, numbers_of(rows, SIGN) == ADDED)

    def count(self, regions: Regions) -> I64:
        """Return how many stored changes a read of each region would take. The scopes must ascend."""
        counts = np.zeros(len(regions), np.int64)
        for _, numbers, begins, ends in self._search(regions):
            counts[numbers] += ends - begins
        return counts

    def shorten(self, regions: Regions, changes: int, direction: int) -> Regions:
        """Cut each region after about so many stored changes from its start (``direction`` 1) or its end (−1)."""
        limits = (regions.lasts if direction > 0 else regions.firsts).copy()
        for rows, numbers, begins, ends in self._search(regions):
            is_long = ends - begins > changes
            positions = keys_of(rows)[1][(begins + changes if direction > 0 else ends - 1 - changes)[is_long]]
            nearest = np.minimum if direction > 0 else np.maximum
            limits[numbers[is_long]] = nearest(limits[numbers[is_long]], positions)
        return (
            Regions(regions.scopes, regions.firsts, limits)
            if direction > 0
            else Regions(regions.scopes, limits, regions.lasts)
        )

    def scan(self, first_run: int = 0) -> Iterator[pa.Table]:
        """Yield the net changes of the runs from one on, in their order and in parts of about a segment."""
        pieces = [piece for run in self._runs[first_run:] for piece in run]
        for begin, end in pairwise([None, *_choose_boundaries(pieces), None]):
            parts = []
            for piece in pieces:
                if (begin is None or piece.last_key >= begin) and (end is None or piece.first_key < end):
                    rows = piece.segment.open()
                    parts.append(rows[_find_key(rows, begin, 0) : _find_key(rows, end, len(rows))])
            if parts:
                yield consolidate(pa.concat_tables(parts))

    def compact(self, first_run: int = 0) -> None:
        """Merge the runs from one on. After merging all, no segment has a removed row."""
        merged = [piece for rows in self.scan(first_run) for piece in self._cut(rows)]
        self._runs = self._runs[:first_run] + ([merged] if merged else [])

    def state(self) -> State:
        """Return the segments, for a checkpoint."""
        return {
            f"{run}.{number}": piece.segment.state()
            for run, pieces in enumerate(self._runs)
            for number, piece in enumerate(pieces)
        }

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        runs: dict[int, list[_Piece]] = {}
        for run, number in sorted(tuple(map(int, name.split("."))) for name in arrays):
            segment = Segment.of_state(self._workspace, arrays[f"{run}.{number}"])
            runs.setdefault(run, []).append(_Piece(segment, segment.open()))
        self._runs = list(runs.values())

    def _search(self, regions: Regions) -> Iterator[tuple[pa.Table, I64, I64, I64]]:
        """Yield for each segment with matches, oldest first: its rows, the numbers of regions, and where these begin and end."""
        if not len(regions):
            return
        least = int(regions.firsts.min())
        greatest = int(regions.lasts.max())
        for piece in (piece for run in self._runs for piece in run):
            if piece.greatest_position < least or piece.least_position > greatest:
                continue
            first = int(regions.scopes.searchsorted(piece.first_key[0]))
            nearby = regions[first : regions.scopes.searchsorted(piece.last_key[0], "right")]
            numbers = first + np.flatnonzero(
                (nearby.lasts >= piece.least_position) & (nearby.firsts <= piece.greatest_position)
            )
            if len(numbers):
                rows = piece.segment.open()
                begins, ends = regions[numbers].locate(keys_of(rows))
                if (has_rows := ends > begins).any():
                    yield rows, numbers[has_rows], begins[has_rows], ends[has_rows]

    def _cut(self, rows: pa.Table) -> list[_Piece]:
        count = max(round(rows.get_total_buffer_size() / SEGMENT_BYTES), 1)
        size = max(-(-len(rows) // count), 1)
        parts = [rows.slice(first, size) for first in range(0, len(rows), size)]
        return [_Piece(Segment(self._workspace, serialize_rows(part)), part) for part in parts]

    def _choose_merge(self) -> int:
        """Return the oldest run that should be merged with all newer ones."""
        sizes = [sum(piece.rows for piece in run) for run in self._runs]
        removals = [sum(piece.removals for piece in run) for run in self._runs]
        if sum(removals) > MOST_REMOVED_SHARE * sum(sizes):
            return 0
        first = len(sizes) - 1
        newer_rows = 0
        for run in reversed(range(len(sizes))):
            if self._is_by_time and sizes[run] >= SEALED_ROWS and 10 * removals[run] < sizes[run]:
                break
            if MERGE_FACTOR * sizes[run] <= newer_rows or sizes[run] + newer_rows <= SMALL_ROWS:
                first = run
            newer_rows += sizes[run]
        return first


def _choose_boundaries(pieces: Sequence[_Piece]) -> list[_Key]:
    """Return keys that divide segments into parts of about `SEGMENT_BYTES`, from a sample."""
    samples_per_part = max(16, len(pieces) // 4)
    samples: list[_Key] = []
    for piece in pieces:
        if count := piece.segment.size_bytes * samples_per_part // SEGMENT_BYTES:
            numbers = (2 * np.arange(count) + 1) * piece.rows // (2 * count)
            samples += zip(*(keys[numbers].tolist() for keys in keys_of(piece.segment.open())), strict=True)
    return sorted(samples)[samples_per_part::samples_per_part]


def _find_key(rows: pa.Table, key: _Key | None, default: int) -> int:
    if key is None:
        return default
    scope, position, row_id = (np.array([part], np.int64) for part in key)
    return int(search_keys(keys_of(rows), (scope, position, row_id))[0])
