"""Finds out whether Cassandra has lost rows of a view whose events expire, also if Kafka no longer has these rows.

`fluvial apply` and the checks in `saved_views` use this. It looks up samples of the view's saved rows in its table. Here, a
view's history has a "gap" if some of it is lost, and is "settled" unless the view is removed or being rebuilt. All functions
block, and raise `FluvialError`.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.cassandra import cassandra_errors, connected, prepare_cached
from fluvial.base.cassandra.names import protect_name
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.query.cells import to_driver
from fluvial.base.query.tables import stored_layouts
from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.layout import EXACT
from fluvial.base.results.rows import find_expired, restore_rows
from fluvial.base.transport.groups import GroupProgress
from fluvial.deployment.stores.losses import LOST_SHARE
from fluvial.deployment.stores.rows import SAMPLE_RECORDS
from fluvial.deployment.stores.sink_progress import has_sink_progress, has_table, is_refilling
from fluvial.errors import LostFileError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.runtime.frozen_rows import find_frozen
from fluvial.stream_apps.views.saved.entries import KEY_DIGEST, RESULT_OFFSET, RESULT_PARTITION, find_tombstones
from fluvial.stream_apps.views.saved.folder import SavedRows, retry_if_replaced
from fluvial.stream_apps.views.saved.history import RowHistory, read_declared_history


class _SampledRow(NamedTuple):
    """A saved row, and its version in Cassandra: None if it is not there."""

    digest: bytes
    version: int
    table_version: int | None
    was_frozen: bool

    @property
    def is_missing(self) -> bool:
        return self.table_version is None or self.table_version < self.version


def find_lost_views(
    settings: Settings, storage: FileStorage | None, views: Sequence[PlannedView], deployed_names: Collection[str] = ()
) -> list[str]:
    """Return the names of the views whose tables lack rows. ``deployed_names`` are views that are known to have had a table."""
    # With the consistency of sinks, so that a replica that is behind is no loss.
    with cassandra_errors(), connected(settings.cassandra, "write") as session:
        checks = {view.name: _TableCheck(settings, storage, session, view, deployed_names) for view in views}
        return [name for name, check in checks.items() if retry_if_replaced(check.lacks_rows)]


class _TableCheck:
    """Compares the table of a view with samples of its saved rows."""

    def __init__(
        self,
        settings: Settings,
        storage: FileStorage | None,
        session: Any,
        view: PlannedView,
        deployed_names: Collection[str],
    ) -> None:
        self._is_deployed = view.name in deployed_names
        self._settings = settings
        self._storage = storage
        self._session = session
        self._keyspace = settings.cassandra.keyspace
        self._view = view
        self._layout = view.layout

    def lacks_rows(self) -> bool:
        """Return whether the table has lost rows. If samples cannot tell, the loss of the sinks' progress records decides."""
        name = self._layout.name
        if is_refilling(self._session, self._keyspace, name):
            return True
        history = self._read_history()
        saved = history.saved
        # The progress records go with the keyspace, and not with a table that a rebuild replaces.
        has_lost_progress = not has_sink_progress(self._session, self._keyspace, name, saved.generation)
        if not has_table(self._session, self._keyspace, name):
            has_had_rows = bool(saved.runs) or any(history.log.end_offsets)
            return (has_had_rows or self._is_deployed) and (history.is_settled or has_lost_progress)
        samples = list(self._draw_samples(history))
        if not samples:
            return False
        is_outdated = history.is_settled and history.is_same_log and saved.generation < history.generation
        is_being_altered = not history.is_settled and saved.layout != self._layout
        if is_outdated or is_being_altered:
            return has_lost_progress
        if stored_layouts(self._session, self._keyspace, only=name).get(name) != saved.layout:
            return has_lost_progress or (history.is_settled and not history.gap)
        rows = [self._look_up(saved, sample) for sample in samples]
        if not any(map(_is_mostly_missing, rows)):
            return False
        # Only now, so that the history has every deletion that the table had.
        rows = _drop_changed(self._read_history().skip_lost_files(), rows)
        # A rebuild may follow a set-back of Kafka, whose lost records no offset shows.
        if not history.gap and history.is_settled:
            return any(map(_is_mostly_missing, rows))
        # Unknown records may have deleted any row that was not frozen. But they bring no earlier version back.
        is_set_back = any(row.is_missing and row.table_version is not None for sample in rows for row in sample)
        lacks_frozen_rows = any(_is_mostly_missing([row for row in sample if row.was_frozen]) for sample in rows)
        has_other_loss = has_lost_progress or not history.is_same_log
        return is_set_back or lacks_frozen_rows or (has_other_loss and _is_mostly_missing(rows[-1]))

    def _read_history(self) -> RowHistory:
        return read_declared_history(self._settings, self._storage, self._layout)

    def _draw_samples(self, history: RowHistory) -> Iterator[pa.Table]:
        """Yield the newest and then the oldest rows that sinks have written, of a file of each run and of the last file."""
        saved = history.saved
        if not saved.runs:
            return
        positions = GroupProgress(self._settings.kafka).positions(self._settings.sink.group, [history.topic])
        committed = np.array([max(position.committed, 0) for position in positions])
        for file in dict.fromkeys([*(run[0] for run in saved.runs), saved.files[-1]]):
            with suppress(LostFileError):  # that says nothing about Cassandra
                [entries] = history.read_files([file])
                is_expected = ~find_tombstones(entries)
                is_expected &= ~find_expired(saved.layout, entries, self._settings.clients.now_ms() + HOUR_MS)
                if history.is_same_log:
                    is_expected &= entries[RESULT_OFFSET].to_numpy() < committed[entries[RESULT_PARTITION].to_numpy()]
                if len(entries := entries.filter(is_expected)):
                    for order in ((VERSION, "descending"), (saved.layout.time or VERSION, "ascending")):
                        yield entries.take(pc.sort_indices(entries, [order])[:SAMPLE_RECORDS])

    def _find_frozen(self, saved: SavedRows, sample: pa.Table) -> list[bool]:
        """Return which rows were past the retention of their events when they were saved."""
        saved_ms = saved.saved_ms or saved.merged_ms
        tables = [
            table
            for table in self._view.tables.values()
            if table.has_expiring_rows or (table.time and not table.primary_key)
        ]
        # If none has a retention, any may have had one.
        expiring_tables = [table for table in tables if table.retention_ms] or tables
        horizons = {table.name: saved_ms - table.retention_ms for table in expiring_tables}
        frozen = Completeness(self._view, horizons, {}, self._settings.clients.now_ms()).find_incomplete_rows()
        if frozen is None:
            return [False] * len(sample)
        if (frozen.column, dict(self._layout.columns)[frozen.column]) not in saved.layout.columns:
            return [True] * len(sample)  # that column was edited, and a missed loss is worse than a false one
        return list(find_frozen(restore_rows(saved.layout, sample), frozen))

    def _look_up(self, saved: SavedRows, sample: pa.Table) -> list[_SampledRow]:
        layout = saved.layout
        key = (*layout.partition_key, *layout.clustering)
        table = f"{protect_name(self._keyspace)}.{protect_name(layout.name)}"
        where = " AND ".join(f"{protect_name(name)} = ?" for name in key)
        statement = prepare_cached(self._session, f"SELECT WRITETIME({EXACT}) FROM {table} WHERE {where}")  # noqa: S608
        rows = []
        entries = sample.select([*key, KEY_DIGEST, VERSION]).to_pylist()
        for entry, was_frozen in zip(entries, self._find_frozen(saved, sample), strict=True):
            values = [to_driver(entry[name], layout.cql_types[name]) for name in key]
            stored = self._session.execute(statement, values).one()
            table_version = None if stored is None else stored[0] or 0
            rows.append(_SampledRow(entry[KEY_DIGEST], entry[VERSION], table_version, was_frozen))
        return rows


def _is_mostly_missing(rows: Sequence[_SampledRow]) -> bool:
    return sum(row.is_missing for row in rows) > LOST_SHARE * len(rows)


def _drop_changed(history: RowHistory, samples: Sequence[Sequence[_SampledRow]]) -> list[list[_SampledRow]]:
    """Return the samples without the rows that were deleted or replaced since."""
    digests = pa.array([row.digest for sample in samples for row in sample], pa.binary())
    newest: dict[bytes, tuple[int, bool]] = {}

    def add(entries: pa.Table) -> None:
        entries = entries.filter(pc.is_in(entries[KEY_DIGEST], digests))
        ranks = zip(entries[VERSION].to_pylist(), find_tombstones(entries).tolist(), strict=True)
        for digest, rank in zip(entries[KEY_DIGEST].to_pylist(), ranks, strict=True):
            newest[digest] = max(rank, newest.get(digest, rank))

    history.read_entries(add)
    return [[row for row in sample if newest.get(row.digest) == (row.version, False)] for sample in samples]
