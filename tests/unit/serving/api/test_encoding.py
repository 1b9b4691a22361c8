"""All column types and values round-trip in JSON and CSV."""

import csv
import io
import json
import math
import struct
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fluvial.base.output.json_values import json_rows
from fluvial.serving.api import formats
from fluvial.serving.api.formats import join_texts, json_columns

UTC_MS = pa.timestamp("ms", tz="UTC")
MOMENTS = st.integers(0, 253_370_764_799_999).map(
    lambda ms: datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=ms)
)


def sent(values: list[Any], kind: pa.DataType) -> list[Any]:
    batch = pa.record_batch({'a"%': pa.array(values, kind), "n": pa.array(range(len(values)))})
    found = [json.loads(text) for text in json_rows(batch).to_pylist()]
    assert [r["n"] for r in found] == list(range(len(values)))
    return [r['a"%'] for r in found]


def columned(values: list[Any], kind: pa.DataType) -> list[Any]:
    """Return the encoded values of a column; short and long columns have the same encoding."""
    n, more = len(values), values[:1] * (formats.SMALL_BATCH_ROWS + 1)
    [short] = json_columns(pa.array(values, kind), [0, n])
    [long] = json_columns(pa.array([*values, *more], kind), [0, n, n + len(more)])[:1]
    found: list[Any] = json.loads(f"[{short}]")
    assert json.loads(f"[{long}]") == found
    return found


@example([-0.0, 0.0, 5e-324, 1e22, 1e-7, 0.1, None])
@given(st.lists(st.none() | st.floats()))
def test_doubles_round_trip_bit_by_bit(values: list[float | None]) -> None:
    for got, given_ in zip(sent(values, pa.float64()), values, strict=True):
        if given_ is None or not math.isfinite(given_):
            assert got is None
        else:
            assert struct.pack("d", float(got)) == struct.pack("d", given_)
    assert columned(values, pa.float64()) == [v if v is not None and math.isfinite(v) else None for v in values]


@given(st.lists(st.none() | st.text()))
def test_texts_round_trip(values: list[str | None]) -> None:
    assert sent(values, pa.string()) == values


@given(st.lists(st.none() | st.integers(-(2**63), 2**63 - 1)), st.lists(st.none() | st.booleans()))
def test_integers_and_booleans_round_trip(integers: list[int | None], booleans: list[bool | None]) -> None:
    assert sent(integers, pa.int64()) == integers
    assert sent(booleans, pa.bool_()) == booleans
    assert columned(integers, pa.int64()) == integers
    assert columned(booleans, pa.bool_()) == booleans


@given(st.lists(st.none() | MOMENTS), st.lists(st.none() | st.dates()))
def test_times_and_dates_round_trip(moments: list[datetime | None], dates: list[date | None]) -> None:
    texts = sent(moments, UTC_MS)
    assert [t if t is None else datetime.fromisoformat(t) for t in texts] == moments
    assert all(t is None or t.endswith("Z") for t in texts)
    assert [t if t is None else date.fromisoformat(t) for t in sent(dates, pa.date32())] == dates
    epoch = columned(moments, UTC_MS)
    assert [m if m is None else datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=m) for m in epoch] == moments


@given(
    st.lists(st.none() | st.lists(st.none() | st.text())), st.lists(st.none() | st.lists(st.floats(allow_nan=False)))
)
def test_lists_round_trip(texts: list[Any], numbers: list[Any]) -> None:
    assert sent(texts, pa.list_(pa.string())) == texts
    finite = [n if n is None else [v if math.isfinite(v) else None for v in n] for n in numbers]
    assert sent(numbers, pa.list_(pa.float64())) == finite


def test_whole_seconds_have_no_milliseconds() -> None:
    whole, half = datetime(2026, 3, 1, tzinfo=UTC), datetime(2026, 3, 1, 0, 0, 0, 500_000, tzinfo=UTC)
    assert sent([whole], UTC_MS) == ["2026-03-01T00:00:00Z"]
    assert sent([whole, half], UTC_MS) == ["2026-03-01T00:00:00.000Z", "2026-03-01T00:00:00.500Z"]


@given(st.lists(st.tuples(st.text(alphabet=st.characters(exclude_characters="\x00", exclude_categories=("Cs",))),
                          st.none() | st.lists(st.integers(0, 9)))))  # fmt: skip
def test_csv_round_trips(rows: list[tuple[str, list[int] | None]]) -> None:
    texts, lists = [r[0] for r in rows], [r[1] for r in rows]
    batch = pa.record_batch({"t": pa.array(texts, pa.string()), "l": pa.array(lists, pa.list_(pa.int64()))})
    text = b"".join(formats.csv(iter([batch]), batch.schema)).decode()
    found = list(csv.reader(io.StringIO(text, newline=""), strict=True))
    assert found[0] == ["t", "l"]
    assert [(t, json.loads(v) if v else None) for t, v in found[1:]] == rows


def test_columns_are_split_by_key() -> None:
    assert json_columns(pa.array([1.5, None, 2.0]), [0, 1, 1, 3]) == ["1.5", "", "null,2.0"]
    assert json_columns(pa.array([1.5, None, float("nan"), 2.0]), [0, 1, 1, 4]) == ["1.5", "", "null,null,2"]


@pytest.mark.parametrize("n", [0, 1, 3])
def test_texts_are_joined(n: int) -> None:
    assert join_texts(pa.array(["é"] * n, pa.string()), ",") == ",".join(["é"] * n)
    assert join_texts(pa.array(["x", *["é"] * n], pa.string()).slice(1), ",") == ",".join(["é"] * n)
