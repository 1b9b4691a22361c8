"""The result table of a pipeline."""

from collections.abc import Mapping, Sequence
from typing import Any

from fluvial.base.formats.columnar.records import I64, Column, EventColumns, Longs
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.base.formats.table_comments import OWN_NAMES
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.plan.cql_types import cql_type
from fluvial.stream_apps.plan.lineage import event_topics_of, lineage
from fluvial.stream_apps.plan.results import ResultTable, TableSpec


class PipelineResult(ResultTable):
    """``rows`` is the schema of its result topic, and ``pipelines`` are all of the deployment."""

    time = "window_start"
    has_final_rows = True
    version_cql = "generation, source_offset"

    def __init__(
        self, pipeline: PlannedPipeline, rows: Mapping[str, Any], pipelines: Sequence[PlannedPipeline]
    ) -> None:
        self._pipeline = pipeline
        self._rows = rows
        self.name = pipeline.name
        self.result_topic = pipeline.result_topic
        self.table = pipeline.table
        self.key = pipeline.key
        self.series_key = pipeline.table.partition_key
        copies = [topic for step in lineage(pipeline, pipelines) for topic in step.copy_topics or (step.source,)]
        self.source_topics = list(dict.fromkeys([*event_topics_of(pipeline, pipelines), *copies]))

    @property
    def spec(self) -> TableSpec:
        return table_spec(self._pipeline, self._rows)

    def read_version(self, selected: Sequence[int | None]) -> tuple[int, int]:
        return selected[0] or 0, selected[1] or 0

    def read_expiries(self, fields: Mapping[str, Column]) -> I64 | None:
        if not self.table.retention_days:
            return None
        window_ends = fields["window_end"]
        assert isinstance(window_ends, Longs)
        return window_ends.values + self.table.retention_days * DAY_MS

    def read_primary_keys(self, events: EventColumns, rows: I64) -> Mapping[str, Sequence[Any]]:
        from fluvial.base.transport.erased import id_texts  # loads Kafka's client, which planning does without

        values = {self.time: events.longs(self.time).values[rows].tolist()}
        if bucket := self.table.bucket:
            days = [datetime_from_ms(start).date() for start in values[self.time]]
            values[bucket] = days if bucket == "day" else [day.replace(day=1) for day in days]
        for name in self.key:
            convert = int if isinstance(events.columns[name], Longs) else bytes.decode
            values[name] = [convert(text) for text in id_texts(events.columns[name], rows)]
        return values


def table_spec(pipeline: PlannedPipeline, rows: Mapping[str, Any]) -> TableSpec:
    """Return the table of a pipeline: a column per field of the schema of its rows, and the date of the bucket."""
    table = pipeline.table
    columns = {f["name"]: cql_type(f["type"]) for f in rows["fields"]}
    if table.bucket is not None:
        columns[str(table.bucket)] = "date"
    clustering = tuple((name, "desc" if name == "window_start" else "asc") for name in table.clustering_columns())
    note = "" if pipeline.named_aggregates.agrees_with_short_form() else OWN_NAMES
    return TableSpec(table.name, columns, table.partition_columns, clustering, note)
