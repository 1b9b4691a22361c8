"""Computes the rows of edited views for `fluvial compare`, by letting DuckDB run their queries over the stored tables.

That is much faster than running their plans, but needs all events of the tables, so none may have expired.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.quoting import quote_name
from fluvial.base.results.layout import carrier_type
from fluvial.operations.audit.views.reference import ViewReference
from fluvial.operations.audit.views.stored_input import scan_table
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.function_registry import watch_memory
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from fluvial.stream_apps.views.tables.stored import StoredTable

ROWS_PER_PART = 100_000


def read_tables(settings: Settings, catalog: Catalog, views: Sequence[PlannedView]) -> dict[str, list[StoredTable]]:
    """Return the present partitions of the tables of some views. A table without a topic has none. Blocking."""
    topics = {table.name: table.topic for view in views for table in view.tables.values()}
    logs = read_logs(settings, topics.values())
    partitions: dict[str, list[StoredTable]] = {name: [] for name in topics}
    for name in (name for name, topic in topics.items() if topic in logs and any(logs[topic].end_offsets)):
        with StoredTableReader(settings, catalog, name) as reader:
            partitions[name] = [partition.table for partition in reader.read().values()]
    return partitions


class QueriedRows:
    """The rows of some views, in a connection of their own. Each of the ``views`` comes after its sources."""

    def __init__(self, connection: Any, views: Sequence[PlannedView], report: ReportProgress) -> None:
        self._connection = connection
        self._views = views
        self._report = report

    def compute(self, partitions: Mapping[str, Sequence[StoredTable]], now_ms: int) -> None:
        """Run all queries over the result of `read_tables`.

        Raises:
            duckdb.Error, ViewMemoryError: a query fails, where workers would only leave out some rows.
            FluvialError: a file cannot be read.
        """
        tables = {table.name: table for view in self._views for table in view.tables.values()}
        declared = {one.name: one for view in self._views for one in (*view.upstream, view.declared)}
        reference = ViewReference(self._connection, tables.values(), declared.values())
        reference.set_clock(now_ms)
        for name, table in tables.items():
            reference.replace_rows(table, scan_table(name, partitions[name], self._report))
        with watch_memory():
            for view in self._views:
                self._report(ProgressUpdate(view.name, "computing its new rows"))
                reference.store_view(view.name)

    def read_values(self, view: PlannedView) -> Iterator[pa.Table]:
        """Yield the rows of a view in parts."""
        names = {quote_name(column.name): carrier_type(column.type) for column in view.columns}
        columns = ", ".join(f"{name}::{sql_type} AS {name}" for name, sql_type in names.items())
        result = self._connection.sql(f"FROM {quote_name(view.name)} SELECT {columns}")
        return (pa.Table.from_batches([batch]) for batch in result.to_arrow_reader(ROWS_PER_PART))
