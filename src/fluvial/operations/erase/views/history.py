"""Erases the history of a view, which is all but its current rows, from its result topic and its archives.

An expression can turn a person's data into any value, so no search would find all of it. But once workers have published an
erasure, the current rows are free of it. So every other record is outdated, and goes:

    an upsert     unless it is the newest version of its row, in the newest generation
    a deletion    unless a current row has its record key; otherwise that key could be all that is left of the person

A deletion also has the columns of the view's ``order``, which no current row vouches for. If there are any, all deletions go.
So do those of earlier generations, which may have had such an order.

The records decide, not the table: an archive may have rows that have expired in Cassandra.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.archive.cells import RECORD, from_arrow
from fluvial.base.archive.erasing import erase_from_file
from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import RECORDS, Place, archived_partitions, open_file
from fluvial.base.archive.rewriting import locked_files, row_groups
from fluvial.base.archive.storage import ArchiveFile
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.columnar.arrow import spans_to_binary
from fluvial.base.formats.columnar.records import Mask, RecordColumns
from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.results.layout import DELETED, ROW_ID, VERSION_FIELDS, ViewLayout
from fluvial.base.transport.deletions import is_deletion
from fluvial.base.transport.erased import store_outdated
from fluvial.base.transport.offset_bitmaps import OffsetBitmaps
from fluvial.errors import FluvialError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.views.results import view_schema

# DuckDB keeps the rest on disk.
MEMORY_LIMIT = "512MB"
# Every generation of a view has these, whatever its columns are.
_FIELDS = ("source_partition", ROW_ID, *VERSION_FIELDS)
_COLUMNS = ["offset", "record_key", *_FIELDS, DELETED]
# Where a record was read.
_KAFKA, _ARCHIVE = range(2)
_CREATE = """CREATE TABLE records (
    origin TINYINT, log_partition INTEGER, log_offset BIGINT, key_hash UBIGINT,
    source_partition INTEGER, id BIGINT, generation INTEGER, source_offset BIGINT, is_deletion BOOLEAN
)"""
# If an update changes the time of a row, its deletion and its upsert have the same id and version. The upsert is current.
_OUTDATED = """
WITH newest AS (
    SELECT key_hash, source_partition, id, generation, max(source_offset) AS source_offset
    FROM records WHERE generation = (SELECT max(generation) FROM records) GROUP BY ALL
), current_rows AS (
    FROM records SEMI JOIN newest USING (key_hash, source_partition, id, generation, source_offset) WHERE NOT is_deletion
), outdated AS (
    FROM records ANTI JOIN newest USING (key_hash, source_partition, id, generation, source_offset) WHERE NOT is_deletion
    UNION ALL
    FROM records WHERE is_deletion AND (
        $has_order OR generation < (SELECT max(generation) FROM records) OR key_hash NOT IN (SELECT key_hash FROM current_rows)
    )
)
SELECT log_partition, log_offset FROM outdated WHERE origin = $origin ORDER BY ALL
"""


def erase_history(kafka: KafkaSettings, history: "ResultVersions", archives: Sequence[Place]) -> None:
    """List the outdated records of the topic as erased, and remove them from archives. Blocking.

    Raises:
        FluvialError: a server does not answer, an archive is damaged, or another process archives the topic.
    """

    async def read_topic() -> None:
        async with TopicSource(kafka, history.topic) as source:
            async for batch in source.read(await source.read_bounds()):
                history.add_records(batch.columns())

    asyncio.run(read_topic())
    store_outdated(kafka, history.find_outdated())
    for place in archives:
        history.erase_archived(place)


@contextmanager
def open_history(topic: str, layout: ViewLayout, schemas: SchemaSource) -> Iterator["ResultVersions"]:
    """Provide an empty history. Its temporary files have hashes and versions, but no values.

    Raises:
        FluvialError: the disk is too small.
    """
    import duckdb  # only views need it

    schema = view_schema(layout)
    schema["fields"] = [field for field in schema["fields"] if field["name"] in _FIELDS]
    with TemporaryDirectory(prefix="fluvial-erase-") as folder:
        try:
            with connect_duckdb(MEMORY_LIMIT, spill_folder=folder) as database:
                yield ResultVersions(topic, layout, Decoder(schema, schemas), database)
        except (duckdb.OutOfMemoryException, duckdb.IOException) as error:
            raise FluvialError(
                f"cannot find the outdated rows of {topic}: {error}",
                hint="set TMPDIR to a directory with more space, and repeat this command",
            ) from None


class ResultVersions:
    """The keys and versions of the records in a result topic, in DuckDB, from which it finds the outdated ones."""

    def __init__(self, topic: str, layout: ViewLayout, decoder: Decoder, database: Any) -> None:
        self.topic = topic
        self._has_order = any(name != layout.time and name in layout.clustering for name, _ in layout.order)
        self._decoder = decoder
        self._database = database
        database.execute(_CREATE)

    def add_records(self, records: RecordColumns) -> None:
        """Add records from Kafka."""
        self._insert(_KAFKA, records.partition, self._decode(records))

    def find_outdated(self) -> OffsetBitmaps:
        """Return the offsets of the outdated records in Kafka."""
        return self._select_outdated(_KAFKA)

    def erase_archived(self, place: Place) -> None:
        """Remove the records of an archive that its own records, or those from Kafka, have outdated."""
        storage = storage_at(place)
        for partition, file in locked_files(storage, self.topic):
            for versions in self._read_file(file, partition):
                self._insert(_ARCHIVE, partition, versions)
        if not archived_partitions(storage, self.topic):
            return
        outdated = self._select_outdated(_ARCHIVE)
        self._database.execute("DELETE FROM records WHERE origin = ?", [_ARCHIVE])

        def select(partition: int, rows: pa.Table) -> Mask:
            return outdated.contains_offsets(self.topic, partition, rows["offset"].to_numpy())

        # Oldest first: after an interruption, no row has lost its deletion.
        for partition, file in locked_files(storage, self.topic):
            erase_from_file(file, self.topic, partition, partial(select, partition))

    def _read_file(self, file: ArchiveFile, partition: int) -> Iterator[pa.Table]:
        parquet, footer = open_file(file, self.topic, partition)
        with parquet:
            if footer.content == RECORDS:
                for rows in row_groups(parquet):
                    yield self._decode(from_arrow(rows.cast(RECORD), self.topic, partition))
            elif DELETED in parquet.schema_arrow.names:  # otherwise it has results from before a conversion
                yield from row_groups(parquet, _COLUMNS)

    def _decode(self, records: RecordColumns) -> pa.Table:
        rows = self._decoder.decode(records)
        fields = [rows.longs(name).values for name in _FIELDS]
        arrays = [records.offset, spans_to_binary(records.key), *fields, is_deletion(records)]
        return pa.table(arrays, names=_COLUMNS).filter(pa.array(rows.ok))

    def _insert(self, origin: int, partition: int, versions: pa.Table) -> None:
        self._database.register("versions", versions.select(_COLUMNS))
        self._database.execute(
            "INSERT INTO records SELECT ?, ?, * REPLACE (hash(record_key) AS record_key) FROM versions",
            [origin, partition],
        )

    def _select_outdated(self, origin: int) -> OffsetBitmaps:
        outdated = OffsetBitmaps()
        parameters = {"origin": origin, "has_order": self._has_order}
        for batch in self._database.sql(_OUTDATED, params=parameters).to_arrow_reader():
            partitions, offsets = (column.to_numpy() for column in batch.columns)
            for partition in np.unique(partitions).tolist():
                outdated.add(self.topic, partition, offsets[partitions == partition])
        return outdated
