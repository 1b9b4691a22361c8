"""Finds the rows in which the new version of a view differs from the published one. Both have the same layout."""

from collections.abc import Iterator
from contextlib import contextmanager

import pyarrow as pa

from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.layout import ViewLayout
from fluvial.settings import Settings
from fluvial.stream_apps.views.saved.entries import DELETED_MS, KEY_DIGEST, digest_cells
from fluvial.stream_apps.views.saved.merging import EntryMerge, open_merge


class RowDifferences:
    """Two anti-joins on disk: one by primary key, and one by all cells. Add all entries before you read any."""

    def __init__(self, layout: ViewLayout, by_key: EntryMerge, by_cells: EntryMerge) -> None:
        self._layout = layout
        self._by_key = by_key
        self._by_cells = by_cells

    def add_new_rows(self, entries: pa.Table) -> None:
        """Add rows of the new version."""
        self._by_key.add(_without_cells(entries))
        self._by_cells.add_table_rows(self._identify_by_cells(entries))

    def add_replaceable_rows(self, entries: pa.Table) -> None:
        """Add published rows that must go unless the new version has their primary key."""
        self._by_key.add_table_rows(entries)

    def add_trusted_rows(self, entries: pa.Table) -> None:
        """Add published rows that need not be written again if the new version has the same cells."""
        self._by_cells.add(_without_cells(self._identify_by_cells(entries)))

    def read_upserts(self) -> Iterator[pa.Table]:
        """Yield the new rows that are added or changed."""
        return self._by_cells.read_unknown_rows()

    def read_deletions(self) -> Iterator[pa.Table]:
        """Yield the published rows that the new version lacks."""
        return self._by_key.read_unknown_rows()

    def _identify_by_cells(self, entries: pa.Table) -> pa.Table:
        digests = digest_cells(self._layout, entries, tuple(self._layout.cql_types))
        return entries.set_column(entries.schema.get_field_index(KEY_DIGEST), KEY_DIGEST, digests)


def _without_cells(entries: pa.Table) -> pa.Table:
    return entries.select([KEY_DIGEST, VERSION, DELETED_MS])


@contextmanager
def open_differences(settings: Settings, layout: ViewLayout) -> Iterator[RowDifferences]:
    """Provide an empty comparison; raises like `open_merge`."""
    with open_merge(settings) as by_key, open_merge(settings) as by_cells:
        yield RowDifferences(layout, by_key, by_cells)
