"""SQL scans that read a view's saved rows instead of Cassandra, if they would read a large part of the view.

A `ViewReader` brings the saved rows up to date from the result topic. Each scan here wraps a ``stored`` scan of Cassandra, and
falls back to it if the files are not available. Kafka is only contacted once a scan is known to be large. Both kinds of scan
yield cells.
"""

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

import pyarrow as pa

from fluvial.base.results.layout import ViewLayout
from fluvial.errors import LostFileError, StorageError
from fluvial.serving.sql.sources import Advance, TableScan
from fluvial.serving.sql.views.saved_readers import LazyViewReader
from fluvial.serving.sql.views.tables import keep_files
from fluvial.serving.sql.views.workloads import ScanSize

if TYPE_CHECKING:
    from fluvial.stream_apps.views.saved.current import CurrentRows

# Smaller views are always read in Cassandra, which returns this many rows in its first page.
FEW_ROWS = 5_000
# A statement that selects fewer rows by their time, or by a part of their key, reads them in Cassandra.
FEW_SELECTED_ROWS = 50_000
# Larger than the batches from Cassandra, because each batch costs a request from DuckDB's process.
BATCH_ROWS = 65_536


class _SavedScan(TableScan):
    """Replaces a scan of Cassandra, and counts against the statement's limit of rows as that scan would.

    It may yield more rows, which the statement's conditions then remove.
    """

    def __init__(self, stored: TableScan, reader: LazyViewReader, layout: ViewLayout, columns: Sequence[str]) -> None:
        self._stored = stored
        self._reader = reader
        self._layout = layout
        self._columns = columns
        self._rows: CurrentRows | None = None
        self._estimate: float | None = None
        self.most_rows = stored.most_rows
        self.is_estimated = stored.is_estimated

    def estimate_rows(self) -> float:
        return self._stored.estimate_rows() if self._estimate is None else self._estimate

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        # A further use in the statement gets the same saved rows.
        yield from self._choose_source(advance) if self._rows is None else self._read_files(self._rows, advance)

    @abstractmethod
    def _choose_source(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        """Return all rows, either from Cassandra or from the files."""

    def _find_rows(self, workload: ScanSize, advance: Advance) -> "CurrentRows | None":
        rows = self._reader.open().read(self._layout, workload, partial(advance, 0))
        # A result topic that was deleted and created again is empty until `fluvial apply`.
        self._rows = rows if rows is not None and rows.entry_count >= FEW_ROWS else None
        return self._rows

    def _read_files(self, rows: "CurrentRows", advance: Advance) -> Iterator[pa.RecordBatch]:
        reader = self._reader.open()
        has_yielded = False
        try:
            with keep_files(reader.settings, self._layout.name):
                for cells, share in rows.scan(self._columns, partial(advance, 0)):
                    advance(share)
                    for batch in cells.combine_chunks().to_batches(BATCH_ROWS):
                        has_yielded = True
                        yield batch
        except StorageError as error:
            reader.note_failure(error)
            if isinstance(error, LostFileError):
                reader.discard_files(rows)
            if has_yielded:
                raise type(error)(error.message, hint="repeat the statement") from None
            self._rows = None
            yield from self._stored.batches(advance)


class WholeViewScan(_SavedScan):
    """Reads all rows of a view. Unless the view is known to be large, the first page from Cassandra decides the source."""

    def _choose_source(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        is_known_as_large = self._reader.entry_count >= FEW_ROWS
        if is_known_as_large and (rows := self._find_whole_view(self._reader.entry_count, advance)):
            return self._read_files(rows, advance)
        return self._stored.batches(advance) if is_known_as_large else self._begin_in_cassandra(advance)

    def _find_whole_view(self, estimate: float, advance: Advance) -> "CurrentRows | None":
        rows = self._find_rows(ScanSize(estimate), advance)
        self._estimate = rows.entry_count if rows else None
        return rows

    def _begin_in_cassandra(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        shares: list[float] = []
        # The progress of these pages only counts if the scan goes on there.
        report: Advance = shares.append

        def advance_stored(share: float) -> None:
            report(share)
            advance(0)

        batches = self._stored.batches(advance_stored)
        first_batches: list[pa.RecordBatch] = []
        for batch in batches:
            first_batches.append(batch)
            if sum(map(len, first_batches)) >= FEW_ROWS:
                if rows := self._find_whole_view(self._stored.estimate_rows(), advance):
                    return self._read_files(rows, advance)
                break
        report = advance
        advance(sum(shares))
        return chain(first_batches, batches)


class SelectedRowsScan(_SavedScan):
    """Reads the rows that conditions select. It uses the files if the selected partitions are a large part of the view."""

    def estimate_rows(self) -> float:
        if self._estimate is None:
            self._estimate = self._stored.estimate_rows()
        return self._estimate

    def _choose_source(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        is_large = self.most_rows >= FEW_SELECTED_ROWS and self.estimate_rows() >= FEW_SELECTED_ROWS
        if is_large and (rows := self._find_rows(ScanSize(self.estimate_rows(), is_whole_view=False), advance)):
            return self._read_files(rows, advance)
        return self._stored.batches(advance)
