"""The result table of a view."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

from fluvial.base.formats.columnar.records import I64, Column, EventColumns, take
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.row_versions import generation_of, offset_of
from fluvial.base.results.expiry import compute_expiries
from fluvial.base.results.layout import CATALOGUED_MS, EXACT
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.plan.results import ResultTable, TableSpec
from fluvial.stream_apps.plan.views.id_columns import id_columns_of_view
from fluvial.stream_apps.plan.views.planned import PlannedView


class ViewResult(ResultTable):
    """Its records have their bucket, so that is an ordinary part of the partition key."""

    version_cql = f"WRITETIME({EXACT})"
    catalogued_ms = CATALOGUED_MS

    def __init__(self, view: PlannedView) -> None:
        self._view = view
        self._layout = layout = view.layout
        self.name = view.name
        self.result_topic = view.result_topic
        retention_days = math.ceil(layout.retention_ms / DAY_MS)
        self.table = Table(view.name, layout.partition_key, layout.clustering, retention_days)
        self.key = view.key
        self.series_key = layout.key
        self.indexed_bucket = layout.bucket_column
        self.time = layout.time if layout.time in layout.identifying_columns else ""
        self.routed_topics = tuple(table.topic for table in view.tables.values() if table.division.is_routed)
        self.source_topics = list(dict.fromkeys([*self.routed_topics, *view.route]))

    @cached_property
    def spec(self) -> TableSpec:
        from fluvial.stream_apps.plan.views.reading_hints import derive_hints  # loads DuckDB

        layout = self._layout
        order = layout.clustering_order
        spec = TableSpec(self.name, layout.cql_types, layout.partition_key, order, layout.comment, owns_comment=True)
        return replace(spec, hints=derive_hints(self._view).comment)

    def read_version(self, selected: Sequence[int | None]) -> tuple[int, int]:
        return generation_of(selected[0] or 0), offset_of(selected[0] or 0)

    def read_expiries(self, fields: Mapping[str, Column]) -> I64 | None:
        return compute_expiries(self._layout, fields) if self._layout.retention_ms else None

    def read_primary_keys(self, events: EventColumns, rows: I64) -> Mapping[str, Sequence[Any]]:
        from fluvial.base.query.cells import to_driver
        from fluvial.base.results.rows import fields_to_cells  # loads DuckDB

        layout = self._layout
        fields = [layout.fields[name] for name in (*layout.partition_key, *layout.clustering)]
        cells = fields_to_cells(layout, {name: take(events.columns[name], rows) for name in fields}).to_pydict()
        return {name: [to_driver(cell, layout.cql_types[name]) for cell in column] for name, column in cells.items()}

    def name_columns(self, fields: Mapping[str, Column]) -> Mapping[str, Column]:
        return {name: fields[field] for name, field in self._layout.fields.items()}

    def list_id_columns(self, field: str) -> list[str]:
        return id_columns_of_view(self._view, field)
