"""Reads a table as it was before an import or a SQL statement, to predict which of the written rows it will ignore.

The read only begins before the write. Most of its work can wait until the rows are published.
"""

from collections.abc import Callable

from fluvial.errors import FluvialError
from fluvial.stream_apps.views.deployment.table_reader import PendingRead, StoredTableReader
from fluvial.stream_apps.views.tables.stored import StoredTable


class PriorRows:
    """The rows of a table at the creation of this object. Blocking.

    Writing must work without access to the stored table, so only its methods raise a `FluvialError`.

    Attributes:
        may_have_horizon: whether events of the table may have expired.
        unstored_records: how many records the workers had yet to store.
    """

    def __init__(self, open_reader: Callable[[], StoredTableReader]) -> None:
        self._open_reader = open_reader
        self._state: PendingRead | list[StoredTable] | FluvialError
        self.may_have_horizon = True
        self.unstored_records = 0
        try:
            self._state = open_reader().begin_read()
            self.may_have_horizon = self._state.may_have_horizon
            self.unstored_records = self._state.unstored_records
        except FluvialError as error:
            self._state = error

    def read_partitions(self) -> list[StoredTable]:
        """Return all partitions in their order."""
        self._finish()
        if isinstance(self._state, FluvialError):
            raise self._state
        assert isinstance(self._state, list)
        return self._state

    def read_present_horizons(self) -> list[int]:
        """Return the horizon that each partition has by now."""
        self._finish()
        return [partition.table.history.horizon_ms for partition in self._open_reader().read().values()]

    def _finish(self) -> None:
        if isinstance(self._state, PendingRead):
            try:
                self._state = [partition.table for partition in self._state.finish().values()]
            except FluvialError as error:
                self._state = error
