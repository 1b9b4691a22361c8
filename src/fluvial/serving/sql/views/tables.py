"""Lets SQL statements read stored tables.

A reader takes the files from the workers' checkpoints, and adds the newer records from Kafka. Only a statement that scans such a
table connects to Kafka, and loads the decoder. A "lease", unrelated to that of commands, keeps workers from deleting replaced
files while a long statement reads them. `TableLacks` describes records and columns that the table is missing, for warnings.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import TYPE_CHECKING

import pyarrow as pa

from fluvial.errors import FluvialError
from fluvial.serving.sql.demands import Demand
from fluvial.serving.sql.sources import Advance, Permissions, Source, TableScan
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.grammar import open_parser_cursor
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import ID, POSITION
from fluvial.stream_apps.views.saved.turns import take_turn

if TYPE_CHECKING:
    from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
    from fluvial.stream_apps.views.tables.completeness import TableLacks
    from fluvial.stream_apps.views.tables.stored import StoredTable

log = logging.getLogger(__name__)

# Workers keep replaced files for some minutes, so shorter statements need no lease, nor the right to write one.
LEASE_AFTER_SECONDS = 150.0
# Only a read notices an erasure, so an unused reader must not keep its rows for long.
IDLE_SECONDS = 300.0


@contextmanager
def keep_files(settings: Settings, name: str) -> Iterator[None]:
    """Keep workers from deleting the files of a table or view during a block, by taking a lease once the block lasts long.

    A timer thread takes the lease, because the consumer of a result may pause at any time.
    """
    has_ended = threading.Event()
    timer = threading.Timer(LEASE_AFTER_SECONDS, _hold_lease, [settings, name, has_ended])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        has_ended.set()
        timer.join()


def _hold_lease(settings: Settings, name: str, has_ended: threading.Event) -> None:
    from fluvial.stream_apps.checkpoints.opening import lease_files

    try:
        with lease_files(settings):
            has_ended.wait()
    except FluvialError as error:
        log.warning("workers may remove files of %s that a long statement reads: %s", name, error)


class StoredTableSource(Source):
    """The rows of a table as views see them. Thread-safe: statements share one reader, but scan at the same time."""

    def __init__(self, settings: Settings, catalog: Catalog, name: str) -> None:
        table = catalog.tables[name]
        self._settings = settings
        self._catalog = catalog
        self._name = name
        self.key = tuple(dict.fromkeys(filter(None, (table.key, *table.scope_columns))))
        self.time = None if table.primary_key else table.time
        self.sql_types = {column.name: column.type for column in table.columns}
        with open_parser_cursor() as cursor:
            nulls = ", ".join(f"NULL::{sql_type}" for sql_type in self.sql_types.values())
            arrow_types = cursor.sql(f"SELECT {nulls}").to_arrow_table().schema.types
        self.schema = pa.schema(zip(self.sql_types, arrow_types, strict=True))
        self._lock = threading.Lock()
        self._reader: StoredTableReader | None = None
        self._idle_timer = threading.Timer(IDLE_SECONDS, self.close)

    def keep_files(self) -> AbstractContextManager[None]:
        return keep_files(self._settings, self._name)

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> TableScan:
        """Bring the table up to date, and choose the files."""
        from fluvial.serving.sql.views.table_scans import StoredTableScan

        partitions, lacks = self.read_partitions(partial(advance, 0))
        scan = StoredTableScan(partitions, self.schema, demand, permissions.prefix)
        scan.warnings = tuple(f"the result may lack {text}" for text in lacks.describe(demand.columns))
        return scan

    def read_partitions(self, check: Callable[[], None]) -> "tuple[list[StoredTable], TableLacks]":
        """Return the current partitions in their order, and what they lack. ``check`` can end that with an exception."""
        with take_turn(self._lock, check):
            try:
                return self._read(check)
            finally:
                self._close_when_idle()

    def close(self) -> None:
        """Drop the reader, unless a statement is using it. The next scan opens another."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            self._idle_timer.cancel()
            if self._reader is not None:
                self._reader.close()
                self._reader = None
        finally:
            self._lock.release()

    def _read(self, check: Callable[[], None]) -> "tuple[list[StoredTable], TableLacks]":
        from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader

        if self._reader is None:
            self._reader = StoredTableReader(self._settings, self._catalog, self._name)
        self._reader.check = check
        tables = [partition.table for partition in self._reader.read().values()]
        return tables, self._reader.find_lacks(tables)

    def _close_when_idle(self) -> None:
        self._idle_timer.cancel()
        self._idle_timer = threading.Timer(IDLE_SECONDS, self.close)
        self._idle_timer.daemon = True
        self._idle_timer.start()


class DeletableEventsSource(StoredTableSource):
    """A table of events as a ``DELETE`` has read it, with `ID` and `POSITION` as further columns."""

    #: Its partitions and what they lack. The caller sets this before a scan.
    content: "tuple[list[StoredTable], TableLacks]"

    def __init__(self, settings: Settings, catalog: Catalog, name: str) -> None:
        super().__init__(settings, catalog, name)
        self.schema = pa.schema([*self.schema, (ID, pa.int64()), (POSITION, pa.int64())])

    def read_partitions(self, check: Callable[[], None]) -> "tuple[list[StoredTable], TableLacks]":
        return self.content
