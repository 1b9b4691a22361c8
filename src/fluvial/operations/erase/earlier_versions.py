"""Finds the other versions of the rows that an erasure removes from a table with a primary key.

A row may have had another id before, as a device has had another owner. If only the records with the id were erased, the version
before them would be the newest one for whoever reads the log again, and the row would return.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np
import pyarrow as pa

from fluvial.base.archive.cells import RECORD, from_arrow
from fluvial.base.archive.erasing import count_archived, erase_archived
from fluvial.base.archive.reader import Place
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import I64, EventColumns, Mask, RecordColumns, before_offset
from fluvial.base.transport.erased import ErasedOffsets
from fluvial.base.transport.registry import open_registry
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.opening import lease_files
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from fluvial.stream_apps.views.storage.hashing import fingerprint_rows
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.views.tables.decoding import events_to_arrow


class EarlierVersions:
    """Collects the primary keys of one table that have had the id, and erases all records of those whose rows are gone."""

    def __init__(self, settings: Settings, table: SqlTable) -> None:
        self._settings = settings
        self._table = table
        workspace = open_workspace("", settings.worker.view_memory_mb, settings.worker.view_disk_mb)
        types = {column.name: column.type for column in table.columns}
        self._key_schema = workspace.schema_of(list(table.primary_key), types)
        self._fingerprints: I64 = np.zeros(0, np.int64)

    def add_events(self, events: EventColumns, has_id: Mask) -> None:
        """Add the keys of the decoded records that have the id."""
        if len(rows := np.flatnonzero(has_id & events.ok)):
            self.add_rows(events_to_arrow(self._table, events, rows, self._key_schema))

    def add_rows(self, rows: pa.Table) -> None:
        """Add the keys of stored rows that have the id."""
        self._fingerprints = np.union1d(self._fingerprints, self._fingerprint(rows))

    def erase(
        self, catalog: Catalog, bounds: Mapping[int, tuple[int, int]], archives: Sequence[Place]
    ) -> ErasedOffsets:
        """Remove the records of the erased rows from archives, and return their offsets in the table's topic.

        ``bounds`` has the first and the end offset of each partition to search. Blocking.

        Call it when the table has passed the erasure's marks, because only that decides which version was the newest.

        Raises:
            FluvialError: a server does not answer, or an archive is damaged.
        """
        if len(self._fingerprints):
            self._forget_stored_keys(catalog)
        if not len(self._fingerprints):
            return {}
        topic = self._table.topic
        with open_registry(self._settings.registry) as registry:
            decoder = Decoder(catalog.schema_of(topic), registry)
            find_archived = partial(self._find_archived, decoder)
            for place in archives:
                if count_archived(place, topic, find_archived):
                    erase_archived(place, topic, find_archived)
            return asyncio.run(self._search_topic(decoder, bounds))

    def _forget_stored_keys(self, catalog: Catalog) -> None:
        """Spare the keys that the table still has: their newest version is a deletion, or has another id."""
        with lease_files(self._settings), StoredTableReader(self._settings, catalog, self._table.name) as reader:
            for partition in reader.read().values():
                for rows in partition.table.store.scan():
                    self._fingerprints = self._fingerprints[~np.isin(self._fingerprints, self._fingerprint(rows))]

    async def _search_topic(self, decoder: Decoder, bounds: Mapping[int, tuple[int, int]]) -> ErasedOffsets:
        offsets = defaultdict[int, list[I64]](list)
        async with TopicSource(self._settings.kafka, self._table.topic) as source:
            # Kafka may have deleted records since these bounds were read.
            starts = await source.read_bounds()
            async for batch in source.read({at: (min(starts[at][0], end), end) for at, (_, end) in bounds.items()}):
                records = before_offset(batch.columns(), bounds[batch.partition][1])
                offsets[batch.partition].append(records.offset[self._find_records(decoder, records)])
        return {(self._table.topic, partition): np.concatenate(parts) for partition, parts in offsets.items()}

    def _find_records(self, decoder: Decoder, records: RecordColumns) -> Mask:
        events = decoder.decode(records)
        has_key = np.zeros(len(records), np.bool_)
        if len(rows := np.flatnonzero(events.ok)):
            keys = events_to_arrow(self._table, events, rows, self._key_schema)
            has_key[rows] = np.isin(self._fingerprint(keys), self._fingerprints)
        return has_key

    def _find_archived(self, decoder: Decoder, rows: pa.Table) -> Mask:
        if not rows.num_rows or "record_key" in rows.column_names:  # decoded rows are never read as a log
            return np.zeros(rows.num_rows, np.bool_)
        return self._find_records(decoder, from_arrow(rows.cast(RECORD), self._table.topic, 0))

    def _fingerprint(self, rows: pa.Table) -> I64:
        return fingerprint_rows(rows, self._table.primary_key)
