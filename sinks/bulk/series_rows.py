"""Builds an SSTable with rows of the catalogue of series, for a bulk load.

The first and the last hour of a series each have a write timestamp of their own. That takes two statements of CQL, but only one
row here. A row has fixed-size fields before and after the text of its series, which are built as numpy records in the format that
`row_format` describes.
"""

from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from fluvial.base.formats.columnar.arrow_columns import spans_to_arrow
from fluvial.base.formats.columnar.columns import repeat_text
from fluvial.base.formats.columnar.records import I64
from fluvial.sinks.bulk.row_format import TimeBase
from fluvial.sinks.bulk.schema import NotLoadedError, TableSchema
from fluvial.sinks.bulk.sstable import SSTable, sort_rows
from fluvial.sinks.rows import MAX_KEY_BYTES, composite_keys, fixed_width

_ROW_HAS_TIMESTAMP_AND_ALL_COLUMNS = 0x24
# The first bytes of vints with two and with eight further bytes.
_SHORT_VINT = 0xC0
_LONG_VINT = 0xFF
_TIMESTAMP = [("vint", "u1"), ("value", ">i8")]
_CELL = [("flags", "u1"), ("timestamp", _TIMESTAMP), ("value", ">i8")]
_BEFORE_SERIES = np.dtype([("flags", "u1"), ("empty_values", "u1"), ("vint", "u1"), ("length", ">u2")])
_AFTER_SERIES = np.dtype([("size", "u1"), ("previous_size", "u1"), ("timestamp", _TIMESTAMP), ("cells", _CELL, 2)])


class SeriesRows(NamedTuple):
    """Distinct series of one view, as rows of the catalogue.

    Attributes:
        table: the name under which the catalogue lists the series.
        shards: for each series, the number that forms its partition key together with ``table``.
        series: the text of each key.
        hours: int64[2, n], the first and the last hour of each series, in epoch ms.
        written: int64[2, n], the write timestamps of these hours.
    """

    table: str
    shards: I64
    series: pa.LargeBinaryArray
    hours: I64
    written: I64


def build_series_sstable(rows: SeriesRows, schema: TableSchema, now_ms: int) -> SSTable:
    """Return the SSTable of ``rows``, which must have at least one series.

    Raises:
        NotLoadedError: a series is so long that CQL would reject it.
    """
    lengths = pc.binary_length(rows.series).to_numpy()
    if lengths.max() > MAX_KEY_BYTES:
        raise NotLoadedError("a series is longer than 64 KiB")
    base = TimeBase(int(rows.written.min()), now_ms // 1000)
    row_written = rows.written.max(axis=0)

    heads = np.zeros(len(lengths), _BEFORE_SERIES)
    heads["flags"] = _ROW_HAS_TIMESTAMP_AND_ALL_COLUMNS
    heads["vint"] = _SHORT_VINT
    heads["length"] = lengths

    tails = np.zeros(len(lengths), _AFTER_SERIES)
    tails["size"] = _AFTER_SERIES.itemsize - 1
    tails["cells"]["value"] = rows.hours.T
    for timestamps, written in ((tails["timestamp"], row_written), (tails["cells"]["timestamp"], rows.written.T)):
        timestamps["vint"] = _LONG_VINT
        timestamps["value"] = written - base.timestamp

    no_separator = pa.scalar(b"", pa.large_binary())
    encoded = pc.binary_join_element_wise(_as_binary(heads), rows.series, _as_binary(tails), no_separator)
    key_cells = [repeat_text(rows.table, len(lengths)), fixed_width(rows.shards, ">i4")]
    keys = spans_to_arrow(composite_keys(key_cells, np.arange(len(lengths))), pa.large_binary())
    return sort_rows(pa.table({"row": encoded, "key": keys, "written": row_written, "0": rows.series}), schema, base)


def _as_binary(records: NDArray[np.void]) -> pa.Array:
    buffers = [None, pa.py_buffer(records.view(np.uint8))]
    return pa.Array.from_buffers(pa.binary(records.itemsize), len(records), buffers).cast(pa.large_binary())
