"""Archived records have the form of fetched ones."""

import numpy as np
import pyarrow as pa
from numba import typeof

from fluvial.base.archive.cells import from_arrow, to_arrow
from fluvial.base.transport.messages import PlainRecord, columns_of


def test_archived_records_need_no_kernels_of_their_own():
    fetched = columns_of("t", 0, [PlainRecord(offset, 5, b"k", b"v") for offset in range(2)], 2)

    archived = from_arrow(pa.table(to_arrow(fetched, np.zeros(2, np.bool_))), "t", 0)

    for name in ("offset", "timestamp", "header_start"):
        assert typeof(getattr(archived, name)) == typeof(getattr(fetched, name)), name
