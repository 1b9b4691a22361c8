"""Cells equal those that the driver serialises."""

import datetime
import struct

import numpy as np
import pytest
from cassandra import cqltypes
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import double_lists, doubles, longs, spans_from_strings, string_lists
from fluvial.base.formats.columnar.records import Column, Spans
from fluvial.errors import SinkError
from fluvial.sinks.rows import cql_cells

VERSION = 5
TEXT_LIST = cqltypes.ListType.apply_parameters([cqltypes.UTF8Type])
DOUBLE_LIST = cqltypes.ListType.apply_parameters([cqltypes.DoubleType])
EPOCH = datetime.datetime(1970, 1, 1)
floats = st.floats(allow_nan=True)
texts = st.text(st.characters(exclude_categories=["Cs"]))


def found(column: Column, cql_type: str) -> list[bytes]:
    spans: Spans = cql_cells(column, cql_type)
    values = [spans.bytes_at(i) for i in range(len(spans))]
    assert None not in values
    return values  # type: ignore[return-value]


@given(st.lists(st.integers(-(2**63), 2**63 - 1)))
def test_bigints_match_the_driver(values: list[int]) -> None:
    assert found(longs(values), "bigint") == [cqltypes.LongType.serialize(v, VERSION) for v in values]


@given(st.lists(st.integers(-(2**31), 2**31 - 1)))
def test_ints_match_the_driver(values: list[int]) -> None:
    assert found(longs(values), "int") == [cqltypes.Int32Type.serialize(v, VERSION) for v in values]


@given(st.lists(st.integers(-(10**13), 10**13)))
def test_timestamps_match_the_driver(values: list[int]) -> None:
    times = [EPOCH + datetime.timedelta(milliseconds=v) for v in values]
    assert found(longs(values), "timestamp") == [cqltypes.DateType.serialize(t, VERSION) for t in times]


@given(st.lists(st.dates()))
def test_dates_match_the_driver(values: list[datetime.date]) -> None:
    days = [(v - EPOCH.date()).days for v in values]
    assert found(longs(days), "date") == [cqltypes.SimpleDateType.serialize(v, VERSION) for v in values]


@given(st.lists(st.booleans()))
def test_booleans_match_the_driver(values: list[bool]) -> None:
    assert found(longs(values), "boolean") == [cqltypes.BooleanType.serialize(v, VERSION) for v in values]


@given(st.lists(floats))
def test_doubles_match_the_driver_bit_for_bit(values: list[float]) -> None:
    assert found(doubles(values), "double") == [cqltypes.DoubleType.serialize(v, VERSION) for v in values]


@given(st.lists(st.floats(width=32)))
def test_floats_match_the_driver(values: list[float]) -> None:
    assert found(doubles(values), "float") == [cqltypes.FloatType.serialize(v, VERSION) for v in values]


@given(st.lists(texts))
def test_texts_match_the_driver(values: list[str]) -> None:
    assert found(spans_from_strings(values), "text") == [cqltypes.UTF8Type.serialize(v, VERSION) for v in values]


@given(st.lists(st.lists(texts, max_size=5)))
def test_lists_of_texts_match_the_driver(values: list[list[str]]) -> None:
    expected = [TEXT_LIST.serialize(v, VERSION) for v in values]
    assert found(string_lists(values), "frozen<list<text>>") == expected


@given(st.lists(st.lists(floats, max_size=5)))
def test_lists_of_doubles_match_the_driver(values: list[list[float]]) -> None:
    expected = [DOUBLE_LIST.serialize(v, VERSION) for v in values]
    assert found(double_lists(values), "frozen<list<double>>") == expected


@pytest.mark.parametrize(
    ("column", "cql_type"),
    [
        (longs([1, 2], np.array([True, False])), "bigint"),
        (longs([1, 2], np.array([True, False])), "date"),
        (doubles([1, 2], np.array([True, False])), "double"),
        (spans_from_strings(["a", None]), "text"),
    ],
)
def test_null_is_an_unset_cell_without_a_tombstone(column: Column, cql_type: str) -> None:
    assert cql_cells(column, cql_type).length[1] == -2


def test_long_out_of_range_of_an_int_is_rejected() -> None:
    with pytest.raises(SinkError, match="2147483648 does not fit into CQL's int"):
        cql_cells(longs([0, 2**31]), "int")


def test_column_of_another_type_is_rejected() -> None:
    with pytest.raises(SinkError, match="a column of Doubles cannot be written as text"):
        cql_cells(doubles([1.0]), "text")


def test_double_keeps_its_bytes() -> None:
    assert found(doubles([-0.0]), "double") == [struct.pack(">d", -0.0)]
