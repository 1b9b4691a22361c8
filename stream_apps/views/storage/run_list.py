"""Which runs and pages a store has, and their form in a checkpoint."""

import copy
from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.storage.page_format import PageFormat
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import (
    KeyedRows,
    Page,
    compute_statistics,
    find_extent,
)
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.workspace import Workspace

# The array with the statistics of all pages. Checkpoints of 0.3 lack it.
STATISTICS = "statistics"


class Run:
    """Its sizes do not depend on where it is cut."""

    def __init__(self, pages: Sequence[Page]) -> None:
        self.pages = pages
        self.rows = sum(page.rows for page in pages)
        self.removals = sum(page.removals for page in pages)
        self.value_bytes = sum(page.value_bytes for page in pages)


class RunSize(NamedTuple):
    """What decides the merges of changes that are no `Run` yet."""

    rows: int
    removals: int
    value_bytes: int
    least_scope: int


class RunTotals(NamedTuple):
    """Sums over a run and all older ones, so that no batch has to visit the whole history."""

    rows: int = 0
    removals: int = 0
    value_bytes: int = 0
    size_bytes: int = 0
    greatest_position: int = -(1 << 63)

    def add(self, run: Run) -> "RunTotals":
        """Return the totals through the next run."""
        return RunTotals(
            self.rows + run.rows,
            self.removals + run.removals,
            self.value_bytes + run.value_bytes,
            self.size_bytes + sum(page.segment.size_bytes for page in run.pages),
            max(self.greatest_position, *(page.greatest_position for page in run.pages)),
        )


class RunList:
    """The runs of one store, the oldest first."""

    def __init__(self, workspace: Workspace, page_format: PageFormat) -> None:
        self._workspace = workspace
        self._format = page_format
        self.runs: list[Run] = []
        # Item n covers the first n runs.
        self.totals = [RunTotals()]

    def replace_runs(self, first: int, end: int, runs: list[Run]) -> None:
        """Replace the runs ``first`` to ``end`` − 1."""
        self.runs[first:end] = runs
        self.totals[first:] = accumulate(self.runs[first:], RunTotals.add, initial=self.totals[first])

    def find_pages(self, regions: Regions) -> list[Page]:
        """Return the pages that may have positions of some regions, the oldest first."""
        if not len(regions):
            return []
        least, greatest, slots = find_extent(regions.firsts, regions.lasts)
        first_run = bisect_left(self.totals, least, lo=1, key=lambda totals: totals.greatest_position) - 1
        return [
            page
            for page in list_pages(self.runs[first_run:])
            if page.greatest_position >= least and page.least_position <= greatest and page.slots & slots
        ]

    def replace_pages(self, replace_page: Callable[[Page], list[Page]]) -> None:
        """Replace each page with any number of others."""
        runs = [Run([new for page in run.pages for new in replace_page(page)]) for run in self.runs]
        self.replace_runs(0, len(self.runs), [run for run in runs if run.pages])

    def drop_before(self, position: int, cut_page: Callable[[Page], list[Page]]) -> None:
        """Drop the pages before a position, and cut those that span it."""

        def shorten(page: Page) -> list[Page]:
            if page.least_position >= position:
                return [page]
            if page.greatest_position < position:
                return []
            return cut_page(page)

        self.replace_pages(shorten)

    def fork(self) -> "RunList":
        """Return a list that changes independently of this one."""
        fork = copy.copy(self)
        fork.runs = self.runs[:]
        fork.totals = self.totals[:]
        return fork

    def state(self) -> State:
        """Return the segments, for a checkpoint."""
        state: State = {
            f"{run_number}.{number}": page.segment.state()
            for run_number, run in enumerate(self.runs)
            for number, page in enumerate(run.pages)
        }
        if pages := list_pages(self.runs):
            statistics = b"".join(page.statistics for page in pages)
            state[STATISTICS] = np.frombuffer(statistics, np.int64).reshape(len(pages), -1)
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        runs: dict[int, list[Page]] = {}
        places = sorted(tuple(map(int, name.split("."))) for name in arrays if name[0].isdigit())
        for row, (run, number) in enumerate(places):
            segment = Segment.of_state(self._workspace, arrays[f"{run}.{number}"])
            if STATISTICS in arrays:
                statistics = arrays[STATISTICS][row].tobytes()
            else:
                rows = self._format.deserialize(segment.read())
                statistics = compute_statistics(KeyedRows.of(rows), self._format.measure(rows))
            runs.setdefault(run, []).append(Page(segment, statistics, self._format, self._workspace.page_memory))
        self.replace_runs(0, len(self.runs), [Run(pages) for pages in runs.values()])


def list_pages(runs: Sequence[Run]) -> list[Page]:
    """Return the pages of some runs, in their order."""
    return [page for run in runs for page in run.pages]
