"""The kernels for small batches must agree with Arrow, to the byte."""

import math
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.columnar.arrow_columns import find_valid
from fluvial.base.formats.columnar.flat_rows import MAX_TABLE_BYTES, MAX_TABLE_ROWS, find_flat_schema, flatten_table

FLOATS = [0.0, -0.0, math.nan, -math.nan, math.inf, -math.inf, 1.5]
SAMPLES = [
    pa.array([True, False]),
    *(pa.array([0, -1, 127], kind) for kind in (pa.int8(), pa.int16(), pa.int32(), pa.int64())),
    *(pa.array([0, 1, 9], kind) for kind in (pa.uint64(), pa.date32(), pa.time64("us"), pa.timestamp("us", "UTC"))),
    *(pa.array(FLOATS, kind) for kind in (pa.float32(), pa.float64())),
    pa.array([Decimal(0), Decimal(-1), Decimal(2**64)], pa.decimal128(38, 0)),
    pa.array([(1, 0, 0), (0, 30, 0), (0, 0, 1000)], pa.month_day_nano_interval()),
    pa.array(["", "ä", "x" * 40, "x" * 39 + "y"], pa.large_string()),
    pa.array([b"", b"\0", b"\0\0"], pa.large_binary()),
]


def write_stream(rows, **options):
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema, options=pa.ipc.IpcWriteOptions(**options)) as stream:
        stream.write_table(rows)
    return sink.getvalue()


def draw_table(rng, samples):
    """Return a slice of random rows. Their nulls hide values, as those of DuckDB do."""
    count = int(rng.integers(12, 90))
    columns = {}
    for number, sample in enumerate(samples):
        values = sample.take(rng.integers(len(sample), size=count))
        validity = pa.array(rng.random(count) >= rng.choice([0, 0, 0.3, 1])).buffers()[1]
        columns[f"c{number}"] = pa.Array.from_buffers(values.type, count, [validity, *values.buffers()[1:]])
    return pa.table(columns)[int(rng.integers(10)) : count - int(rng.integers(3))]


def draw_samples(rng, count):
    return [SAMPLES[number] for number in rng.permutation(len(SAMPLES))[:count]]


@pytest.mark.parametrize("seed", range(30))
def test_taken_rows_are_the_stream_that_arrow_writes(seed):
    rng = np.random.default_rng(seed)
    samples = draw_samples(rng, 1 + seed)
    tables = [draw_table(rng, samples) for _ in range(rng.integers(1, 4))]
    whole = pa.concat_tables(tables)
    rows = rng.integers(len(whole), size=rng.integers(1, 200))
    expected = whole.combine_chunks().take(rows)
    texts = [column for column in expected.columns if column.type in (pa.large_string(), pa.large_binary())]
    text_bytes = sum(len(text.as_buffer()) for column in texts for text in column.drop_null())

    for flat in (flatten_table(whole), find_flat_schema(whole.schema).open_streams(list(map(write_stream, tables)))):
        assert flat.take(rows) == (write_stream(expected), text_bytes)
        flat.take_table(rows).validate(full=True)
        assert flat.take_table(rows[:0]) == whole[:0]


@pytest.mark.parametrize("seed", range(30))
def test_rows_are_equal_if_they_print_alike(seed):
    rng = np.random.default_rng(seed)
    rows = draw_table(rng, draw_samples(rng, 4))
    names = rows.schema.names[1 + seed % 3 :]
    printed = list(map(repr, rows.select(names).to_pylist()))
    assert flatten_table(rows).find_first_equal(names).tolist() == list(map(printed.index, printed))


def test_nulls_of_slices_are_found():
    for column in [*draw_table(np.random.default_rng(0), SAMPLES).columns, pa.chunked_array([pa.nulls(20)])]:
        for first in (0, 3, 9):
            assert find_valid(column.chunk(0)[first:]).tolist() == column[first:].is_valid().to_pylist()


def test_integers_of_several_batches_are_read():
    rows = pa.table({"id": [-(2**63), 5], "sign": pa.array([1, -1], pa.int8()), "flag": [True, False]})
    flat = find_flat_schema(rows.schema).open_streams([write_stream(rows), write_stream(rows[1:])])
    assert flat.read_integers(2).tolist() == [[-(2**63), 5, 5], [1, -1, -1]]
    with pytest.raises(TypeError):
        flat.read_integers(3)


@pytest.mark.parametrize("row", [-1, 2])
def test_missing_row_cannot_be_taken(row):
    with pytest.raises(IndexError):
        flatten_table(pa.table({"id": [1, 2]})).take(np.array([row]))


def test_other_tables_are_left_to_arrow():
    long_text = pa.array(["x" * MAX_TABLE_BYTES], pa.large_string())
    other_types = ([[1]], [{"a": 1}], ["short offsets"], [None], pa.array([1]).dictionary_encode())
    for column in (*other_types, np.arange(0), np.arange(MAX_TABLE_ROWS + 1), long_text):
        assert flatten_table(pa.table({"value": column})) is None


def test_other_streams_are_left_to_arrow():
    rows = pa.table({"id": range(100)})
    schema = find_flat_schema(rows.schema)
    for stream in (
        write_stream(rows, compression="zstd"),
        write_stream(rows.rename_columns(["no"])),
        write_stream(pa.concat_tables([rows, rows])),
        write_stream(rows)[:-64],
    ):
        assert schema.open_streams([write_stream(rows), stream]) is None
