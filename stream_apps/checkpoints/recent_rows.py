"""Converts the newest rows of a table to Parquet, so that other tools can read the whole table from the storage.

These rows are too few for a file of their own, so a checkpoint holds them as small segments: arrays with Arrow streams.
`table_lists` writes the Parquet file beside each list.
"""

from collections.abc import Iterable
from itertools import groupby

import numpy as np
import pyarrow as pa
import pyarrow.ipc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from fluvial.base.formats.columnar.interval_structs import intervals_to_structs


def compress_recent_rows(segments: Iterable[NDArray[np.uint8]]) -> list[bytes]:
    """Return the small segments of a checkpoint as one file, or as several if the table's columns have changed."""
    parts = (pa.ipc.open_stream(pa.py_buffer(segment)).read_all() for segment in segments)
    return [_as_parquet(pa.concat_tables(group)) for _, group in groupby(parts, lambda rows: rows.schema)]


def _as_parquet(rows: pa.Table) -> bytes:
    sink = pa.BufferOutputStream()
    pq.write_table(intervals_to_structs(rows), sink, compression="zstd")
    return bytes(sink.getvalue())
