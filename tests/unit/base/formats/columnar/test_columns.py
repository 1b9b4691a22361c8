"""Convert columns from and to Python values and Arrow arrays."""

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.columnar.arrow_columns import column_to_arrow, spans_from_arrow, spans_to_arrow
from fluvial.base.formats.columnar.columns import concat_spans, doubles, spans_from_strings, string_lists
from fluvial.base.formats.columnar.records import DoubleLists
from support.batches import value_at


@pytest.mark.parametrize(
    "array",
    [
        pa.array(["é", None, "", "abc"]),
        pa.array(["x", "é", None, "", "abc"]).slice(1),
        pa.chunked_array([["é", None], ["", "abc"]]),
        pa.array(["é", None, "", "abc"], pa.large_string()),
        pa.array(["é", None, "", "abc"]).dictionary_encode(),
    ],
)
def test_arrow_strings_become_spans(array: pa.Array) -> None:
    spans = spans_from_arrow(array)
    assert [value_at(spans, i) for i in range(4)] == ["é".encode(), None, b"", b"abc"]
    assert column_to_arrow(spans).to_pylist() == ["é", None, "", "abc"]


def test_numbers_keep_their_nulls() -> None:
    column = doubles([1.0, 2.0, 3.0], np.array([True, False, True]))
    assert [value_at(column, i) for i in range(3)] == [1.0, None, 3.0]
    assert column_to_arrow(column).to_pylist() == [1.0, None, 3.0]


def test_lists_become_arrow_lists() -> None:
    texts = string_lists([["a"], [], [], ["b", "c"]])
    assert column_to_arrow(texts).to_pylist() == [["a"], [], [], ["b", "c"]]
    numbers = DoubleLists(np.array([0, 1, 1]), np.array([1.5]))
    assert column_to_arrow(numbers).to_pylist() == [[1.5], []]


def test_spans_in_any_order_are_copied() -> None:
    spans = spans_from_strings(["aa", None, "b", ""]).take(np.array([2, 1, 0, 3, 0]))
    assert spans_to_arrow(spans).to_pylist() == ["b", None, "aa", "", "aa"]


def test_concatenated_spans_share_their_buffer() -> None:
    a, b = spans_from_strings(["x", "y"]), spans_from_strings(["z", None])
    joined = concat_spans([a, b, a.take(np.array([1]))])
    assert [joined.bytes_at(i) for i in range(5)] == [b"x", b"y", b"z", None, b"y"]
    assert len(joined.buffer) == 3
    assert len(concat_spans([])) == 0


def test_masked_values_are_zero() -> None:
    column = doubles([1.0, float("nan")], np.array([True, False]))
    assert column.values.tolist() == [1.0, 0.0]
    assert string_lists([]).offsets.tolist() == [0]
