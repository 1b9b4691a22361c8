"""Reads the published rows of a view while its workers go on changing them, for `fluvial compare` and `fluvial apply`.

The rows are merged from entries, which a hash of the primary key (`KEY_DIGEST`) assigns to their rows. Entries come from the
view's result topic, together with either its saved rows or a scan of its Cassandra table.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.results.layout import ViewLayout
from fluvial.base.results.rows import find_expired
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.errors import StorageError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.views.saved.entries import KEY_DIGEST, convert_scanned_rows, describe_entries, find_tombstones
from fluvial.stream_apps.views.saved.history import AddEntries, read_declared_history
from fluvial.stream_apps.views.saved.merging import EntryMerge

# Cassandra's pages and Kafka's batches are small, and each statement has a fixed cost.
ROWS_PER_PART = 100_000


class PublishedRows:
    """The rows that a view's Cassandra table has once the sinks have caught up. Blocking; methods raise `FluvialError`.

    Call `read_all` first. Then call `catch_up` just before reading the view's input tables, and `note_changes` just after. This
    tells which rows have changed meanwhile, and so may match the input in either version. ``merge`` keeps the newest entry of
    each row.
    """

    def __init__(self, settings: Settings, layout: ViewLayout, merge: EntryMerge) -> None:
        self._settings = settings
        self._layout = layout
        self._merge = merge
        self._waiting_entries: list[pa.Table] = []
        self._changes: list[pa.Table] = []

    def read_all(self, stored: KeyspaceReader) -> None:
        """Read all rows: from the saved rows and the result topic if these are complete, or else by a slow scan of Cassandra."""
        settings = self._settings
        layout = self._layout
        history = read_declared_history(settings, open_checkpoints(settings).storage, layout)
        # An erasure deletes the rows of a removed view only in its Cassandra table.
        if history.is_settled and not history.gap and history.saved.layout == layout:
            # Workers may replace the files meanwhile. The newer entries come first, so those that were read stay right.
            with suppress(StorageError):
                history.read_entries(self._add)
                self._history = history
                return
        for cells in stored.scan_view(layout.name, layout.cql_types):
            self._add(convert_scanned_rows(layout, cells))
        # The topic has what the sinks have written during that scan, and what they have yet to write.
        self._history = read_declared_history(settings, None, layout)
        if self._history.is_settled:
            self._history.read_topic(self._add)

    def catch_up(self) -> None:
        """Add all that was published until now."""
        for entries in self._changes:
            self._add(entries)
        self._changes = []
        self._read_newer(self._add)

    def note_changes(self) -> None:
        """Note what was published since `catch_up`."""
        self._read_newer(self._changes.append)

    def read_cells(self) -> Iterator[tuple[pa.Table, pa.Table]]:
        """Yield the rows as of `catch_up` in batches, each paired with versions of the rows that have changed since.

        The first pair has no rows, but all newer versions. Each further pair has a batch, and those of its rows that have
        changed.
        """
        self._flush()
        changes = self._join_changes()
        changed_digests = changes[KEY_DIGEST].combine_chunks()
        yield changes.slice(0, 0), changes.filter(~find_tombstones(changes))
        for entries in self._merge.read_rows():
            cells = entries.filter(~find_expired(self._layout, entries, self._settings.clients.now_ms()))
            yield cells, cells.filter(pc.is_in(cells[KEY_DIGEST], changed_digests))

    def read_latest_changes(self) -> pa.Table:
        """Return the last version of each row that has changed since `catch_up`, unless it was deleted."""
        changes = self._join_changes()
        digests = pa.table({KEY_DIGEST: changes[KEY_DIGEST], "position": np.arange(len(changes))})
        latest = changes.take(digests.group_by(KEY_DIGEST).aggregate([("position", "max")])["position_max"])
        return latest.filter(~find_tombstones(latest))

    def _join_changes(self) -> pa.Table:
        return pa.concat_tables([describe_entries(self._layout).empty_table(), *self._changes])

    def _read_newer(self, add: AddEntries) -> None:
        history = self._history
        log = read_logs(self._settings, [history.topic]).get(history.topic, Log())
        self._history = replace(history, saved=replace(history.saved, next_offsets=history.log.end_offsets), log=log)
        self._history.read_topic(add)

    def _add(self, entries: pa.Table) -> None:
        self._waiting_entries.append(entries)
        if sum(map(len, self._waiting_entries)) >= ROWS_PER_PART:
            self._flush()

    def _flush(self) -> None:
        if self._waiting_entries:
            self._merge.add(pa.concat_tables(self._waiting_entries).combine_chunks())
            self._waiting_entries = []
