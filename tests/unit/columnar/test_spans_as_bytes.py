"""Each shortcut from spans to bytes returns what the spans contain."""

import numpy as np
import pytest

from fluvial.columnar.columns import spans_from_strings


@pytest.mark.parametrize("rows", [[], [2], [0, 1, 2], [1, 2], [0, 2], [2, 0, 0, 1]], ids=str)
def test_spans_are_converted_in_any_order(rows: list[int]) -> None:
    for strings in ([b"a\0", b"\0\0", b"\0b"], [b"a", b"", b"bc\0"], [b"ab", None, b"cd"], [b""] * 3, [None] * 3):
        spans = spans_from_strings(strings).take(np.array(rows, np.int64))
        assert spans.tolist() == list(spans.as_iterable()) == [strings[row] for row in rows]
        assert set(map(type, spans.tolist())) <= {bytes, type(None)}
