"""Drops expired rows from runs that are not sorted by time, without rewriting whole runs each time the horizon advances.

If keys are hashes, every page of a run has some of its oldest rows. So an expiry step (`Store.drop_expired`) that must rewrite
two neighbouring pages divides their rows by time instead of by key. The run then has two layers, and the next steps leave the
newer one alone:

    keys a-m, days 1-100                 keys a-z, days 2-50
    keys n-z, days 1-100     become      keys a-z, days 51-100

The older layer is halved again at the next step, and so on. A row is thus copied a logarithmic number of times, and still goes at
the step at which it expires. The run has the same rows as without layers, so counts, merges and all output are the same too.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, Access
from fluvial.stream_apps.views.storage.changes import consolidate, numbers_of, take_rows
from fluvial.stream_apps.views.storage.hashing import positions_of
from fluvial.stream_apps.views.storage.runs import Page
from fluvial.stream_apps.views.storage.sections import Run

# A lookup searches one page of each layer, so a run with this many layers gets no further ones.
MAX_LAYERS = 8
# A page that loses a greater share of its rows at one step will soon be gone anyway.
MAX_EXPIRED_SHARE = 1 / 8
_LEAST_TIME = -(1 << 63)

# Returns the pages for some sorted rows.
Cut = Callable[[pa.Table], list[Page]]
# Returns a mask of the rows to drop.
Select = Callable[[pa.Table], Mask]


@dataclass(frozen=True, slots=True)
class Expiry:
    """The rows that a step of the horizon drops.

    Attributes:
        column: the column with the time of each row. The ids of events can serve as times, because they mostly ascend with time.
        bounds: the ascending ranges of expired times. The first time of each range is followed by its exclusive end.
        select: returns a mask of the rows to drop. It is only needed if some rows within the ranges must stay.
    """

    column: str
    bounds: I64
    select: Select | None = None

    @classmethod
    def before(cls, column: str, time: int, select: Select | None = None) -> "Expiry":
        """Return an expiry that drops the rows before a time."""
        return cls(column, np.array([_LEAST_TIME, max(time, _LEAST_TIME)], np.int64), select)

    @property
    def end_position(self) -> float:
        """The position from which no row expires. It is infinite unless the rows expire by their positions."""
        return int(self.bounds[-1]) if self.column == POSITION else inf

    def read_times(self, rows: pa.Table) -> I64:
        """Return the time of each row."""
        if self.column in (POSITION, ID):
            return numbers_of(rows, self.column)
        return positions_of(rows, Access(position=self.column))

    def find_expired(self, rows: pa.Table, times: I64) -> Mask:
        """Return a mask of the expired rows."""
        return self.select(rows) if self.select else self.bounds.searchsorted(times, "right") % 2 == 1

    def note_times(self, page: Page, times: I64) -> None:
        """Remember the range of a page's times, for `decide_unread`."""
        page.known_times[self.column] = (int(times.min()), int(times.max()))

    def decide_unread(self, page: Page) -> list[Page] | None:
        """Return what remains of a page, if its known times show that all rows stay or all expire. Otherwise return None."""
        if self.column == POSITION:
            extremes = (page.least_position, page.greatest_position)
        elif self.column in page.known_times:
            extremes = page.known_times[self.column]
        else:
            return None
        first_range, last_range = self.bounds.searchsorted(extremes, "right").tolist()
        if first_range != last_range:
            return None
        if first_range % 2 == 0:
            return [page]
        return None if self.select else []


class _Remainder(NamedTuple):
    """The rows of a page that have not expired.

    ``is_long_lived`` says whether the next steps of the horizon will probably leave at least half of these rows alone.
    """

    rows: pa.Table
    is_long_lived: bool


def expire_run(run: Run, expiry: Expiry, columns: Sequence[str], cut: Cut) -> list[Page]:
    """Return the pages of a run without its expired rows."""

    def write(rows: pa.Table) -> list[Page]:
        new_pages = cut(rows)
        times = expiry.read_times(rows)
        for page in new_pages:
            expiry.note_times(page, times[: page.rows])
            times = times[page.rows :]
        return new_pages

    # A removal and an addition of one key may be in different pages, whose order must then stay.
    can_add_layer = len(run.pages) > 1 and not run.removals and count_layers(run.pages) < MAX_LAYERS
    pages: list[Page] = []
    unpaired_rows: pa.Table | None = None
    for page in run.pages:
        if (remaining_pages := expiry.decide_unread(page)) is not None:
            pages += remaining_pages
        elif (remainder := _filter_page(page, expiry, columns)) is None:
            pages.append(page)
        elif not can_add_layer or not remainder.is_long_lived:
            pages += write(remainder.rows)
        elif unpaired_rows is None:
            unpaired_rows = remainder.rows
        else:
            for half in _halve_by_time(consolidate(pa.concat_tables([unpaired_rows, remainder.rows])), expiry):
                pages += write(half)
            unpaired_rows = None
    if unpaired_rows is not None:
        pages += write(unpaired_rows)
    return sorted(pages, key=lambda page: page.last_key)


def count_layers(pages: Sequence[Page]) -> int:
    """Return the greatest number of pages whose key ranges overlap. The pages must be in the order of their last keys."""
    layers = 0
    ended_pages = 0
    for begun_pages, first_key in enumerate(sorted(page.first_key for page in pages), 1):
        while pages[ended_pages].last_key < first_key:
            ended_pages += 1
        layers = max(layers, begun_pages - ended_pages)
    return layers


def _filter_page(page: Page, expiry: Expiry, columns: Sequence[str]) -> _Remainder | None:
    """Return the rows of a page that have not expired, or None if no row has expired."""
    rows = page.open(columns)
    times = expiry.read_times(rows)
    expiry.note_times(page, times)
    is_expired = expiry.find_expired(rows, times)
    if not is_expired.any():
        return None
    loses_few = is_expired.mean() <= MAX_EXPIRED_SHARE
    newer_rows = np.count_nonzero(times > times[is_expired].max())
    return _Remainder(take_rows(rows, ~is_expired), bool(loses_few and 2 * newer_rows > len(rows)))


def _halve_by_time(rows: pa.Table, expiry: Expiry) -> tuple[pa.Table, pa.Table]:
    times = expiry.read_times(rows)
    middle = len(times) // 2
    is_older = times < np.partition(times, middle)[middle]
    return take_rows(rows, is_older), take_rows(rows, ~is_older)
