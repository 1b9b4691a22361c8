"""The shortcuts for large batches give the results of Arrow and NumPy."""

from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest

from fluvial.stream_apps.views.storage import gathering, kernels, row_streams
from fluvial.stream_apps.views.storage.file_format import serialize_rows
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.worker.spare_thread import offer_threads
from support.dataflows import shared_workspace

ROWS = 6_000


def draw_table(count):
    numbers = range(count)
    rng = np.random.default_rng(count)
    return pa.table(
        {
            **{name: rng.integers(100, size=count).astype(name) for name in ("int8", "int16", "float32", "int64")},
            "decimal": pa.array([Decimal(-n) for n in numbers], pa.decimal128(38, 2)),
            "interval": pa.array([(n, 1, -n) for n in numbers], pa.month_day_nano_interval()),
            "bytes": pa.array([rng.bytes(n % 70) for n in numbers], pa.large_binary()),
            "empty": pa.array([""] * count, pa.large_string()),
            "nulls": pa.array([None if n == 400 else str(n) for n in numbers], pa.large_string()),
            "flags": [n % 3 == 0 for n in numbers],
            "lists": pa.array([[n] * (n % 6) for n in numbers], pa.large_list(pa.float64())),
            "null items": pa.array([[n, None] for n in numbers], pa.large_list(pa.int64())),
        }
    )


def test_gathered_rows_equal_those_that_arrow_takes(monkeypatch):
    monkeypatch.setattr(gathering, "SHARED_WORK_ROWS", 1)
    other = draw_table(300)
    rows = pa.concat_tables([other[:0], draw_table(700)[13:], other[5:6], other[:0], other[:-1]])
    rows = rows.append_column("unchunked", pa.array(np.arange(len(rows))))
    numbers = np.random.default_rng(0).permutation(2 * len(rows)) // 2
    with ThreadPoolExecutor(1) as pool, offer_threads(pool):
        gathered = gathering.gather_rows(rows, numbers)
    gathered.validate(full=True)
    assert gathered == rows.take(numbers)


@pytest.mark.parametrize("number", [-1, 10])
def test_missing_row_is_not_gathered(number):
    with pytest.raises(IndexError):
        gathering.gather_rows(draw_table(10), np.array([0, number]))


def test_keys_are_sorted_whichever_are_constant_or_ascending():
    rng = np.random.default_rng(0)
    ascending = np.arange(ROWS)
    shapes = [0 * ascending, ascending, ascending // 100, rng.integers(50, size=ROWS) << 56, rng.permutation(ROWS)]
    for choice in np.ndindex(5, 5, 5):
        keys = tuple(shapes[number] for number in choice)
        assert np.array_equal(kernels.sort_keys(keys), np.lexsort(keys[::-1])), choice


@pytest.mark.parametrize(("second_start", "is_by_series"), [(100, True), (-100, True), (99, False), (50, False)])
def test_runs_are_merged_by_series_unless_these_overlap(second_start, is_by_series):
    scopes, positions = np.divmod(np.arange(ROWS), 100)
    keys = (np.tile(scopes, 2), np.append(positions, second_start + positions), np.zeros(2 * ROWS, np.int64))
    with mock.patch.object(kernels, "_merge_net_changes", wraps=kernels._merge_net_changes) as merge:
        order = kernels.sort_net_changes(keys, np.zeros(2 * ROWS, np.bool_))
    assert np.array_equal(order, np.lexsort(keys[::-1]))
    assert merge.called != is_by_series


def test_deferred_stream_is_only_serialized_into_its_file():
    rows = draw_table(2_000)[3:-3]
    with mock.patch.object(row_streams, "serialize_rows") as serialize:
        segment = Segment(shared_workspace(), row_streams.DeferredStream(rows))
    assert not serialize.called
    assert segment.size_bytes == segment.read().size == serialize_rows(rows).size
    assert segment.open() == rows
