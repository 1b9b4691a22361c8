"""Encoded record batches, as an independent reader (aiokafka's) understands them."""

from itertools import pairwise

import numpy as np
import pytest
from aiokafka.record.memory_records import MemoryRecords
from hypothesis import given
from hypothesis import strategies as st

from fluvial.columnar.columns import spans_from_strings
from fluvial.transport.outgoing import (
    ProducerIdentity,
    ProducerRecord,
    encode_batch,
    from_columns,
    from_records,
    split_by_partition,
)
from fluvial.transport.record_batches import CODECS, HEADER_BYTES

NOW_MS = 1_800_000_000_000
TEXTS = st.none() | st.binary(max_size=8) | st.sampled_from([63, 64, 8_191, 8_192]).map(bytes)
RECORDS = st.builds(
    ProducerRecord,
    key=TEXTS,
    value=TEXTS,
    headers=st.lists(st.tuples(st.text(max_size=3), TEXTS), max_size=3).map(tuple),
    timestamp=st.none() | st.integers(-1, 2**62),
    partition=st.none(),
)


@given(st.lists(st.lists(RECORDS, min_size=1, max_size=5), min_size=1, max_size=3), st.sampled_from(CODECS))
def test_batch_has_the_records_of_all_runs(runs: list[list[ProducerRecord]], codec: str) -> None:
    columns = [from_records(records, NOW_MS) for records in runs]
    size = sum(int(records.sizes.sum()) for records in columns)
    body = encode_batch([(records, np.arange(len(records))) for records in columns], size, codec)
    encoded = body.with_header(ProducerIdentity(7, 3), 11)
    batch = MemoryRecords(encoded).next_batch()
    assert batch.validate_crc()
    assert len(encoded) <= HEADER_BYTES + size
    expected = [(r.key, r.value, list(r.headers), r.timestamp or NOW_MS) for records in runs for r in records]
    assert (batch.producer_id, batch.producer_epoch, batch.base_sequence) == (7, 3, 11)
    assert (batch.last_offset_delta, batch.max_timestamp) == (len(expected) - 1, max(r[3] for r in expected))
    assert [(r.offset, (r.key, r.value, r.headers, r.timestamp)) for r in batch] == list(enumerate(expected))


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 300)), min_size=1, max_size=40))
def test_runs_keep_the_order_of_each_partition_and_fit_a_batch(pairs: list[tuple[int, int]]) -> None:
    partitions = np.array([partition for partition, _ in pairs])
    records = from_columns(None, spans_from_strings([bytes(size) for _, size in pairs]), NOW_MS)
    runs = list(split_by_partition(records, np.arange(len(pairs)), partitions, 250))
    placed = [(partition, row) for partition, rows, _ in runs for row in rows.tolist()]
    assert placed == sorted(zip(partitions.tolist(), range(len(pairs)), strict=True))
    assert all(size == records.sizes[rows].sum() and (size <= 250 or len(rows) == 1) for _, rows, size in runs)
    assert all(a[2] + records.sizes[b[1][0]] > 250 for a, b in pairwise(runs) if a[0] == b[0])


def test_columns_of_different_lengths_are_rejected() -> None:
    with pytest.raises(ValueError, match="must have 2 rows"):
        from_columns(spans_from_strings(["a"]), spans_from_strings(["a", "b"]), NOW_MS)
