"""Writes and checks the record header that names the format version of a record. Without it, a record has the first version.

Marks, the packs of task topics and the records of result topics use it, so that a reader refuses a format that it does not know.
"""

import numpy as np

from fluvial.base.formats.columnar.records import Mask, RecordColumns
from fluvial.base.formats.record_batches import header_values
from fluvial.base.formats.versions import StoredFormat

FORMAT_HEADER = "fluvial-format"


def build_version_header(stored_format: StoredFormat) -> tuple[str, bytes]:
    """Return the header for a record that this release writes."""
    return FORMAT_HEADER, b"%d" % stored_format.newest


def require_known_records(records: RecordColumns, stored_format: StoredFormat, selection: Mask | None = None) -> None:
    """Raise `UnknownFormatError` if a record, or a selected one, names an unknown version."""
    versions = header_values(records, FORMAT_HEADER)
    if versions is None:
        return
    has_version = versions.length >= 0
    if selection is not None:
        has_version &= selection
    for row in np.flatnonzero(has_version).tolist():
        version = (versions.bytes_at(row) or b"").decode(errors="replace")
        stored_format.require_version(version, f"{records.topic}[{records.partition}]@{records.offset[row]}")
