"""The database in which the views of one audit are computed. It keeps the records of a table for all views that read it."""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from fluvial.operations.audit.views.inputs import TableInput
from fluvial.operations.audit.views.reference import ViewReference
from fluvial.operations.audit.views.stored_input import StoredInput
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.database import open_database


class AuditWorkspace:
    """A DuckDB database in a temporary folder. Blocking. Its attributes and `read_history` may only be used within `open`.

    ``reference`` has the records of the tables in that ``database``, and runs the queries of views over them.
    """

    database: Any
    reference: ViewReference

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._resources: ExitStack | None = None
        # The inputs whose records the reference has, by table.
        self._inputs: dict[str, TableInput] = {}

    @contextmanager
    def open(self) -> Iterator[None]:
        """Work on one view. An error may leave a part of some records behind, so the next view then begins without any."""
        if self._resources is None:
            resources = self._resources = ExitStack()
            folder = resources.enter_context(tempfile.TemporaryDirectory(prefix="fluvial-audit-"))
            memory_bytes = self._settings.worker.view_memory_mb << 20
            self.database = resources.enter_context(closing(open_database(memory_bytes, folder)))
            self.reference = ViewReference(self.database, ())
        try:
            yield
        except BaseException:
            self.close()
            raise

    def read_history(self, table: SqlTable, source: TableInput | StoredInput) -> None:
        """Give the reference the rows of a table. Only those records are read that it lacks."""
        earlier = self._inputs.pop(table.name, None)
        if not (earlier and isinstance(source, TableInput) and source.continue_after(earlier)):
            self.reference.clear_records(table.name)
        source.read_history(self.reference)
        if isinstance(source, TableInput):
            self.reference.store_rows(table)
            self._inputs[table.name] = source

    def close(self) -> None:
        """Delete the database and its files."""
        if self._resources is not None:
            self._resources.close()
        self._resources = None
        self._inputs = {}
