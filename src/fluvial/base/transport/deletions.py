"""Records of a result topic that delete a row.

A deletion has the schema and the record key of the row, and the header `DELETED_HEADER`. Only its primary key and its version
have a meaning. Like a row, it has the write timestamp ``generation << 44 | source_offset``: it removes all versions of the row
up to that timestamp, whether they are written before or after it, and no later one.
"""

import numpy as np

from fluvial.base.formats.columnar.records import Mask, RecordColumns
from fluvial.base.formats.record_batches import header_values
from fluvial.base.formats.versions import RESULT_RECORD
from fluvial.base.transport.format_header import require_known_records

DELETED_HEADER = "fluvial-deleted"


def is_deletion(records: RecordColumns) -> Mask:
    """Return which records of a result topic delete their row. Raises `UnknownFormatError` if that cannot be told."""
    require_known_records(records, RESULT_RECORD)
    headers = header_values(records, DELETED_HEADER)
    return np.zeros(len(records), np.bool_) if headers is None else headers.length >= 0
