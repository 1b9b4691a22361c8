"""A compiled loop that finds the values at some paths in JSON objects of any structure (RFC 8259).

It gives up on a record that is invalid or unusual, and continues with the next. Each record in ``data`` is followed by a 0 byte,
which no token contains, so the functions need not check for its end.
"""

from typing import NamedTuple

from fluvial.columnar.records import I64, U8, Mask
from fluvial.compiling import inlined, kernel, non_negative
from fluvial.producers.gateway.json_scanner import OTHER, scan_scalar, scan_text

# mypy: disable-error-code="untyped-decorator,no-untyped-def"

# The shapes of values. A `LIST` contains only scalars and null, a `NESTED_LIST` also objects or lists.
MISSING, SCALAR, LIST, NESTED_LIST, OBJECT = range(5)
MAX_DEPTH = 64
NO_NODE = NO_PATH = -1

_TAB, _LF, _CR, _SPACE, _COMMA, _COLON = b"\t\n\r ,:"
_OPEN_OBJECT, _OPEN_LIST = b"{["
# A closing bracket is this much greater than its opening one.
_CLOSING = 2
_A, _E, _F, _L, _R, _S, _T, _U = b"aeflrstu"


class PathTree(NamedTuple):
    """The paths to find. Node 0 is the record; the edges of a node are ``first_edge[node]`` to ``first_edge[node + 1]``.

    An edge has a name, as a span of ``names``; its ``position`` in a list (−1 unless the name is a number); and a ``target``.
    A node has the number of its ``path``, or `NO_PATH`. It ``has_names`` if it has edges that are no positions.
    """

    first_edge: I64
    names: U8
    name_start: I64
    name_length: I64
    position: I64
    target: I64
    path: I64
    has_names: Mask


class ScanOutput(NamedTuple):
    """The ``shape`` of each value [path, record], and its ``count`` items from ``first`` on; the spans of these items."""

    shape: U8
    first: I64
    count: I64
    item_start: I64
    item_length: I64
    is_unusual: Mask


class ScanMemory(NamedTuple):
    """The node, bracket and number of members of each open object or list; and the last record in which each node occurred."""

    node: I64
    bracket: I64
    members: I64
    last_record: I64


@kernel
def scan_records(data: U8, start: I64, length: I64, tree: PathTree, memory: ScanMemory, out: ScanOutput) -> int:
    """Fill ``out`` for the records that are not null, and return the number of items. Escapes are replaced in ``data``."""
    items = 0
    for record in range(len(start)):
        if length[record] >= 0:
            end, items = _record(data, start[record], tree, memory, out, record, items)
            out.is_unusual[record] = end != start[record] + length[record]
    return items


@inlined
def _record(data, at, tree, memory, out, record, items):
    """Return the position after an object and the spaces that follow it, or `OTHER`; and the new number of items."""
    at, node, depth = _skip_spaces(data, at), 0, 0
    if data[at] != _OPEN_OBJECT:
        return OTHER, items
    while True:
        path = list_path = NO_PATH
        if node != NO_NODE:
            if memory.last_record[node] == record:  # a repeated name
                return OTHER, items
            memory.last_record[node], path = record, tree.path[node]
        if depth and memory.bracket[depth - 1] == _OPEN_LIST and memory.node[depth - 1] != NO_NODE:
            list_path = tree.path[memory.node[depth - 1]]
        byte, needs_comma = data[at], True
        if byte in (_OPEN_OBJECT, _OPEN_LIST):
            if depth == MAX_DEPTH or (byte == _OPEN_LIST and node != NO_NODE and tree.has_names[node]):
                return OTHER, items
            if path != NO_PATH:
                out.shape[path, record], out.first[path, record] = LIST if byte == _OPEN_LIST else OBJECT, items
            if list_path != NO_PATH:
                out.shape[list_path, record] = NESTED_LIST
            memory.node[depth], memory.bracket[depth], memory.members[depth] = node, byte, 0
            at, depth, needs_comma = at + 1, depth + 1, False
        else:
            at, start, length = _scalar(data, at)
            if at == OTHER:
                return OTHER, items
            if path != NO_PATH and length >= 0:
                out.shape[path, record], out.first[path, record], out.count[path, record] = SCALAR, items, 1
            if list_path != NO_PATH:
                out.count[list_path, record] += 1
            if path != NO_PATH or list_path != NO_PATH:
                out.item_start[items], out.item_length[items] = start, length
                items += 1
        at = _skip_spaces(data, at)
        while data[at] == memory.bracket[depth - 1] + _CLOSING:
            at, depth, needs_comma = _skip_spaces(data, at + 1), depth - 1, True
            if depth == 0:
                return at, items
        if needs_comma:
            if data[at] != _COMMA:
                return OTHER, items
            at = _skip_spaces(data, at + 1)
        at, node = _member(data, at, tree, memory, depth - 1)
        if at == OTHER:
            return OTHER, items


@inlined
def _member(data, at, tree, memory, level):
    """Return the position of the next value in an open object or list, or `OTHER`; and the node of that value."""
    parent = memory.node[level]
    first, end = (0, 0) if parent == NO_NODE else (tree.first_edge[parent], tree.first_edge[parent + 1])
    if memory.bracket[level] == _OPEN_LIST:
        position = memory.members[level]
        memory.members[level] = position + 1
        for edge in range(first, end):
            if tree.position[edge] == position:
                return at, tree.target[edge]
        return at, NO_NODE
    at, start, length = scan_text(data, at)
    if at == OTHER:
        return OTHER, NO_NODE
    at = _skip_spaces(data, at)
    if data[at] != _COLON:
        return OTHER, NO_NODE
    at = _skip_spaces(data, at + 1)
    for edge in range(first, end):
        if tree.name_length[edge] == length:
            name, same = tree.name_start[edge], 0
            while same < length and data[non_negative(start + same)] == tree.names[non_negative(name + same)]:
                same += 1
            if same == length:
                return at, tree.target[edge]
    return at, NO_NODE


@inlined
def _scalar(data, at):
    """Return the position after a scalar, or `OTHER`; and the start and length of its text (−1 for null)."""
    if data[at] == _T and data[at + 1] == _R and data[at + 2] == _U and data[at + 3] == _E:
        return at + 4, at, 4
    if data[at] == _F and data[at + 1] == _A and data[at + 2] == _L and data[at + 3] == _S and data[at + 4] == _E:
        return at + 5, at, 5
    end, _, start, length, _ = scan_scalar(data, at)
    return end, start, length


@inlined
def _skip_spaces(data, at):
    while data[non_negative(at)] in (_SPACE, _LF, _TAB, _CR):
        at += 1
    return at
