"""Describes the Cassandra table of a view to the sinks and commands that create, write and check it.

The facts come from the view's `ViewLayout`, which maps its columns to CQL columns and to the fields of its result topic.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from fluvial.base.formats.columnar.records import I64, Column, EventColumns, take
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.row_versions import generation_of, offset_of
from fluvial.base.results.expiry import compute_expiries
from fluvial.base.results.layout import CATALOGUED_MS, EXACT
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.plan.views.planned import PlannedView


@dataclass(frozen=True, slots=True)
class TableSpec:
    """The table that the rows of a view need: the CQL type of each column, and the keys in order.

    The table's comment in Cassandra has two sentences for readers. ``note`` encodes the layout. ``hints`` says how to present the
    rows, such as their order, and can change while the table keeps its rows.
    """

    name: str
    columns: Mapping[str, str]
    partition_key: tuple[str, ...]
    clustering: tuple[tuple[str, str], ...]
    note: str = ""
    hints: str = ""

    @property
    def own_comment(self) -> str:
        """The whole comment."""
        return f"{self.note} {self.hints}".strip()


class ResultTable:
    """The Cassandra table of a view, with its result topic. Readers have no declarations, and use `QueryTable`.

    Attributes:
        table: its primary key, and after how many days its rows expire, rounded up.
        key: the columns by which rows are looked up.
        series_key: the key columns as they are listed in the catalogue of series, the table of all keys that have rows.
        time: the column with the time of a row; empty if there is none.
        source_topics: the topics through which events reach it, those of producers first.
        routed_topics: the source topics that a router reads. These can get more partitions.
        version_cql: the CQL expression that selects a row's write timestamp, which `read_version` decodes.
        catalogued_ms: the range of times that the catalogue of series covers. Times outside of it stand for null.
        indexed_bucket: the column of the time bucket, if the table has an index of buckets.
    """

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
        """Its layout in Cassandra."""
        from fluvial.stream_apps.plan.views.reading_hints import derive_hints  # loads DuckDB

        layout = self._layout
        order = layout.clustering_order
        hints = derive_hints(self._view).comment
        return TableSpec(self.name, layout.cql_types, layout.partition_key, order, layout.comment, hints)

    def read_version(self, selected: Sequence[int | None]) -> tuple[int, int]:
        """Return the generation and the source offset of a stored row, from the values that ``version_cql`` selects."""
        return generation_of(selected[0] or 0), offset_of(selected[0] or 0)

    def read_expiries(self, fields: Mapping[str, Column]) -> I64 | None:
        """Return the epoch ms at which the rows of decoded records expire; None if the table keeps all rows."""
        return compute_expiries(self._layout, fields) if self._layout.retention_ms else None

    def read_primary_keys(self, events: EventColumns, rows: I64) -> Mapping[str, Sequence[Any]]:
        """Return the values of each column of the primary key, for some decoded records of the result topic."""
        from fluvial.base.query.cells import to_driver
        from fluvial.base.results.rows import fields_to_cells  # loads DuckDB

        layout = self._layout
        fields = [layout.fields[name] for name in (*layout.partition_key, *layout.clustering)]
        cells = fields_to_cells(layout, {name: take(events.columns[name], rows) for name in fields}).to_pydict()
        return {name: [to_driver(cell, layout.cql_types[name]) for cell in column] for name, column in cells.items()}

    def name_columns(self, fields: Mapping[str, Column]) -> Mapping[str, Column]:
        """Return the fields of the result topic under the names of their columns."""
        return {name: fields[field] for name, field in self._layout.fields.items()}
