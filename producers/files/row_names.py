"""Tables as R's ``write.table`` saves them: each row begins with a name of its own, for which the header has no cell."""

import re
from collections.abc import Sequence

from fluvial.producers.files.column_names import TIME_NAME, is_code_name

ROW_NAMES_NOTE = "the header lacks a cell, so column 1 is taken for row names, as R writes them"
ROW_NAMES_HINT = (
    "if each line begins with a row name, as from R, add a name for it at the start of the header, "
    "or save with row.names = FALSE"
)
MISPLACED_HEADING_HINT = (
    "if each line begins with a row name, as from R, move that delimiter to the start of the header; "
    "otherwise add a name after it"
)
_FIRST_QUOTED_CELL = re.compile(rb'"([^"]+)"')
_SPACED_NAMES = re.compile(rb'"[^"\r\n]+"( "[^"\r\n]+")+[\r\n]')


def has_spaced_names(sample: bytes) -> bool:
    """Return whether a file begins with quoted names that have a space between them, which is R's default."""
    return _SPACED_NAMES.match(sample) is not None


def has_row_names(header: bytes, rows: Sequence[bytes], delimiter: str) -> bool:
    """Return whether it is the first cell of some rows for which a header has no name.

    R quotes the names of columns and rows, and no two rows have the same name. Without quotes, any cell could be the extra one.
    """
    separator = delimiter.encode()
    heading = _FIRST_QUOTED_CELL.match(header)
    names = {cell[1] for cell in map(_FIRST_QUOTED_CELL.match, rows) if cell}
    if heading is None or len(names) < len(rows):
        return False
    first_heading = heading[1].decode(errors="replace")
    may_describe_names = is_code_name(first_heading) or TIME_NAME.search(first_heading) is not None
    if not all(name.isdigit() for name in names):
        is_title = heading.end() == len(header)
        return not is_title and not may_describe_names
    # Other programs that quote a number quote all cells.
    has_only_quoted_cells = all(cell.startswith(b'"') for cell in rows[0].split(separator))
    return not (may_describe_names and has_only_quoted_cells)
