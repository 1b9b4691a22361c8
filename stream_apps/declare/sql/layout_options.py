"""Reads the options ``order`` and ``bucket`` of a view."""

import re
from typing import Literal

from fluvial.stream_apps.declare.sql.options import Option

_BUCKETS: tuple[Literal["none", "day", "month", "year"], ...] = ("none", "day", "month", "year")
_ORDER_HINT = "give columns of the view, as in order = 'score DESC, name', and compute expressions in its SELECT"
_ORDER_ITEM = re.compile(
    r"""\s* (?: "(?P<quoted> (?:[^"]|"")+ )" | (?P<plain> \w[\w$]* ) )
        (?: \s+ (?P<direction> asc|desc ) )?
        (?: \s+ nulls \s+ (?P<nulls> first|last ) )?
        \s* (?: ,(?!\s*\Z) | \Z )""",
    re.IGNORECASE | re.VERBOSE,
)


def read_order(option: Option) -> tuple[tuple[str, Literal["asc", "desc"]], ...]:
    """Return the names and directions in ``'a DESC, "b c"'`` or ``['a DESC', 'b']``."""
    text = option.value
    if isinstance(text, tuple) and all(isinstance(item, str) for item in text):
        text = ", ".join(text)
    items = list(_ORDER_ITEM.finditer(text)) if isinstance(text, str) else []
    if not items or "".join(item[0] for item in items) != text:
        option.location.refuse(f"order is {option.value!r}", _ORDER_HINT)
    order: list[tuple[str, Literal["asc", "desc"]]] = []
    for item in items:
        name = item["plain"] or item["quoted"].replace('""', '"')
        if (item["nulls"] or "").lower() == "first":
            hint = f"select {name} IS NULL as a column, and order by that first"
            option.location.refuse("in the order of a table, nulls always come last", hint)
        if any(name.lower() == other.lower() for other, _ in order):
            option.location.refuse(f"order has {name} twice", "remove one")
        order.append((name, "desc" if (item["direction"] or "").lower() == "desc" else "asc"))
    return tuple(order)


def read_bucket(option: Option) -> Literal["none", "day", "month", "year"]:
    """Return the name of a bucket."""
    bucket = next((name for name in _BUCKETS if name == str(option.value).lower()), None)
    if bucket is None:
        option.location.refuse(f"bucket is {option.value!r}", "write bucket = 'none', 'day', 'month' or 'year'")
    return bucket
