"""Converts the cells of a view to the values that readers return, and keys to and from their cells.

A cell may only approximate its value, which is then in the row's column `EXACT`. So several keys can share their cells. The
"name" of a key is the unique form in which users give it: a tuple of values or texts, with ``(null)`` for null.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow import KeyTextError, arrow_type
from fluvial.base.results.key_names import is_long_name, name_key, parse_name
from fluvial.base.results.layout import EXACT, ROW, ViewLayout
from fluvial.base.results.plain_keys import find_plain_cells
from fluvial.base.results.rows import convert_for_readers, print_values, restore_rows, store_exact_keys


@cache
def value_schema(layout: ViewLayout) -> pa.Schema:
    """Return the columns of a view in Arrow."""
    cells = pa.schema({name: arrow_type(cql_type) for name, cql_type in layout.cql_types.items()})
    values = convert_for_readers(layout, restore_rows(layout, cells.empty_table()))
    return pa.schema({field.name: _narrow(field.type) for field in values.schema})


def _narrow(kind: pa.DataType) -> pa.DataType:
    """Return a type with offsets of 32 bits, which all readers of Arrow accept."""
    if pa.types.is_large_list(kind):
        return pa.list_(_narrow(kind.value_type))
    return {pa.large_string(): pa.string(), pa.large_binary(): pa.binary()}.get(kind, kind)


def read_values(layout: ViewLayout, cells: pa.Table, names: Sequence[str]) -> pa.RecordBatch:
    """Return the values of the named columns, at least one. ``cells`` must have `EXACT`.

    The name `ROW` gives a text that identifies each row. It needs the cells of the layout's ``row_columns``.
    """
    schema = value_schema(layout)
    values = convert_for_readers(layout, restore_rows(layout, cells))
    arrays = [
        _identify_rows(layout, cells) if name == ROW else values[name].cast(schema.field(name).type) for name in names
    ]
    return pa.record_batch([array.combine_chunks() for array in arrays], names=list(names))


def _identify_rows(layout: ViewLayout, cells: pa.Table) -> pa.ChunkedArray:
    parts = []
    for name in layout.row_columns:
        column = cells[name].cast(pa.int64()) if layout.cql_types[name] == "timestamp" else cells[name]
        column = print_values(column) if layout.cql_types[name] == "blob" else column
        parts.append(pc.replace_substring(pc.replace_substring(column.cast(pa.string()), "%", "%25"), ",", "%2C"))
    return pc.binary_join_element_wise(*parts, ",")


def key_cells(layout: ViewLayout, keys: Sequence[Sequence[Any]]) -> list[tuple[Any, ...]]:
    """Return the cells of keys, which are given by their names. A key without parts stays as it is.

    Raises:
        KeyTextError: a text is no value of its column.
    """
    if not any(keys):
        return [()] * len(keys)
    plain_keys = [cells for key in keys if (cells := find_plain_cells(layout, key))]
    if len(plain_keys) == len(keys):
        return plain_keys
    return list(zip(*_store_named_keys(layout, keys).drop_columns(EXACT).to_pydict().values(), strict=True))


def normalize_names(layout: ViewLayout, keys: Sequence[Sequence[Any]]) -> list[tuple[Any, ...]]:
    """Return the names of keys in the one spelling that `name_key` gives them for their rows. Raises `KeyTextError`."""
    if not any(keys):
        return [()] * len(keys)
    stored = _store_named_keys(layout, keys)
    all_cells = zip(*(stored[name].to_pylist() for name in layout.key), strict=True)
    names = (name_key(layout, *row) for row in zip(all_cells, stored[EXACT].to_pylist(), strict=True))
    # Only the cell of a long text is known here, which would be taken for a short text.
    return [
        tuple(given if is_long_name(given) else part for given, part in zip(key, name, strict=True))
        for key, name in zip(keys, names, strict=True)
    ]


def key_values(layout: ViewLayout, key: Sequence[Any]) -> list[pa.Scalar]:
    """Return the values of the key with a name."""
    values = read_values(layout, _store_named_keys(layout, [key]), layout.key) if layout.key else {}
    return [values[name][0] for name in layout.key]


def _store_named_keys(layout: ViewLayout, keys: Sequence[Sequence[Any]]) -> pa.Table:
    texts = {name: [parse_name(key[number]) for key in keys] for number, name in enumerate(layout.key)}
    try:
        return store_exact_keys(layout, pa.table(texts, pa.schema(dict.fromkeys(texts, pa.string()))))
    except UnicodeEncodeError as error:
        raise KeyTextError(f"{error.object!r} is not a valid key", hint="write it in UTF-8") from None
