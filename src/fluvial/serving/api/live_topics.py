"""Reads the result topics of views for live streams (``/v1/live``), and encodes their rows as JSON.

A ``table`` here is the name of a view. Decoded records are first converted to cells, so that rows from the topic and from
Cassandra get the same JSON. Erased records are left out.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.columnar.records import I64, EventColumns, Mask, RecordColumns, take
from fluvial.base.formats.row_versions import MAX_OFFSET, version_of
from fluvial.base.output.json_values import json_rows
from fluvial.base.query import key_text
from fluvial.base.results.expiry import compute_expiries
from fluvial.base.results.key_names import are_cells_ambiguous, name_key
from fluvial.base.results.layout import ALL_EXACT, EXACT, GENERATION, OFFSET, ROW, VERSION_FIELDS, ViewLayout
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deletions import is_deletion
from fluvial.base.transport.erased import ErasedRowFilter
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.reading import LogReader, open_log_reader
from fluvial.errors import TransportError
from fluvial.serving.api.live_rows import LiveBatch, LiveReader, LiveRow, name_cells
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.plan.graph import Catalog

WAIT_SECONDS = 1.0
PARTITION_BYTES = 1 << 20


class ResultTopics:
    """The result topics of a deployment. Implements `fluvial.serving.api.live_rows.LiveSource`."""

    def __init__(self, kafka: KafkaSettings, catalog: Catalog, schemas: SchemaSource) -> None:
        self._kafka = kafka
        self._catalog = catalog
        self._schemas = schemas
        self._views = {view.name: view for view in catalog.views}

    def tables(self) -> Mapping[str, tuple[str, ...]]:
        """Return all declared views, with the names of their key columns."""
        return {name: view.layout.key for name, view in sorted(self._views.items())}

    def identify(self, table: str) -> object:
        """Return a value that changes when a view is edited: its digest and layout. It is None for an unknown view."""
        view = self._views.get(table)
        return None if view is None else (view.digest, view.layout)

    @asynccontextmanager
    async def reading(self, table: str) -> AsyncIterator[LiveReader]:
        """Open a reader of a table's result topic.

        Raises:
            FluvialError: Kafka does not answer, or the topic does not exist.
        """
        view = self._views[table]
        topic = view.result_topic
        partitions = (await asyncio.to_thread(partition_counts, self._kafka, {topic}))[topic]
        rows = LiveViewEncoder(view.layout, Decoder(self._catalog.schema_of(topic), self._schemas))
        async with open_log_reader(self._kafka, {topic}, partition_bytes=PARTITION_BYTES) as reader:
            yield _TopicReader(
                reader, rows, ErasedRowFilter(self._kafka, topic), [(topic, p) for p in range(partitions)]
            )


class _TopicReader:
    """An open reader of a result topic."""

    def __init__(
        self, reader: LogReader, rows: "LiveViewEncoder", erased: ErasedRowFilter, places: list[PartitionId]
    ) -> None:
        self._reader = reader
        self._rows = rows
        self._erased = erased
        self._places = places

    async def bounds(self) -> Mapping[int, tuple[int, int]]:
        """Return the begin and end offset of each partition."""
        return {place[1]: bounds for place, bounds in (await self._reader.bounds(self._places)).items()}

    async def batches(self, start: Mapping[int, int]) -> AsyncIterator[LiveBatch]:
        """Yield rows from these offsets on, and new ones as they arrive.

        Raises:
            TransportError: the log cannot be read, or partitions were added: open another reader.
        """
        topic = self._places[0][0]
        self._reader.start({(topic, p): offset for p, offset in start.items()})
        while len(self._reader.partitions(topic)) <= len(self._places):
            if batches := await self._reader.fetch(WAIT_SECONDS):
                await asyncio.to_thread(self._erased.refresh)
            for fetched in batches:
                yield await asyncio.to_thread(self._rows.of, fetched, self._erased)
        raise TransportError(f"{topic} has more partitions than before", hint="reconnect to read all of them")


class LiveViewEncoder:
    """Converts fetched results to JSON: the view's columns, then the row's identity and version.

    A deletion has only key and time. Records that are not rows are skipped.
    """

    def __init__(self, layout: ViewLayout, decoder: Decoder) -> None:
        self._layout = layout
        self._decoder = decoder

    def of(self, fetched: FetchedBatch, erased: ErasedRowFilter) -> LiveBatch:
        """Return the rows of a batch that are not erased. Call it in a thread."""
        records = fetched.columns()
        rows = self._decoder.decode(records)
        is_erased = erased.find_erased(records)
        batch = self.of_columns(records, replace(rows, ok=rows.ok & ~is_erased), fetched.next_offset)
        if is_erased.any() and len(deletions := records.offset[is_erased & is_deletion(records)]):
            return replace(batch, gap_offset=int(deletions[0]))
        return batch

    def of_columns(self, records: RecordColumns, events: EventColumns, next_offset: int) -> LiveBatch:
        """Return the rows of decoded results."""
        from fluvial.base.results.rows import fields_to_cells  # loads DuckDB

        layout = self._layout
        good = np.flatnonzero(events.ok)
        if layout.retention_ms:  # sinks skip the late updates of expired rows too
            is_current = compute_expiries(layout, events.columns) > 1000 * time.time()
            good = np.flatnonzero(events.ok & (is_current | is_deletion(records)))
        cells = fields_to_cells(layout, {name: take(column, good) for name, column in events.columns.items()})
        versions = version_of(*(events.longs(version_field).values[good] for version_field in VERSION_FIELDS))
        batch = _read_view_values(layout, cells, versions)
        is_deleted = is_deletion(records)[good]
        rows = _list_view_rows(_name_keys(layout, cells, is_deleted), batch, records.offset[good] + 1, versions)
        blank = [name for name, _ in layout.columns if name not in layout.identifying_columns]
        return LiveBatch(records.partition, _mark_deletions(rows, is_deleted, batch, blank), next_offset)


def encode_stored_rows(layout: ViewLayout, cells: pa.Table, versions: I64) -> list[LiveRow]:
    """Encode rows from a view's Cassandra table in the same way as records of its topic. Their offsets are 0. Blocking."""
    batch = _read_view_values(layout, cells, versions)
    keys = _name_keys(layout, cells, np.zeros(len(cells), np.bool_))
    return _list_view_rows(keys, batch, np.zeros(len(cells), np.int64), versions)


def _read_view_values(layout: ViewLayout, cells: pa.Table, versions: I64) -> pa.RecordBatch:
    from fluvial.base.results.values import read_values  # loads DuckDB

    batch = read_values(layout, cells, [*dict(layout.columns), ROW])
    generations, offsets = np.divmod(versions, MAX_OFFSET + 1)
    return batch.append_column(GENERATION, pa.array(generations)).append_column(OFFSET, pa.array(offsets))


def _name_keys(layout: ViewLayout, cells: pa.Table, is_deleted: Mask) -> list[str]:
    """Return the `LiveRow.key` of each row."""
    if not layout.key:
        return [""] * len(cells)

    def name_row(key: tuple[Any, ...], exact: str, is_deletion: bool) -> str:
        # The deletions of `fluvial apply` and `erase` have no exact values.
        if is_deletion and exact == ALL_EXACT and are_cells_ambiguous(layout, key):
            return name_cells(key)
        return key_text(name_key(layout, key, exact))

    keys = zip(*(cells[name].to_pylist() for name in layout.key), strict=True)
    return list(map(name_row, keys, cells[EXACT].to_pylist(), is_deleted.tolist(), strict=True))


def _list_view_rows(keys: list[str], batch: pa.RecordBatch, next_offsets: I64, versions: I64) -> list[LiveRow]:
    columns = (next_offsets.tolist(), json_rows(batch).to_pylist(), batch[ROW].to_pylist(), versions.tolist())
    return [
        LiveRow(key, next_offset, json, "row", identity, version)
        for key, next_offset, json, identity, version in zip(keys, *columns, strict=True)
    ]


def _mark_deletions(
    rows: list[LiveRow], is_deleted: Mask, batch: pa.RecordBatch, blank: list[str]
) -> tuple[LiveRow, ...]:
    """Turn some rows into deletions, which lack the ``blank`` columns."""
    if len(deletions := np.flatnonzero(is_deleted)):
        texts = json_rows(batch.take(deletions).drop_columns(blank)).to_pylist()
        for row, text in zip(deletions.tolist(), texts, strict=True):
            rows[row] = replace(rows[row], json=text, kind="delete")
    return tuple(rows)
