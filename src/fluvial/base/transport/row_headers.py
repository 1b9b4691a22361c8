"""The headers of a record that decide which row it becomes. Whoever publishes a record again must keep them."""

from collections.abc import Mapping

import numpy as np

from fluvial.base.formats.columnar.columns import repeat_text
from fluvial.base.formats.columnar.records import I64, Longs, RecordColumns, Spans
from fluvial.base.formats.record_batches import header_values

# Eight bytes that all copies of an event share, so that a table without a fitting identity stores it once.
RETRY_ID_HEADER = "fluvial-retry-id"
# The names of the columns for which the sender has given no value, separated by commas.
UNSTATED_HEADER = "fluvial-unstated"
# A value of `UNSTATED_HEADER` that stands for all columns in which the record has null. Imports use it, because they give all
# their records the same headers.
ALL_NULLS = "*"
# Makes the table forget the version that it has stored for the record's key, so that later records count even with a lower one.
RESET_HEADER = "fluvial-reset-version"
# The event takes the place of the stored one with its identity, instead of becoming a dead letter as a conflict.
REPLACE_HEADER = "fluvial-replace"
ROW_HEADERS = (RETRY_ID_HEADER, UNSTATED_HEADER, RESET_HEADER, REPLACE_HEADER)

RETRY_ID_BYTES = 8


def list_retry_ids(first: bytes, numbers: I64) -> list[bytes]:
    """Return the retry id ``first`` plus each of ``numbers``, as header values. Tables store consecutive ids more cheaply."""
    retry_ids = (np.frombuffer(first, ">i8") + numbers).astype(">i8")
    return list(retry_ids.view(f"V{RETRY_ID_BYTES}").tolist())


def decode_retry_ids(values: Spans) -> Longs:
    """Return the numbers in the values of `RETRY_ID_HEADER`. A value of another length is no id."""
    has_id = values.length == RETRY_ID_BYTES
    retry_ids = np.zeros(len(values), np.int64)
    retry_ids[has_id] = values.buffer[values.start[has_id, np.newaxis] + np.arange(RETRY_ID_BYTES)].view(">i8").ravel()
    return Longs(retry_ids, has_id)


def read_row_headers(records: RecordColumns) -> dict[str, Spans]:
    """Return the value of each record in each of the `ROW_HEADERS`. It is null where a record lacks that header."""
    return {name: header_values(records, name) or repeat_text(None, len(records)) for name in ROW_HEADERS}


def drop_unused_headers(headers: Mapping[str, Spans]) -> dict[str, Spans]:
    """Return the headers that any record has."""
    return {name: values for name, values in headers.items() if (values.length >= 0).any()}
