"""Rows are decoded to the same Arrow columns as by the driver."""

import io
import struct
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import cycle
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest
from cassandra.cqltypes import lookup_casstype
from cassandra.protocol import ResultMessage
from cassandra.util import Date
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.arrow import arrow_array
from fluvial.base.query import QueryError
from fluvial.base.query.cells import RawPage, decoded

VERSION = 5
EPOCH = datetime(1970, 1, 1)
# The CQL type, the driver's class, and its values.
KINDS: dict[str, tuple[str, st.SearchStrategy[Any]]] = {
    "text": ("UTF8Type", st.text(st.characters(codec="utf-8"), max_size=12)),
    "blob": ("BytesType", st.binary(max_size=12)),
    "bigint": ("LongType", st.integers(-(2**63), 2**63 - 1)),
    "int": ("Int32Type", st.integers(-(2**31), 2**31 - 1)),
    "smallint": ("ShortType", st.integers(-(2**15), 2**15 - 1)),
    "tinyint": ("ByteType", st.integers(-128, 127)),
    "double": ("DoubleType", st.floats(allow_nan=False)),
    "float": ("FloatType", st.floats(width=32, allow_nan=False)),
    "boolean": ("BooleanType", st.booleans()),
    "timestamp": (
        "TimestampType",
        st.integers(-(10**12), 10**13).map(lambda ms: EPOCH + timedelta(milliseconds=ms)),
    ),
    "date": ("SimpleDateType", st.integers(-700_000, 2_900_000).map(Date)),
    "uuid": ("UUIDType", st.uuids()),
    "varint": ("IntegerType", st.integers()),
    "frozen<list<text>>": (
        "FrozenType(ListType(UTF8Type))",
        st.lists(st.text(st.characters(codec="utf-8")), max_size=3),
    ),
    "frozen<list<bigint>>": ("FrozenType(ListType(LongType))", st.lists(st.integers(-(2**63), 2**63 - 1), max_size=3)),
    "frozen<list<double>>": ("FrozenType(ListType(DoubleType))", st.lists(st.floats(allow_nan=False), max_size=3)),
}


@pytest.fixture(autouse=True, scope="module", params=[-1, 2**62], ids=["compiled", "interpreted"])
def loops(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fluvial.base.formats.columnar.arrow.INTERPRETED_BYTES", request.param)
        patch.setattr("fluvial.base.formats.columnar.arrow.sys", SimpleNamespace(modules={}))
        yield


def cell(kind: str, value: Any) -> bytes:
    if value is None:
        return struct.pack(">i", -1)
    raw = lookup_casstype(KINDS[kind][0]).to_binary(value, VERSION)
    return struct.pack(">i", len(raw)) + raw


def page(kinds: list[str], rows: list[tuple[Any, ...]]) -> RawPage:
    body = b"".join(cell(k, v) for row in rows for k, v in zip(kinds, row, strict=True))
    return RawPage(
        tuple((f"c{i}", lookup_casstype(KINDS[k][0])) for i, k in enumerate(kinds)), len(rows), body, VERSION
    )


def by_the_driver(kinds: list[str], found: RawPage) -> list[pa.Array]:
    message = ResultMessage(2)
    # Flags: no metadata; then the number of columns and of rows.
    frame = io.BytesIO(struct.pack(">iii", 4, len(kinds), found.rows) + found.body)
    metadata = [("keyspace", "table", name, kind) for name, kind in found.columns]
    message.recv_results_rows(frame, VERSION, {}, metadata, None)
    columns = zip(*message.parsed_rows, strict=True) if message.parsed_rows else [()] * len(kinds)
    return [arrow_array(list(c), k) for c, k in zip(columns, kinds, strict=True)]


@st.composite
def pages(draw: st.DrawFn) -> tuple[list[str], list[RawPage]]:
    kinds = draw(st.lists(st.sampled_from(sorted(KINDS)), min_size=1, max_size=6))
    row = st.tuples(*(st.none() | KINDS[k][1] for k in kinds))
    return kinds, [page(kinds, rows) for rows in draw(st.lists(st.lists(row, max_size=5), min_size=1, max_size=3))]


def named(kinds: list[str]) -> list[tuple[str, str]]:
    return [(f"c{i}", k) for i, k in enumerate(kinds)]


@given(pages())
def test_every_type_is_decoded_like_by_the_driver(given_pages: tuple[list[str], list[RawPage]]) -> None:
    kinds, found = given_pages
    expected = [pa.concat_arrays(parts) for parts in zip(*(by_the_driver(kinds, p) for p in found), strict=True)]
    arrays = decoded(found, named(kinds))
    for array, wanted in zip(arrays, expected, strict=True):
        array.validate(full=True)
        assert array.type == wanted.type
        assert array.equals(wanted)


@given(
    st.lists(st.none() | st.integers(-1000, 1000) | st.integers(-(2**130), 2**130), max_size=5),
    st.lists(st.integers(0, 9), min_size=1, max_size=2),
)
def test_decimals_are_printed_with_their_scale(numbers: list[int | None], scales: list[int]) -> None:
    values = [None if n is None else Decimal(f"{n}E-{scale}") for n, scale in zip(numbers, cycle(scales))]
    decimal_type = lookup_casstype("DecimalType")
    cells = [None if value is None else decimal_type.to_binary(value, VERSION) for value in values]
    body = b"".join(struct.pack(">i", -1) if raw is None else struct.pack(">i", len(raw)) + raw for raw in cells)
    [array] = decoded([RawPage((("c0", decimal_type),), len(values), body, VERSION)], named(["decimal"]))
    assert array.to_pylist() == [None if value is None else f"{value:f}" for value in values]


@pytest.mark.parametrize("items", [[None], [1, None], [None, None, None, 2]])
def test_list_with_empty_items_is_decoded_like_by_the_driver(items: list[int | None]) -> None:
    kinds = ["frozen<list<bigint>>"]
    found = page(kinds, [(items,), ([3],)])
    assert decoded([found], named(kinds)) == by_the_driver(kinds, found)


@pytest.mark.parametrize("kind", sorted(KINDS))
def test_page_without_rows_gives_empty_columns(kind: str) -> None:
    [array] = decoded([page([kind], [])], named([kind]))
    assert len(array) == 0


@pytest.mark.parametrize("kind", ["bigint", "int", "double", "boolean", "timestamp", "date"])
def test_empty_value_is_null(kind: str) -> None:
    empty = RawPage(page([kind], []).columns, 1, struct.pack(">i", 0), VERSION)
    assert decoded([empty], named([kind]))[0].to_pylist() == by_the_driver([kind], empty)[0].to_pylist() == [None]


def test_nan_stays_nan() -> None:
    [array] = decoded([page(["double"], [(float("nan"),), (float("-inf"),), (-0.0,)])], named(["double"]))
    assert str(array.to_pylist()) == "[nan, -inf, -0.0]"


@given(pages(), st.integers(1, 9))
def test_truncated_page_is_rejected(given_pages: tuple[list[str], list[RawPage]], cut: int) -> None:
    kinds, found = given_pages
    whole = found[0]
    if not whole.body:
        return
    short = RawPage(whole.columns, whole.rows, whole.body[:-cut], VERSION)
    with pytest.raises(QueryError, match="does not contain rows of"):
        decoded([short], named(kinds))


def test_page_of_another_table_is_rejected() -> None:
    with pytest.raises(QueryError, match="the table has changed"):
        decoded([page(["int"], [(1,)])], [("c0", "bigint")])


def test_times_are_utc() -> None:
    [array] = decoded([page(["timestamp"], [(datetime(2026, 3, 1, 12),)])], named(["timestamp"]))
    assert array.to_pylist() == [datetime(2026, 3, 1, 12, tzinfo=UTC)]
