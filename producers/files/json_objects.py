"""A compiled loop that finds the outermost objects of a JSON text, for the import of JSON and SenML files.

It only follows braces and quotes, and the caller parses the objects. So a large file can be read block by block, and an invalid
object can be rejected alone, with its line number.
"""

import numpy as np

from fluvial.base.compiling import allocating
from fluvial.base.formats.columnar.records import I64, U8

# mypy: disable-error-code="untyped-decorator,no-untyped-def"


_QUOTE, _BACKSLASH, _OPEN, _CLOSE, _COMMA, _LF, _CR = 34, 92, 123, 125, 44, 10, 13


@allocating
def split_objects(data: U8, final: bool) -> tuple[I64, I64, I64, int, int]:
    """Find the outermost objects in a block of JSON text. ``final`` says that the block ends the file.

    The first three results have the start, the end and the first line of each object, counted from 0. They are followed by the
    position at which the next call must continue, and the number of lines before that position.

    The brackets, commas and spaces between objects are skipped. Other text there is returned like an object, up to the next
    comma, line end or object, so that it can be rejected. Without ``final``, an object is only returned if its end is in
    ``data``.
    """
    n = len(data)
    capacity = 1
    for i in range(n):
        if data[i] in (_OPEN, _COMMA, _LF, _CR):
            capacity += 2
    start, end, line = np.empty(capacity, np.int64), np.empty(capacity, np.int64), np.empty(capacity, np.int64)
    found, at, lines = 0, 0, 0
    while at < n:
        c = data[at]
        if c == _LF or (c == _CR and (at + 1 == n or data[at + 1] != _LF)):
            lines += 1
        if c <= 32 or c in (_COMMA, 91, 93):  # [ ]
            at += 1
            continue
        begin, first, depth, quoted, closed = at, lines, 0, False, False
        while at < n:
            c = data[at]
            if depth == 0 and at > begin and c in (_COMMA, _LF, _CR, _OPEN):
                closed = True
                break
            if c == _LF or (c == _CR and at + 1 < n and data[at + 1] != _LF):
                lines += 1
            if quoted:
                if c == _BACKSLASH:
                    at += 1
                elif c == _QUOTE:
                    quoted = False
            elif c == _QUOTE and depth > 0:
                quoted = True
            elif c == _OPEN:
                depth += 1
            elif c == _CLOSE and depth > 0:
                depth -= 1
                if depth == 0:
                    at += 1
                    closed = True
                    break
            at += 1
        if not closed and not final:
            return start[:found], end[:found], line[:found], begin, first
        start[found], end[found], line[found] = begin, min(at, n), first
        found += 1
    return start[:found], end[:found], line[:found], min(at, n), lines
