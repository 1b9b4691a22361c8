"""Intervals as structs, for Parquet. Its own interval type has neither a sign nor microseconds, and Arrow cannot write it."""

import numpy as np
import pyarrow as pa

INTERVAL = pa.month_day_nano_interval()
# An interval in Arrow's memory.
_LAYOUT = np.dtype([("months", np.int32), ("days", np.int32), ("nanoseconds", np.int64)])


def intervals_to_structs(rows: pa.Table) -> pa.Table:
    """Replace each column of intervals with one of ``months``, ``days`` and ``microseconds``, which is SQL's precision."""
    for number, field in enumerate(rows.schema):
        if field.type == INTERVAL:
            rows = rows.set_column(number, field.name, _split_intervals(rows.column(number).combine_chunks()))
    return rows


def structs_to_intervals(structs: pa.StructArray) -> pa.Array:
    """Undo `intervals_to_structs` for one column."""
    months, days, microseconds = (member.fill_null(0).to_numpy() for member in structs.flatten())
    parts = np.empty(len(structs), _LAYOUT)
    parts["months"] = months
    parts["days"] = days
    parts["nanoseconds"] = microseconds * 1_000
    validity = np.packbits(np.asarray(structs.is_valid()), bitorder="little")
    return pa.Array.from_buffers(INTERVAL, len(structs), [pa.py_buffer(validity), pa.py_buffer(parts.view(np.uint8))])


def _split_intervals(intervals: pa.Array) -> pa.StructArray:
    _, data = intervals.buffers()
    parts = np.frombuffer(data or b"", _LAYOUT, len(intervals), intervals.offset * _LAYOUT.itemsize)
    members = {"months": parts["months"], "days": parts["days"], "microseconds": parts["nanoseconds"] // 1_000}
    return pa.StructArray.from_arrays(list(members.values()), list(members), mask=intervals.is_null())
