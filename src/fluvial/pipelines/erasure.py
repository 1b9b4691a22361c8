"""The aggregates of pipelines that can name an id among others, such as ``Top`` or ``MaxBy``.

Their rows also have the totals of other ids, so live rows and archives keep them, and lose only the id.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import product

import pyarrow as pa

from fluvial.base.archive.erased_values import redact_values
from fluvial.base.archive.events import column_name
from fluvial.base.archive.locations import storage_at
from fluvial.base.archive.reader import RECORDS, Place, open_file
from fluvial.base.archive.rewriting import locked_files, rewrite_file, row_groups
from fluvial.base.formats.avro.fields import field_kind, without_null
from fluvial.base.transport.erased import NOTHING_ERASED, ErasedWindows, store_erased
from fluvial.operations.erase.archives import read_content
from fluvial.operations.erase.engine import AggregateErasure
from fluvial.operations.erase.remaining import UNTIL_DELETED, Found, Remaining
from fluvial.operations.erase.topics import Subject
from fluvial.pipelines.aggregates.base import FieldValue
from fluvial.pipelines.plan.graph import graph_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.settings import Settings
from fluvial.stream_apps.declare.topics import RIGHT_PREFIX
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.lineage import upstream_topics


class PipelineAggregateErasure(AggregateErasure):
    """Blocking; methods raise a `FluvialError` if Kafka does not answer, or an archive cannot be rewritten.

    Attributes:
        columns: the pipelines that may have read the id, each with the columns that can name it.
    """

    def __init__(self, settings: Settings, catalog: Catalog, subject: Subject, archives: Sequence[Place]) -> None:
        self._settings = settings
        self._catalog = catalog
        self._subject = subject
        self._archives = archives
        self.columns: list[tuple[PlannedPipeline, str]] = []

    @property
    def open_ms(self) -> int:
        return max((pipeline.idle_timeout_ms for pipeline, _ in self.columns), default=0)

    def find(self, topics_with_id: Collection[str], shortened_topics: Collection[str]) -> Iterator[Found]:
        """Choose the columns. Yield those that can name the id although Kafka has no record of it any more."""
        for pipeline in graph_of(self._catalog).pipelines:
            upstream = set(upstream_topics(pipeline, graph_of(self._catalog).pipelines))
            if upstream.isdisjoint({*topics_with_id, *shortened_topics}):
                continue
            names = list(columns_naming(self._catalog, pipeline, self._subject.field))
            self.columns += [(pipeline, name) for name in names]
            if upstream.isdisjoint(topics_with_id):
                yield Found(pipeline.result_topic, "columns to search", len(names))

    def erase(self, until_ms: int) -> None:
        """Erase the id from the windows that start until then, also from their later versions."""
        ids = [text.encode() for text in self._subject.ids]
        generation = self._settings.worker.generation
        for pipeline, column in self.columns:
            topic = pipeline.result_topic
            windows = replace(ErasedWindows.of(column, ids, until_ms, generation), part="values")
            store_erased(self._settings.kafka, NOTHING_ERASED, generation, {topic: windows})
            for place in self._archives:
                _redact_archive(place, topic, replace(windows, field=column_name(column)))

    def remaining(self) -> Iterator[Remaining]:
        """Yield the tables and archives that keep these values."""
        for pipeline, column in self.columns:
            until = f"`fluvial replay {pipeline.name}`, or the deletion of its rows; only in the table"
            yield Remaining(f"column {column} of {pipeline.name}", until)
        result_topics = {pipeline.result_topic for pipeline, _ in self.columns}
        for place, topic in product(self._archives, self.list_topics()):
            content = read_content(place, topic)
            if content == RECORDS or (content and topic not in result_topics):
                yield Remaining(f"{topic} in {place}", UNTIL_DELETED)

    def list_topics(self) -> list[str]:
        """Return the topics that have these columns: the results, and their copies for rollups."""
        topics = {pipeline.result_topic for pipeline, _ in self.columns}
        return sorted(topics | {rekey.topic for rekey in graph_of(self._catalog).rekeys if rekey.source in topics})


def columns_naming(catalog: Catalog, pipeline: PlannedPipeline, field: str) -> Iterator[str]:
    """Yield the aggregates of a pipeline that can return an id of a field. It has none if its rows are erased as a whole."""
    if field in pipeline.key:
        return
    id_fields = {field, RIGHT_PREFIX + field}
    for source in graph_of(catalog).pipelines:
        if pipeline.rekey is not None and pipeline.rekey.source == source.result_topic:
            id_fields.update(columns_naming(catalog, source, field))
    types = {
        column["name"]: without_null(column["type"]) for column in catalog.schema_of(pipeline.result_topic)["fields"]
    }
    for name, aggregate in pipeline.named_aggregates.items():
        if input_types := [kind for input_field, kind in aggregate.input_fields() if input_field in id_fields]:
            item = types[name]["items"] if field_kind(types[name]) == "list" else types[name]
            if field_kind(item) == "text" or FieldValue in input_types:
                yield name


def _redact_archive(place: Place, topic: str, windows: ErasedWindows) -> None:
    def redact(rows: pa.Table) -> pa.Table:
        columns = {name: rows[name].combine_chunks() for name in rows.column_names}
        return pa.table(redact_values(columns, [windows]), schema=rows.schema)

    names = ["window_start", windows.field]
    for partition, file in locked_files(storage_at(place), topic):
        parquet, _ = open_file(file, topic, partition)
        with parquet:
            has_column = set(names) <= set(parquet.schema_arrow.names)
            has_id = has_column and any(not redact(rows).equals(rows) for rows in row_groups(parquet, names))
        if has_id:
            rewrite_file(file, topic, partition, redact)
