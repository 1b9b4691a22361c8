"""Reads the Cassandra tables of views for commands that plan, apply or compare a change. All methods block."""

from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Any

import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.row_versions import generation_of
from fluvial.base.query.tables import stored_layouts
from fluvial.base.query.views.versions import VERSION, scan_versions
from fluvial.base.results.layout import ViewLayout
from fluvial.deployment.provision.alterations import TableChange, compare_table
from fluvial.deployment.provision.tables import TableDefinitions
from fluvial.stream_apps.plan.results import TableSpec


class KeyspaceReader:
    """Reads the tables of a keyspace, which may be missing. Methods raise `QueryError` if Cassandra does not answer."""

    def __init__(self, session: Any, keyspace: str) -> None:
        self.session = session
        self.keyspace = keyspace
        self._layouts = stored_layouts(session, keyspace)

    def has_table(self, name: str) -> bool:
        """Return whether a table exists, also one that is not a view's."""
        return self._definitions.find(name) is not None

    def is_view(self, name: str) -> bool:
        """Return whether a table is that of a view."""
        return name in self._layouts

    def layout_of(self, name: str) -> ViewLayout | None:
        """Return the layout of a table, if it is that of a view."""
        return self._layouts.get(name)

    def has_columns(self, name: str, columns: Iterable[str]) -> bool:
        """Return whether a table has all of some columns. Its layout cannot tell, because an alteration updates that last."""
        table = self._definitions.find(name)
        return table is not None and all(column in table.columns for column in columns)

    def compare_table(self, spec: TableSpec, generation: int) -> TableChange:
        """Return how a table must be altered to match ``spec``, before it gets rows of ``generation`` or a higher one."""
        return compare_table(self.session, self.keyspace, self._definitions.find(spec.name), spec, generation)

    @cached_property
    def _definitions(self) -> TableDefinitions:
        return TableDefinitions(self.session, self.keyspace)

    def scan_view(self, name: str, columns: Iterable[str] = ()) -> Iterator[pa.Table]:
        """Yield the primary keys, versions and some columns of all rows of a view, in batches. A missing view yields nothing."""
        if name in self._layouts:
            yield from scan_versions(self.session, self.keyspace, self._layouts[name], columns)

    def highest_generation(self, name: str) -> int | None:
        """Return the highest generation among the rows of a view, or None if it has no rows. This reads the whole table."""
        generations = [generation_of(int(numbers(rows, VERSION).max())) for rows in self.scan_view(name)]
        return max(generations, default=None)


def numbers(rows: pa.Table, column: str) -> I64:
    """Return a column of integers or times; rows that were written by hand may lack values, which become 0."""
    values: I64 = rows[column].fill_null(0).to_numpy()
    return values
