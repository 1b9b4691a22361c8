"""Compiled loops that find the rows of a CSV text by RFC 4180, with the same result as Arrow's parser.

An import must reject a malformed row with its line number and text, and go on. So `csv_file` first finds the rows of each block
of text with `split_rows`, and only gives Arrow those with the right number of cells. If cells have spaces around them,
`without_padding` removes these before. `csv_layout` uses `split_rows` to try delimiters.
"""

import numpy as np

from fluvial.base.compiling import allocating
from fluvial.base.formats.columnar.records import I64, U8

# mypy: disable-error-code="untyped-decorator,no-untyped-def"

UNCLOSED = -1
_QUOTE, _LF, _CR, _SPACE = 34, 10, 13, 32


@allocating
def split_rows(data: U8, delimiter: int, final: bool, longest: int) -> tuple[I64, I64, I64, I64, int, int, bool]:
    """Find the rows in a block of CSV text. ``final`` says that the block ends the file.

    The first four results have an item for each row: its start, its end without the line end, its number of cells, and its first
    line, counted from 0. They are followed by the position at which the next call must continue, the number of lines before that
    position, and a flag that is false if no cell has spaces around it.

    Blank lines are skipped. If a quote is not closed within ``longest`` bytes (or, with ``final``, at the end of the file), its
    line is a row with `UNCLOSED` as its number of cells, and the next line starts a new row. Without ``final``, the last row is
    only returned if its end is in ``data``.
    """
    n = len(data)
    plain = np.ones(256, np.bool_)
    for c in (_QUOTE, _LF, _CR, _SPACE, delimiter):
        plain[c] = False
    capacity, padded = 1, n > 0 and data[n - 1] == _SPACE
    for i in range(n):
        if data[i] == _LF or data[i] == _CR:
            capacity += 1
    start, end = np.empty(capacity, np.int64), np.empty(capacity, np.int64)
    fields, line = np.empty(capacity, np.int64), np.empty(capacity, np.int64)
    rows, at, lines = 0, 0, 0
    while at < n:
        if data[at] == _CR and at + 1 == n and not final:
            break
        if data[at] == _LF or data[at] == _CR:
            crlf = data[at] == _CR and at + 1 < n and data[at + 1] == _LF
            at += 2 if crlf else 1
            lines += 1
            continue
        # One row. ``count`` is its number of cells, and ``inner`` that of the line ends inside its quotes. A cell is ``fresh``
        # while it has only had spaces. The row is ``closed`` at its line end, and ``broken`` if a quote stays open for too long.
        begin, count, inner = at, 1, 0
        quoted, fresh, closed, broken = False, True, False, False
        while at < n:
            c = data[at]
            if plain[c]:
                fresh = False
            elif quoted:
                if c == _QUOTE:
                    if at + 1 < n and data[at + 1] == _QUOTE:
                        at += 1
                    elif at + 1 == n and not final:
                        break
                    else:
                        quoted = False
                elif c == _LF:
                    inner += 1
                    if at - begin > longest:
                        broken = True
                        break
            elif c == _QUOTE and fresh:
                quoted, fresh = True, False
            elif c == delimiter:
                padded |= data[at - 1] == _SPACE
                count += 1
                fresh = True
            elif c in (_LF, _CR):
                padded |= data[at - 1] == _SPACE
                closed = c == _LF or at + 1 < n or final
                break
            elif c == _SPACE:  # a quote may follow spaces: see `without_padding`
                padded |= fresh
            else:
                fresh = False
            at += 1
        if broken or (final and quoted and not closed):
            at = begin
            while at < n and data[at] != _LF:
                at += 1
            count, inner, closed = UNCLOSED, 0, True
        if not closed and not final:
            return start[:rows], end[:rows], fields[:rows], line[:rows], begin, lines, padded
        start[rows], fields[rows], line[rows] = begin, count, lines
        end[rows] = at - 1 if count == UNCLOSED and at > begin and data[at - 1] == _CR else at
        rows += 1
        lines += inner
        if at < n:
            crlf = data[at] == _CR and at + 1 < n and data[at + 1] == _LF
            at += 2 if crlf else 1
            lines += 1
    return start[:rows], end[:rows], fields[:rows], line[:rows], at, lines, padded


@allocating
def without_padding(data: U8, delimiter: int) -> U8:
    """Return complete CSV rows without the spaces around their cells. Spaces inside quotes are kept."""
    n = len(data)
    out = np.empty(n, np.uint8)
    # Each turn copies one cell. ``row`` is where the present row begins in ``out``, or −1 after its first cell. Spaces before
    # the position ``kept`` are quoted, or belong to earlier cells.
    size, at, row = 0, 0, 0
    while at < n:
        begin = at
        while at < n and data[at] == _SPACE:
            at += 1
        kept = size
        if at < n and data[at] == _QUOTE:
            quoted = True
            out[size] = _QUOTE
            size, at = size + 1, at + 1
            while at < n and quoted:
                if data[at] == _QUOTE and at + 1 < n and data[at + 1] == _QUOTE:
                    out[size] = _QUOTE
                    size, at = size + 1, at + 1
                elif data[at] == _QUOTE:
                    quoted = False
                out[size] = data[at]
                size, at = size + 1, at + 1
            kept = size
        while at < n and data[at] != delimiter and data[at] != _LF and data[at] != _CR:
            out[size] = data[at]
            size, at = size + 1, at + 1
        while size > kept and out[size - 1] == _SPACE:
            size -= 1
        if at < n and data[at] == delimiter:
            row = -1
        elif size == row and at > begin:  # otherwise a row with one blank cell would disappear
            out[size] = _SPACE
            size += 1
        if at < n:
            out[size] = data[at]
            size, at = size + 1, at + 1
            if out[size - 1] != delimiter:
                row = size
    return out[:size]
