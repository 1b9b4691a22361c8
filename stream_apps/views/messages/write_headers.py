"""The headers on the records of an ``INSERT``, an import, or a ``DELETE`` in a changing table.

Records of other producers lie between these, and routers give them other offsets. So each says which write it belongs to.
"""

from collections.abc import Collection

import numpy as np

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import Mask, RecordColumns, Spans
from fluvial.base.formats.record_batches import header_values

# Has the id of the write. After an undo of that, a rebuild leaves the record out; see `Rebuild.undone_deletions`.
WRITE_HEADER = "fluvial-write"
# The key of the record forgets its earlier versions, so that later records count whatever these were.
RESET_HEADER = "fluvial-reset-version"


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


def build_reset_headers(is_reset: Mask) -> dict[str, Spans] | None:
    """Return the headers that `Publisher.publish` needs for some records, if any."""
    if not is_reset.any():
        return None
    return {RESET_HEADER: spans_from_strings([b"1" if one else None for one in is_reset.tolist()])}


def find_version_resets(records: RecordColumns) -> Mask:
    """Return which records have the `RESET_HEADER`."""
    headers = header_values(records, RESET_HEADER)
    return np.zeros(len(records), np.bool_) if headers is None else headers.length >= 0
