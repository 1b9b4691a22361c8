"""Only records that take little more memory than their fetched bytes are fetched in larger batches."""

from types import SimpleNamespace

import pytest

from fluvial.stream_apps.worker.batches.admission import Admission
from fluvial.stream_apps.worker.batches.fetch_sizes import FETCH_BYTES, can_fetch_more
from support.table_rows import records_of


@pytest.mark.parametrize(
    ("count", "record_bytes", "fetched_bytes", "partitions", "expected"),
    [
        pytest.param(18_000, 170, FETCH_BYTES, 4, True, id="wide"),
        pytest.param(36_000, 170, 2 * FETCH_BYTES, 4, True, id="larger already"),
        pytest.param(100_000, 40, FETCH_BYTES, 4, False, id="narrow"),
        pytest.param(2_000, 10_000, FETCH_BYTES, 4, False, id="compressible"),
        pytest.param(18_000, 170, FETCH_BYTES, 64, False, id="many partitions"),
        pytest.param(1, 40, 110, 4, False, id="live"),
    ],
)
def test_which_batches_may_grow(count, record_bytes, fetched_bytes, partitions, expected):
    batch = SimpleNamespace(size_bytes=fetched_bytes, log_end=2 * count if fetched_bytes >= FETCH_BYTES else count)
    assert can_fetch_more(batch, records_of([bytes(record_bytes)] * count), partitions) == expected


async def test_larger_batch_is_admitted_like_a_usual_one():
    admission = Admission(SimpleNamespace(unfinished=0), lambda: True)
    batch = SimpleNamespace(size_bytes=2 * FETCH_BYTES)
    await admission.admit(batch)
    assert admission.unfinished_bytes == FETCH_BYTES
    admission.release(batch)
    assert admission.unfinished_bytes == 0
