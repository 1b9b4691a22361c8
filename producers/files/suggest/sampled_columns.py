"""Turns the columns of a file into those from which keys and a first view are chosen."""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.producers.convert.values import DEFAULT_NULLS
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.suggest.column_types import read_numbers
from fluvial.producers.files.suggest.file_columns import FileColumn
from fluvial.producers.files.value_changes import NULL_MARKERS
from fluvial.producers.inference.columns import NULL, SampledColumn
from fluvial.stream_apps.declare.sql.definitions import SqlColumn


def sample_column(column: FileColumn, values: pa.Array, declared: SqlColumn, request: ImportRequest) -> SampledColumn:
    """Return a column as the table will have it. ``values`` are its different texts, without nulls and symbols."""
    if declared.type in ("JSON", "BLOB") or declared.type.endswith("[]") or pa.uuid() in column.arrow_types:
        # These values were not read, so no two rows are known to be equal.
        return SampledColumn(declared.name, column.path, declared.type, np.arange(len(column.positions)), values)
    has_value = np.asarray(pc.is_in(column.distinct, column.list_values(request.nulls)))
    encoded = _normalize(column, values, declared.type, request).dictionary_encode()
    codes = np.full(len(column.distinct), NULL, np.int64)
    codes[has_value] = np.asarray(encoded.indices.fill_null(NULL))
    return SampledColumn(declared.name, column.path, declared.type, codes[column.positions], encoded.dictionary)


def _normalize(column: FileColumn, values: pa.Array, sql_type: str, request: ImportRequest) -> pa.Array:
    """Return texts that are equal if the table has the same value for them, or null if they may mean none."""
    if sql_type == "UUID":
        return pc.utf8_lower(values)
    if sql_type == "VARCHAR":
        return _without(values, NULL_MARKERS) if request.nulls == DEFAULT_NULLS else values
    numbers = read_numbers(values, request.decimal if pa.string() in column.arrow_types else None)
    if numbers is None:
        return values
    return pc.replace_substring_regex(numbers, r"\.0*$", "") if sql_type == "BIGINT" else numbers


def _without(values: pa.Array, texts: Sequence[str]) -> pa.Array:
    return pc.if_else(pc.is_in(values, pa.array(list(texts), values.type)), None, values)
