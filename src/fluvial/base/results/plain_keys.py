"""Converts the usual keys of a view to their cells, in plain Python.

It is a fast path for queries. For any unusual key, callers use `results.rows.store_keys`, which gives the same cells with DuckDB.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import date
from typing import Any

from fluvial.base.results.key_cells import MAX_KEY_BYTES
from fluvial.base.results.key_names import LONG_KEY
from fluvial.base.results.layout import NULL_KEY, ViewLayout

INTEGER_RANGES = {
    sign + name: range(1 << bits) if sign else range(-(1 << bits - 1), 1 << bits - 1)
    for name, bits in (("TINYINT", 8), ("SMALLINT", 16), ("INTEGER", 32), ("BIGINT", 64), ("HUGEINT", 128))
    for sign in ("", "U")
}
_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,37}")
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")


def find_plain_cells(layout: ViewLayout, key: Sequence[Any]) -> tuple[Any, ...] | None:
    """Return the cells of a key whose parts are texts or cells; None unless each part is in its usual form."""
    if len(key) != len(layout.key):
        return None
    cells = tuple(
        _find_cell(str(part), layout.sql_types[name], layout.cql_types[name])
        for name, part in zip(layout.key, key, strict=True)
        if not isinstance(part, bytes)
    )
    return cells if len(cells) == len(key) and None not in cells else None


def _find_cell(text: str, sql_type: str, cql_type: str) -> Any:
    if sql_type == "VARCHAR" or (sql_type.startswith("ENUM(") and sql_type.endswith(")")):
        with suppress(UnicodeEncodeError):
            return text if not text.endswith((NULL_KEY, LONG_KEY)) and 0 < len(text.encode()) <= MAX_KEY_BYTES else None
    elif sql_type in INTEGER_RANGES:
        if _INTEGER.fullmatch(text) and int(text) in INTEGER_RANGES[sql_type]:
            return text if cql_type in ("text", "varint") else int(text)
    elif sql_type == "UUID":
        return text if _UUID.fullmatch(text) else None
    elif sql_type == "BOOLEAN":
        return {"true": True, "false": False}.get(text.lower())
    elif sql_type == "DATE" and _DATE.fullmatch(text):
        with suppress(ValueError):
            return date.fromisoformat(text)
    return None
