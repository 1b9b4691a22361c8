"""Reads CSV files for an import, in chunks of rows with only the requested columns.

The compiled `split_rows` finds each row with its line number and text, and Arrow parses the rows with the right number of cells.
Cells stay undecoded bytes. A "melted" column is one that ``--melt`` turns into readings.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv as arrow_csv

from fluvial.base.formats.columnar.records import I64
from fluvial.producers.convert.units import unit_in_name
from fluvial.producers.convert.values import bytes_of
from fluvial.producers.files.csv_layout import ROW_NAMES_HINT, SAMPLE_ROWS, CsvLayout, infer_layout, other_names
from fluvial.producers.files.csv_rows import UNCLOSED, split_rows, without_padding
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.rejections import RejectedLine
from fluvial.producers.files.source_files import (
    Chunk,
    ImportFileError,
    LeafColumns,
    MeasureColumn,
    MeltedColumn,
    SourceFile,
    comparable_name,
    truncated_chunk,
)
from fluvial.producers.files.text_files import MAX_RECORD_BYTES, TextBlockReader

BLOCK_BYTES = 4 << 20
MAX_ROW_BYTES = 1 << 20
SAMPLE_BYTES = 1 << 16
# A line of only these bytes is blank. NUL is what remains in a file after a power failure, and 0x1a ends text files in DOS.
_PADDING = b" \t\r\n\0\x1a"
# The group keeps quoted cells as they are.
_SURPLUS_SPACES = re.compile(rb'(?m)((?<![^ \n"])"[^"\n]*")|^ +| +(?= |\r?$)')
_NO_BREAK_SPACES = "\u00a0\u202f\ufeff"


class CsvFile(SourceFile):
    """A CSV file (RFC 4180, with a header line). `infer_layout` finds what is not specified.

    Empty cells are null, quoted empty cells are not. Spaces around names and cells are removed, except inside quotes.
    Names are found regardless of their case. If the delimiter is a space, several spaces count as one.

    Raises:
        ImportFileError: the file is empty, its header is not UTF-8, or its layout is ambiguous.
    """

    def __init__(
        self,
        file: InputFile,
        delimiter: str | None = None,
        *,
        default_delimiter: str = ",",
        encoding: str | None = None,
        header_line: int | None = None,
        text: InputFile | None = None,
        notes: tuple[str, ...] = (),
        error_texts: Collection[str] = (),
    ) -> None:
        """``default_delimiter`` is the delimiter that the file's suffix suggests, and ``header_line`` counts from 1.

        ``text`` has the rows as CSV, if the file itself has another format. ``notes`` are added to the findings.
        ``error_texts`` are cells that stand for a failure and not for a value, such as #REF! in a spreadsheet.
        """
        self.file = file
        self._path = file.path
        self._text = text or file
        self._blocks = partial(_SingleSpaces if delimiter == " " else TextBlockReader, self._text, encoding=encoding)
        self._notes = notes
        self._error_texts = error_texts
        self._layout = self._read_layout(default_delimiter, delimiter, header_line)
        self._delimiter = self._layout.delimiter
        self._header = list(self._layout.header)

    def has_units_only_in(self, columns: Iterable[str]) -> bool:
        """Whether lines below the header are taken for units, and fill no other columns than these."""
        places = self._layout.unit_cells
        return bool(places) and places <= {place for column in columns for place in self._places(column)}

    def read_lines_of_units(self) -> None:
        """Read the lines below the header that were taken for units as data instead."""
        self._layout = self._layout.without_units()

    def missing(self, columns: Sequence[str]) -> list[str]:
        """Return the columns that are not in the header.

        Raises:
            ImportFileError: the header contains one of them more than once.
        """
        for c in columns:
            numbered = [n for n in self._layout.repeated if comparable_name(n) == comparable_name(c)]
            if numbered or len(self._places(c)) > 1:
                hint = f"use {numbered[0]}.1 or {numbered[0]}.2" if numbered else "rename one of them"
                raise ImportFileError(f"{self._path}: the header contains column {c!r} twice", hint=hint)
        return super().missing(columns)

    def available(self) -> list[str]:
        """Return the names in the header."""
        return [name for name in self._header if name]

    def findings(self) -> Sequence[str]:
        """Return what was inferred about the delimiter and the lines around the header."""
        return (*self._notes, *self._layout.findings)

    def heading(self) -> str:
        """Return the lines above the data, except for the names of the columns."""
        return self._layout.heading

    def names_in_line(self, line: str) -> Sequence[str]:
        """Return the cells of a rejected line if they look like the names of other columns, or else nothing."""
        return other_names(line, self._layout)

    def may_have(self, column: str) -> bool:
        """Whether the header contains a column."""
        return bool(self._places(column))

    def unit(self, column: str) -> str:
        """Return the unit below a column's name or in it."""
        place = self._places(column)[0]
        below = self._layout.units[place] if place < len(self._layout.units) else ""
        return below or unit_in_name(self._header[place], self._header)

    def leaves(self, prefix: str) -> LeafColumns:
        """Return the texts of the first rows in all columns that begin with a prefix ('' for all)."""
        names = [n for n in self.available() if not prefix or n.startswith(prefix + ".")]
        first = next(iter(self.chunks(names, [])), None)
        if first is None:
            return LeafColumns()
        head = {n: first.columns[n][:SAMPLE_ROWS].drop_null().to_pylist() for n in names if n in first.columns}
        return LeafColumns((), {n: [_text(cell) for cell in cells] for n, cells in head.items()})

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the file from its start."""
        melted = [part for m in melted for part in self._expanded(m)]
        blocks = self._blocks(BLOCK_BYTES)
        heading = self._layout.skipped  # the number of rows above the data that are still to be skipped
        for text, final in blocks.read_unconsumed():
            data = np.frombuffer(text, np.uint8)
            start, end, fields, at_line, behind, lines, padded = split_rows(
                data, ord(self._delimiter), final, MAX_ROW_BYTES
            )
            skipped = min(heading, len(start))
            heading -= skipped
            # Spreadsheets write rows of bare delimiters below a table.
            filled = (end - start != fields - 1) | (fields == 1)
            filled[:skipped] = False
            if len(self._header) > 1:
                for i in np.flatnonzero(fields == 1).tolist():
                    filled[i] &= bool(text[start[i] : end[i]].strip(_PADDING))
            filled[self._repeated_headers(text, start, end)] = False
            if self._layout.annotated:
                filled[data[start] == ord("#")] = False
            start, end, fields, at_line = start[filled], end[filled], fields[filled], at_line[filled]
            if len(start):
                rows = start, end, fields, at_line + blocks.line
                position = blocks.position * self.file.size // self._text.size
                yield self._chunk(text, rows, columns, melted, position, padded=padded)
            blocks.consume(behind, lines)
        if blocks.damage:
            yield truncated_chunk(columns, blocks.line, blocks.damage, blocks.position)

    def _repeated_headers(self, data: bytes, start: I64, end: I64) -> list[int]:
        """Return the rows that repeat the column names, as in a file that consists of several exports."""
        header = self._layout.line
        if not header:
            return []
        text, middle = np.frombuffer(data, np.uint8), len(header) // 2
        rows = np.flatnonzero(end - start == len(header))
        rows = rows[(text[start[rows] + middle] == header[middle]) & (text[end[rows] - 1] == header[-1])]
        return [i for i in rows.tolist() if data.startswith(header, start[i])]

    def _expanded(self, m: MeltedColumn) -> list[MeltedColumn]:
        """Return the columns for one ``--melt`` item. A wildcard stands for all columns of numbers that no field reads."""
        used = frozenset(self._header[place] for name in m.without for place in self._places(name))
        return replace(m, without=used).expand(self.available())

    def _places(self, column: str) -> list[int]:
        """Return the positions of a column: with exactly this name or, if there is none, in another letter case."""
        name = column.strip(" ")
        exact = [i for i, other in enumerate(self._header) if other == name]
        return exact or [
            i for i, other in enumerate(self._header) if name and comparable_name(other) == comparable_name(name)
        ]

    def _chunk(
        self,
        data: bytes,
        rows: tuple[I64, I64, I64, I64],
        columns: Sequence[str],
        melted: Sequence[MeltedColumn],
        position: int,
        *,
        padded: bool,
    ) -> Chunk:
        """Parse some rows, given by their start, end, number of fields and line. ``padded`` cells have spaces to remove."""
        start, end, fields, line = rows
        good = fields == len(self._header)
        rejected = [
            RejectedLine(int(line[i]), self._wrong_field_count(int(fields[i])), _text(data[start[i] : end[i]]))
            for i in np.flatnonzero(~good).tolist()
        ]
        # Between two rows is only a line end, unless rows without cells were omitted.
        if good.all() and (start[1:] - end[:-1]).max(initial=0) <= 2:
            clean = data[start[0] : end[-1]]
        else:
            starts, ends = start[good].tolist(), end[good].tolist()
            clean = b"\n".join([data[a:b] for a, b in zip(starts, ends, strict=True)])
        start, end, line = start[good], end[good], line[good]
        if padded and self._delimiter != " ":
            clean = without_padding(np.frombuffer(clean, np.uint8), ord(self._delimiter)).tobytes()
        names = list(dict.fromkeys([*columns, *(m.column for m in melted)]))
        cells = self._parse(clean, [n for n in names if self.may_have(n)], len(line))

        def read_row(row: int) -> str:
            return _text(data[start[row] : end[row]])

        if not clean.isascii():
            cells = {name: _without_no_break_spaces(array, read_row) for name, array in cells.items()}
        return Chunk(
            {c: cells[c] for c in columns if c in cells},
            [MeasureColumn(m.metric, cells[m.column]) for m in melted],
            line,
            rejected,
            read_row,
            len(line) + len(rejected),
            position,
            is_csv=True,
            error_texts=self._error_texts,
        )

    def _parse(self, clean: bytes, names: Sequence[str], rows: int) -> dict[str, pa.Array]:
        if not rows or not names:
            return {name: pa.array([], pa.large_string()) for name in names}
        place = {name: f"f{self._places(name)[0]}" for name in names}
        table = arrow_csv.read_csv(
            pa.BufferReader(clean),
            read_options=arrow_csv.ReadOptions(
                column_names=[f"f{i}" for i in range(len(self._header))], block_size=len(clean) + 1, use_threads=False
            ),
            parse_options=arrow_csv.ParseOptions(delimiter=self._delimiter, newlines_in_values=True),
            convert_options=arrow_csv.ConvertOptions(
                column_types=dict.fromkeys(place.values(), pa.binary()),
                include_columns=list(dict.fromkeys(place.values())),
                null_values=[""],
                strings_can_be_null=True,
                quoted_strings_can_be_null=False,
            ),
        )
        assert table.num_rows == rows, "`split_rows` and Arrow found different rows"
        return {name: table[column].combine_chunks() for name, column in place.items()}

    def _wrong_field_count(self, fields: int) -> str:
        if fields == UNCLOSED:
            return "a quote is not closed"
        reason = f"{fields} fields where the header has {len(self._header)}"
        may_have_row_name = self._layout.lacks_heading and fields == len(self._header) + 1
        return f"{reason} ({ROW_NAMES_HINT})" if may_have_row_name else reason

    def _read_layout(self, default: str, delimiter: str | None, header_line: int | None) -> CsvLayout:
        head, sample_bytes = b"", SAMPLE_BYTES
        blocks = self._blocks(SAMPLE_BYTES)
        infer = partial(infer_layout, self.file, default=default, delimiter=delimiter, header_line=header_line)
        layout = None
        for block in blocks:
            head += block
            if len(head) < sample_bytes:
                continue
            layout = infer(head, final=False)
            if layout is not None or len(head) > MAX_RECORD_BYTES:
                break
            sample_bytes = 2 * len(head)
        else:
            layout = infer(head, final=True)
        if layout is None:
            if blocks.damage:
                raise ImportFileError(f"{self._path}: {blocks.damage}", hint="check the file")
            raise ImportFileError(
                f"{self._path} has no header line", hint="the first line must contain the column names"
            )
        return layout


class _SingleSpaces(TextBlockReader):
    """Reads a text whose columns are aligned with spaces, so that exactly one space separates its cells."""

    def __iter__(self) -> Iterator[bytes]:
        rest = b""
        for block in super().__iter__():
            text, line_end, rest = (rest + block).rpartition(b"\n")
            if line_end:
                yield _SURPLUS_SPACES.sub(rb"\1", text) + line_end
        yield _SURPLUS_SPACES.sub(rb"\1", rest)


def _without_no_break_spaces(cells: pa.Array, read_row: Callable[[int], str]) -> pa.Array:
    """Remove invisible spaces from both ends of unquoted cells, in addition to plain ones."""
    text = bytes_of(cells).tobytes()
    if text.isascii() or not any(space.encode() in text for space in _NO_BREAK_SPACES):
        return cells
    try:
        texts = cells.cast(pa.large_string())
    except pa.ArrowInvalid:  # not UTF-8: reported with the cell
        return cells
    trimmed = pc.utf8_trim(texts, characters=f" {_NO_BREAK_SPACES}")
    is_quoted = np.zeros(len(texts), np.bool_)
    for row in pc.indices_nonzero(pc.not_equal(texts, trimmed)).to_pylist():
        is_quoted[row] = '"{}"'.format(texts[row].as_py().replace('"', '""')) in read_row(row)
    return pc.if_else(is_quoted, texts, trimmed).cast(cells.type)


def _text(raw: bytes) -> str:
    return raw.decode(errors="backslashreplace")
