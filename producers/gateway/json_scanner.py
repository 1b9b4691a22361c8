"""A compiled loop that finds the values in lines of flat JSON objects (RFC 8259).

It accepts only objects with known names, whose values are null or have a type that their field accepts. It gives up at
anything else, valid or not. Its functions take the position of a token in ``data``, and return the position after it, or
`OTHER`. ``data`` ends with a line feed, which no token contains, so they need not check for its end.
"""

from typing import NamedTuple

import numpy as np

from fluvial.columnar.records import I64, U8
from fluvial.compiling import inlined, internal, kernel, non_negative

# mypy: disable-error-code="untyped-decorator,no-untyped-def"

OTHER = -1
# The types of values, as bits. `LONG` is an integer between −2⁶³ and 2⁶³, `DOUBLE` any other number. A list also has the
# bits of its items, shifted by `ITEM_SHIFT`.
NULL, TEXT, LONG, DOUBLE, LIST = 0, 1, 2, 4, 8
ITEM_SHIFT = 4
# Python rejects some longer integers, and cannot convert others to doubles.
MAX_NUMBER_BYTES = 100

_TAB, _LF, _CR, _SPACE, _QUOTE, _BACKSLASH, _COMMA, _COLON = b'\t\n\r "\\,:'
_OPEN_OBJECT, _CLOSE_OBJECT, _OPEN_LIST, _CLOSE_LIST = b"{}[]"
_PLUS, _MINUS, _POINT, _ZERO, _NINE, _A, _E, _F, _L, _N, _U = b"+-.09aeflnu"
_LOWER_CASE = 32
_MAX_LONG, _LONG_DIGITS = 2**63 - 1, 19
# The character that each letter after a backslash stands for; 0 if there is none.
_ESCAPED = np.zeros(256, np.uint8)
_ESCAPED[list(b'"\\/bfnrt')] = list(b'"\\/\b\f\n\r\t')


class Cells(NamedTuple):
    """The values of each field in each line, as arrays [field, line]: their spans in the data, and those that are `LONG`.

    The span of a list is a range of ``item_start`` and ``item_length``, which are the spans of the items of all lists.
    """

    start: I64
    length: I64
    longs: I64
    item_start: I64
    item_length: I64


@kernel
def scan_lines(data: U8, names: U8, name_start: I64, name_length: I64, types: I64, cells: Cells) -> int:
    """Set the cells that the lines have, and return the number of lines that are not blank, or `OTHER`.

    Each field has a name, as a span of ``names``, and the ``types`` that it accepts. Escapes in texts are replaced in
    ``data``. Of two values with one name, the last counts.
    """
    at, line, items = 0, 0, 0
    while at < len(data):
        at = _skip_spaces(data, at)
        if data[at] != _LF:
            at, items = _object(data, at, names, name_start, name_length, types, cells, line, items)
            if at == OTHER or data[at] != _LF:
                return OTHER
            line += 1
        at += 1
    return line


@inlined
def _object(data, at, names, name_start, name_length, types, cells, line, items):
    """Also skips the spaces after the object, and returns the new number of items."""
    separator, field = _OPEN_OBJECT, -1
    while data[at] == separator:
        at, start, length = scan_text(data, _skip_spaces(data, at + 1))
        if at == OTHER:
            break
        field = _find_field(data, start, length, names, name_start, name_length, field + 1)
        at = _skip_spaces(data, at)
        if field == OTHER or data[at] != _COLON:
            break
        at = _skip_spaces(data, at + 1)
        if data[at] == _OPEN_LIST:
            start = items
            at, kind, items = _list(data, at, cells, items)
            length, number = items - start, 0
        else:
            at, kind, start, length, number = scan_scalar(data, at)
        if at == OTHER or kind & ~types[field]:
            break
        cells.start[field, line], cells.length[field, line], cells.longs[field, line] = start, length, number
        at = _skip_spaces(data, at)
        if data[at] == _CLOSE_OBJECT:
            return _skip_spaces(data, at + 1), items
        separator = _COMMA
    return OTHER, items


@inlined
def _find_field(data, start, length, names, name_start, name_length, expected):
    """Return the number of the field with a name. Most senders keep the order of the schema, so begin at ``expected``."""
    count = len(name_start)
    for candidate in range(expected, expected + count):
        field = candidate if candidate < count else candidate - count
        if name_length[field] == length:
            first, same = name_start[field], 0
            while same < length and data[non_negative(start + same)] == names[non_negative(first + same)]:
                same += 1
            if same == length:
                return field
    return OTHER


@inlined
def _list(data, at, cells, items):
    """Also returns the list's type, and the new number of items."""
    kind, first = LIST, _skip_spaces(data, at + 1)
    if data[first] == _CLOSE_LIST:
        return first + 1, kind, items
    while True:
        at, item_kind, start, length, _ = scan_scalar(data, _skip_spaces(data, at + 1))
        if at == OTHER or item_kind == NULL or items == len(cells.item_start):
            return OTHER, kind, items
        cells.item_start[items], cells.item_length[items] = start, length
        kind |= item_kind << ITEM_SHIFT
        items += 1
        at = _skip_spaces(data, at)
        if data[at] != _COMMA:
            return (at + 1 if data[at] == _CLOSE_LIST else OTHER), kind, items


@inlined
def scan_scalar(data, at):
    """Also returns the type, start and length of the value, and its number if it is `LONG`."""
    if data[at] == _QUOTE:
        end, start, length = scan_text(data, at)
        return end, TEXT, start, length, 0
    if data[at] == _N and data[at + 1] == _U and data[at + 2] == _L and data[at + 3] == _L:
        return at + 4, NULL, 0, -1, 0
    end, is_integer = _number(data, at)
    if end == OTHER or end - at > MAX_NUMBER_BYTES:
        return OTHER, NULL, 0, -1, 0
    if is_integer:
        number, fits = _long(data, at, end)
        if fits:
            # The integer −0 is 0, and must not become the double −0.0.
            start = end - 1 if number == 0 else at
            return end, LONG, start, end - start, number
    return end, DOUBLE, at, end - at, 0


@inlined
def _number(data, at):
    """Also returns whether the number has neither a fraction nor an exponent."""
    if data[at] == _MINUS:
        at += 1
    end_of_integer = at = at + 1 if data[at] == _ZERO else _digits(data, at)
    if at != OTHER and data[at] == _POINT:
        at = _digits(data, at + 1)
    if at != OTHER and data[at] | _LOWER_CASE == _E:
        has_sign = data[at + 1] == _PLUS or data[at + 1] == _MINUS
        at = _digits(data, at + 2 if has_sign else at + 1)
    return at, at == end_of_integer


@inlined
def _long(data, start, end):
    """Return an integer, and whether its size fits into 63 bits."""
    is_negative = data[start] == _MINUS
    size = np.uint64(0)
    for at in range(start + is_negative, end):
        size = np.uint64(10) * size + np.uint64(data[non_negative(at)] - _ZERO)
    fits = end - start - is_negative <= _LONG_DIGITS and size <= np.uint64(_MAX_LONG)
    return np.int64(np.uint64(0) - size if is_negative else size), fits


@inlined
def _digits(data, at):
    end = at
    while _ZERO <= data[non_negative(end)] <= _NINE:
        end += 1
    return end if end > at else OTHER


@inlined
def scan_text(data, at):
    """Also returns start and length of the text. Its characters are never longer than their escapes."""
    if data[at] != _QUOTE:
        return OTHER, 0, 0
    start = end = at = at + 1
    while at != OTHER:
        byte = data[non_negative(at)]
        if byte == _QUOTE:
            return at + 1, start, end - start
        if byte < _SPACE:
            break
        if byte == _BACKSLASH:
            at, character = _escape(data, at)
            if at != OTHER:
                end = _put_utf8(data, end, character)
        else:
            data[non_negative(end)] = byte
            at, end = at + 1, end + 1
    return OTHER, 0, 0


@internal
def _escape(data, at):
    """Also returns the code point. A surrogate is only accepted in a pair."""
    if _ESCAPED[data[at + 1]]:
        return at + 2, np.int64(_ESCAPED[data[at + 1]])
    unit = _code_unit(data, at)
    if unit == OTHER or 0xDC00 <= unit < 0xE000:
        return OTHER, 0
    if not 0xD800 <= unit < 0xDC00:
        return at + 6, unit
    second = _code_unit(data, at + 6)
    if not 0xDC00 <= second < 0xE000:
        return OTHER, 0
    return at + 12, 0x10000 + ((unit - 0xD800) << 10) + second - 0xDC00


@internal
def _code_unit(data, at):
    """Return the number in an escape with four hexadecimal digits, or `OTHER`."""
    if data[at] != _BACKSLASH or data[at + 1] != _U:
        return OTHER
    unit = np.int64(0)
    for position in range(at + 2, at + 6):
        byte = np.int64(data[position])
        if _ZERO <= byte <= _NINE:
            unit = 16 * unit + byte - _ZERO
        elif _A <= byte | _LOWER_CASE <= _F:
            unit = 16 * unit + (byte | _LOWER_CASE) - _A + 10
        else:
            return OTHER
    return unit


@internal
def _put_utf8(data, at, character):
    """Write a code point, and return the position after it."""
    if character < 0x80:
        data[at] = character
        return at + 1
    following = 1 if character < 0x800 else 2 if character < 0x10000 else 3
    data[at] = (0xFF80 >> following) & 0xFF | character >> 6 * following
    for i in range(1, following + 1):
        data[at + i] = 0x80 | (character >> 6 * (following - i)) & 0x3F
    return at + following + 1


@inlined
def _skip_spaces(data, at):
    while data[non_negative(at)] in (_SPACE, _TAB, _CR):
        at += 1
    return at
