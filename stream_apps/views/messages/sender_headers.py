"""The headers with which a record tells its table more than its values. `sender_columns` says what they mean."""

import pyarrow as pa

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns, Spans
from fluvial.base.formats.record_batches import header_values
from fluvial.base.transport.row_headers import (
    REPLACE_HEADER,
    RESET_HEADER,
    RETRY_ID_HEADER,
    UNSTATED_HEADER,
    decode_retry_ids,
)
from fluvial.stream_apps.views.storage.changes import with_columns
from fluvial.stream_apps.views.tables.sender_columns import APPEND_TIME, REPLACES, RESETS_VERSION, RETRY_ID, UNSTATED


def build_reset_headers(is_reset: Mask) -> dict[str, Spans] | None:
    """Return the headers with which `Publisher.publish` marks the records that reset their version, or None if no record does."""
    if not is_reset.any():
        return None
    return {RESET_HEADER: spans_from_strings([b"1" if one else None for one in is_reset.tolist()])}


def with_sender_columns(rows: pa.Table, records: RecordColumns, offsets: I64) -> pa.Table:
    """Return the rows of the records at some offsets, with a column for each header that any of the records has."""
    columns = {}
    for name, header, convert in _HEADERS:
        if (values := header_values(records, header)) is None:
            return rows  # no record has any header
        if (values.length >= 0).any():
            columns[name] = convert(values.take(records.offset.searchsorted(offsets)))
    if RETRY_ID in columns:
        columns[APPEND_TIME] = records.timestamp[records.offset.searchsorted(offsets)]
    return with_columns(rows, columns)


def _read_retry_ids(values: Spans) -> pa.Array:
    retry_ids = decode_retry_ids(values)
    return pa.array(retry_ids.values, mask=~retry_ids.valid)


def _read_names(values: Spans) -> pa.Array:
    return pa.array([None if text is None else text.decode(errors="replace") for text in values.tolist()], pa.string())


def _read_flags(values: Spans) -> pa.Array:
    return pa.array(values.length >= 0)


_HEADERS = (
    (RETRY_ID, RETRY_ID_HEADER, _read_retry_ids),
    (UNSTATED, UNSTATED_HEADER, _read_names),
    (RESETS_VERSION, RESET_HEADER, _read_flags),
    (REPLACES, REPLACE_HEADER, _read_flags),
)
