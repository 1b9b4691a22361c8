"""Each shortcut from spans to bytes returns what the spans contain."""

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.columnar.arrow_columns import spans_to_arrow
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import FEW_STRINGS, LONG_STRING_BYTES

STRINGS = (
    [b"a\0", b"\0\0", b"\0b"],
    [b"a", b"", b"bc\0"],
    [b"ab", None, b"cd"],
    [b""] * 3,
    [None] * 3,
    [b"long" * LONG_STRING_BYTES, None, b"cd"],
)


@pytest.mark.parametrize("rows", [[], [2], [0, 1, 2], [1, 2], [0, 2], [0, 0, 2], [2, 0, 0, 1]], ids=str)
@pytest.mark.parametrize("few_strings", [0, FEW_STRINGS])
def test_spans_are_converted_in_any_order(rows: list[int], few_strings: int, monkeypatch) -> None:
    monkeypatch.setattr("fluvial.base.formats.columnar.records.FEW_STRINGS", few_strings)
    for strings in STRINGS:
        spans = spans_from_strings(strings).take(np.array(rows, np.int64))
        assert spans.tolist() == list(spans.as_iterable()) == [strings[row] for row in rows]
        assert set(map(type, spans.tolist())) <= {bytes, type(None)}
        array = spans_to_arrow(spans, pa.large_binary())
        array.validate(full=True)
        assert array.to_pylist() == spans.tolist()
        assert array.buffers()[2].is_mutable  # kernels are compiled separately for read-only arrays
