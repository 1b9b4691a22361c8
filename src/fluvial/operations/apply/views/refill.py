"""Writes the rows of a view again that its Cassandra table has lost, without computing them: a refill.

The rows come from the view's history. They keep their versions, so workers and sinks may run meanwhile. They bypass Kafka, whose
other readers have lost nothing.

A refill is "exact" if the history is complete, and then also deletes the "unknown" rows, which only the table has. All functions
block, and raise `FluvialError`.
"""

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.row_versions import MAX_OFFSET
from fluvial.base.query.tables import stored_layouts
from fluvial.base.query.views.versions import VERSION, scan_versions
from fluvial.base.results.layout import ViewLayout
from fluvial.base.results.rows import cells_to_fields
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.provision.alterations import alter_table
from fluvial.deployment.provision.deployment import provision_keyspace
from fluvial.deployment.stores.sink_progress import begin_refill, end_refill, has_table
from fluvial.operations.apply.changes import Refill
from fluvial.settings import Settings
from fluvial.sinks.deletions import deletion_batches
from fluvial.sinks.rows import RowTimestamps, row_batches, writable_rows
from fluvial.sinks.series_catalogue import open_catalogue
from fluvial.sinks.tables import Columns, declared_target, prepare_insert, replica_owner
from fluvial.sinks.writer import create_writer
from fluvial.stream_apps.checkpoints.opening import open_storage
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.results import ResultTable
from fluvial.stream_apps.views.saved.entries import convert_scanned_rows
from fluvial.stream_apps.views.saved.folder import retry_if_replaced
from fluvial.stream_apps.views.saved.history import read_declared_history
from fluvial.stream_apps.views.saved.merging import open_merge


def refill_tables(settings: Settings, catalog: Catalog, refills: Sequence[Refill], report: ReportProgress) -> list[str]:
    """Write the rows, and return a note for each table. The tables count as lost until `confirm_refills`."""
    cassandra = settings.cassandra
    with cassandra_errors(), connected(cassandra, "write") as session:
        provision_keyspace(session, cassandra)
        for refill in refills:
            if not refill.is_only_behind:  # the next plan finds that gap again
                begin_refill(session, cassandra.keyspace, refill.view, refill.generation)
            if refill.writes_rows:
                alter_table(settings, session, catalog.results[refill.view].spec, refill.generation)
    writes = (partial(_write_history, settings, catalog, refill, report) for refill in refills if refill.writes_rows)
    return list(map(retry_if_replaced, writes))


def confirm_refills(settings: Settings, refills: Sequence[Refill]) -> None:
    """Let the refilled tables no longer count as lost. Whatever they still lack must be in the deployment record by now."""
    with cassandra_errors(), connected(settings.cassandra, "write") as session:
        for refill in refills:
            end_refill(session, settings.cassandra.keyspace, refill.view)


def count_unknown_rows(settings: Settings, storage: FileStorage | None, layout: ViewLayout) -> int:
    """Return how many rows an exact refill deletes although the history has no deletion of them."""
    keyspace = settings.cassandra.keyspace
    with cassandra_errors(), connected(settings.cassandra, "write") as session, open_merge(settings) as merge:
        if not has_table(session, keyspace, layout.name):
            return 0
        stored = stored_layouts(session, keyspace, only=layout.name).get(layout.name)
        if stored is None:
            return 0
        for cells in scan_versions(session, keyspace, stored, stored.cql_types):
            merge.add_table_rows(convert_scanned_rows(stored, cells))
        if merge.entry_count:
            read_declared_history(settings, storage, layout).read_entries(merge.add)
        return sum(map(len, merge.read_unknown_rows()))


def _write_history(settings: Settings, catalog: Catalog, refill: Refill, report: ReportProgress) -> str:
    layout = next(view.layout for view in catalog.views if view.name == refill.view)
    storage = open_storage(settings, KafkaAdmin.connect(settings.kafka))
    report(ProgressUpdate(refill.view, "reading its rows"))
    with cassandra_errors(), connected(settings.cassandra, "write") as session, open_merge(settings) as merge:
        # The table first, so that the history knows of all its rows. A backup of it has some that were deleted since.
        for cells in scan_versions(session, settings.cassandra.keyspace, layout, layout.cql_types):
            merge.add_table_rows(convert_scanned_rows(layout, cells))
        history = read_declared_history(settings, storage, layout)
        if refill.has_gap:
            history = history.skip_lost_files()
        is_as_planned = (history.saved.layout, history.saved.generation) == (layout, refill.generation)
        if not is_as_planned or (history.gap and not refill.has_gap):
            raise ChangeError(f"the rows of {refill.view} are no longer available as planned", hint=APPLY_HINT)
        history.read_entries(merge.add)
        old_rows = chain(merge.read_deleted_rows(), merge.read_unknown_rows() if refill.is_exact else ())

        async def write() -> str:
            writer = _TableWriter(settings, session, catalog.results[refill.view], layout)
            await writer.delete(old_rows)
            for entries in merge.read_rows():
                await writer.write(entries)
                report(ProgressUpdate(refill.view, f"writing its rows: {writer.row_count:,}"))
                failpoints.hit("apply.amid-refill")
            rejections = f"; Cassandra rejects {writer.rejected_count:,} of them" if writer.rejected_count else ""
            return f"rows of {refill.view} that were written again: {writer.row_count:,}{rejections}"

        note = asyncio.run(write())
    report(ProgressUpdate.finished(refill.view, "its rows are written"))
    return note


class _TableWriter:
    """Writes saved rows as a sink writes their records: with their versions, their time to live, and their series."""

    def __init__(self, settings: Settings, session: Any, result: ResultTable, layout: ViewLayout) -> None:
        keyspace = settings.cassandra.keyspace
        max_in_flight = settings.sink.max_in_flight
        self._layout = layout
        self._now_ms = settings.clients.now_ms
        self._batch_rows = settings.sink.rows_per_batch
        self._target = declared_target(result)
        self._plan = prepare_insert(session, keyspace, self._target.table)
        self._owner = replica_owner(session, keyspace)
        self._writer = create_writer(session, settings.cassandra, max_in_flight)
        self._catalogue = open_catalogue(session, settings.cassandra, self._owner, max_in_flight=max_in_flight)
        self.row_count = 0
        self.rejected_count = 0

    async def write(self, entries: pa.Table) -> None:
        target = self._target
        plan = self._plan
        columns, stamps = self._convert(entries)
        rows = np.flatnonzero(writable_rows(columns, plan))
        batches = row_batches(
            plan, columns, rows, stamps, now_ms=self._now_ms(), rows_per_batch=self._batch_rows, owner=self._owner
        )
        self.rejected_count += len(await self._writer.try_write(batches))
        self.row_count += batches.rows
        if self._catalogue is not None and target.time:
            series = self._catalogue.find_new(
                plan, target.time, columns, rows, target.series_key, target.catalogued_ms, target.indexed_bucket
            )
            if series is not None:
                await self._catalogue.write(series)

    async def delete(self, parts: Iterator[pa.Table]) -> None:
        assert self._plan.delete is not None
        for entries in parts:
            columns, stamps = self._convert(entries)
            rows = np.arange(len(entries))
            await self._writer.write(
                deletion_batches(self._plan.delete, columns, rows, stamps.written, rows_per_batch=self._batch_rows)
            )

    def _convert(self, entries: pa.Table) -> tuple[Columns, RowTimestamps]:
        generations, offsets = np.divmod(entries[VERSION].to_numpy(), MAX_OFFSET + 1)
        fields = cells_to_fields(self._layout, entries.select(list(self._layout.cql_types)))
        return self._target.rows(fields | {"generation": longs(generations), "source_offset": longs(offsets)})
