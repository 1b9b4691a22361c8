"""Lets SQL statements read archives: the Parquet files to which `fluvial archive` copies events and the results of views.

The statistics of each row group decide whether it can match the statement's conditions on key and time. The files are read here;
DuckDB opens none itself. A ``prefix`` restricts the caller to rows whose key begins with it.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.archive.storage import ArchiveError, ArchiveFile
from fluvial.base.formats.avro.fields import field_kind, field_type
from fluvial.base.formats.avro.sql_types import TOMBSTONE, parse_sql_type
from fluvial.base.formats.columnar.arrow import UTC_MS
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.results.layout import GENERATION
from fluvial.errors import FluvialError
from fluvial.serving.sql.conditions import MAX_MS, MIN_MS, Alternative, Condition
from fluvial.serving.sql.demands import Demand
from fluvial.serving.sql.series import has_prefix
from fluvial.serving.sql.sources import BATCH_ROWS, Advance, Permissions, Source, TableScan
from fluvial.stream_apps.declare.topics import Topic

# The estimate of a scan's rows is based on at most this many files.
SAMPLED_FILES = 16
_ERROR = "decode_error"
_TYPES = {"text": pa.string(), "integer": pa.int64(), "number": pa.float64(), "boolean": pa.bool_()}
_LOGICAL_TYPES = {"timestamp-millis": UTC_MS, "timestamp-micros": pa.timestamp("us", "UTC"), "date": pa.date32()}


class NotArchivedError(ArchiveError):
    """An archive has no files of a topic. The message does not name its location, which is not for clients of the API."""


def may_be_archived(location: str, topic: str) -> bool:
    """Return whether an archive has a folder for a topic.

    If the archive cannot be listed, return True, so that reading the table reports the reason.
    """
    from fluvial.base.archive.locations import storage_at

    try:
        return bool(storage_at(location).partitions(topic))
    except FluvialError, OSError:
        return True


@dataclass(frozen=True, slots=True)
class ArchiveFiles:
    """The files of a topic at a path or URL.

    ``content`` is what they must contain, "events" or "results". ``command`` writes such files, and is named in hints.
    """

    location: str
    topic: str
    content: str
    command: str


class ArchivedEvents(Source):
    """The decoded events of a topic as Kafka had them, including duplicates, with their partition, offset and timestamp."""

    def __init__(self, location: str, name: str, topic: Topic, avro: Mapping[str, Any]) -> None:
        from fluvial.base.archive.events import column_name  # loads the decoder
        from fluvial.base.formats.avro.sql_arrow import sql_array
        from fluvial.base.formats.avro.sql_values import column_of
        from fluvial.base.formats.avro.tables import TableRules

        self._archive = ArchiveFiles(location, name, "events", f"fluvial archive {name} --to ARCHIVE --decoded")
        if table := TableRules.of(avro):
            declared = {**table.types, TOMBSTONE: parse_sql_type("BOOLEAN")} if table.primary_key else table.types
            types = {column_name(name): sql_array(column_of([], kind), kind).type for name, kind in declared.items()}
            self.sql_types = {column_name(name): kind.name for name, kind in declared.items()}
        else:
            types = {column_name(f["name"]): _event_type(field_type(avro, f["name"], name)) for f in avro["fields"]}
        place = {"partition": pa.int32(), "offset": pa.int64(), "timestamp": UTC_MS}
        self.schema = pa.schema({name: kind for name, kind in types.items() if kind is not None} | place)
        self.key = (column_name(topic.key),) if topic.key else ()
        time = column_name(topic.event_time)
        self.time = time if isinstance(types.get(time), pa.TimestampType) else None

    def scan(self, demand: Demand, permissions: Permissions, advance: Advance) -> TableScan:
        """List the files."""
        columns = demand.columns | {*self.key, *filter(None, [self.time])}
        schema = pa.schema([field for field in self.schema if field.name in columns])
        return ArchiveScan(self._archive, self, schema, demand.condition, permissions.prefix, {})


def _event_type(avro: Any) -> pa.DataType | None:
    """Return the type of a field in SQL; None if archives have no column of a fixed type for it."""
    kind = field_kind(avro)
    base = avro["type"] if isinstance(avro, Mapping) else avro
    if kind == "time":
        return _LOGICAL_TYPES.get(avro["logicalType"], pa.int64())
    if kind == "list":
        item = field_kind(avro["items"])
        return None if item not in _TYPES else pa.list_(pa.string() if item == "text" else pa.float64())
    return pa.binary() if kind == "text" and base in ("bytes", "fixed") else _TYPES.get(kind)


class ArchiveScan(TableScan):
    """Reads the columns of ``schema`` from an archive. ``in_files`` maps a column to its name in the files, if that differs."""

    def __init__(
        self,
        archive: ArchiveFiles,
        source: Source,
        schema: pa.Schema,
        condition: Condition,
        prefix: str,
        in_files: Mapping[str, str],
    ) -> None:
        from fluvial.base.archive.locations import storage_at
        from fluvial.base.archive.reader import archived_files

        self._archive = archive
        self._source = source
        self._schema = schema
        self._fields = {in_files.get(field.name, field.name): field for field in schema}
        self._condition = condition
        self._prefix = prefix
        storage = storage_at(archive.location)
        self._files = [
            (partition, file)
            for partition in storage.partitions(archive.topic)
            for file in archived_files(storage, archive.topic, partition)
        ]
        if not self._files:
            raise NotArchivedError(f"this deployment has no archive of {archive.topic}", hint=archive.command)
        self.most_rows = sum(file.next - file.first for _, file in self._files)

    def estimate_rows(self) -> float:
        """Count the rows of the matching row groups in a sample of the files."""
        numbers = np.random.default_rng(0).permutation(len(self._files))[:SAMPLED_FILES]
        sample = [self._files[number] for number in numbers]
        rows = 0
        for partition, file in sample:
            with self._open(partition, file) as parquet:
                rows += sum(parquet.metadata.row_group(group).num_rows for group in self._row_groups(parquet))
        return rows * len(self._files) / len(sample)

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        """Yield the rows, file after file."""
        from fluvial.base.archive.reader import damaged_file

        for partition, file in self._files:
            with self._open(partition, file) as parquet:
                stored = [name for name in (*self._fields, _ERROR) if name in parquet.schema_arrow.names]
                groups = self._row_groups(parquet)
                try:
                    for batch in parquet.iter_batches(BATCH_ROWS, groups, stored) if groups else ():
                        advance(0)
                        yield self._selected(batch.filter(pc.is_null(batch[_ERROR])), partition)
                except (pa.ArrowException, OSError) as error:
                    raise damaged_file(file, error) from None
            advance(1 / len(self._files))

    def _open(self, partition: int, file: ArchiveFile) -> Any:
        from fluvial.base.archive.reader import open_file

        parquet, footer = open_file(file, self._archive.topic, partition)
        if footer.content != self._archive.content:
            parquet.close()
            raise ArchiveError(
                f"{file.location} contains {footer.content}, not decoded {self._archive.content}",
                hint=f"SQL reads the files of `{self._archive.command}`",
            )
        return parquet

    def _row_groups(self, parquet: Any) -> list[int]:
        groups = map(parquet.metadata.row_group, range(parquet.metadata.num_row_groups))
        return [number for number, group in enumerate(groups) if self._may_match(group, parquet.schema_arrow)]

    def _may_match(self, group: Any, schema: pa.Schema) -> bool:
        bounds = {}
        for column in map(group.column, range(group.num_columns)):
            field = self._fields.get(column.path_in_schema)
            statistics = column.statistics
            if field is None or statistics is None or not statistics.has_min_max:
                continue
            kind = schema.field(column.path_in_schema).type
            if field.name == self._source.time and pa.types.is_temporal(kind):
                bounds[field.name] = [_as_ms(raw, kind) for raw in (statistics.min_raw, statistics.max_raw)]
            elif field.name in self._source.key and kind == field.type:
                bounds[field.name] = [statistics.min, statistics.max]
        return any(_overlaps(alternative, bounds, self._source.time) for alternative in self._condition)

    def _selected(self, batch: pa.RecordBatch, partition: int) -> pa.RecordBatch:
        """Return the rows in the table's types that the caller may read. Older files lack new columns."""
        columns = dict(zip(batch.schema.names, batch.columns, strict=True))
        columns.setdefault("partition", pa.repeat(partition, len(batch)))
        arrays = [columns.get(name, pa.nulls(len(batch))).cast(field.type) for name, field in self._fields.items()]
        rows = pa.RecordBatch.from_arrays(arrays, schema=self._schema)
        if self._prefix:
            rows = rows.filter(has_prefix(rows[self._source.key[0]], self._prefix))
        return rows


class NewestGenerationScan(ArchiveScan):
    """Reads only the archived rows of a view that have the newest generation.

    A rebuild raises the generation and replaces all earlier rows, which may have had other keys and columns.
    """

    def batches(self, advance: Advance) -> Iterator[pa.RecordBatch]:
        """Yield the rows, file after file."""
        generations = []
        for partition, file in self._files:
            advance(0)
            with self._open(partition, file) as parquet:
                column = [one.path for one in parquet.schema].index("generation")
                groups = map(parquet.metadata.row_group, range(parquet.metadata.num_row_groups))
                statistics = (group.column(column).statistics for group in groups)
                generations.append(max((one.max for one in statistics if one and one.has_min_max), default=0))
        newest = max(generations)
        self._files = [file for file, generation in zip(self._files, generations, strict=True) if generation == newest]
        for batch in super().batches(advance):
            yield batch.filter(pc.equal(batch[GENERATION], newest))


def _as_ms(raw: int, kind: pa.DataType) -> int:
    """Return a date or time from Parquet's statistics as epoch ms, within the range that conditions use."""
    time_ms = raw * DAY_MS if kind == pa.date32() else raw // (1_000 if kind.unit == "us" else 1)
    return min(max(time_ms, MIN_MS), MAX_MS - 1)


def _overlaps(alternative: Alternative, bounds: Mapping[str, Sequence[Any]], time: str | None) -> bool:
    """Return whether rows with these least and greatest values can pass."""
    for name, (least, greatest) in bounds.items():
        if name == time:
            if greatest < alternative.begin or least >= alternative.end:
                return False
        elif (values := alternative.values_of(name)) is not None and not any(least <= v <= greatest for v in values):
            return False
    return True
