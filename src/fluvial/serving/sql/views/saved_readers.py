"""Creates the readers of views' saved rows only when they are needed.

Large scans and searches for keys read them instead of Cassandra. Importing this module loads neither DuckDB nor the Avro decoder.
"""

import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING

from fluvial.settings import Settings

if TYPE_CHECKING:
    from fluvial.serving.sql.views.view_reader import ViewReader


class LazyViewReader:
    """Creates the `ViewReader` of a view at its first use. Thread-safe.

    Importing the reader takes longer than reading a small view in Cassandra.
    """

    def __init__(self, settings: Settings, view: str) -> None:
        self._settings = settings
        self._view = view
        self._reader: ViewReader | None = None
        self._lock = threading.Lock()

    @property
    def entry_count(self) -> int:
        """The number of row versions and deletions that the last read found; 0 if there was no read recently."""
        return self._reader.entry_count if self._reader else 0

    @property
    def key_count(self) -> int:
        """The number of keys in its index."""
        return self._reader.key_index.key_count if self._reader else 0

    def open(self) -> "ViewReader":
        """Return the reader."""
        from fluvial.serving.sql.views.view_reader import ViewReader  # loads the decoder

        with self._lock:
            self._reader = self._reader or ViewReader(self._settings, self._view)
            return self._reader

    def close(self) -> None:
        """Free what it has in memory and in temporary files."""
        if self._reader is not None:
            self._reader.close()


def list_view_readers(settings: Settings, declared_views: Iterable[str]) -> dict[str, LazyViewReader]:
    """Return the readers by view. They follow Kafka, so they should outlive statements."""
    # An erasure deletes the rows of an undeclared view only in its table, and not in its result topic.
    return {view: LazyViewReader(settings, view) for view in declared_views if settings.storage.url}
