"""Convert rows between result columns and the Arrow tables in which they are compared."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow_columns import column_to_arrow, spans_from_arrow
from fluvial.base.formats.columnar.columns import double_lists, doubles, longs, string_lists
from fluvial.base.formats.columnar.records import Column
from fluvial.base.query.table_scan import plain_table
from fluvial.pipelines.plan.planned import PlannedPipeline


def result_table(columns: Mapping[str, Column]) -> pa.Table:
    """Convert result columns to an Arrow table; see `plain_table` for the types."""
    return plain_table(pa.table({name: column_to_arrow(c) for name, c in columns.items()}))


def deletion_columns(pipeline: PlannedPipeline, rows: pa.Table, generation: int) -> dict[str, Column]:
    """Return the columns that delete stored rows: all versions of them before a generation."""
    columns: dict[str, Column] = {}
    for name in (*pipeline.key, "window_start", "window_end", "source_partition"):
        column = rows[name].combine_chunks()
        is_integer = pa.types.is_integer(column.type)
        columns[name] = (
            longs(column.fill_null(0).to_numpy()) if is_integer else spans_from_arrow(column.cast(pa.string()))
        )
    return columns | {"generation": longs(np.full(len(rows), generation)), "source_offset": longs(np.zeros(len(rows)))}


def as_columns(table: pa.Table, schema: Mapping[str, Any]) -> dict[str, Column]:
    """Convert a plain Arrow table to the columns of a result schema."""
    columns: dict[str, Column] = {}
    for field in schema["fields"]:
        column = table[field["name"]].combine_chunks()
        if pa.types.is_list(column.type):
            items = [cell or [] for cell in column.to_pylist()]
            columns[field["name"]] = (
                string_lists(items) if pa.types.is_string(column.type.value_type) else double_lists(items)
            )
        elif pa.types.is_string(column.type):
            columns[field["name"]] = spans_from_arrow(column)
        else:
            values = column.fill_null(0).to_numpy(zero_copy_only=False)
            valid = column.is_valid().to_numpy(zero_copy_only=False) if isinstance(field["type"], list) else None
            columns[field["name"]] = (doubles if pa.types.is_floating(column.type) else longs)(values, valid)
    return columns
