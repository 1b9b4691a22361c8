"""A compiled scanner that finds the values at some paths in JSON objects (RFC 8259), without a Python object for each.

The gateway reads NDJSON with it, and the copier the records of external topics. A caller turns its paths into a `PathTree` with
`build_tree` once, and then calls `scan_json` for each batch. The scanner gives up on a record that is invalid or "unusual", and
continues with the next one. The caller passes such records to Python's parser, which also says what is wrong.

`_scan_records` calls `_record` for each record. That walks through the JSON and the tree together: `_member` reads a name and
finds its node, and `_scalar` reads a value. These functions take the position ``at`` of a token in ``data``. Their first result
is the position after it, or `OTHER` if they give up. Each record is followed by a 0 byte, which no token contains, so they need
not check for its end.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from fluvial.base.compiling import inlined, internal, kernel, non_negative
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import I64, U8, Mask, Spans

# mypy: disable-error-code="untyped-decorator,no-untyped-def"

OTHER = -1
# The shapes of values. A `LIST` contains only scalars and null, a `NESTED_LIST` also objects or lists.
MISSING, SCALAR, LIST, NESTED_LIST, OBJECT = range(5)
# The types of values, as bits. `LONG` is an integer between −2⁶³ and 2⁶³, `DOUBLE` any other number. A list also has the
# bits of its items, shifted by `ITEM_SHIFT`.
NULL, TEXT, LONG, DOUBLE, BOOLEAN, ARRAY, MEMBERS = (1 << bit for bit in range(7))
ITEM_SHIFT = 8
# The outcomes of records. A `BLANK` one has only spaces.
SCANNED, BLANK, UNUSUAL = range(3)
MAX_DEPTH = 64
# Python rejects some longer integers, and cannot convert others to doubles.
MAX_NUMBER_BYTES = 100
NO_NODE = NO_PATH = -1

_TAB, _LF, _CR, _SPACE, _QUOTE, _BACKSLASH, _COMMA, _COLON = b'\t\n\r "\\,:'
_OPEN_OBJECT, _OPEN_LIST = b"{["
# A closing bracket is this much greater than its opening one.
_CLOSING = 2
_PLUS, _MINUS, _POINT, _ZERO, _NINE = b"+-.09"
_A, _E, _F, _L, _N, _R, _S, _T, _U = b"aeflnrstu"
_LOWER_CASE = 32
_MAX_LONG, _LONG_DIGITS = 2**63 - 1, 19
# The character that each letter after a backslash stands for; 0 if there is none.
_ESCAPED = np.zeros(256, np.uint8)
_ESCAPED[list(b'"\\/bfnrt')] = list(b'"\\/\b\f\n\r\t')
# The bytes that stand for themselves in a text.
_IS_PLAIN = np.array([byte >= _SPACE and byte not in (_QUOTE, _BACKSLASH) for byte in range(256)])


class PathTree(NamedTuple):
    """The paths to find. Node 0 is the record; the edges of a node are ``first_edge[node]`` to ``first_edge[node + 1]``.

    An edge has a name, as a span of ``names``; its ``position`` in a list (−1 unless the name is a number); and a ``target``.
    A node has the number of its ``path``, or `NO_PATH`. It ``has_names`` if it has edges that are no positions. If the tree
    ``is_closed``, a record with any other name is unusual.
    """

    first_edge: I64
    names: U8
    name_start: I64
    name_length: I64
    position: I64
    target: I64
    path: I64
    has_names: Mask
    path_count: int
    is_closed: bool = False


class ScanOutput(NamedTuple):
    """What records have at the paths.

    Attributes:
        shape: that of each value, as [path, record].
        start: with ``length``, the span of a scalar's text; the length is −1 for null. The span of a list is a range of items.
        longs: the value of each scalar that is `LONG`, or 0.
        item_start: with ``item_length``, the spans of the scalars in all lists.
        types: of each path, those of all its values.
        outcome: that of each record. The values of an unusual one have no meaning.
    """

    shape: U8
    start: I64
    length: I64
    longs: I64
    item_start: I64
    item_length: I64
    types: I64
    outcome: U8


def build_tree(paths: Sequence[tuple[str, ...]]) -> PathTree:
    """Return a node for each beginning of a path. Names may contain dots, so a node has edges to all nodes below it."""
    nodes = list(dict.fromkeys([(), *(path[:n] for path in paths for n in range(1, len(path) + 1))]))
    edges = [
        [(other[len(node) :], number) for number, other in enumerate(nodes) if other[: len(node)] == node != other]
        for node in nodes
    ]
    labels = [".".join(label) for own in edges for label, _ in own]
    names = spans_from_strings(labels)
    return PathTree(
        first_edge=np.cumsum([0, *map(len, edges)]),
        names=names.buffer.copy(),
        name_start=names.start,
        name_length=names.length,
        position=np.array([min(int(label), 2**62) if label.isdecimal() else -1 for label in labels], np.int64),
        target=np.array([number for own in edges for _, number in own], np.int64),
        path=np.array([paths.index(node) if node in paths else NO_PATH for node in nodes], np.int64),
        has_names=np.array([any(not label[0].isdecimal() for label, _ in own) for own in edges], np.bool_),
        path_count=len(paths),
    )


def scan_json(records: Spans, tree: PathTree, max_items: int) -> tuple[ScanOutput, Spans]:
    """Return what the records have at the paths of ``tree``, and the texts of the items of their lists.

    A record with a negative length is null, and is skipped. The lists of all records may have ``max_items`` items together, and a
    record that exceeds this is unusual.

    This changes the buffer: escapes are replaced, and so is the byte after each record, which must exist.
    """
    data = records.buffer
    size = tree.path_count, len(records)
    out = ScanOutput(
        shape=np.zeros(size, np.uint8),
        start=np.zeros(size, np.int64),
        length=np.full(size, -1, np.int64),
        longs=np.zeros(size, np.int64),
        item_start=np.empty(max_items, np.int64),
        item_length=np.empty(max_items, np.int64),
        types=np.zeros(tree.path_count, np.int64),
        outcome=np.zeros(len(records), np.uint8),
    )
    stack = np.empty((MAX_DEPTH, 4), np.int64)
    last_record = np.empty(len(tree.path), np.int64)
    items = _scan_records(data, records.start, records.length, tree, stack, last_record, out)
    return out, Spans(data, out.item_start[:items], out.item_length[:items])


@kernel
def _scan_records(
    data: U8, start: I64, length: I64, tree: PathTree, stack: I64, last_record: I64, out: ScanOutput
) -> int:
    """Scan each record that is not null into ``out``, and return the number of list items that were found.

    ``stack`` and ``last_record`` are working memory. The first has the state of the enclosing objects and lists. The second has
    the record in which each node of the tree last occurred, which reveals a repeated name.
    """
    last_record[:] = -1
    items = 0
    for record in range(len(start)):
        if length[record] < 0:
            continue
        end = start[record] + length[record]
        data[end] = 0
        at = _skip_spaces(data, start[record])
        if at == end:
            out.outcome[record] = BLANK
            continue
        at, items = _record(data, at, tree, stack, last_record, out, record, items)
        out.outcome[record] = SCANNED if at == end else UNUSUAL
    return int(items)


@inlined
def _record(data, at, tree, stack, last_record, out, record, items):
    """Scan one record, and write the values at the tree's paths into ``out``.

    Each turn of the loop handles one member or one closing bracket. ``items`` counts the list items in ``out``. Return the
    position after the object and any spaces, and the new number of items.
    """
    if data[at] != _OPEN_OBJECT:
        return OTHER, items
    # Of the innermost open object or list: its node, its bracket, its members so far, and its path if it is a list.
    parent, bracket, members, list_path = 0, _OPEN_OBJECT, 0, NO_PATH
    depth = 1
    at += 1
    while True:
        at = _skip_spaces(data, at)
        if data[non_negative(at)] == bracket + _CLOSING:
            at += 1
            depth -= 1
            if depth == 0:
                return _skip_spaces(data, at), items
            parent, bracket, members, list_path = stack[depth, 0], stack[depth, 1], stack[depth, 2], stack[depth, 3]
            continue
        at, node = _member(data, at, tree, parent, bracket, members)
        if at == OTHER:
            return OTHER, items
        members += 1
        path = NO_PATH
        if node >= 0:
            path = tree.path[node]
            # Of two values with one name, the last counts. Values inside the first one would have to be taken back.
            if last_record[node] == record and (depth > 1 or tree.first_edge[node] < tree.first_edge[node + 1]):
                return OTHER, items
            last_record[node] = record
        byte = data[non_negative(at)]
        if byte in (_OPEN_OBJECT, _OPEN_LIST):
            is_list = byte == _OPEN_LIST
            if depth == MAX_DEPTH or (is_list and node >= 0 and tree.has_names[node]):
                return OTHER, items
            _put_container(out, record, path, list_path, ARRAY if is_list else MEMBERS, items)
            stack[depth, 0], stack[depth, 1], stack[depth, 2], stack[depth, 3] = parent, bracket, members, list_path
            parent, members = node, 0
            bracket, list_path = (_OPEN_LIST, path) if is_list else (_OPEN_OBJECT, NO_PATH)
            depth += 1
            at += 1
            continue
        at, kind, start, length, number = _scalar(data, at)
        if at == OTHER or (list_path >= 0 and items == len(out.item_start)):
            return OTHER, items
        if path >= 0:
            _put_value(out, record, path, MISSING if kind == NULL else SCALAR, kind, start, length)
            out.longs[path, record] = number
        if list_path >= 0:
            out.item_start[items], out.item_length[items] = start, length
            out.length[list_path, record] += 1
            out.types[list_path] |= kind << ITEM_SHIFT
            items += 1


@inlined
def _put_container(out, record, path, list_path, kind, first_item):
    """Note an object or list as the value of ``path``, and as an item of the list at ``list_path``. Both may be `NO_PATH`."""
    if path >= 0:
        _put_value(out, record, path, LIST if kind == ARRAY else OBJECT, kind, first_item, 0)
    if list_path >= 0:
        out.shape[list_path, record] = NESTED_LIST
        out.types[list_path] |= kind << ITEM_SHIFT


@inlined
def _put_value(out, record, path, shape, kind, start, length):
    out.shape[path, record] = shape
    out.start[path, record] = start
    out.length[path, record] = length
    out.types[path] |= kind


@inlined
def _member(data, at, tree, parent, bracket, position):
    """Skip the comma and the name before the value number ``position`` of an open object or list, whose node is ``parent``.

    Return where the value begins, and its node. That is `NO_NODE` if no path leads to or through the value.
    """
    if position:
        if data[non_negative(at)] != _COMMA:
            return OTHER, NO_NODE
        at = _skip_spaces(data, at + 1)
    first, end = (0, 0) if parent < 0 else (tree.first_edge[parent], tree.first_edge[parent + 1])
    if bracket == _OPEN_LIST:
        for edge in range(first, end):
            if tree.position[edge] == position:
                return at, tree.target[edge]
        return at, NO_NODE
    at, start, length = _text(data, at)
    if at == OTHER:
        return OTHER, NO_NODE
    at = _skip_spaces(data, at)
    if data[non_negative(at)] != _COLON:
        return OTHER, NO_NODE
    at = _skip_spaces(data, at + 1)
    # Most senders keep the order of the schema, so the search begins at the member's position.
    expected = min(first + position, end)
    for candidate in range(expected, expected + end - first):
        edge = non_negative(candidate if candidate < end else candidate - end + first)
        if tree.name_length[edge] == length:
            name, same = tree.name_start[edge], 0
            while same < length and data[non_negative(start + same)] == tree.names[non_negative(name + same)]:
                same += 1
            if same == length:
                return at, tree.target[edge]
    return (OTHER if tree.is_closed else at), NO_NODE


@inlined
def _scalar(data, at):
    """Read a scalar or null. Return the position after it, its type, the start and length of its text, and a `LONG`'s value."""
    if data[at] == _QUOTE:
        end, start, length = _text(data, at)
        return end, TEXT, start, length, 0
    if data[at] == _N and data[at + 1] == _U and data[at + 2] == _L and data[at + 3] == _L:
        return at + 4, NULL, 0, -1, 0
    if data[at] == _T and data[at + 1] == _R and data[at + 2] == _U and data[at + 3] == _E:
        return at + 4, BOOLEAN, at, 4, 0
    if data[at] == _F and data[at + 1] == _A and data[at + 2] == _L and data[at + 3] == _S and data[at + 4] == _E:
        return at + 5, BOOLEAN, at, 5, 0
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
    """Return the position after a number, and whether it has neither a fraction nor an exponent."""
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
def _text(data, at):
    """Read a string. Return the position after it, and the start and length of its text.

    Escapes are replaced in place, which is possible because a character is never longer than its escape.
    """
    if data[at] != _QUOTE:
        return OTHER, 0, 0
    start = at = at + 1
    # Up to the first escape, nothing has to move.
    while _IS_PLAIN[data[non_negative(at)]]:
        at += 1
    end = at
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
    """Return the position after an escape, and its code point. A surrogate is only accepted in a pair."""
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
    while data[non_negative(at)] in (_SPACE, _LF, _TAB, _CR):
        at += 1
    return at
