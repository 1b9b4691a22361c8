"""Reads the ids to erase from a file: one on each line, or a column of any file that `fluvial import` reads.

A misread line would leave a person's data in place, so whatever is ambiguous is refused. Errors name lines, and never ids.
"""

import csv
import io
import json
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from fluvial.base.diagnostics.counts import count_of
from fluvial.operations.erase.id_fields import ErasureError, can_store
from fluvial.producers.convert.values import to_texts
from fluvial.producers.files.formats import FileOptions, Format, detect_format, open_reader
from fluvial.producers.files.input_files import InputFile, input_files
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.files.text_files import utf8_blocks

_DELIMITERS = ",;\t|"
# No id has these. A spreadsheet or a compressed file does.
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")
# What a spreadsheet makes of a long number.
_ROUNDED_NUMBER = re.compile(r"\d[.,]\d+E\+\d\d")
# The beginning of a line of JSON, XML, YAML or a program's list, in a file that is none of these as a whole.
_MARKUP = re.compile(r"""[\[{(]\s*($|["'\[{])|\[.*\]$|<[^@]*>$|<\w+>.*</|- """)
_SHOWN_LINES = 5
# Copied text often has these at its ends. `str.strip` does not take them for white space.
_INVISIBLE = "\ufeff\u200b\u200e\u200f"


@dataclass(frozen=True, slots=True)
class IdFile:
    """The distinct ids of a file, each with the number of its first line. ``layout`` says where in the file they are."""

    path: Path
    lines: dict[str, int]
    layout: str

    def describe(self) -> str:
        """Return what was read, so that the user can check it."""
        return f"{self.path} has {count_of(len(self.lines), 'id')}. {self.layout}."

    def describe_matches(self, has_matched: Callable[[str], bool]) -> str:
        """Return a sentence with the number of ids that a search has not met. A misread file or a wrong field shows that way."""
        lines = [line for text, line in self.lines.items() if not has_matched(text)]
        shown_lines = ", ".join(map(str, lines[:_SHOWN_LINES])) + (", …" if lines[_SHOWN_LINES:] else "")
        places = f": see {'lines' if lines[1:] else 'line'} {shown_lines}" if lines else ""
        return f"{len(lines):,} of {count_of(len(self.lines), 'id')} matched nothing{places}."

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
        ErasureError, ImportFileError: the file cannot be read, is ambiguous, or has no ids.
    """
    file, *other_files = input_files([path])
    if other_files:
        raise ErasureError(f"{path} has several files", hint="unpack it, and name the file with the ids")
    kind = detect_format(file)
    # An import guesses the layout of a text. Here, a wrong guess would leave data in place.
    rows, layout = _read_lines(path, _read_text(file), field) if kind == "csv" else _read_column(file, kind, field)
    lines: dict[str, int] = {}
    for row in rows:
        lines.setdefault(_check_id(f"{path}, line {row.line}", row.cells[0], field), row.line)
    if not lines:
        raise ErasureError(f"{path} has no ids", hint="write one on each line")
    return IdFile(path, lines, layout)


def _read_column(file: InputFile, kind: Format, field: str) -> tuple[list[_Row], str]:
    """Return the ids of a file with named columns, and a text for the user that says where they are."""
    source = open_reader(file, FileOptions(kind))
    names = source.available()
    if (position := _find_column(_Row(0, names), field)) is None:
        # Without a header, the names would be ids, so the error does not list them.
        hint = "give the column of the ids that name, or write one id on each line of a text file"
        raise ErasureError(f"{file.path} has no column {field}", hint=hint)
    name = names[position]
    rows = []
    for chunk in source.chunks([name], ()):
        invalid = InvalidRows(len(chunk))
        texts = to_texts(chunk.columns[name], (), invalid, name, name).to_pylist()
        if bad_lines := [*(line.line for line in chunk.rejected), *chunk.line[invalid.bad_rows()].tolist()]:
            raise ErasureError(
                f"{file.path}, line {min(bad_lines)}: it is damaged, or its {name} is no text or exact integer",
                hint="correct or remove that line",
            )
        rows += [_Row(line, [_trim(text or "")]) for line, text in zip(chunk.line.tolist(), texts, strict=True)]
    return rows, f"They are in its column {name}"


def _read_lines(path: Path, text: str, field: str) -> tuple[list[_Row], str]:
    """Read the ids in a text, which is a JSON list of ids, or lines with or without a header."""
    with suppress(ValueError, RecursionError):
        if isinstance(items := json.loads(text), list) and all(type(item) in (str, int) for item in items):
            return [_Row(number, [_trim(str(item))]) for number, item in enumerate(items, 1)], "It is a JSON list"
    rows, header = _find_header(path, text, field)
    if header is not None and header is not rows[0]:
        raise ErasureError(
            f"{path}, line {header.line}: this is a header, but line {rows[0].line} comes before it",
            hint="remove the lines above the header. If it is an id, erase it with --key FIELD=ID",
        )
    column = _find_column(header, field) if header else 0
    width = len(header.cells) if header else 1
    id_rows = [
        _Row(row.line, [_select_id(path, row, column or 0, width)])
        for row in rows
        if header is None or row.cells != header.cells  # joined files repeat it
    ]
    return id_rows, f"Line {header.line} is its header" if header else "It has no header"


def _read_text(file: InputFile) -> str:
    path = file.path
    hint = "save it as a text or CSV file in UTF-8"
    with closing(file.open()) as content:
        blocks = list(iter(lambda: content.read(1 << 20), b""))
    if content.damage:
        raise ErasureError(f"{path}: {content.damage}", hint="copy or export the file again")
    try:
        text = b"".join(utf8_blocks(iter([b"".join(blocks)]), None)).decode()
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
            cells = list(map(_trim, raw_cells))
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield _Row(line, cells)
            line = reader.line_num + 1
    except csv.Error:
        hint = 'put an id with quotes into quotes, and double its own: "a""b"'
        raise ErasureError(f"{path}, line {line}: the quotes do not match", hint=hint) from None


def _trim(text: str) -> str:
    return text.strip().strip(_INVISIBLE).strip()


def _find_column(row: _Row, field: str) -> int | None:
    """Return the position of the field, if the row is a header."""
    names = [_simplify_name(cell) for cell in row.cells]
    if _simplify_name(field) in names:
        return names.index(_simplify_name(field))
    return 0 if names in (["id"], ["ids"]) else None


def _simplify_name(name: str) -> str:
    return re.sub(r"[ _-]", "", name).casefold()


def _refuse_further_columns(path: Path, text: str, field: str) -> None:
    """Refuse delimiters in a file without a header. One may be part of an id, or separate it from other values."""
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
    return row.cells[column] if column < len(row.cells) else ""


def _check_id(place: str, text: str, field: str) -> str:
    if not text:
        raise ErasureError(f"{place}: it has no id", hint="add the id, or remove the line")
    if "\n" in text or "\r" in text:
        raise ErasureError(f"{place}: a quote is not closed on this line", hint="write one id on each line")
    if _MARKUP.match(text) or re.match(rf"{re.escape(field)}(\s*=|: )", text):
        hint = "write only the ids, one on each line. If this is an id, erase it with --key FIELD=ID"
        raise ErasureError(f"{place}: it looks like markup around an id", hint=hint)
    if _ROUNDED_NUMBER.fullmatch(text):
        raise ErasureError(f"{place}: a spreadsheet has rounded the id", hint="export the column again, as text")
    return text
