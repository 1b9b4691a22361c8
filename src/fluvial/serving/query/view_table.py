"""The table of a view, as readers see it. DuckDB is only loaded when values are converted."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from typing import Any

import pyarrow as pa

from fluvial.serving.query.plan import ALL_TIME, Query, QueryTable, parse_parts
from fluvial.stream_apps.views.results.layout import NULL_KEY, ROW, SHARD, ViewLayout


@dataclass(frozen=True, kw_only=True)
class ViewQueryTable(QueryTable):
    """Its ``columns`` are only those of the view. Without a ``bucket``, its ``time`` is empty."""

    layout: ViewLayout
    has_recent_rows = False
    window_ms = None
    final = False
    needs_range = False

    @property
    def bucket_column(self) -> str | None:
        return self.layout.bucket_column

    @property
    def cell_types(self) -> Mapping[str, str]:
        return self.layout.cql_types

    @property
    def arrow_types(self) -> dict[str, pa.DataType]:
        from fluvial.stream_apps.views.results.values import value_schema

        return {field.name: field.type for field in value_schema(self.layout)} | {ROW: pa.string()}

    @property
    def partition_columns(self) -> tuple[str, ...]:
        shard = SHARD if self.layout.shards else None
        return (*self.layout.key, *filter(None, [shard, self.bucket_column]))

    @property
    def token_columns(self) -> tuple[str, ...]:
        return self.layout.partition_key

    @property
    def query_hint(self) -> str:
        return f', or for all rows: fluvial sql "FROM {self.name}"'

    def localize(self, moment: datetime, zone: tzinfo) -> datetime:
        """Dates and times without a zone are stored as if they were UTC."""
        is_local = dict(self.layout.columns).get(self.time) in ("DATE", "TIMESTAMP")
        return moment.astimezone(zone).replace(tzinfo=UTC) if is_local else moment

    def is_open_ended(self, query: Query) -> bool:
        return query.range.begin == ALL_TIME.begin or query.range.end == ALL_TIME.end

    def parse_keys(self, keys: Sequence[Sequence[str]]) -> list[tuple[Any, ...]]:
        """Null parts stay `NULL_KEY`."""
        return [
            tuple(NULL_KEY if part == NULL_KEY else cell for part, cell in zip(key, cells, strict=True))
            for key, cells in zip(keys, self._find_cells(keys), strict=True)
        ]

    def normalize_keys(self, keys: Sequence[tuple[str, ...]]) -> Sequence[tuple[Any, ...]]:
        return self._find_cells(keys) if self.key else keys

    def _find_cells(self, keys: Sequence[Sequence[str]]) -> list[tuple[Any, ...]]:
        from fluvial.stream_apps.views.results.values import key_cells

        return key_cells(self.layout, [parse_parts(self, key, NULL_KEY) for key in keys])
