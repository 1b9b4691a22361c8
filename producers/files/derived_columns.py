"""Adds columns that are not in the rows of a file, but in its path, the order of its rows, or the names of its columns.

Each class wraps the reader of an imported file, and is a reader itself (`SourceFile`). Derived columns have names that begin with
@, so that options such as ``--map`` can name them. A "melted" column is a measure that ``--melt`` turns into readings.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby

import numpy as np
import pyarrow as pa

from fluvial.producers.convert.time_formats import DAY_FIRST, MONTH_FIRST, interval_starts, parse_formatted
from fluvial.producers.convert.values import decoded_array, is_text
from fluvial.producers.files.source_files import (
    Chunk,
    ImportFileError,
    LeafColumns,
    MeasureColumn,
    MeltedColumn,
    SourceFile,
    list_names,
)

FILE, FOLDER, ROW = "@file", "@folder", "@row"
TIME, VALUE = "@time", "@value"
# Days are divided into hours, or into intervals of 30, 15, 10 or 5 minutes.
INTERVALS_PER_DAY = (24, 48, 96, 144, 288)
MIN_TIME_COLUMNS = 3

_NUMBERED = re.compile(r"(\D*)(\d{1,3})(\D*)")
_CLOCK = re.compile(r"(\d{1,2}[:h.]\d\d(?::\d\d)?(?: ?[AaPp][Mm])?)(?: ?(?:h|Uhr))?")


class DerivedFile(SourceFile):
    """Base class of readers that wrap ``source``, and add the columns named in ``derived``.

    Questions about other columns go to the wrapped reader. Subclasses implement `available` and `chunks`.
    """

    def __init__(self, source: SourceFile, derived: Sequence[str]) -> None:
        self.file = source.file
        self.has_parts = source.has_parts
        self._source = source
        self._derived = derived

    def missing(self, columns: Sequence[str]) -> list[str]:
        return self._source.missing([c for c in columns if c not in self._derived])

    def may_have(self, column: str) -> bool:
        return column in self._derived or self._source.may_have(column)

    def last_name(self, column: str) -> str:
        return column.removeprefix("@") if column in self._derived else self._source.last_name(column)

    def unit(self, column: str) -> str:
        return "" if column in self._derived else self._source.unit(column)

    def leaves(self, prefix: str) -> LeafColumns:
        return self._source.leaves(prefix)

    def findings(self) -> Sequence[str]:
        return self._source.findings()

    def heading(self) -> str:
        return self._source.heading()

    def names_in_line(self, line: str) -> Sequence[str]:
        return self._source.names_in_line(line)


class PathColumns(DerivedFile):
    """Adds columns with the file's name, its folder's name and the row number, and one for each folder such as ``device=a``."""

    def __init__(self, source: SourceFile) -> None:
        file = source.file
        self._partitions = {name: value for name, value in file.partitions.items() if name not in source.available()}
        self._constants = {**self._partitions, FILE: file.plain_name.stem, FOLDER: file.folder_name}
        if file.is_piped and not file.member:
            del self._constants[FILE]
        if file.is_piped and not file.folder_name:
            del self._constants[FOLDER]
        super().__init__(source, [*self._constants, ROW])

    def available(self) -> list[str]:
        """Return the columns of the file and of its folder names."""
        return [*self._source.available(), *self._partitions]

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the file from its start."""
        stored = [m for m in melted if m.column not in self._derived]
        rows_before = 0
        for chunk in self._source.chunks([c for c in columns if c not in self._derived], stored):
            rows = np.arange(rows_before + 1, rows_before + len(chunk) + 1)
            rows_before += len(chunk)
            cells = {c: self._cells(c, rows) for c in columns if c in self._derived}
            measures = [MeasureColumn(m.metric, self._cells(m.column, rows)) for m in melted if m not in stored]
            yield replace(chunk, columns={**chunk.columns, **cells}, melted=[*chunk.melted, *measures])

    def _cells(self, column: str, rows: np.ndarray) -> pa.Array:
        if column == ROW:
            return pa.array(rows)
        return pa.repeat(pa.scalar(self._constants[column], pa.large_string()), len(rows))


class TimeColumns(DerivedFile):
    """Turns a range of columns whose names are times into rows, with the name in `TIME` and the cell in `VALUE`.

    Raises:
        ImportFileError: the range is not one of the file's columns.
    """

    def __init__(self, source: SourceFile, first_to_last: str) -> None:
        super().__init__(source, [TIME, VALUE])
        names = source.available()
        ranges = [
            (i, j)
            for i, first in enumerate(names)
            if first_to_last.startswith(f"{first}..")
            for j in range(i, len(names))
            if first_to_last == f"{first}..{names[j]}"
        ]
        if not ranges:
            raise ImportFileError(
                f"--time-columns {first_to_last}: not FIRST..LAST of the columns of {source.file.path}",
                hint=f"columns are {list_names(names)}",
            )
        self._columns = names[ranges[0][0] : ranges[0][1] + 1]
        self._times = times_of_day(self._columns) or self._columns

    def available(self) -> list[str]:
        """Return the other columns of the file, and the two new ones."""
        return [*(name for name in self._source.available() if name not in self._columns), TIME, VALUE]

    def leaves(self, prefix: str) -> LeafColumns:
        """Return the other columns that may be measures, and `VALUE`."""
        leaves = self._source.leaves(prefix)
        numbers = [name for name in leaves.numbers if name not in self._columns]
        texts = {name: cells for name, cells in leaves.texts.items() if name not in self._columns}
        if prefix:
            return LeafColumns(numbers, texts)
        if len(numbers) < len(leaves.numbers):
            return LeafColumns([*numbers, VALUE], texts)
        return LeafColumns(numbers, {**texts, VALUE: [t for name in self._columns for t in leaves.texts.get(name, ())]})

    def findings(self) -> Sequence[str]:
        """Return the findings of the file, and the times of the first and last column."""
        note = (
            f"each line is counted {len(self._columns)} times, once per column from {self._columns[0]} "
            f"(read as {self._times[0]}) to {self._columns[-1]} (read as {self._times[-1]})"
        )
        return (*self._source.findings(), note)

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the file from its start."""
        # A wildcard stands only for VALUE. The other numbers of a line, such as its total, belong to none of the times.
        melted = [MeltedColumn(self.last_name(VALUE), VALUE) if m.every_leaf else m for m in melted]
        names = dict.fromkeys([*columns, *(m.column for m in melted)])
        stored = [c for c in names if c not in self._derived]
        for chunk in self._source.chunks([*stored, *self._columns], ()):
            yield unpivot(chunk, {TIME: self._times}, {VALUE: self._columns}, columns, melted)


def unpivot(
    chunk: Chunk,
    labels: Mapping[str, Sequence[str]],
    stacks: Mapping[str, Sequence[str | None]],
    columns: Sequence[str],
    melted: Sequence[MeltedColumn],
) -> Chunk:
    """Turn each row of a chunk into k rows, such as one for each sensor, with the requested ``columns`` and measures.

    ``labels`` has the k texts of a new column. ``stacks`` has, for further new columns, the k columns that their cells come from;
    None gives null. Other columns are repeated.
    """
    width = len(next(iter(labels.values())))
    row, position = np.divmod(np.arange(len(chunk) * width), width)
    cells = {}
    for name in {*columns, *(m.column for m in melted)}:
        if name in labels:
            cells[name] = pa.array(labels[name], pa.large_string()).take(position)
        elif name in stacks:
            parts = [pa.nulls(len(chunk)) if c is None else decoded_array(chunk.columns[c]) for c in stacks[name]]
            cells[name] = _concatenate(parts).take(position * len(chunk) + row)
        elif name in chunk.columns:
            cells[name] = chunk.columns[name].take(row)
    return Chunk(
        {c: cells[c] for c in columns if c in cells},
        [MeasureColumn(m.metric, cells[m.column]) for m in melted],
        np.repeat(chunk.line, width),
        chunk.rejected,
        lambda index: chunk.raw(index // width),
        len(chunk) * width + len(chunk.rejected),
        chunk.position,
        error_texts=chunk.error_texts,
    )


def _concatenate(parts: Sequence[pa.Array]) -> pa.Array:
    types = {part.type for part in parts} - {pa.null()}
    if len(types) == 1:
        (common,) = types
    else:
        common = pa.large_string() if any(map(is_text, types)) else pa.float64()
    return pa.concat_arrays([part.cast(common) for part in parts])


def times_of_day(names: Sequence[str]) -> list[str] | None:
    """Return the times of day that some column names stand for, or None if they are other names.

    An interval, such as "00:15-00:30" or the second of 96 numbered columns, stands for its start.
    """
    # Columns with the same name, as in the hour that a clock change repeats, are numbered.
    labels = [re.sub(r"(?<=:\d\d)\.\d$", "", name) for name in names]
    if (starts := interval_starts(labels)) is not None:
        return starts
    clocks = [m[1] for m in map(_CLOCK.fullmatch, labels) if m]
    if len(clocks) == len(names):
        ends_at_midnight = len(clocks) > 2 and re.fullmatch(r"0?0[:h.]00(:00)?|12:00(:00)? ?[Aa][Mm]", clocks[-1])
        return [*clocks[:-1], "24:00"] if ends_at_midnight else clocks
    numbered = [m for m in map(_NUMBERED.fullmatch, labels) if m]
    numbers = [int(m[2]) for m in numbered]
    if (
        len(names) in INTERVALS_PER_DAY
        and numbers in (list(range(len(names))), list(range(1, len(names) + 1)))
        and len({(m[1], m[3]) for m in numbered}) == 1
    ):
        return [f"{minute // 60:02}:{minute % 60:02}" for minute in range(0, 1440, 1440 // len(names))]
    return None


def time_column_range(names: Sequence[str]) -> str | None:
    """Return ``FIRST..LAST`` for the longest run of column names that are times of day or dates, or None."""
    runs = [
        list(run)
        for _, run in groupby(
            names, key=lambda name: re.sub(r"(?<=:0)\.0$| ?[AaPp][Mm]$", "", re.sub(r"\d+", "0", name))
        )
    ]
    run = max(runs, key=len, default=[])
    if len(run) < MIN_TIME_COLUMNS:
        return None
    texts = pa.array(run, pa.large_string())
    dated = any(parse_formatted(texts, time_format).found.all() for time_format in (DAY_FIRST, MONTH_FIRST))
    # Without a colon, a name such as 0.50 is rather a depth or a size.
    timed = times_of_day(run) is not None and (":" in run[0] or len(run) in INTERVALS_PER_DAY)
    return f"{run[0]}..{run[-1]}" if dated or timed else None
