"""Columns that outlive their batch: copies that refer to no other memory, and their form in checkpoints."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.records import Column, DoubleLists, Doubles, Longs, Spans, StringLists
from fluvial.base.formats.columnar.strings import compact_strings
from fluvial.stream_apps.checkpoints.snapshots import part_of, with_prefix

_KINDS: Mapping[str, type[Column]] = {kind.__name__: kind for kind in (Spans, Doubles, Longs, StringLists, DoubleLists)}


def compact(columns: Mapping[str, Column]) -> dict[str, Column]:
    """Return columns whose strings have buffers of their own, without any other bytes."""
    return {name: _compact(column) for name, column in columns.items()}


def store_columns(columns: Mapping[str, Column]) -> dict[str, NDArray[Any]]:
    """Return the arrays of columns, not copies, named ``<kind>.<column>.<field>``."""
    arrays: dict[str, NDArray[Any]] = {}
    for name, column in columns.items():
        arrays |= with_prefix(f"{type(column).__name__}.{name}", _arrays_of(column))
    return arrays


def restore_columns(arrays: Mapping[str, NDArray[Any]]) -> dict[str, Column]:
    """Return a copy of the columns that `store_columns` was given."""
    columns = dict.fromkeys(tuple(name.split(".")[:2]) for name in arrays)
    return {name: _column_of(_KINDS[kind], part_of(f"{kind}.{name}", arrays)) for kind, name in columns}


def _compact(column: Column) -> Column:
    if isinstance(column, StringLists):
        return StringLists(column.offsets, compact_strings(column.items))
    return compact_strings(column) if isinstance(column, Spans) else column


def _arrays_of(column: Column) -> dict[str, NDArray[Any]]:
    arrays: dict[str, NDArray[Any]] = {}
    for field in fields(column):
        part = getattr(column, field.name)
        if isinstance(part, Spans):
            arrays |= with_prefix(field.name, _arrays_of(part))
        else:
            arrays[field.name] = part.view(np.uint8) if field.name == "valid" else part
    return arrays


def _column_of(kind: type[Column], arrays: Mapping[str, NDArray[Any]]) -> Column:
    parts: dict[str, Any] = {}
    for name in (field.name for field in fields(kind)):
        if name in arrays:
            parts[name] = arrays[name].astype(np.bool_) if name == "valid" else arrays[name].copy()
        else:
            parts[name] = _column_of(Spans, part_of(name, arrays))
    return kind(**parts)
