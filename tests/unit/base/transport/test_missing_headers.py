"""Records that are not from Kafka have no header section. No reader may look for one in their bytes."""

import numpy as np
import pytest

from fluvial.base.archive.cells import to_arrow
from fluvial.base.formats.columnar.records import RecordColumns, Spans
from fluvial.base.formats.record_batches import all_headers, header_value, header_values, null_value_longs
from fluvial.base.transport.publisher import TRACEPARENT, traceparents


@pytest.fixture
def records():
    """A tombstone. From position −1 on, its buffer reads as one header with the value 7."""
    name = TRACEPARENT.encode()
    buffer = np.frombuffer(bytes([2 * len(name)]) + name + b"\x027" + b"\x02", np.uint8)
    zero = np.zeros(1, np.int64)
    null = Spans(buffer, zero, zero - 1)
    return RecordColumns("events", 0, zero, zero, key=null, value=null, header_start=zero - 1, next_offset=1)


def test_no_header_is_found(records):
    assert all_headers(records, 0) == []
    assert header_value(records, 0, TRACEPARENT) is None
    assert header_values(records, TRACEPARENT) is None
    assert null_value_longs(records, TRACEPARENT).valid.tolist() == [False]
    assert traceparents(records) == []


def test_no_header_is_archived(records):
    assert to_arrow(records, np.zeros(1, np.bool_))["headers"].to_pylist() == [[]]
