"""The extreme values of every type that a table can have, alone and nested, as producers give them."""

from datetime import UTC, datetime

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from support.table_rows import SCALARS

_SPECIAL_FLOATS = [float("nan"), float("inf"), float("-inf"), -0.0]
_SCALARS = SCALARS | {
    "FLOAT": [*_SPECIAL_FLOATS, 2.0**127, 2.0**-149],
    "DOUBLE": [*_SPECIAL_FLOATS, 1.7976931348623157e308, 5e-324],
    "VARCHAR": ["", "\0\U0010ffff'\"", "ü" * 50],
    "BLOB": [b"", b"\0\xff"],
    "TIMESTAMP": [datetime.min, datetime.max],
    TIMESTAMPTZ: [datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)],
}
# These cannot be nested.
FLAT_VALUES = _SCALARS | {
    "INTERVAL": [
        "0 days",
        "1 month -2 days 3 microseconds",
        "2147483647 months 2147483647 days 9223372036854775 microseconds",
        "-2147483647 months -2147483647 days -9223372036854775 microseconds",
    ],
    "ENUM('low', 'high', '')": ["high", "", "low"],
}


def nest_values(sql_type, values):
    """Return values for a list, a struct and a map of a type, by their types."""
    items = [*values, None]
    return {
        f"{sql_type}[]": [items, []],
        f"STRUCT(a {sql_type})": [{"a": item} for item in items],
        f"MAP(VARCHAR, {sql_type})": [{"k" * number: item for number, item in enumerate(items)}, {}],
    }


def nest_all(values_by_type):
    nestings = (nest_values(sql_type, values) for sql_type, values in values_by_type.items())
    return {sql_type: values for nesting in nestings for sql_type, values in nesting.items()}


NESTED_VALUES = nest_all(_SCALARS)
TWICE_NESTED_VALUES = nest_all(nest_values("BOOLEAN", [True, False]) | nest_values("VARCHAR", ["", "x"]))


def choose_value(values, row):
    """Cycle through some values and null."""
    return [*values, None][row % (len(values) + 1)]
