"""Computes, formats and remembers the entries that a sink adds to a view's index of buckets.

The index lets readers skip empty buckets. Keys are hashed into `GROUPS` groups, and an "entry" says that some key of a group has
had rows in a bucket. `SeriesCatalogue` stores the entries as rows of the catalogue of series.

An entry is one int64 here: the bucket in days since 1970, times `GROUPS`, plus the group.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.query.cells import decoded
from fluvial.base.query.key_ranges import KeyRange
from fluvial.base.query.plan import QueryTable, key_text
from fluvial.base.query.table_reader import CqlSelect, KeyRangeReader
from fluvial.base.query.views.bucket_index import GROUPS, find_group, format_entry

NO_ENTRIES = np.empty(0, np.int64)


def list_entries(days: I64, key_numbers: I64, groups: I64) -> I64:
    """Return the distinct entries of some rows, ascending.

    ``days`` has the bucket of each row, and ``key_numbers`` the number of its key. ``groups`` has the group of each key.
    """
    if days.min() == days.max():  # as usual; there are fewer keys than rows
        return np.unique(groups) + int(days[0]) * GROUPS
    return np.unique(days.astype(np.int64) * GROUPS + groups[key_numbers])


def format_entries(entries: I64) -> list[bytes]:
    """Return each entry as the text that is stored in the catalogue's column ``series``."""
    days, groups = np.divmod(entries, GROUPS)
    return [
        format_entry(*entry).encode()
        for entry in zip(groups.tolist(), days.astype("datetime64[D]").tolist(), strict=True)
    ]


def scan_entries(session: Any, table: QueryTable) -> Iterator[I64]:
    """Yield the entries for all Cassandra partitions of a view, page by page. Blocking; raises `DRIVER_ERRORS`."""
    names = table.token_columns
    for page in KeyRangeReader(session, CqlSelect(table, names, is_distinct=True)).read(KeyRange()):
        if not page.rows:
            continue
        cells = dict(zip(names, decoded([page], [(name, table.cell_types[name]) for name in names]), strict=True))
        keys = zip(*(cells[name].to_pylist() for name, _ in table.key), strict=True) if table.key else [()] * page.rows
        groups = np.array([find_group(key_text(key).encode()) for key in keys])
        days = np.asarray(cells[str(table.bucket_column)]).astype("datetime64[D]").view(np.int64)
        yield np.unique(days * GROUPS + groups)


class WrittenEntries:
    """The entries that this process has written, in 4 KiB for each view and bucket. Its methods take ascending entries."""

    def __init__(self) -> None:
        self._groups = defaultdict[tuple[str, int], Mask](lambda: np.zeros(GROUPS, np.bool_))

    def select_new(self, table: str, entries: I64) -> I64:
        """Return the entries that are not written yet."""
        parts = [day * GROUPS + groups[~self._groups[table, day][groups]] for day, groups in _split_by_bucket(entries)]
        return np.concatenate([NO_ENTRIES, *parts])

    def add(self, table: str, entries: I64) -> None:
        """Remember that some entries are written."""
        for day, groups in _split_by_bucket(entries):
            self._groups[table, day][groups] = True


def _split_by_bucket(entries: I64) -> Iterator[tuple[int, I64]]:
    days, groups = np.divmod(entries, GROUPS)
    distinct_days, starts = np.unique(days, return_index=True)
    return zip(distinct_days.tolist(), np.split(groups, starts[1:]), strict=False)
