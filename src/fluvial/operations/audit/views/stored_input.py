"""Gives `fluvial audit` the stored rows of a table, where the records in Kafka do not suffice to compute its views.

The rows go into a `ViewReference`, the DuckDB database in which the audit runs a view's query, one file at a time.
"""

from collections.abc import Iterator, Sequence

import pyarrow as pa

from fluvial.base.diagnostics.progress import ProgressMeter, ReportProgress
from fluvial.errors import CheckpointError
from fluvial.operations.audit.views.reference import ViewReference
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import lease_files
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader, TablePartition
from fluvial.stream_apps.views.tables.completeness import REPAIR_HINT, TableLacks
from fluvial.stream_apps.views.tables.stored import StoredTable


class StoredInput:
    """Reads the stored rows of a table instead of its records. Blocking.

    Its methods raise a `FluvialError` if a server or a file cannot be read.
    """

    def __init__(self, settings: Settings, catalog: Catalog, name: str, report: ReportProgress) -> None:
        self._settings = settings
        self._catalog = catalog
        self._table = catalog.tables[name]
        self._report = report
        self._total_offsets = 0
        self._lacks: TableLacks
        #: The rows that it has read lack the events before this time, unless it is 0.
        self.horizon_ms = 0

    def read_history(self, reference: ViewReference) -> None:
        """Add the rows that the table has after all acknowledged records."""
        self.read_news(reference)

    def require_fields(self, fields: Sequence[str]) -> None:
        """Raise a `CheckpointError` if the rows that were read lack records, or values of some fields."""
        if descriptions := self._lacks.describe(fields):
            raise CheckpointError(
                f"table {self._table.name} lacks {'; and '.join(descriptions)}",
                hint=f"set worker.archive to an archive that has all its records. {REPAIR_HINT}",
            )

    def read_news(self, reference: ViewReference) -> int:
        """Replace the rows if the log has grown, and return by how many offsets."""
        table = self._table
        with lease_files(self._settings), StoredTableReader(self._settings, self._catalog, table.name) as reader:
            partitions = reader.read().values()
            tables = [partition.table for partition in partitions]
            self._lacks = reader.find_lacks(tables)
            self.horizon_ms = max(one.history.horizon_ms for one in tables)
            new_offsets = sum(map(_count_read_offsets, partitions)) - self._total_offsets
            if new_offsets:
                self._set_rows(reference, scan_table(table.name, tables, self._report))
        self._total_offsets += new_offsets
        return new_offsets

    def _set_rows(self, reference: ViewReference, parts: Iterator[pa.Table]) -> None:
        reference.replace_rows(self._table, parts)


class SplitRowsInput(StoredInput):
    """Reads only the rows whose records are in several partitions, because only the router has known their order.

    `StoredInput` reads the table. Only the way in which the rows enter the reference differs.
    """

    def _set_rows(self, reference: ViewReference, parts: Iterator[pa.Table]) -> None:
        reference.choose_split_rows(self._table, parts)


def scan_table(name: str, partitions: Sequence[StoredTable], report: ReportProgress) -> Iterator[pa.Table]:
    """Yield the rows of a stored table in parts, and report the progress."""
    meter = ProgressMeter(report, f"table {name}", "rows", sum(one.store.count_rows() for one in partitions))
    for partition in partitions:
        for rows in partition.scan():
            yield rows
            meter.add(len(rows))
    meter.finish()


def _count_read_offsets(partition: TablePartition) -> int:
    """Return a sum that grows with each record. It includes the origin's offsets, because one pack can have many records."""
    return partition.next_offset + sum(partition.table.history.origin_offsets)
