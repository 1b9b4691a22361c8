"""The older runs of a large store, in immutable "sections". A change builds the sections that it touches, and shares the others.

A section has either whole runs that fit into one `PageGroup`, or one longer run with several groups:

    runs        a  b  c  d d | e e e e e e e e e e e e | f  g
    groups      ------------   --------- --------- ---   ----

A `PageGroup` is consecutive pages that searches and checkpoints treat as one. `RunList` decides when runs move into sections.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, reduce
from itertools import accumulate, chain, pairwise
from typing import NamedTuple

from fluvial.stream_apps.views.storage.page_bounds import Bounds, BoundsSearch
from fluvial.stream_apps.views.storage.page_groups import PageGroup
from fluvial.stream_apps.views.storage.runs import Page

# A checkpoint visits each group, and each page outside the groups. With 100,000 files, there are a few hundred of each.
GROUP_PAGES = 512


class Run:
    """A sorted run of changes, as pages in the order of their last keys. Its sizes do not depend on how it is cut into pages."""

    def __init__(self, pages: Sequence[Page]) -> None:
        self.pages = pages
        self.rows = sum(page.rows for page in pages)
        self.removals = sum(page.removals for page in pages)
        self.value_bytes = sum(page.value_bytes for page in pages)
        self.least_position = min((page.least_position for page in pages), default=0)

    @cached_property
    def bounds(self) -> Bounds:
        """The bounds of its pages."""
        return Bounds.of_pages(self.pages)


class RunTotals(NamedTuple):
    """Sums over a run and all older ones, so that no batch has to visit the whole history."""

    rows: int = 0
    removals: int = 0
    value_bytes: int = 0
    size_bytes: int = 0
    pages: int = 0
    greatest_position: int = -(1 << 63)

    def add(self, run: Run) -> "RunTotals":
        """Return the totals that also include the next run."""
        return RunTotals(
            self.rows + run.rows,
            self.removals + run.removals,
            self.value_bytes + run.value_bytes,
            self.size_bytes + sum(page.segment.size_bytes for page in run.pages),
            self.pages + len(run.pages),
            max(self.greatest_position, *(page.greatest_position for page in run.pages)),
        )

    def combine(self, other: "RunTotals") -> "RunTotals":
        """Return the sum of these totals and those of other runs."""
        return RunTotals(
            self.rows + other.rows,
            self.removals + other.removals,
            self.value_bytes + other.value_bytes,
            self.size_bytes + other.size_bytes,
            self.pages + other.pages,
            max(self.greatest_position, other.greatest_position),
        )


class RunSection:
    """Consecutive runs, and their pages as groups."""

    def __init__(self, runs: Sequence[Run], groups: Sequence[PageGroup]) -> None:
        self.runs = runs
        self.groups = groups
        self.totals = reduce(RunTotals.add, runs, RunTotals())
        self.least_position = min(run.least_position for run in runs)

    @classmethod
    def of_runs(cls, runs: Sequence[Run], old_groups: Mapping[Page, PageGroup]) -> "RunSection":
        """Return a new section. A long run reuses the old groups that still fit. ``old_groups`` has them by their first page."""
        pages = tuple(list_pages(runs))
        if len(runs) == 1:
            return cls(runs, _group_run(pages, old_groups))
        run_starts = accumulate((len(run.pages) for run in runs[:-1]), initial=0)
        return cls(runs, [PageGroup(pages, tuple(run_starts))])

    @classmethod
    def of_groups(cls, groups: Sequence[PageGroup]) -> "RunSection":
        """Restore a section from its groups."""
        pages = [page for group in groups for page in group.pages]
        return cls([Run(pages[first:end]) for first, end in pairwise([*groups[0].run_starts, len(pages)])], groups)


class SectionList:
    """An immutable list of sections. Item n of ``first_runs`` is the number of runs before section n."""

    def __init__(self, sections: Sequence[RunSection] = ()) -> None:
        self.sections = sections
        self.groups = [group for section in sections for group in section.groups]
        self.first_runs = list(accumulate((len(section.runs) for section in sections), initial=0))
        self.run_count = self.first_runs[-1]
        self._totals_before = list(accumulate((one.totals for one in sections), RunTotals.combine, initial=RunTotals()))
        self.totals = self._totals_before[-1]

    @classmethod
    def of_groups(cls, groups: Sequence[PageGroup]) -> "SectionList":
        """Restore a list of sections from the groups of all of them."""
        starts = [number for number, group in enumerate(groups) if group.run_starts]
        return cls([RunSection.of_groups(groups[first:end]) for first, end in pairwise([*starts, len(groups)])])

    def find_run(self, number: int) -> Run:
        """Return a run by its number."""
        section, offset = self._locate(number)
        return self.sections[section].runs[offset]

    def sum_runs_before(self, number: int) -> RunTotals:
        """Return the totals of all runs before the run with this number."""
        section, offset = self._locate(number)
        return reduce(RunTotals.add, self.sections[section].runs[:offset], self._totals_before[section])

    def _locate(self, run_number: int) -> tuple[int, int]:
        section = bisect_right(self.first_runs, run_number) - 1
        return section, run_number - self.first_runs[section]

    @cached_property
    def _group_bounds(self) -> Bounds:
        return Bounds([group.bounds.hull for group in self.groups])

    def find_pages(self, search: BoundsSearch) -> list[Page]:
        """Return the pages that a search selects, in their order."""
        groups = [self.groups[number] for number in search.select(self._group_bounds)]
        return [group.pages[number] for group in groups for number in search.select(group.bounds)]

    def replace_runs(self, first: int, end: int, runs: Sequence[Run]) -> "SectionList":
        """Return the list with other runs in place of ``first`` to ``end`` − 1."""
        first_section, offset = self._locate(first)
        end_section = bisect_left(self.first_runs, end)
        new_runs = [run for section in self.sections[first_section:end_section] for run in section.runs]
        new_runs[offset : offset + end - first] = runs
        return self.rebuild([*self.sections[:first_section], *new_runs, *self.sections[end_section:]])

    def rebuild(self, parts: Iterable[RunSection | Run]) -> "SectionList":
        """Return a new list that consists of existing sections and single runs. Neighbours that fit into one group are united."""
        batches: list[list[RunSection | Run]] = []
        room = 0
        for part in parts:
            page_count = len(part.pages) if isinstance(part, Run) else part.totals.pages
            if page_count > room:
                batches.append([])
                room = GROUP_PAGES
            batches[-1].append(part)
            room -= page_count
        old_groups = {group.pages[0]: group for group in self.groups}
        return SectionList([_unite(batch, old_groups) for batch in batches])


def list_pages(runs: Iterable[Run]) -> list[Page]:
    """Return the pages of some runs, in their order."""
    return [page for run in runs for page in run.pages]


def _unite(parts: Sequence[RunSection | Run], old_groups: Mapping[Page, PageGroup]) -> RunSection:
    if len(parts) == 1 and isinstance(parts[0], RunSection):
        return parts[0]
    runs = chain.from_iterable([part] if isinstance(part, Run) else part.runs for part in parts)
    return RunSection.of_runs(list(runs), old_groups)


def _group_run(pages: tuple[Page, ...], old_groups: Mapping[Page, PageGroup]) -> list[PageGroup]:
    def list_starts(first: int) -> tuple[int, ...]:
        return () if first else (0,)

    def find_reusable(first: int) -> PageGroup | None:
        group = old_groups.get(pages[first])
        # If small groups stayed, a growing run would get one for each page.
        if group is None or 2 * len(group.pages) <= GROUP_PAGES or group.run_starts != list_starts(first):
            return None
        return group if group.pages == pages[first : first + len(group.pages)] else None

    groups = []
    first = 0
    while first < len(pages):
        group = find_reusable(first)
        if group is None:
            limit = min(first + GROUP_PAGES, len(pages))
            end = next(filter(find_reusable, range(first + 1, limit)), limit)
            group = PageGroup(pages[first:end], list_starts(first))
        groups.append(group)
        first += len(group.pages)
    return groups
