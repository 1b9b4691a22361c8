import math

import pyarrow as pa
import pytest
from expected_rows import describe_differences

EXPECTED = pa.Table.from_pylist([{"key": 1, "sum": 3.0, "p50": 100.0, "count": 8}])
STORED = {"key": 1, "sum": 3.0 + 1e-12, "p50": 100.9, "count": 8}


def compare(stored_rows: list[dict]) -> str | None:
    return describe_differences("t", ["key"], pa.Table.from_pylist(stored_rows, EXPECTED.schema), EXPECTED)


def test_rows_may_differ_by_rounding_and_sketches() -> None:
    assert compare([STORED]) is None


@pytest.mark.parametrize(
    ("stored_rows", "problem"),
    [
        ([], "is missing"),
        ([STORED, STORED | {"key": 2}], "is not in SQL"),
        ([STORED, STORED], "t has 2 rows, SQL has 1"),
        ([STORED | {"sum": 3.001}], "sum is 3.001, SQL has 3.0"),
        ([STORED | {"sum": None}], "sum is null"),
        ([STORED | {"sum": math.nan}], "sum is nan"),
        ([STORED | {"p50": 102.0}], "p50 is 102.0"),
        ([STORED | {"count": 9}], "count is 9"),
    ],
)
def test_other_differences_are_reported(stored_rows: list[dict], problem: str) -> None:
    assert problem in compare(stored_rows)
