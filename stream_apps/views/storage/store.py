"""Rows on disk in the order of scope, position and id: a log-structured merge tree of Arrow segments.

Each write is a sorted *run* of changes. A read finds its regions in every run by binary search, and consolidates what it finds.
Runs of similar size are merged, so their number grows with the logarithm of the rows. If positions are times, large runs are
left as they are instead: most reads skip them by their range of positions.
"""

import copy
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.records import I64, Mask
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage.cache import FREQUENT_SHARE
from fluvial.stream_apps.views.storage.changes import ADDED, consolidate, keys_of, measure_rows, numbers_of, take_rows
from fluvial.stream_apps.views.storage.hashing import hash_contents
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import (
    Adapt,
    Key,
    KeyRange,
    Page,
    Run,
    RunTotals,
    compute_statistics,
    divide_keys,
    find_slots,
    match_positions,
    merge_range,
)
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.workspace import Workspace

# Every stored row begins with these.
KEY_COLUMNS = (SCOPE, POSITION, ID, SIGN)
SEGMENT_BYTES = 8 << 20
# A run is merged with the newer ones when these have so many times its rows, or when all are small.
MERGE_FACTOR = 3
SMALL_ROWS = 1_000
LARGE_BYTES = 1 << 20
# A run of this size is left as it is if positions are times, unless a tenth of it are removals.
SEALED_ROWS = 32_000
# One write merges about so much. Larger merges are spread over several, because a rebalance waits for each.
MERGE_STEP_BYTES = 128 << 20
# However small the cache is, one pass merges so many runs.
MIN_FAN_IN = 8
# The array with the statistics of all pages. Checkpoints of 0.3 lack it.
STATISTICS = "statistics"
_LEAST_ID = -(1 << 63)


@dataclass(frozen=True, slots=True)
class MergePolicy:
    """Weighs copying runs against searching more of them.

    Attributes:
        large_merge_factor: replaces `MERGE_FACTOR` for runs of `LARGE_BYTES`.
        sealed_scale: multiplies `SEALED_ROWS`.
        sealed_bytes: a run of this size is sealed too.
        max_removed_share: all runs are merged when this share of their rows are removals.
    """

    large_merge_factor: int = MERGE_FACTOR
    sealed_scale: int = 1
    sealed_bytes: float = np.inf
    max_removed_share: float = 0.3


_BALANCED = MergePolicy()
# Whole events are expensive to copy.
WIDE_ROWS = MergePolicy(large_merge_factor=24)
# All groups of a long window have one position, so each change would search all of its sealed runs.
FREQUENT_LOOKUPS = MergePolicy(sealed_scale=16)


@dataclass(slots=True)
class _Merge:
    """Replaces the runs ``first`` to ``end`` − 1 after so many steps. Until then, reads and checkpoints use those."""

    first: int
    end: int
    steps: int
    remaining: list[KeyRange] | None = None
    inputs: list[Page] = field(default_factory=list)
    merged: list[Page] = field(default_factory=list)


class Store:
    """Not thread-safe. Which runs it has follows from the sequence of writes alone."""

    def __init__(
        self,
        workspace: Workspace,
        schema: pa.Schema,
        *,
        is_by_time: bool,
        policy: MergePolicy = _BALANCED,
        adapt: Adapt = match_positions,
    ) -> None:
        self.schema = schema
        self.empty = schema.empty_table()
        self._workspace = workspace
        self._is_by_time = is_by_time
        self._policy = policy
        self._adapt = adapt
        self._runs: list[Run] = []
        # Item n covers the first n runs.
        self._totals = [RunTotals()]
        self._long_merge: _Merge | None = None

    @property
    def runs(self) -> Sequence[Run]:
        """All runs, the oldest first."""
        return self._runs

    @property
    def segments(self) -> list[Segment]:
        """All segments. Safe to read during a write."""
        return [page.segment for page in _pages_of(self._runs[:])]

    @property
    def size_bytes(self) -> int:
        """The decoded size of all segments."""
        return self._totals[-1].size_bytes

    @property
    def row_bytes(self) -> int:
        """The mean size of a row."""
        return self._totals[-1].value_bytes // max(self._totals[-1].rows, 1)

    def write(self, changes: pa.Table) -> pa.Table:
        """Apply changes, and return them consolidated."""
        changes = consolidate(changes.select(self.schema.names))
        if len(changes):
            self._replace_runs(len(self._runs), len(self._runs), [Run(self._cut(changes))])
            self._merge_if_due()
        return changes

    def read(self, regions: Regions, columns: Sequence[str] | None = None) -> pa.Table:
        """Return the rows in merged regions, in their order. ``columns`` include the keys and the sign."""
        columns = columns or self.schema.names
        parts = list(self.read_changes(regions, columns))
        if not parts:
            return self.empty.select(columns)
        rows = parts[0] if len(parts) == 1 else consolidate(pa.concat_tables(parts))
        return take_rows(rows, numbers_of(rows, SIGN) == ADDED)

    def read_changes(self, regions: Regions, columns: Sequence[str]) -> Iterator[pa.Table]:
        """Yield the stored changes in merged regions, of one segment at a time, the oldest first."""
        for page, region_numbers in _search(self._list_pages(regions), regions):
            rows, begins, ends = page.look_up(regions[region_numbers])
            counts = np.maximum(ends - begins, 0)
            if total := counts.sum():
                yield take_rows(rows.select(columns), np.arange(total) + np.repeat(ends - np.cumsum(counts), counts))

    def count(self, regions: Regions) -> I64:
        """Return how many stored changes a read of each region would take. The scopes must ascend."""
        counts = np.zeros(len(regions), np.int64)
        for page, numbers in _search(self._list_pages(regions), regions):
            if not self._is_by_time:
                page.build_index(self._workspace.index_memory)
            counts[numbers] += np.maximum(page.count(regions[numbers]), 0)
        return counts

    def shorten(self, regions: Regions, changes: int, direction: int) -> Regions:
        """Cut each region after about so many stored changes from its start (``direction`` 1) or its end (−1)."""
        limits = (regions.lasts if direction > 0 else regions.firsts).copy()
        shortened = replace(regions, lasts=limits) if direction > 0 else replace(regions, firsts=limits)
        # The nearest rows are usually in the first pages of this order. Pages beyond the limits so far are not opened.
        for page, numbers in _search(self._list_pages(regions)[::direction], shortened):
            rows, begins, ends = page.look_up(shortened[numbers])
            is_long = ends - begins > changes
            positions = keys_of(rows)[1][(begins + changes if direction > 0 else ends - 1 - changes)[is_long]]
            limits[numbers[is_long]] = positions
        return shortened

    def scan(self, keys: KeyRange = (None, None)) -> Iterator[pa.Table]:
        """Yield the rows in their order, in parts of about a segment. No output may depend on where these end."""
        runs = self._limit_fan_in(self._runs) if keys == (None, None) else self._runs
        pages = [page for page in _pages_of(runs) if page.overlaps(keys)]
        for part in divide_keys(pages, SEGMENT_BYTES, keys):
            if len(rows := merge_range(pages, part, self.empty)):
                yield rows

    def read_in_parts(self, region: Regions, part_rows: int) -> Iterator[pa.Table]:
        """Yield the rows of a single region, exactly so many at a time. The last part has the rest, and may be empty."""
        [[scope], [first], [last]] = region.as_array().tolist()
        rest = self.empty
        for rows in self.scan(((scope, first, _LEAST_ID), (scope, last + 1, _LEAST_ID))):
            rest = pa.concat_tables([rest, rows])
            while len(rest) > part_rows:
                yield rest[:part_rows].combine_chunks()
                rest = rest[part_rows:]
        yield rest.combine_chunks()

    def read_page(self, region: Regions, start: Key, count: int) -> tuple[pa.Table, Key]:
        """Return so many rows of a single region from a key on, and the key of the next. An empty key is either end."""
        [[scope], [first], [last]] = region.as_array().tolist()
        rows = self.empty
        for part in self.scan((start or (scope, first, _LEAST_ID), (scope, last + 1, _LEAST_ID))):
            rows = pa.concat_tables([rows, part])
            if len(rows) > count:
                return rows[:count].combine_chunks(), tuple(int(numbers[count]) for numbers in keys_of(rows))
        return rows.combine_chunks(), ()

    def compact(self) -> None:
        """Merge all runs, so that no segment has a removed row."""
        self._long_merge = None
        self._advance(_Merge(0, len(self._runs), steps=1))

    def purge(self) -> None:
        """Make sure that no segment has a removed row."""
        if self._totals[-1].removals:
            self.compact()

    def cut_out(self, select: Callable[[pa.Table], Mask]) -> pa.Table:
        """Rewrite the segments that have selected rows without them, and return these. The store must have no removals."""
        selected = [self.empty]
        runs = []
        for run in self._runs:
            pages = []
            for page in run.pages:
                rows = page.open(self.schema.names)
                if (is_selected := select(rows)).any():
                    selected.append(take_rows(rows, is_selected))
                    pages += self._cut(take_rows(rows, ~is_selected))
                else:
                    pages.append(page)
            if pages:
                runs.append(Run(pages))
        self._replace_runs(0, len(self._runs), runs)
        self._long_merge = None
        return pa.concat_tables(selected)

    def fork(self) -> "Store":
        """Return a store with the same segments, which changes independently of this one."""
        fork = copy.copy(self)
        fork._runs = self._runs[:]
        fork._totals = self._totals[:]
        fork._long_merge = None
        return fork

    def has_same_rows(self, other: "Store", columns: Sequence[str]) -> bool:
        """Return whether the rows of both have the same checksum in some columns. Shared segments are not read."""
        if self.count_rows() != other.count_rows():
            return False
        shared = set(self.segments) & set(other.segments)
        own_pages = [page for page in _pages_of(self.runs) if page.segment not in shared]
        other_pages = [page for page in _pages_of(other.runs) if page.segment not in shared]
        return _sum_hashes(own_pages, columns) == _sum_hashes(other_pages, columns)

    def count_rows(self) -> int:
        """Return how many rows remain after all removals."""
        return self._totals[-1].rows - 2 * self._totals[-1].removals

    def state(self) -> State:
        """Return the segments, for a checkpoint."""
        state: State = {
            f"{run_number}.{number}": page.segment.state()
            for run_number, run in enumerate(self._runs)
            for number, page in enumerate(run.pages)
        }
        if pages := _pages_of(self._runs):
            statistics = b"".join(page.statistics for page in pages)
            state[STATISTICS] = np.frombuffer(statistics, np.int64).reshape(len(pages), -1)
        if (merge := self._long_merge) is not None:
            state["merge"] = np.array([merge.first, merge.end, merge.steps], np.int64)
            # A restored merge begins again. But the cache can only evict these once a checkpoint has uploaded them.
            segments = [page.segment for page in merge.merged if not page.segment.is_small]
            state |= {f"merged{number}": segment for number, segment in enumerate(segments)}
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned. It opens no segment, unless the statistics are missing."""
        runs: dict[int, list[Page]] = {}
        places = sorted(tuple(map(int, name.split("."))) for name in arrays if name[0].isdigit())
        for row, (run, number) in enumerate(places):
            segment = Segment.of_state(self._workspace, arrays[f"{run}.{number}"])
            if STATISTICS in arrays:
                statistics = arrays[STATISTICS][row].tobytes()
            else:
                statistics = compute_statistics(self._adapt(segment.open(), self.schema))
            runs.setdefault(run, []).append(Page(segment, statistics, self.schema, self._adapt))
        self._replace_runs(0, len(self._runs), [Run(pages) for pages in runs.values()])
        self._long_merge = _Merge(*arrays["merge"].tolist()) if "merge" in arrays else None

    def _replace_runs(self, first: int, end: int, runs: list[Run]) -> None:
        self._runs[first:end] = runs
        self._totals[first:] = accumulate(self._runs[first:], RunTotals.add, initial=self._totals[first])

    def _list_pages(self, regions: Regions) -> list[Page]:
        """Return the pages that may have positions of some regions, the oldest first."""
        if not len(regions):
            return []
        least = int(regions.firsts.min())
        greatest = int(regions.lasts.max())
        slots = find_slots(regions.firsts, regions.lasts)
        first_run = bisect_left(self._totals, least, lo=1, key=lambda totals: totals.greatest_position) - 1
        return [
            page
            for page in _pages_of(self._runs[first_run:])
            if page.greatest_position >= least and page.least_position <= greatest and page.slots & slots
        ]

    def _cut(self, rows: pa.Table) -> list[Page]:
        count = max(round(measure_rows(rows) / SEGMENT_BYTES), 1)
        size = max(-(-len(rows) // count), 1)
        parts = [rows.slice(first, size) for first in range(0, len(rows), size)]
        return [
            Page(Segment(self._workspace, serialize_rows(part)), compute_statistics(part), part.schema, self._adapt)
            for part in parts
        ]

    def _limit_fan_in(self, runs: list[Run]) -> list[Run]:
        """Return runs with the same changes, of which the cache can hold a page each, by merging neighbours.

        One pass over more runs would decode every page again for every range of keys.
        """
        max_bytes = FREQUENT_SHARE * self._workspace.cache.limit_bytes / 2  # for each of two threads
        while len(runs) > MIN_FAN_IN:
            sizes = [run.pages[0].segment.size_bytes for run in runs]
            if sum(sizes) <= max(max_bytes, MIN_FAN_IN * max(sizes)):
                break
            # The smallest neighbours first: that copies the fewest bytes.
            fan_in = max(int(max_bytes / max(sizes)), MIN_FAN_IN)
            sums = np.convolve([run.value_bytes for run in runs], np.ones(fan_in), "valid")
            first = int(sums.argmin())
            merged = self._merge_runs(runs[first : first + fan_in])
            runs = [run for run in (*runs[:first], merged, *runs[first + fan_in :]) if run.pages]
        return runs

    def _merge_runs(self, runs: list[Run]) -> Run:
        pages = _pages_of(runs)
        parts = (merge_range(pages, keys, self.empty) for keys in divide_keys(pages, SEGMENT_BYTES))
        return Run([page for rows in parts for page in self._cut(rows)])

    def _merge_if_due(self) -> None:
        end = len(self._runs)
        if (first := self._choose_merge()) < end - 1:
            if self._long_merge is None:
                steps = 1 + sum(run.value_bytes for run in self._runs[first:]) // MERGE_STEP_BYTES
                self._long_merge = _Merge(first, end, steps)
            else:
                self._advance(_Merge(first, end, steps=1))
        if self._long_merge is not None:
            self._advance(self._long_merge)
            if not self._long_merge.steps:
                self._long_merge = None

    def _advance(self, merge: _Merge) -> None:
        if merge.remaining is None:
            merge.inputs = _pages_of(self._limit_fan_in(self._runs[merge.first : merge.end]))
            merge.remaining = divide_keys(merge.inputs, SEGMENT_BYTES)
        for _ in range(len(merge.remaining) // merge.steps):
            merge.merged += self._cut(merge_range(merge.inputs, merge.remaining.pop(0), self.empty))
        merge.steps -= 1
        if not merge.steps:
            self._replace_runs(merge.first, merge.end, [Run(merge.merged)] if merge.merged else [])

    def _choose_merge(self) -> int:
        """Return the oldest run that should be merged with all newer ones."""
        runs = self._runs
        oldest = 0 if self._long_merge is None else self._long_merge.end
        if not oldest and self._totals[-1].removals > self._policy.max_removed_share * self._totals[-1].rows:
            return 0
        first = len(runs) - 1
        newer_rows = 0
        for number in reversed(range(oldest, len(runs))):
            run = runs[number]
            is_large = (
                run.rows >= self._policy.sealed_scale * SEALED_ROWS or run.value_bytes >= self._policy.sealed_bytes
            )
            if self._is_by_time and is_large and 10 * run.removals < run.rows:
                break
            factor = self._policy.large_merge_factor if run.value_bytes >= LARGE_BYTES else MERGE_FACTOR
            if factor * run.rows <= newer_rows or run.rows + newer_rows <= SMALL_ROWS:
                first = number
            newer_rows += run.rows
        return first


def _pages_of(runs: Sequence[Run]) -> list[Page]:
    return [page for run in runs for page in run.pages]


def _search(pages: Iterable[Page], regions: Regions) -> Iterator[tuple[Page, I64]]:
    """Yield each page that may have rows of some regions, with the numbers of these."""
    return ((page, numbers) for page in pages if len(numbers := page.select_regions(regions)))


def _sum_hashes(pages: Iterable[Page], columns: Sequence[str]) -> int:
    """Return a checksum that depends neither on the order of rows nor on those that were added and removed again."""
    sums = (int((hash_contents(rows, columns) * numbers_of(rows, SIGN)).sum()) for rows in map(Page.open, pages))
    return sum(sums) % (1 << 64)
