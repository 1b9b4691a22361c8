"""Recognises the barriers of releases up to 0.4. A log cannot be converted, and reading it again must give the same rows.

Workers use this when they decode marks. An "era" is a range of epoch numbers above all earlier ones.
"""

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.record_batches import header_value
from fluvial.base.transport.format_header import FORMAT_HEADER


def is_legacy_barrier(records: RecordColumns, row: int) -> bool:
    """Return whether a barrier has version 1. It waits for records with timestamps in the future, and its epoch has no era."""
    return header_value(records, row, FORMAT_HEADER) in (None, b"1")
