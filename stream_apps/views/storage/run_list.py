"""Which runs and pages a store has, and their form in a checkpoint.

The recent runs are a plain list, and a checkpoint lists each of their pages separately. Most stores have no other runs. Beyond a
few hundred pages, the older runs move into `sections`. No list is ever changed in place, so forks share all of them.
"""

import copy
from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import accumulate, takewhile
from math import inf
from typing import Any, overload

import numpy as np
from numpy.typing import NDArray

from fluvial.stream_apps.checkpoints.snapshots import Immutable, State, part_of
from fluvial.stream_apps.views.storage import sections
from fluvial.stream_apps.views.storage.net_changes import NetChanges
from fluvial.stream_apps.views.storage.page_bounds import BoundsSearch
from fluvial.stream_apps.views.storage.page_format import PageFormat
from fluvial.stream_apps.views.storage.page_groups import PageGroup
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Page, compute_statistics, find_extent
from fluvial.stream_apps.views.storage.sections import Run, RunSection, RunTotals, SectionList, list_pages
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays

# The array with the statistics of the recent pages. If a checkpoint lacks it, they are computed.
STATISTICS = "statistics"
# In a checkpoint, a group of older pages is named by this prefix and a number.
GROUP = "group"
# This many recent pages stay when the others move into sections, because the next writes merge them.
NEWEST_PAGES = 128
# From this many pages on, searching the bounds of a run is cheaper than visiting each page.
LONG_RUN_PAGES = 16

_NO_SECTIONS = SectionList()


class _JoinedSequence[T](Sequence[T]):
    """A sequence of ``older_count`` items that are looked up on demand, followed by the recent items."""

    def __init__(self, older_count: int, find_older: Callable[[int], T], recent: Sequence[T]) -> None:
        self._older_count = older_count
        self._find_older = find_older
        self._recent = recent
        self._numbers = range(older_count + len(recent))

    def __len__(self) -> int:
        return len(self._numbers)

    @overload
    def __getitem__(self, index: int) -> T: ...

    @overload
    def __getitem__(self, index: slice) -> list[T]: ...

    def __getitem__(self, index: int | slice) -> T | list[T]:
        if isinstance(index, slice):
            return [self[number] for number in self._numbers[index]]
        number = self._numbers[index]
        return self._find_older(number) if number < self._older_count else self._recent[number - self._older_count]


class RunList:
    """The runs of one store. Each change replaces both attributes.

    Attributes:
        runs: all runs, the oldest first.
        totals: cumulative sums. Item n covers the first n runs.
    """

    runs: Sequence[Run]
    totals: Sequence[RunTotals]

    def __init__(self, workspace: Workspace, page_format: PageFormat) -> None:
        self._workspace = workspace
        self._format = page_format
        self._assign(_NO_SECTIONS, [])

    def _assign(self, older: SectionList, recent: list[Run], known_totals: Sequence[RunTotals] = ()) -> None:
        """Replace all runs. ``known_totals`` are the first items of `_recent_totals` that are still valid."""
        totals = list(known_totals or [older.totals])
        totals[-1:] = accumulate(recent[len(totals) - 1 :], RunTotals.add, initial=totals[-1])
        if totals[-1].pages - older.totals.pages >= sections.GROUP_PAGES + NEWEST_PAGES:
            moved_runs = bisect_left(totals, totals[-1].pages - NEWEST_PAGES, key=lambda sums: sums.pages)
            older = older.rebuild([*older.sections, *recent[:moved_runs]])
            recent = recent[moved_runs:]
            totals = totals[moved_runs:]
        self._older = older
        self._recent = recent
        self._recent_totals = totals
        self.runs = _JoinedSequence(older.run_count, older.find_run, recent) if older.run_count else recent
        self.totals = _JoinedSequence(older.run_count, older.sum_runs_before, totals) if older.run_count else totals

    @property
    def inline_bytes(self) -> int:
        """The size of the segments that `state` includes as arrays. The segments of groups get files, however small they are."""
        return sum(page.segment.size_bytes for page in list_pages(self._recent) if page.segment.is_small)

    def replace_runs(self, first: int, end: int, runs: Sequence[Run]) -> None:
        """Replace the runs ``first`` to ``end`` − 1."""
        older = self._older
        # Runs that replace themselves keep their sections, and so their stored groups.
        pairs = zip(range(first, min(end, older.run_count)), runs, strict=False)
        unchanged_count = sum(takewhile(bool, (older.find_run(number) is run for number, run in pairs)))
        first += unchanged_count
        runs = runs[unchanged_count:]
        recent_first = first - older.run_count
        recent_end = end - older.run_count
        if recent_first >= 0:
            recent = [*self._recent[:recent_first], *runs, *self._recent[recent_end:]]
            self._assign(older, recent, self._recent_totals[: recent_first + 1])
        elif recent_end <= 0:
            self._assign(older.replace_runs(first, end, runs), self._recent)
        else:
            self._assign(older.replace_runs(first, older.run_count, []), [*runs, *self._recent[recent_end:]])

    def find_pages(self, regions: Regions) -> list[Page]:
        """Return the pages that may have rows of some regions, the oldest first."""
        if not len(regions):
            return []
        least, greatest, slots = find_extent(regions.firsts, regions.lasts)
        search = BoundsSearch(regions)
        pages = self._older.find_pages(search) if least <= self._older.totals.greatest_position else []
        first_run = bisect_left(self._recent_totals, least, lo=1, key=lambda totals: totals.greatest_position) - 1
        for run in self._recent[first_run:]:
            if len(run.pages) < LONG_RUN_PAGES:
                pages += run.pages
            else:
                pages += [run.pages[number] for number in search.select(run.bounds)]
        return [
            page
            for page in pages
            if page.greatest_position >= least and page.least_position <= greatest and page.slots & slots
        ]

    def find_runs_before(self, position: int) -> list[int]:
        """Return the ascending indexes of the runs that have rows before a position."""
        candidates: list[tuple[int, Run]] = []
        for section, first_run in zip(self._older.sections, self._older.first_runs, strict=False):
            if section.least_position < position:
                candidates += enumerate(section.runs, first_run)
        candidates += enumerate(self._recent, self._older.run_count)
        return [number for number, run in candidates if run.least_position < position]

    def rewrite_runs(self, rewrite: Callable[[Run], list[Page]], end_position: float = inf) -> None:
        """Replace the pages of each run that has rows before ``end_position``. A run that is left without pages is dropped."""

        def rewrite_all(runs: Sequence[Run]) -> list[Run]:
            new_runs = []
            for run in runs:
                if run.least_position >= end_position or (pages := rewrite(run)) == list(run.pages):
                    new_runs.append(run)
                elif pages:
                    new_runs.append(Run(pages))
            return new_runs

        parts: list[RunSection | Run] = []
        for section in self._older.sections:
            if section.least_position >= end_position or (runs := rewrite_all(section.runs)) == section.runs:
                parts.append(section)
            else:
                parts += runs
        self._assign(self._older.rebuild(parts), rewrite_all(self._recent))

    def replace_pages(self, replace_page: Callable[[Page], list[Page]], end_position: float = inf) -> None:
        """Replace each page with any number of others, in the runs that have rows before ``end_position``."""

        def rewrite(run: Run) -> list[Page]:
            # Where pages overlap, their order can change.
            return sorted((new for page in run.pages for new in replace_page(page)), key=lambda page: page.last_key)

        self.rewrite_runs(rewrite, end_position)

    def drop_before(self, position: int, cut_page: Callable[[Page], list[Page]]) -> None:
        """Drop the pages before a position, and cut those that span it."""

        def shorten(page: Page) -> list[Page]:
            if page.least_position >= position:
                return [page]
            if page.greatest_position < position:
                return []
            return cut_page(page)

        self.replace_pages(shorten, position)

    def fork(self) -> "RunList":
        """Return a list that changes independently of this one."""
        return copy.copy(self)

    def state(self) -> State:
        """Return the segments, for a checkpoint."""
        state: State = {f"{GROUP}.{number}": group.state() for number, group in enumerate(self._older.groups)}
        for run_number, run in enumerate(self._recent):
            state |= {f"{run_number}.{number}": page.segment.state() for number, page in enumerate(run.pages)}
        if pages := list_pages(self._recent):
            statistics = b"".join(page.statistics for page in pages)
            state[STATISTICS] = np.frombuffer(statistics, np.int64).reshape(len(pages), -1)
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        states: dict[str, Any] = part_of(GROUP, arrays)
        groups = [PageGroup.restore(states[str(number)], self._restore_page) for number in range(len(states))]
        runs: dict[int, list[Page]] = {}
        places = sorted(tuple(map(int, name.split("."))) for name in arrays if name[0].isdigit())
        for row, (run, number) in enumerate(places):
            statistics = arrays[STATISTICS][row].tobytes() if STATISTICS in arrays else None
            runs.setdefault(run, []).append(self._restore_page(arrays[f"{run}.{number}"], statistics))
        self._assign(SectionList.of_groups(groups), [Run(pages) for pages in runs.values()])

    def _restore_page(self, state: NDArray[Any] | Immutable, statistics: bytes | None) -> Page:
        segment = Segment.of_state(self._workspace, state)
        if statistics is None:
            changes = NetChanges.of_sorted(self._format, self._format.deserialize(segment.read()))
            statistics = compute_statistics(changes.keys, changes.removals, changes.value_bytes)
        return Page(segment, statistics, self._format, self._workspace.page_memory)
