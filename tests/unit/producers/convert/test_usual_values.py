"""The shortcut for decimals, dates and UUIDs stores exactly what the conversion of single values stores."""

import random
from datetime import date
from decimal import Decimal
from uuid import UUID

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.avro.sql_types import parse_sql_type
from fluvial.base.formats.avro.sql_values import stored_values
from fluvial.producers.convert import sql_columns
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.convert.usual_values import convert_usual_values
from fluvial.producers.convert.written_values import parse_float
from fluvial.producers.event_topics import sql_field
from fluvial.producers.files.rejections import InvalidRows

DECIMALS = ["DECIMAL(4,2)", "DECIMAL(18,0)", "DECIMAL(19,3)", "DECIMAL(38,17)", "DECIMAL(38,30)", "UBIGINT"]


def damage(rng, text):
    position = rng.randrange(len(text) + 1)
    return (
        text[:position]
        + rng.choice(["", "0", "9", "-", ".", " ", "e", "G", "é", "_"])
        + text[position + rng.randrange(2) :]
    )


def create_values(rng, type_name):
    """Return texts, some of them damaged, and typed arrays."""
    if type_name == "UUID":
        uuids = [UUID(int=rng.getrandbits(128)) for _ in range(30)]
        texts = [rng.choice([str.upper, str.lower])(str(one)) for one in uuids]
        arrays = [pa.array([None, *(one.bytes for one in uuids), None], pa.uuid()), uuids]
    elif type_name == "DATE":
        days = [date.fromordinal(rng.randint(1, date.max.toordinal())) for _ in range(30)]
        texts = [*map(str, days), "0000-01-01", "2023-02-29"]
        arrays = [pa.array([0, None, *(rng.randint(-900_000, 3_500_000) for _ in days)], pa.date32()), days]
    else:
        sizes = [rng.choice([2 ** rng.randrange(70), 10 ** rng.randrange(21), rng.getrandbits(12)]) for _ in range(30)]
        digits = [rng.choice([-1, 1]) * (size + rng.randint(-1, 1)) for size in sizes]
        texts = [f"{Decimal(number).scaleb(-rng.choice([0, 1, 2, 3, 17])):f}" for number in digits]
        arrays = [[*map(parse_float, texts), 0.1 + 0.2, True], pa.array(map(float, texts)), digits]
        for scale in (0, 2, 3):
            arrays.append(pa.array([None, *(Decimal(n).scaleb(-scale) for n in digits)], pa.decimal128(38, scale)))
    texts = [*texts, *(damage(rng, text) for text in texts), None, "", "-", "."]
    return [values[1:] for values in (texts, pa.array(texts), pa.array(texts, pa.binary()), *arrays)]


def convert(values, sql_type):
    invalid = InvalidRows(len(values))
    column = sql_columns.convert_field(values, sql_field("v", sql_type), TimeRules(), (), invalid, "v")
    return stored_values(column, sql_type), [(row, invalid.reason(row)) for row in invalid.bad_rows()]


@pytest.mark.parametrize("type_name", ["UUID", "DATE", *DECIMALS])
@given(seed=st.integers(0, 2**32))
def test_results_are_equal_without_the_shortcut(type_name, seed):
    sql_type = parse_sql_type(type_name)
    for values in create_values(random.Random(seed), type_name):
        result = convert(values, sql_type)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sql_columns, "convert_usual_values", lambda *_: None)
            assert convert(values, sql_type) == result


@pytest.mark.parametrize(
    ("type_name", "values"),
    [
        ("DECIMAL(6,2)", [19.9, parse_float("19.90"), "-3", 7, Decimal("0.5"), None]),
        ("DECIMAL(6,2)", pa.array([Decimal("19.90"), None])),
        ("DATE", ["2026-03-01", None]),
        ("DATE", pa.array([date(2026, 3, 1)])),
        ("UUID", [str(UUID(int=2**127)).upper()]),
        ("UUID", pa.array([UUID(int=1).bytes], pa.uuid())),
    ],
)
def test_usual_values_take_the_shortcut(type_name, values):
    _, is_converted = convert_usual_values(values, parse_sql_type(type_name))
    assert is_converted.all()
