"""Describes the Cassandra table of a view for queries. DuckDB is only loaded when values are converted.

The "hints" say how its rows are read: by which time column, in which order and time zone. Several keys can have the same cells,
but each has a unique "name", the form in which users give it. The methods without a docstring are documented in `QueryTable`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from functools import cached_property
from typing import Any

import pyarrow as pa

from fluvial.base.formats.columnar.arrow import can_parse_key, key_value
from fluvial.base.formats.quoting import part_text
from fluvial.base.query.plan import ALL_TIME, Query, QueryError, QueryTable, check_part_count
from fluvial.base.query.views.hints import ReadingHints, SortKey, list_times
from fluvial.base.query.views.ordering import choose_sort
from fluvial.base.results.key_cells import BEYOND_ALL_NUMBERS
from fluvial.base.results.key_names import name_value
from fluvial.base.results.layout import NULL_KEY, ROW, SHARD, ViewLayout
from fluvial.base.results.plain_keys import find_plain_cells


@dataclass(frozen=True, kw_only=True)
class ViewQueryTable(QueryTable):
    """The table of a view, as queries see it.

    ``columns`` leaves out the internal ones. ``time`` comes from the hints, and may be empty.
    ``filled_column`` is the further column that it has while its gaps are filled.
    """

    layout: ViewLayout
    hints: ReadingHints
    filled_column: str | None = None
    needs_range = False

    @property
    def bucket_column(self) -> str | None:
        return self.layout.bucket_column

    @property
    def window_ms(self) -> int | None:
        return (self.hints.step.length_ms or None) if self.hints.step else None

    @property
    def visible_columns(self) -> tuple[tuple[str, str], ...]:
        return self.columns

    @property
    def implied_columns(self) -> tuple[str, ...]:
        """The time column, unless only the hints name it. Programs then get just the columns that they have asked for."""
        return (self.time,) if self.layout.time or self.filled_column else ()

    @property
    def cell_types(self) -> Mapping[str, str]:
        return self.layout.cql_types

    @cached_property
    def arrow_types(self) -> dict[str, pa.DataType]:
        from fluvial.base.results.values import value_schema

        added = {self.filled_column: pa.bool_()} if self.filled_column else {ROW: pa.string()}
        return {field.name: field.type for field in value_schema(self.layout)} | added

    @property
    def partition_columns(self) -> tuple[str, ...]:
        shard = SHARD if self.layout.shards else None
        return (*self.layout.key, *filter(None, [shard, self.bucket_column]))

    @property
    def token_columns(self) -> tuple[str, ...]:
        return self.layout.partition_key

    @property
    def clustering_columns(self) -> tuple[str, ...]:
        return self.layout.clustering

    @property
    def descending_columns(self) -> tuple[str, ...]:
        return tuple(name for name, direction in self.layout.clustering_order if direction == "desc")

    @property
    def is_catalogued(self) -> bool:
        return self.layout.time in self.layout.identifying_columns

    @property
    def own_order(self) -> tuple[SortKey, ...]:
        return () if self.hints.is_ranking and self.bucket else self.hints.order

    @property
    def needs_key(self) -> bool:
        """Whether a query must name keys. It must to fill gaps, and in a table with time buckets, which only grows.

        A view with buckets and an order of its own, such as a top ten, is exempt, because that order may span all of its keys.
        """
        return bool(self.key and (self.filled_column or (self.bucket and not self.own_order)))

    @property
    def query_hint(self) -> str:
        return f', or for all rows: fluvial sql "FROM {self.name}"'

    @property
    def possible_times(self) -> Sequence[str]:
        return list_times(self.layout)

    def refuse_time(self, consequence: str) -> QueryError:
        times = self.possible_times
        if not times:
            return super().refuse_time(consequence)
        return QueryError(
            f"{self.name} has no time column, so {consequence}: it could be {' or '.join(times)}",
            hint=f"use SQL, or declare the view WITH (time = '{times[0]}')",
        )

    def count_position_values(self, query: Query) -> int:
        if self.filled_column:
            return 1
        return 2 if choose_sort(self.layout, self.hints, query) else 3

    @property
    def zone(self) -> str | None:
        return self.hints.zone

    def localize(self, moment: datetime, zone: tzinfo) -> datetime:
        """Return an instant as a bound for the time column. Dates and times without a zone are stored as if they were UTC."""
        is_local = dict(self.layout.columns).get(self.time) in ("DATE", "TIMESTAMP")
        return moment.astimezone(zone).replace(tzinfo=UTC) if is_local else moment

    def is_open_ended(self, query: Query) -> bool:
        return query.range.begin == ALL_TIME.begin or query.range.end == ALL_TIME.end

    def parse_keys(self, keys: Sequence[Sequence[str]]) -> list[tuple[Any, ...]]:
        """Return the names of the keys in their normal form. These are their cells, unless other keys share them."""
        plain_keys = [cells for key in keys if (cells := find_plain_cells(self.layout, key))]
        if len(plain_keys) == len(keys):
            return plain_keys
        from fluvial.base.results.values import normalize_names

        return normalize_names(self.layout, list(map(self._parse_parts, keys)))

    def parse_cells(self, texts: Sequence[str]) -> tuple[Any, ...]:
        """Return the cells of a series that is listed by their texts, as in the catalogue."""
        [cells] = self._find_cells([[text if text == NULL_KEY else name_value(text) for text in texts]])
        return cells

    def normalize_keys(self, keys: Sequence[tuple[Any, ...]]) -> Sequence[tuple[Any, ...]]:
        return self._find_cells(keys) if self.key else keys

    def restore_key(self, key: tuple[Any, ...]) -> list[pa.Scalar]:
        """Return the parts of a parsed key as rows have them."""
        from fluvial.base.results.values import key_values

        return key_values(self.layout, key)

    def _find_cells(self, keys: Sequence[Sequence[Any]]) -> list[tuple[Any, ...]]:
        from fluvial.base.results.values import key_cells

        return key_cells(self.layout, [self._parse_parts(key) for key in keys])

    def _parse_parts(self, key: Sequence[Any]) -> list[Any]:
        check_part_count(self, key)
        return [_parse_part(part_text(part), *column) for part, column in zip(key, self.key, strict=True)]


def _parse_part(text: str, name: str, cql_type: str) -> Any:
    """Parse one part of a key if its type is simple, because DuckDB would be too lenient. Other texts are left to DuckDB."""
    is_listed_null = cql_type in ("decimal", "varint") and text == str(-BEYOND_ALL_NUMBERS)
    if text == NULL_KEY or is_listed_null:
        return NULL_KEY
    return key_value(text, cql_type, name) if can_parse_key(cql_type) else text
