"""Reads all rows of a view without Cassandra: its saved rows, and the later records of its result topic.

Saving uses it, and so do the commands that need a view's published rows. Both sources are read as entries, and a merge keeps the
newest entry of each row.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import zip_longest

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from fluvial.base.formats.avro.decode_program import STAGE
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.header_ids import WriterSchemas
from fluvial.base.formats.avro.schema import SchemaSource, UnknownSchemaError
from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.formats.row_versions import last_version, version_of
from fluvial.base.results.layout import VERSION_FIELDS, ViewLayout
from fluvial.base.transport.deletions import is_deletion
from fluvial.base.transport.deployment import APPLY_HINT, Rebuild, ViewRebuild, read_deployment
from fluvial.base.transport.erased import read_outdated, select_records
from fluvial.base.transport.messages import columns_of
from fluvial.base.transport.ranges import SMALL_FETCHES, ReadOptions, RecordReader
from fluvial.base.transport.registry import open_registry
from fluvial.errors import StorageError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.views.results import view_schema
from fluvial.stream_apps.views.saved.entries import decode_entries, describe_entries
from fluvial.stream_apps.views.saved.folder import SavedFile, SavedRows, SavedView, ViewFolder
from fluvial.stream_apps.views.saved.merging import open_merge

AddEntries = Callable[[pa.Table], None]


@dataclass(frozen=True)
class RowHistory:
    """What is known of the rows of a view at one moment. Methods block, and raise `FluvialError`.

    A new generation publishes all rows again, also the frozen ones. So once its rebuild is done, no earlier one is needed.

    Attributes:
        saved: where the history begins. It has no files if only the topic counts.
        is_same_log: whether ``log`` continues the saved rows. It does not after a loss or a restore of Kafka.
        generation: the generation of the deployed rows.
        gap: why changes may be missing; empty if none are.
    """

    settings: Settings
    folder: ViewFolder | None
    saved: SavedRows
    log: Log
    is_same_log: bool
    rebuild: Rebuild | None
    generation: int
    gap: str

    @property
    def topic(self) -> str:
        """The result topic."""
        return _name_topic(self.settings, self.saved.layout.name)

    @property
    def is_settled(self) -> bool:
        """Whether the view is not removed, and its rows are not on their way into a new generation."""
        return _is_settled(self.rebuild)

    @property
    def unsaved_ranges(self) -> dict[int, tuple[int, int]]:
        """The offsets that only the topic has, for each of its partitions."""
        if not self.is_same_log:
            return {}
        offsets = zip_longest(self.saved.next_offsets, self.log.first_offsets, self.log.end_offsets, fillvalue=0)
        return {partition: (max(saved, first), end) for partition, (saved, first, end) in enumerate(offsets)}

    def skip_lost_files(self) -> "RowHistory":
        """Verify all files, and return a history without the missing and damaged ones."""
        problems = self.folder.find_lost_files() if self.folder and self.saved.runs else {}
        if not problems:
            return self
        runs = tuple(tuple(file for file in run if file not in problems) for run in self.saved.runs)
        return replace(self, saved=replace(self.saved, runs=runs, saved_ms=0), gap=min(problems.values()))

    def read_entries(self, add: AddEntries) -> None:
        """Call ``add`` with all entries. The newest files come first, because workers replace these soonest."""
        self.read_topic(add)
        for entries in self.read_files(self.saved.files):
            add(entries)

    def read_files(self, files: Iterable[SavedFile]) -> Iterator[pa.Table]:
        """Yield the entries of each file."""
        for file in files:
            assert self.folder is not None
            yield _decode_entries(self.saved.layout, self.folder.fetch(file))

    def read_topic(self, add: AddEntries) -> None:
        """Call ``add`` with the entries that only the result topic has."""
        if any(begin < end for begin, end in self.unsaved_ranges.values()):
            with open_registry(self.settings.registry) as registry:
                asyncio.run(self._read_topic(registry, add))

    @contextmanager
    def open_rows(self) -> Iterator[Iterator[pa.Table]]:
        """Provide the entries of the view's rows. Some that are past the view's own retention may be among them."""
        with open_merge(self.settings) as merge:
            self.read_entries(merge.add)
            yield merge.read_rows()

    async def _read_topic(self, schemas: SchemaSource, add: AddEntries) -> None:
        layout = self.saved.layout
        ranges = self.unsaved_ranges
        version_reader = _VersionReader(layout.name, schemas)
        decoder = Decoder(view_schema(layout), schemas)
        erased = read_outdated(self.settings.kafka, [self.topic])
        async with TopicSource(self.settings.kafka, self.topic) as source:
            async for batch in source.read(ranges):
                records = batch.columns()
                versions, schema_ids = version_reader.read(records)
                fitting_ids = [
                    one for one in np.unique(schema_ids).tolist() if version_reader.find_layout(one) == layout
                ]
                has_layout = np.isin(schema_ids, fitting_ids)
                is_upsert = ~is_deletion(records)
                is_in_range = records.offset < ranges[batch.partition][1]
                is_replaced = versions < version_of(self.saved.generation, 0)
                if self.is_settled and not self.gap and (is_in_range & ~is_replaced & ~has_layout).any():
                    raise StorageError(f"{self.topic} has rows of another declaration of the view", hint=APPLY_HINT)
                # An erased deletion is still needed if its row is saved.
                is_skipped = is_upsert & (is_replaced | erased.contains(records))
                if len(rows := np.flatnonzero(is_in_range & has_layout & ~is_skipped)):
                    add(decode_entries(layout, decoder, select_records(records, rows)))


@contextmanager
def open_saved_rows(
    settings: Settings, saved: SavedView, later: Iterable[pa.Table] = ()
) -> Iterator[Iterator[pa.Table]]:
    """Provide the newest entry of each row that is not deleted, from the saved rows of a snapshot and some ``later`` entries."""
    with open_merge(settings) as merge:
        for file in saved.files:
            merge.add(_decode_entries(saved.rows.layout, file.fetch()))
        for entries in later:
            merge.add(entries)
        yield merge.read_rows()


def _is_settled(rebuild: Rebuild | None) -> bool:
    if rebuild is None or rebuild.status == "done":
        return True
    return rebuild.is_unfinished and isinstance(rebuild, ViewRebuild) and rebuild.kept_generation is not None


def _decode_entries(layout: ViewLayout, content: bytes) -> pa.Table:
    return pq.ParquetFile(pa.BufferReader(content)).read(use_threads=False).cast(describe_entries(layout))


def read_history(
    settings: Settings, storage: FileStorage | None, view: str, declared: ViewLayout | None = None
) -> RowHistory | None:
    """Return the history of a view. Blocking.

    If no stored row tells the view's layout, the ``declared`` one is used. Without that either, the result is None.
    """
    topic = _name_topic(settings, view)
    # In this order: the list is not ahead of the log, and the log has no generation that the deployment lacks.
    folder = ViewFolder(storage, view) if storage else None
    log = read_logs(settings, [topic]).get(topic, Log())
    deployment = read_deployment(settings)
    rebuild = deployment.rebuilds.get(view)
    generation = deployment.recorded_generation + deployment.row_raised_by(view)
    saved = folder.saved if folder else None
    is_same_log = saved is None or (saved.is_continued_by(log) and saved.generation <= generation)
    next_offsets = saved.next_offsets if saved else ()
    gap = ""
    if not is_same_log:
        gap = f"{topic} was lost or set back after its rows were saved"
    elif log.has_deleted(next_offsets):
        cause = "that were not saved" if storage else "and storage.url is not set"
        gap = (folder.damage if folder else "") or f"Kafka has deleted records of {topic} {cause}"
    is_rebuilt = rebuild is not None and _is_settled(rebuild)
    if saved is None or (is_rebuilt and saved.generation < generation and not gap):
        layout = _read_newest_layout(settings, view, log, generation) or declared
        if layout is None:
            return None
        saved = SavedRows(layout, generation, log.topic_id, next_offsets)
        if rebuild is not None and not is_rebuilt:
            saved = replace(saved, generation=max(generation - 1, 0))
            gap = gap or "its rows were not saved before its last change"
    return RowHistory(settings, folder, saved, log, is_same_log, rebuild, generation, gap)


def read_declared_history(settings: Settings, storage: FileStorage | None, layout: ViewLayout) -> RowHistory:
    """Return the history of a declared view, even if it has no rows. Stored rows may have another layout than ``layout``."""
    history = read_history(settings, storage, layout.name, layout)
    assert history is not None
    return history


class _VersionReader:
    """Reads what the result records of all declarations of a view have: a version, and a schema with their layout."""

    def __init__(self, view: str, schemas: SchemaSource) -> None:
        fields = [{"name": name, "type": "long"} for name in VERSION_FIELDS]
        schema = {"type": "record", "name": view, "namespace": "fluvial.views", "fields": fields}
        self._decoder = Decoder(schema, schemas)
        self._schemas = WriterSchemas(schemas)

    def read(self, records: RecordColumns) -> tuple[I64, I64]:
        """Return their versions and schema ids, which are -1 for records that are not of the view."""
        events = self._decoder.decode(records)
        versions = version_of(events.longs("generation").values, events.longs("source_offset").values)
        _, schema_ids, _ = self._schemas.framed(records, STAGE)
        for schema_id in np.unique(schema_ids[~events.ok]).tolist():
            self.find_layout(schema_id)  # fails if the registry has lost it: these rows must not be skipped
        return np.where(events.ok, versions, -1), np.where(events.ok, schema_ids, -1)

    def find_layout(self, schema_id: int) -> ViewLayout | None:
        return ViewLayout.from_comment(self._schemas.by_id(schema_id).get("doc", "")) if schema_id >= 0 else None


def _read_newest_layout(settings: Settings, view: str, log: Log, generation: int) -> ViewLayout | None:
    """Return the layout of the topic's last records, if they are of a generation. The declarations may not be deployed."""
    topic = _name_topic(settings, view)
    bounds = enumerate(zip(log.first_offsets, log.end_offsets, strict=True))
    last_offsets = {(topic, partition): end - 1 for partition, (first, end) in bounds if first < end}
    with closing(RecordReader(settings.kafka, ReadOptions(fetches=SMALL_FETCHES))) as reader:
        records = columns_of(topic, 0, (record for _, record in reader.read_first(last_offsets)), 0)
    if not len(records):
        return None
    with open_registry(settings.registry) as registry, suppress(UnknownSchemaError):
        version_reader = _VersionReader(view, registry)
        versions, schema_ids = version_reader.read(records)
        # A rebuild deletes the replaced rows with its own schema.
        if versions.max() >= last_version(generation - 1):
            return version_reader.find_layout(int(schema_ids[versions.argmax()]))
    return None


def _name_topic(settings: Settings, view: str) -> str:
    return settings.kafka.topic(f"fluvial.{view}")
