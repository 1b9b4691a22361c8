"""Read the topic of a lookup."""

import asyncio
import logging
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import RegistryUnavailableError, SchemaSource
from fluvial.base.formats.columnar.columns import concat_columns
from fluvial.base.formats.columnar.records import I64, Column, RecordColumns, take_columns
from fluvial.base.transport.admin import KafkaAdmin, partition_counts
from fluvial.base.transport.erased import read_erased, without_erased
from fluvial.base.transport.messages import columns_of
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.errors import ProvisioningError, TransportError
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.operators.lookup.table import LookupTable
from fluvial.pipelines.plan.row_schemas import version_schema
from fluvial.settings import KafkaSettings

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class StoredVersions:
    """Versions in the order in which they were stored.

    Attributes:
        columns: the fields of their schema.
        offsets: of their records.
        timestamps: when they were stored, epoch ms.
        end: the offset after all that was read.
    """

    columns: Mapping[str, Column]
    offsets: I64
    timestamps: I64
    end: int


class LookupLog:
    """The versions of one lookup, except those that were erased before it was created. Blocking and thread-safe.

    Raises:
        ProvisioningError: its topic is missing, or has several partitions.
        TransportError: Kafka or the registry does not answer.
    """

    def __init__(self, kafka: KafkaSettings, lookup: Lookup, schemas: SchemaSource) -> None:
        self.lookup = lookup
        self.topic = kafka.topic(lookup.topic)
        if (count := partition_counts(kafka, {self.topic})[self.topic]) != 1:
            raise ProvisioningError(
                f"topic {self.topic} has {count} partitions, but the versions of a lookup need one order",
                hint="delete it, run `fluvial init`, and load the versions again",
            )
        self._kafka = kafka
        self._admin = KafkaAdmin.connect(kafka)
        self._decoder = Decoder(version_schema(lookup), schemas)
        self._erased = read_erased(kafka, [self.topic])
        self._extending = threading.Lock()

    def new_table(self) -> LookupTable:
        """Return a table with all versions."""
        table = LookupTable(self.lookup, self._admin.topic_ids([self.topic]).get(self.topic, ""))
        self.extend(table)
        return table

    def extend(self, table: LookupTable) -> None:
        """Add the versions that a table lacks."""
        with self._extending:
            versions = self.read(table.end)
            if versions.end > table.end:
                table.extend(versions.columns, versions.offsets, versions.end)

    def read(self, begin: int = 0) -> StoredVersions:
        """Return the versions from an offset on. Records that are no versions are logged and left out."""
        end = self._admin.last_stable_offset((self.topic, 0))
        batches = [columns_of(self.topic, 0, [], begin)]
        if end > begin:
            # The caller's thread may have an event loop of its own.
            with ThreadPoolExecutor(1, "fluvial-lookups") as pool:
                batches += pool.submit(asyncio.run, self._fetch(begin, end)).result()
        parts = [self._decode(without_erased(records, self._erased)) for records in batches]
        return StoredVersions(
            {name: concat_columns([part.columns[name] for part in parts]) for name in parts[0].columns},
            np.concatenate([part.offsets for part in parts]),
            np.concatenate([part.timestamps for part in parts]),
            parts[-1].end,
        )

    async def _fetch(self, begin: int, end: int) -> list[RecordColumns]:
        async with open_log_reader(self._kafka, {self.topic}) as reader:
            return [batch.columns() async for batch in read_batches(reader, self.topic, {0: (begin, end)})]

    def _decode(self, records: RecordColumns) -> StoredVersions:
        try:
            versions = self._decoder.decode(records)
        except RegistryUnavailableError as e:  # a worker would take it for a failure before the batch, and repeat that
            raise TransportError(f"cannot read {self.topic}: {e.message}", hint=e.hint) from None
        if versions.errors:
            first = versions.errors[0]
            log.warning(
                "%s: ignoring %d records that are no versions of lookup %s; the first, at offset %d: %s",
                self.topic,
                len(versions.errors),
                self.lookup.name,
                records.offset[first.row],
                first.message,
            )
        rows = np.flatnonzero(versions.ok)
        columns = take_columns(versions.columns, rows)
        return StoredVersions(columns, records.offset[rows], records.timestamp[rows], records.next_offset)
