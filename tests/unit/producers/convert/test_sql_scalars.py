"""Texts become the stored values of SQL's types."""

import pytest

from fluvial.base.formats.avro.sql_types import parse_sql_type
from fluvial.producers.convert.sql_scalars import store_scalar

TIME = parse_sql_type("TIME")
HOUR_MICROS = 3_600_000_000


@pytest.mark.parametrize(("text", "hours"), [("00:00", 0), ("12:00 AM", 0), ("9:00", 9), ("T23:00:00", 23)])
def test_time_of_day_is_stored_in_microseconds(text, hours):
    assert store_scalar(text, TIME) == hours * HOUR_MICROS


@pytest.mark.parametrize("text", ["24:00", "24:00:00.000", "T24:00", "2400", "24"])
def test_end_of_the_day_is_not_stored_as_its_beginning(text):
    with pytest.raises(ValueError, match="hour"):
        store_scalar(text, TIME)
