"""Rows on disk in the order of scope, position and id: a log-structured merge tree of Arrow segments.

Each write is a sorted *run* of changes. A read finds its regions in every run by binary search, and consolidates what it finds.
Runs of similar size are merged, so their number grows with the logarithm of the rows. If positions are times, large runs are left
as they are instead ("sealed"): most reads skip them by their range of positions. The same holds for scopes that keep growing.

Tables and nodes keep their rows in stores. To "consolidate" changes is to sort them, and to drop each addition that a removal
cancels. "Merged" regions ascend and do not overlap.
"""

import copy
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.plan.views.nodes import POSITION, SIGN, Access
from fluvial.stream_apps.views.storage import lookups
from fluvial.stream_apps.views.storage.age_layers import Expiry, expire_run
from fluvial.stream_apps.views.storage.cache import FREQUENT_SHARE
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows
from fluvial.stream_apps.views.storage.hashing import hash_contents
from fluvial.stream_apps.views.storage.net_changes import NetChanges
from fluvial.stream_apps.views.storage.page_format import KEY_COLUMNS as KEY_COLUMNS
from fluvial.stream_apps.views.storage.page_format import Adapt, PageFormat, match_positions
from fluvial.stream_apps.views.storage.page_writer import PageWriter
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.run_list import RunList
from fluvial.stream_apps.views.storage.runs import Key, KeyRange, Page
from fluvial.stream_apps.views.storage.scans import LEAST_ID, divide_keys, merge_range, read_first_rows, scan_pages
from fluvial.stream_apps.views.storage.sections import Run, list_pages
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays
from fluvial.stream_apps.worker.spare_thread import run_jobs

SEGMENT_BYTES = 8 << 20
# A run is merged with the newer runs when they have this multiple of its rows, or when all are small.
MERGE_FACTOR = 3
SMALL_ROWS = 1_000
LARGE_BYTES = 1 << 20
# A run of this size is left as it is if positions are times, unless a tenth of it are removals.
SEALED_ROWS = 32_000
# One write merges about this many bytes. A larger merge is spread over several writes, because a rebalance waits for each.
MERGE_STEP_BYTES = 128 << 20
# However small the cache is, one pass merges at least this many runs.
MIN_FAN_IN = 8
# The results of small merges get no files while segments use less than this share of their memory.
MERGED_MEMORY_SHARE = 0.25
# The positions that an int64 can have.
ALL_POSITIONS = range(-(1 << 63), 1 << 63)


@dataclass(frozen=True, slots=True)
class MergePolicy:
    """Decides when a store merges its runs, which trades the cost of copying runs against that of searching more of them.

    Attributes:
        large_merge_factor: replaces `MERGE_FACTOR` for runs of `LARGE_BYTES`.
        sealed_scale: multiplies `SEALED_ROWS`.
        sealed_bytes: a run of this size is sealed too.
        max_removed_share: all runs are merged when this share of their rows are removals.
        spares_newest: whether a large merge leaves out the newest run, in which the next reads will end.
        has_ordered_scopes: whether a large run is sealed while the writes have only greater scopes.
        is_only_scanned: whether batches rarely look up its rows, so that sealed runs need no decoded files.
        extends_runs: whether large changes that follow all keys of the newest run become part of it. Such a run is not
            copied for the sake of much smaller ones.
        keeps_series_whole: whether time series get no blocks, which makes their files smaller.
        has_hidden_series: whether its rows are time series although their scopes differ, and no query searches a scope.
    """

    large_merge_factor: int = MERGE_FACTOR
    sealed_scale: int = 1
    sealed_bytes: float = np.inf
    max_removed_share: float = 0.3
    spares_newest: bool = False
    has_ordered_scopes: bool = False
    is_only_scanned: bool = False
    extends_runs: bool = False
    keeps_series_whole: bool = False
    has_hidden_series: bool = False

    def adapt_to(self, access: Access) -> "MergePolicy":
        """Return the policy for a store with these scopes."""
        return replace(self, has_ordered_scopes=access.leading is not None)

    def is_large(self, rows: int, value_bytes: int) -> bool:
        """Return whether a run is large enough to be sealed."""
        return rows >= self.sealed_scale * SEALED_ROWS or value_bytes >= self.sealed_bytes


_BALANCED = MergePolicy()
# Whole events are expensive to copy.
WIDE_ROWS = MergePolicy(large_merge_factor=24)
# All groups of a long window have one position, so each change would search all of its sealed runs.
FREQUENT_LOOKUPS = MergePolicy(sealed_scale=16)
# For changes that only wait to be read. Their removals refer to rows elsewhere, so no merge would get rid of them.
READ_ONCE = MergePolicy(large_merge_factor=96, max_removed_share=1.0, extends_runs=True)


class _StoredMerge(NamedTuple):
    """What a checkpoint has of a `_Merge`, as the int64 array ``merge``."""

    first: int
    end: int
    steps: int


@dataclass(slots=True)
class _Merge:
    """A merge that replaces the runs ``first`` to ``end`` − 1 after ``steps`` more steps. Until then, reads use the old runs."""

    first: int
    end: int
    steps: int
    remaining: list[KeyRange] | None = None
    inputs: list[Page] = field(default_factory=list)
    merged: list[Page] = field(default_factory=list)


class Store:
    """The sorted rows of a table or node in one partition. Not thread-safe.

    Which runs it has follows from the sequence of writes alone.
    """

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
        self.empty = workspace.find_empty_table(schema)
        self._workspace = workspace
        self._is_by_time = is_by_time
        self._policy = policy
        self._format = PageFormat(schema, adapt)
        self._writer = PageWriter(workspace, is_by_time, policy.keeps_series_whole, policy.has_hidden_series)
        self._list = RunList(workspace, self._format)
        self._long_merge: _Merge | None = None

    @property
    def runs(self) -> Sequence[Run]:
        """All runs, the oldest first."""
        return self._list.runs

    @property
    def workspace(self) -> Workspace:
        """The workspace that has its segments."""
        return self._workspace

    @property
    def is_by_time(self) -> bool:
        """Whether most reads skip its older runs by their positions."""
        return self._is_by_time

    @property
    def segments(self) -> list[Segment]:
        """All segments. Safe to read during a write."""
        return [page.segment for page in list_pages(self._list.runs[:])]

    @property
    def inline_bytes(self) -> int:
        """The size of the segments that a checkpoint has as arrays. Safe to read during a write."""
        return self._list.inline_bytes

    @property
    def size_bytes(self) -> int:
        """The decoded size of all segments."""
        return self._list.totals[-1].size_bytes

    @property
    def row_bytes(self) -> int:
        """The mean size of a row."""
        return self._list.totals[-1].value_bytes // max(self._list.totals[-1].rows, 1)

    def expect_sorted_writes(self) -> None:
        """Append large sorted writes to the newest run from now on, if they follow all its keys (`MergePolicy.extends_runs`)."""
        self._policy = replace(self._policy, extends_runs=True)

    def write(self, changes: pa.Table) -> pa.Table:
        """Apply changes, and return them consolidated."""
        if changes.schema.names != self._format.names:
            changes = changes.select(self._format.names)
        return self._apply(NetChanges.of_unsorted(self._format, changes)) if len(changes) else changes

    def write_difference(self, old: pa.Table, new: pa.Table, compared: Sequence[str]) -> pa.Table:
        """Replace old rows with new ones, and return the changes. Rows that agree in id and the ``compared`` columns stay."""
        return self._apply(NetChanges.of_difference(self._format, old, new, compared)) if len(old) else self.write(new)

    def _apply(self, net_changes: NetChanges) -> pa.Table:
        if net_changes.rows:
            self._add_run(net_changes)
        return net_changes.as_table()

    def read(self, regions: Regions, columns: Sequence[str] | None = None) -> pa.Table:
        """Return the rows in merged regions, in their order. ``columns`` include the keys and the sign."""
        rows = lookups.read_rows(self._list.find_pages(regions), regions, columns)
        if rows is None:
            return self.empty.select(columns) if columns else self.empty
        return rows

    def read_changes(self, regions: Regions, columns: Sequence[str]) -> Iterator[pa.Table]:
        """Yield the stored changes in merged regions, of one segment at a time, the oldest first."""
        return lookups.read_changes(self._list.find_pages(regions), regions, columns)

    def count(self, regions: Regions) -> I64:
        """Return how many stored changes a read of each region would take. The scopes must ascend."""
        return lookups.count_changes(self._list.find_pages(regions), regions)

    def shorten(self, regions: Regions, changes: int, direction: int) -> Regions:
        """Cut each region after about ``changes`` stored changes, counted from its start (``direction`` 1) or its end (−1)."""
        return lookups.shorten_regions(self._list.find_pages(regions), regions, changes, direction)

    def scan(self, keys: KeyRange = (None, None)) -> Iterator[pa.Table]:
        """Yield the rows in their order, in parts of about a segment. No output may depend on where the parts end."""
        runs = self._limit_fan_in(self._list.runs) if keys == (None, None) else self._list.runs
        yield from scan_pages(list_pages(runs), keys, SEGMENT_BYTES, self.empty)

    def consume_range(self, keys: KeyRange) -> pa.Table:
        """Return the net changes of a range that fits into the memory. Afterwards, only later keys can be read."""
        self._long_merge = None
        self._list.replace_runs(0, len(self.runs), self._limit_fan_in(list(self.runs)))
        changes = merge_range(list_pages(self.runs), keys, self.empty)
        self._list.replace_pages(lambda page: [page] if page.overlaps((keys[1], None)) else [])
        return changes

    def read_in_parts(self, region: Regions, part_rows: int) -> Iterator[pa.Table]:
        """Yield the rows of a single region, exactly ``part_rows`` at a time. The last part has the rest, and may be empty."""
        [[scope], [first], [last]] = region.as_array().tolist()
        rest = self.empty
        for rows in self.scan(((scope, first, LEAST_ID), (scope, last + 1, LEAST_ID))):
            rest = pa.concat_tables([rest, rows])
            while len(rest) > part_rows:
                yield rest[:part_rows].combine_chunks()
                rest = rest[part_rows:]
        yield rest.combine_chunks()

    def read_page(self, region: Regions, start: Key, count: int) -> tuple[pa.Table, Key]:
        """Return up to ``count`` rows of a single region, beginning at the key ``start``, and the key of the row after them.

        An empty ``start`` means the beginning of the region. An empty key is returned at its end.
        """
        return read_first_rows(self._list.find_pages(region), region, start, count, SEGMENT_BYTES, self.empty)

    def compact(self) -> None:
        """Merge all runs, so that no segment has a removed row."""
        self._long_merge = None
        self._advance(_Merge(0, len(self._list.runs), steps=1))

    def purge(self) -> None:
        """Make sure that no segment has a removed row."""
        if self._list.totals[-1].removals:
            self.compact()

    def cut_out(self, select: Callable[[pa.Table], Mask], positions: range = ALL_POSITIONS) -> pa.Table:
        """Remove the selected rows by rewriting their segments, and return them. The store must have no removals."""
        selected = [self.empty]

        def collect(rows: pa.Table) -> Mask:
            is_selected = select(rows)
            selected.append(take_rows(rows, is_selected))
            return is_selected

        self.drop_rows(collect, positions)
        return pa.concat_tables(selected)

    def drop_rows(self, select: Callable[[pa.Table], Mask], positions: range = ALL_POSITIONS) -> None:
        """Forget the selected changes. All changes of a key must be selected together, and must lie within ``positions``."""

        def filter_page(page: Page) -> list[Page]:
            may_have_rows = page.greatest_position >= positions.start and page.least_position < positions.stop
            return self._filter_page(page, select) if may_have_rows else [page]

        self._list.replace_pages(filter_page, positions.stop)
        self._long_merge = None

    def drop_before(self, position: int) -> None:
        """Forget the changes before a position. Only the segments that span this position are read."""
        self._list.drop_before(
            position, partial(self._filter_page, select=lambda rows: numbers_of(rows, POSITION) < position)
        )
        self._long_merge = None

    def drop_expired(self, expiry: Expiry) -> None:
        """Forget expired changes, in a way that stays cheap for a horizon that keeps moving.

        Afterwards, the pages of a run may overlap, as `age_layers` explains.
        """
        expire = partial(expire_run, expiry=expiry, columns=self._format.names, cut=self._cut)
        self._list.rewrite_runs(expire, expiry.end_position)
        self._long_merge = None

    def find_runs_before(self, position: int) -> list[int]:
        """Return the ascending indexes of the runs that have rows before a position."""
        return self._list.find_runs_before(position)

    def _filter_page(self, page: Page, select: Callable[[pa.Table], Mask]) -> list[Page]:
        rows = page.open(self.schema.names)
        is_selected = select(rows)
        return self._cut(take_rows(rows, ~is_selected)) if is_selected.any() else [page]

    def fork(self) -> "Store":
        """Return a store with the same segments, which changes independently of this one."""
        fork = copy.copy(self)
        fork._list = self._list.fork()
        fork._long_merge = None
        return fork

    def take_runs(self, other: "Store") -> None:
        """Become a `fork` of a store with the same schema."""
        self._list = other._list.fork()
        self._long_merge = None

    def replace_runs(self, first: int, end: int, runs: Iterable[pa.Table]) -> None:
        """Replace the runs ``first`` to ``end`` − 1 by some consolidated changes, and merge nothing."""
        self._list.replace_runs(first, end, [Run(self._cut(changes)) for changes in runs])
        self._long_merge = None

    def count_sealed_runs(self, rows: pa.Table) -> int:
        """Return how many runs these rows can fill, if each run must be large enough to be sealed."""
        by_rows = len(rows) // (self._policy.sealed_scale * SEALED_ROWS)
        return max(by_rows, int(self._format.measure(rows) / self._policy.sealed_bytes))

    def has_same_rows(self, other: "Store", columns: Sequence[str]) -> bool:
        """Return whether the rows of both have the same checksum in some columns. Shared segments are not read."""
        if self.count_rows() != other.count_rows():
            return False
        shared = set(self.segments) & set(other.segments)
        own_pages = [page for page in list_pages(self.runs) if page.segment not in shared]
        other_pages = [page for page in list_pages(other.runs) if page.segment not in shared]
        return _sum_hashes(own_pages, columns) == _sum_hashes(other_pages, columns)

    def count_rows(self) -> int:
        """Return how many rows remain after all removals."""
        return self._list.totals[-1].rows - 2 * self._list.totals[-1].removals

    def state(self) -> State:
        """Return the segments, for a checkpoint."""
        state = self._list.state()
        if (merge := self._long_merge) is not None:
            state["merge"] = np.array(_StoredMerge(merge.first, merge.end, merge.steps), np.int64)
            # A restored merge begins again. But the cache can only evict its finished files once a checkpoint has uploaded them.
            files = [page.segment for page in merge.merged if not page.segment.is_small]
            state |= {f"merged{number}": segment for number, segment in enumerate(files)}
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned. It opens no segment, unless the statistics are missing."""
        self._list.restore(arrays)
        self._long_merge = _Merge(*_StoredMerge(*arrays["merge"].tolist())) if "merge" in arrays else None

    def _cut(self, rows: pa.Table, *, is_cold: bool = False) -> list[Page]:
        return self._create_pages(NetChanges.of_sorted(self._format, rows), is_cold=is_cold)

    def _create_pages(self, changes: NetChanges, *, is_brief: bool = False, is_cold: bool = False) -> list[Page]:
        parts = [changes] if changes.rows else []
        if (count := round(changes.value_bytes / SEGMENT_BYTES)) > 1:
            rows = changes.as_table()
            size = -(-len(rows) // count)
            parts = [NetChanges.of_sorted(self._format, rows.slice(first, size)) for first in range(0, len(rows), size)]
        return run_jobs([partial(self._create_page, part, is_brief=is_brief, is_cold=is_cold) for part in parts])

    def _create_page(self, changes: NetChanges, *, is_brief: bool, is_cold: bool) -> Page:
        is_brief = is_brief or changes.rows < SMALL_ROWS
        can_seal = self._policy.is_large(changes.rows, changes.value_bytes)
        is_cold = (is_cold or self._policy.is_only_scanned) and can_seal
        is_large = can_seal or 2 * changes.value_bytes > SEGMENT_BYTES
        return self._writer.create_page(changes, is_brief=is_brief, is_cold=is_cold, is_large=is_large)

    def _limit_fan_in(self, runs: Sequence[Run]) -> Sequence[Run]:
        """Merge neighbouring runs until the cache can hold one page of each, and return the resulting runs.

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

    def _merge_runs(self, runs: Sequence[Run]) -> Run:
        pages = list_pages(runs)
        return Run(self._merge_ranges(pages, divide_keys(pages, SEGMENT_BYTES)))

    def _merge_ranges(self, pages: Sequence[Page], ranges: Sequence[KeyRange], *, is_cold: bool = False) -> list[Page]:
        def merge(keys: KeyRange) -> list[Page]:
            return self._cut(merge_range(pages, keys, self.empty), is_cold=is_cold)

        return [page for merged in run_jobs([partial(merge, keys) for keys in ranges]) for page in merged]

    def _add_run(self, changes: NetChanges) -> None:
        """Add consolidated changes. If a small merge is due, they go into it without becoming a segment first."""
        end = len(self._list.runs)
        if self._can_extend(changes):
            self._extend_newest_run(changes.as_table())
            return
        first = self._choose_merge(changes)
        merged_bytes = changes.value_bytes + self._list.totals[end].value_bytes - self._list.totals[first].value_bytes
        if first < end and self._long_merge is None and 2 * merged_bytes <= min(SEGMENT_BYTES, MERGE_STEP_BYTES):
            merged = changes.merge_with(list_pages(self._list.runs[first:]))
            # Further writes will merge it again, so a file is only worth its cost when memory is scarce.
            memory = self._workspace.segment_memory
            pages = self._create_pages(merged, is_brief=memory.used_bytes < MERGED_MEMORY_SHARE * memory.most_bytes)
            self._list.replace_runs(first, end, [Run(pages)] if pages else [])
        else:
            self._list.replace_runs(end, end, [Run(self._create_pages(changes))])
            self._merge_from(first)

    def _can_extend(self, changes: NetChanges) -> bool:
        if not self._policy.extends_runs or changes.rows < SMALL_ROWS or not self.runs:
            return False
        if self._long_merge is not None and self._long_merge.end == len(self.runs):
            return False
        return self.runs[-1].pages[-1].last_key < tuple(int(numbers[0]) for numbers in changes.keys)

    def _extend_newest_run(self, changes: pa.Table) -> None:
        pages = list(self.runs[-1].pages)
        if pages[-1].value_bytes < LARGE_BYTES:  # or small writes would leave a file each
            changes = pa.concat_tables([pages.pop().open(), changes]).combine_chunks()
        self._list.replace_runs(len(self.runs) - 1, len(self.runs), [Run([*pages, *self._cut(changes)])])

    def _merge_from(self, first: int) -> None:
        """Begin to merge a run with any newer ones, and continue a long merge."""
        end = len(self._list.runs)
        if self._policy.spares_newest and end - first > MIN_FAN_IN and self._list.runs[-1].value_bytes >= LARGE_BYTES:
            end -= 1
        if first < end - 1:
            if self._long_merge is None:
                steps = 1 + sum(run.value_bytes for run in self._list.runs[first:]) // MERGE_STEP_BYTES
                self._long_merge = _Merge(first, end, steps)
            else:
                self._advance(_Merge(first, end, steps=1))
        if self._long_merge is not None:
            self._advance(self._long_merge)
            if not self._long_merge.steps:
                self._long_merge = None

    def _advance(self, merge: _Merge) -> None:
        if merge.remaining is None:
            merge.inputs = list_pages(self._limit_fan_in(self._list.runs[merge.first : merge.end]))
            merge.remaining = divide_keys(merge.inputs, SEGMENT_BYTES)
        count = len(merge.remaining) // merge.steps
        is_cold = self._policy.spares_newest and merge.end < len(self._list.runs)
        merge.merged += self._merge_ranges(merge.inputs, merge.remaining[:count], is_cold=is_cold)
        del merge.remaining[:count]
        merge.steps -= 1
        if not merge.steps:
            self._list.replace_runs(merge.first, merge.end, [Run(merge.merged)] if merge.merged else [])

    def _choose_merge(self, newest: NetChanges) -> int:
        """Return the oldest run that should be merged with all newer ones, once a further run is added."""
        runs = self._list.runs
        oldest = 0 if self._long_merge is None else self._long_merge.end
        removals = self._list.totals[-1].removals + newest.removals
        if not oldest and removals > self._policy.max_removed_share * (self._list.totals[-1].rows + newest.rows):
            return 0
        first = len(runs)
        newer_rows = 0
        largest_rows = 0
        for number in reversed(range(oldest, len(runs) + 1)):
            run = runs[number] if number < len(runs) else newest
            if self._is_sealed(run, newest):
                break
            factor = self._policy.large_merge_factor if run.value_bytes >= LARGE_BYTES else MERGE_FACTOR
            if self._policy.extends_runs and run.value_bytes >= LARGE_BYTES:
                largest_rows = max(largest_rows, run.rows)
            is_balanced = 2 * largest_rows <= run.rows + newer_rows
            if (is_balanced and factor * run.rows <= newer_rows) or run.rows + newer_rows <= SMALL_ROWS:
                first = number
            newer_rows += run.rows
        return first

    def _is_sealed(self, run: Run | NetChanges, newest: NetChanges) -> bool:
        if 10 * run.removals >= run.rows:
            return False
        if self._is_by_time and self._policy.is_large(run.rows, run.value_bytes):
            return True
        is_passed = isinstance(run, Run) and run.pages[-1].last_key[0] < int(newest.keys[0][0])
        return self._policy.has_ordered_scopes and is_passed and run.value_bytes >= LARGE_BYTES


def _sum_hashes(pages: Iterable[Page], columns: Sequence[str]) -> int:
    """Return a checksum that depends neither on the order of rows nor on those that were added and removed again."""
    sums = (int((hash_contents(rows, columns) * numbers_of(rows, SIGN)).sum()) for rows in map(Page.open, pages))
    return sum(sums) % (1 << 64)
