"""Finds and deletes the rows of an id in the Cassandra tables of views, and its keys in the catalogue of series.

The `Subject` has the ids of `fluvial erase` and their field. Workers delete the rows of declared views, because only they know
all rows that are derived from the id. A deletion from outside could also hide a row that they consider written. Frozen rows, and
tables that no view writes any more, are cleaned here.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
from cassandra.concurrent import execute_concurrent_with_args

from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.columnar.records import Mask
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.query import key_text, parse_key
from fluvial.base.query.cells import to_driver
from fluvial.base.query.tables import all_series, catalogues_of
from fluvial.base.query.views.versions import VERSION, scan_versions
from fluvial.base.results.layout import ViewLayout
from fluvial.operations.erase.alerts import CONCURRENCY
from fluvial.operations.erase.topics import Subject
from fluvial.sinks.series_catalogue import delete_series


def find_rows_with_id(cells: pa.Table, columns: Iterable[str], subject: Subject) -> Mask:
    """Return which rows have one of the ids in one of the columns."""
    has_id = np.zeros(len(cells), np.bool_)
    for name in columns:
        has_id |= subject.find_in_arrow(cells[name].combine_chunks())
    return has_id


class SubjectView:
    """The Cassandra table of one view, whose ``columns`` can have the id. Blocking; raises the driver's errors."""

    def __init__(self, session: Any, layout: ViewLayout, columns: Sequence[str], subject: Subject) -> None:
        self._session = session
        self._layout = layout
        self._columns = [name for name in columns if name in dict(layout.columns)]
        self._subject = subject

    @property
    def can_have_id(self) -> bool:
        """Whether any of its columns can have the id."""
        return bool(self._columns)

    def find_rows(self) -> list[dict[str, Any]]:
        """Return the primary key and the version of each row with the id."""
        return [row for cells in self.scan_rows(()) for row in cells.to_pylist()]

    def scan_rows(self, columns: Iterable[str]) -> Iterator[pa.Table]:
        """Yield the rows with the id in parts, with their primary keys, their versions and some further columns."""
        if not self._columns:
            return
        for cells in scan_versions(self._session, self._session.keyspace, self._layout, [*self._columns, *columns]):
            yield self.select_rows(cells)

    def select_rows(self, cells: pa.Table) -> pa.Table:
        """Return the rows that have the id."""
        return cells.filter(find_rows_with_id(cells, self._columns, self._subject))

    def delete_rows(self, rows: Iterable[Mapping[str, Any]]) -> None:
        """Delete the stored versions of rows from `find_rows`. A view that is declared again continues with higher ones."""
        primary_key = (*self._layout.partition_key, *self._layout.clustering)
        where = " AND ".join(f"{protect_name(name)} = ?" for name in primary_key)
        table = f"{protect_name(self._session.keyspace)}.{protect_name(self._layout.name)}"
        statement = self._session.prepare(f"DELETE FROM {table} USING TIMESTAMP ? WHERE {where}")  # noqa: S608 (quoted)
        types = self._layout.cql_types
        values = [(row[VERSION], *(to_driver(row[name], types[name]) for name in primary_key)) for row in rows]
        execute_concurrent_with_args(self._session, statement, values, CONCURRENCY)

    def find_series(self) -> dict[str, int]:
        """Return the id's entries in the catalogue of series, each with its last hour in epoch ms."""
        return self._select_series(self._columns, self._subject.has)

    def find_computed_series(self, columns: Sequence[str]) -> dict[str, int]:
        """Return the entries that name the id in a computed key column. Those that still have rows are of similar ids."""
        series = self._select_series(columns, self._subject.is_named_in)
        for cells in scan_versions(self._session, self._session.keyspace, self._layout) if series else ():
            for key in zip(*(cells[name].to_pylist() for name in self._layout.key), strict=True):
                series.pop(key_text(key), None)
        return series

    def _select_series(self, columns: Sequence[str], has_id: Callable[[str], bool]) -> dict[str, int]:
        keyspace = self._session.keyspace
        positions = [position for position, name in enumerate(self._layout.key) if name in columns]
        if not positions or self._layout.time is None or not catalogues_of(self._session, keyspace):
            return {}
        return {
            text: ms_from_datetime(last_seen) if last_seen else 0
            for text, _, last_seen in all_series(self._session, keyspace, table=self._layout.name)
            if any(has_id(part) for position, part in enumerate(parse_key(text)) if position in positions)
        }

    def delete_series(self, series: Mapping[str, int]) -> None:
        """Delete the entries that `find_series` or `find_computed_series` has returned."""
        for text, last_ms in series.items():
            # The catalogue writes first hours with small positive timestamps, which the deletion must cover too.
            delete_series(self._session, self._session.keyspace, self._layout.name, text, max(last_ms, 365 * DAY_MS))
