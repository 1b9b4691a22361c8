"""The headers on the records of an ``INSERT``, an import, or a ``DELETE`` in a changing table.

Records of other producers lie between them, and routers give them other offsets. So each record names the write to which it
belongs.
"""

from collections.abc import Collection

import numpy as np

from fluvial.base.formats.columnar.records import Mask, RecordColumns
from fluvial.base.formats.record_batches import header_values

# Its value is the id of the write. After an undo of the write, a rebuild leaves the record out (`TableRebuild.undone_deletions`).
WRITE_HEADER = "fluvial-write"


def build_write_headers(statement: str) -> list[tuple[str, bytes | None]]:
    """Return the headers for all records of a write. Without an id, it cannot be undone, and needs none."""
    return [(WRITE_HEADER, statement.encode())] if statement else []


def find_undone_records(records: RecordColumns, statements: Collection[str]) -> Mask:
    """Return which records belong to one of some writes."""
    headers = header_values(records, WRITE_HEADER) if statements else None
    if headers is None:
        return np.zeros(len(records), np.bool_)
    undone_ids = {statement.encode() for statement in statements}
    return np.array([write_id in undone_ids for write_id in headers.tolist()], np.bool_)
