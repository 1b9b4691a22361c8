"""Read the topic of a lookup."""

import asyncio
import logging
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np
from confluent_kafka import IsolationLevel, KafkaException
from confluent_kafka.admin import OffsetSpec

from fluvial.avro.decoder import Decoder
from fluvial.avro.schema import RegistryUnavailableError, SchemaSource
from fluvial.columnar.columns import concat_columns
from fluvial.columnar.records import I64, Column, RecordColumns, take
from fluvial.declare.lookups import Lookup
from fluvial.errors import ProvisioningError, TransportError
from fluvial.plan.lookup_plans import version_schema
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.operators.lookup.table import LookupTable
from fluvial.transport.admin import ANSWER_SECONDS, admin_client, partition_counts, topic_ids
from fluvial.transport.erased import read_erased, without_erased
from fluvial.transport.messages import SILENCE_SECONDS, columns_of
from fluvial.transport.offsets import list_offsets
from fluvial.transport.reading import LogReader

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5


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
        self._admin = admin_client(kafka, {"log_level": 2})
        self._decoder = Decoder(version_schema(lookup), schemas)
        self._erased = read_erased(kafka, [self.topic])
        self._extending = threading.Lock()

    def new_table(self) -> LookupTable:
        """Return a table with all versions."""
        table = LookupTable(self.lookup, topic_ids(self._admin, [self.topic]).get(self.topic, ""))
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
        end, batches = self._end_offset(), [columns_of(self.topic, 0, [], begin)]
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

    def _end_offset(self) -> int:
        try:
            last = {(self.topic, 0): OffsetSpec.latest()}
            (answer,) = list_offsets(self._admin, last, ANSWER_SECONDS, IsolationLevel.READ_COMMITTED).values()
            return int(answer.offset)
        except KafkaException as e:
            raise TransportError(
                f"cannot read {self.topic}: {e.args[0].str()}", hint="check Kafka: `fluvial status`"
            ) from None

    async def _fetch(self, begin: int, end: int) -> list[RecordColumns]:
        batches, last_answer = [], time.monotonic()
        async with LogReader(self._kafka, {self.topic}) as reader:
            reader.start({(self.topic, 0): begin})
            while begin < end:
                for batch in await reader.fetch(POLL_SECONDS):
                    batches.append(batch.columns())
                    begin, last_answer = batch.next_offset, time.monotonic()
                if time.monotonic() - last_answer > SILENCE_SECONDS:
                    raise TransportError(
                        f"cannot read {self.topic}: no answer for {SILENCE_SECONDS:.0f} s",
                        hint="check Kafka: `fluvial status`",
                    )
        return batches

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
        columns = {name: take(column, rows) for name, column in versions.columns.items()}
        return StoredVersions(columns, records.offset[rows], records.timestamp[rows], records.next_offset)
