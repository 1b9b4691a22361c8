r"""Names the keys of a view, also if several keys have the same cells in Cassandra.

A "name" is the form in which users give a key to a query. A cell only approximates some values. Null and the text ``(null)`` have
the same cell, for example, and so do two times within one millisecond. Their rows are in one partition, and only the column
`EXACT`, a JSON object with the true values, tells them apart.

The name of a part is its cell if that is exact, and otherwise the text of its value, with two exceptions. Null is named
``(null)``. A text that is too long for a cell is named by its shortened cell and ``(long)``, so that it fits into a URL. A text
that looks like such a name gets a backslash before the parenthesis, or one more if it has some there.
"""

import json
import re
from collections.abc import Sequence
from datetime import date
from typing import Any

from fluvial.base.formats.quoting import part_text
from fluvial.base.results.key_cells import BEYOND_ALL_NUMBERS, EMPTY_KEY, KEPT_CHARACTERS
from fluvial.base.results.layout import ALL_EXACT, NULL_KEY, ViewLayout

LONG_KEY = "(long)"
_SHORTENED_TEXT = re.compile(rf".{{{KEPT_CHARACTERS}}}[0-9a-f]{{32}}", re.DOTALL)
_SPECIAL_NAME = re.compile(rf"(\\*)\(null\)|{_SHORTENED_TEXT.pattern}(\\*)\(long\)", re.DOTALL)
_MD5_BYTES = 16
# Not in the year 1, whose first moment stands for null.
_WHOLE_MINUTE = re.compile(r"(?!0001)[0-9-]{10} [0-9:]{5}:00\+00:00")
# The cells that stand for null too, or for values beyond their type's range.
_SHARED_CELLS: dict[str, tuple[Any, ...]] = {
    "boolean": (False,),
    "date": (date.min, date.max),
    "uuid": ("00000000-0000-0000-0000-000000000000",),
    **dict.fromkeys(("float", "double"), (float("-inf"),)),
    **dict.fromkeys(("decimal", "varint"), (str(-BEYOND_ALL_NUMBERS),)),
    **{name: (-(1 << bits),) for name, bits in (("tinyint", 7), ("smallint", 15), ("int", 31), ("bigint", 63))},
}


def name_value(value: object) -> str:
    """Return the name of one part of a key as a text."""
    if value is None:
        return NULL_KEY
    text = part_text(value)
    return "\\(".join(text.rsplit("(", 1)) if _SPECIAL_NAME.fullmatch(text) else text


def parse_name(name: object) -> str | None:
    """Return the text of the value that a name stands for: None for null, and only the cell for a long text."""
    if name == NULL_KEY:
        return None
    text = part_text(name)
    if is_long_name(text):
        return text.removesuffix(LONG_KEY)
    return "(".join(text.rsplit("\\(", 1)) if _SPECIAL_NAME.fullmatch(text) else text


def is_long_name(name: object) -> bool:
    """Return whether a name stands for a text that is too long for its cell."""
    return (
        isinstance(name, str)
        and name.endswith(LONG_KEY)
        and bool(_SHORTENED_TEXT.fullmatch(name.removesuffix(LONG_KEY)))
    )


def are_cells_ambiguous(layout: ViewLayout, cells: Sequence[Any]) -> bool:
    """Return whether rows with these cells of the key can have a key of another name."""
    return any(_is_ambiguous(layout.cql_types[name], cell) for name, cell in zip(layout.key, cells, strict=False))


def may_be_ambiguous(layout: ViewLayout, texts: Sequence[str]) -> bool:
    """Return whether a list of keys should look at the rows of some cells, which are given as texts.

    Times at a whole minute are taken to be exact, so that listing the hours of a view reads no rows.
    """

    def is_suspect(cql_type: str, text: str) -> bool:
        if cql_type == "timestamp":
            return not _WHOLE_MINUTE.fullmatch(text)
        if cql_type in ("text", "blob"):
            return _is_ambiguous("text", text) or (cql_type == "blob" and len(text) > KEPT_CHARACTERS)
        return text in map(str, _SHARED_CELLS.get(cql_type, ()))

    return any(is_suspect(layout.cql_types[name], text) for name, text in zip(layout.key, texts, strict=False))


def name_key(layout: ViewLayout, cells: Sequence[Any], exact: str | None) -> tuple[Any, ...]:
    """Return the name of a row's key, from the cells of that key and the row's `EXACT`."""
    if not are_cells_ambiguous(layout, cells):
        return tuple(cells)
    exact_values = json.loads(exact or ALL_EXACT)

    def name_part(column: str, cell: Any) -> Any:
        if not _is_ambiguous(layout.cql_types[column], cell):
            return cell
        value = exact_values.get(column, cell)
        if column in exact_values and isinstance(cell, str) and _SHORTENED_TEXT.fullmatch(cell):
            return cell + LONG_KEY
        return name_value(value) if value is None or isinstance(value, str | bytes) else value

    return tuple(map(name_part, layout.key, cells, strict=True))


def _is_ambiguous(cql_type: str, cell: Any) -> bool:
    if cql_type == "text":
        return cell == EMPTY_KEY or bool(_SPECIAL_NAME.fullmatch(cell) or _SHORTENED_TEXT.fullmatch(cell))
    if cql_type == "blob":
        return cell in (EMPTY_KEY.encode(), NULL_KEY.encode()) or len(cell) == KEPT_CHARACTERS + _MD5_BYTES
    return cql_type == "timestamp" or cell in _SHARED_CELLS.get(cql_type, ())
