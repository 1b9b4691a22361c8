"""The rows of a table that are too few for a file, in a form that other tools read."""

from collections.abc import Iterable
from itertools import groupby

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from fluvial.stream_apps.views.storage.file_format import deserialize_rows, pack_rows


def pack_recent_rows(segments: Iterable[NDArray[np.uint8]]) -> list[bytes]:
    """Return the small segments of a checkpoint as one file, or as several if the table's columns have changed."""
    parts = (deserialize_rows(pa.py_buffer(segment)) for segment in segments)
    return [bytes(pack_rows(pa.concat_tables(group))) for _, group in groupby(parts, lambda rows: rows.schema)]
