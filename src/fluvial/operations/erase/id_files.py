"""Reads the ids to erase from a file: one on each line, or a column of a CSV file.

A misread line would leave a person's data in place, so whatever is ambiguous is refused. Errors name lines, and never ids.
"""

import csv
import io
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from fluvial.base.diagnostics.counts import count_of
from fluvial.operations.erase.id_fields import ErasureError, can_store
from fluvial.producers.files.text_files import utf8_blocks

_DELIMITERS = ",;\t|"
# No id has these. A spreadsheet or a compressed file does.
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")
# What a spreadsheet makes of a long number.
_ROUNDED_NUMBER = re.compile(r"\d[.,]\d+E\+\d\d")
# Copied text often has these at its ends. `str.strip` does not take them for white space.
_INVISIBLE = "\ufeff\u200b\u200e\u200f"


@dataclass(frozen=True, slots=True)
class IdFile:
    """The distinct ids of a file, each with the number of its first line. ``header_line`` is 0 without a header."""

    path: Path
    lines: dict[str, int]
    header_line: int

    def describe(self) -> str:
        """Return what was read, so that the user can check it."""
        header = f"Line {self.header_line} is its header" if self.header_line else "It has no header"
        return f"{self.path} has {count_of(len(self.lines), 'id')}. {header}."

    def require_types(self, column_types: Collection[str]) -> None:
        """Raise an `ErasureError` if columns of these types cannot store one of the ids."""
        for text, line in self.lines.items():
            if not can_store(column_types, text):
                raise ErasureError(
                    f"{self.path}, line {line}: the id is not a value of the type {min(column_types)}",
                    hint="correct or remove that line",
                )


@dataclass(frozen=True, slots=True)
class _Row:
    line: int
    cells: Sequence[str]


def read_id_file(path: Path, field: str) -> IdFile:
    """Return the values of a field. Its name is the header of their column; a single column may lack that, or have ``id``.

    Raises:
        ErasureError: the file cannot be read, is ambiguous, or has no ids.
    """
    text = _read_text(path)
    rows, header = _find_header(path, text, field)
    if header is not None and header is not rows[0]:
        raise ErasureError(
            f"{path}, line {header.line}: this is a header, but line {rows[0].line} comes before it",
            hint="remove the lines above the header. If it is an id, erase it with --key FIELD=ID",
        )
    column = _find_column(header, field) if header else 0
    width = len(header.cells) if header else 1
    lines: dict[str, int] = {}
    for row in rows:
        if header is None or row.cells != header.cells:  # joined files repeat it
            lines.setdefault(_select_id(path, row, column or 0, width), row.line)
    if not lines:
        raise ErasureError(f"{path} has no ids", hint="write one on each line")
    return IdFile(path, lines, header.line if header else 0)


def _read_text(path: Path) -> str:
    hint = "save it as a text or CSV file in UTF-8"
    try:
        text = b"".join(utf8_blocks(iter([path.read_bytes()]), None)).decode()
    except OSError as error:
        raise ErasureError(f"cannot read {path}: {error.strerror}", hint="name a file with ids") from None
    except UnicodeDecodeError:
        raise ErasureError(f"{path} is neither UTF-8 nor UTF-16", hint=hint) from None
    if _CONTROL_CHARACTER.search(text):
        raise ErasureError(f"{path} is not a text file", hint=hint)
    return text


def _find_header(path: Path, text: str, field: str) -> tuple[list[_Row], _Row | None]:
    """Return the rows, split by the delimiter with which one of them names the field, and the first such row."""
    for delimiter in _DELIMITERS:
        with suppress(ErasureError):  # its quotes may fit another delimiter
            rows = list(_split_rows(path, text, delimiter))
            if header := next((row for row in rows if _find_column(row, field) is not None), None):
                return rows, header
    _refuse_further_columns(path, text, field)
    return list(_split_rows(path, text, _DELIMITERS[0])), None


def _split_rows(path: Path, text: str, delimiter: str) -> Iterator[_Row]:
    """Yield the rows that are not blank, without empty cells at their ends."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True)
    line = 1
    try:
        for raw_cells in reader:
            cells = [cell.strip().strip(_INVISIBLE).strip() for cell in raw_cells]
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield _Row(line, cells)
            line = reader.line_num + 1
    except csv.Error:
        hint = 'put an id with quotes into quotes, and double its own: "a""b"'
        raise ErasureError(f"{path}, line {line}: the quotes do not match", hint=hint) from None


def _find_column(row: _Row, field: str) -> int | None:
    """Return the position of the field, if the row is a header."""
    names = [_simplify_name(cell) for cell in row.cells]
    if _simplify_name(field) in names:
        return names.index(_simplify_name(field))
    return 0 if names in (["id"], ["ids"]) else None


def _simplify_name(name: str) -> str:
    return re.sub(r"[ _-]", "", name).casefold()


def _refuse_further_columns(path: Path, text: str, field: str) -> None:
    """Without a header, a delimiter may be part of an id, or separate it from other values."""
    for line, content in enumerate(io.StringIO(text, newline=""), 1):
        unquoted = re.sub(r'"[^"]*"', "", content).strip()
        if re.search("[,;\t]", unquoted.rstrip(",")):
            raise ErasureError(
                f"{path}, line {line}: it has several columns, and no header names {field}",
                hint=f"add a first line that has {field} above the ids. Put an id with a comma or semicolon into quotes",
            )


def _select_id(path: Path, row: _Row, column: int, width: int) -> str:
    place = f"{path}, line {row.line}"
    if len(row.cells) > width:
        raise ErasureError(f"{place}: it has more columns than the header", hint="put an id with a comma into quotes")
    text = row.cells[column] if column < len(row.cells) else ""
    if not text:
        raise ErasureError(f"{place}: it has no id", hint="add the id, or remove the line")
    if "\n" in text or "\r" in text:
        raise ErasureError(f"{place}: a quote is not closed on this line", hint="write one id on each line")
    if _ROUNDED_NUMBER.fullmatch(text):
        raise ErasureError(f"{place}: a spreadsheet has rounded the id", hint="export the column again, as text")
    return text
