"""Narrows the rows that `DeltaJoinRunner` stores, without losing a value.

Arrow gives every decimal 16 bytes, although one of up to 18 digits fits into 8. And the scope of a single integer key is that
key itself, so the key needs no column of its own.
"""

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.plan.views.nodes import MAX_NARROW_DIGITS, SCOPE, Access
from fluvial.stream_apps.views.storage.changes import with_columns
from fluvial.stream_apps.views.storage.hashing import as_array, as_integers, find_valid


class RowPacking:
    """Converts between the rows of a schema and their stored form, which is the same unless a subclass narrows it."""

    def __init__(self, schema: pa.Schema) -> None:
        self.stored_schema = schema

    def pack(self, rows: pa.Table) -> pa.Table:
        """Return rows that have at least the columns of `stored_schema`."""
        return rows

    def unpack(self, stored: pa.Table) -> pa.Table:
        """Return stored rows in their original schema."""
        return stored


class NarrowPacking(RowPacking):
    """Stores narrow decimals as integers, and leaves out a key that equals the scope."""

    def __init__(self, schema: pa.Schema, access: Access) -> None:
        self._schema = schema
        self._key = access.leading if len(access.scope) == 1 else None
        self._decimals = [
            field.name
            for field in schema
            if pa.types.is_decimal(field.type) and field.type.precision <= MAX_NARROW_DIGITS
        ]
        fields = (field.with_type(pa.int64()) if field.name in self._decimals else field for field in schema)
        super().__init__(pa.schema(field for field in fields if field.name != self._key))

    def pack(self, rows: pa.Table) -> pa.Table:
        return with_columns(rows, {name: _narrow(as_array(rows[name])) for name in self._decimals})

    def unpack(self, stored: pa.Table) -> pa.Table:
        return pa.Table.from_arrays([self._restore(stored, field) for field in self._schema], schema=self._schema)

    def _restore(self, stored: pa.Table, field: pa.Field) -> pa.Array | pa.ChunkedArray:
        if field.name == self._key:
            return stored[SCOPE] if field.type == pa.int64() else stored[SCOPE].cast(field.type)
        return _widen(as_array(stored[field.name]), field.type) if field.name in self._decimals else stored[field.name]


def _narrow(decimals: pa.Array) -> pa.Array:
    """Return the low words of decimals. Their high words only repeat the sign."""
    words = np.frombuffer(decimals.buffers()[1] or b"", np.int64, 2 * len(decimals), 16 * decimals.offset)
    return pa.Array.from_buffers(pa.int64(), len(decimals), [_copy_validity(decimals), pa.py_buffer(words[::2].copy())])


def _widen(integers: pa.Array, decimal_type: pa.DataType) -> pa.Array:
    words = np.empty((len(integers), 2), np.int64)
    words[:, 0] = as_integers(integers)
    words[:, 1] = words[:, 0] >> 63
    return pa.Array.from_buffers(decimal_type, len(integers), [_copy_validity(integers), pa.py_buffer(words)])


def _copy_validity(values: pa.Array) -> pa.Buffer | None:
    return pa.py_buffer(np.packbits(find_valid(values), bitorder="little")) if values.null_count else None
