"""The base class of an import's file readers: they read a file in chunks of rows, with only the requested columns.

A column of nested records is a dotted path such as ``a.b``, and a "leaf" is a number or text at the end of a path. The option
``--melt`` turns each cell of some measures into a reading, whose metric names the column.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from unicodedata import normalize

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.errors import FluvialError
from fluvial.producers.convert.units import unit_in_name
from fluvial.producers.convert.written_values import Exactness
from fluvial.producers.files.rejections import RejectedLine

if TYPE_CHECKING:
    from fluvial.producers.files.input_files import InputFile

ENCODING_HINT = "set the file's encoding with --encoding"
NOT_UTF8 = "not UTF-8"
MAX_LISTED = 60


class ImportFileError(FluvialError):
    """A file cannot be imported as requested; nothing has been published."""


@dataclass(frozen=True, slots=True)
class MeltedColumn:
    """One item of ``--melt``: a measure column and the metric of its readings, or a wildcard.

    Attributes:
        every_leaf: whether it is a wildcard for all numbers below ``column`` ('' for the top level). Their metrics are their
            paths below ``column``.
        without: the paths that the wildcard leaves out.
        quoted: for each path with texts, whether these are numbers.
        unit: the unit that follows each number of the column.
        leaf_units: for a wildcard, these units by path.
    """

    metric: str
    column: str
    every_leaf: bool = False
    without: frozenset[str] = frozenset()
    quoted: Mapping[str, bool] = field(default_factory=dict)
    unit: str = ""
    leaf_units: Mapping[str, str] = field(default_factory=dict)

    def leaf(self, name: str) -> str | None:
        """Return the metric of the number at a path, or None if it is not one of these measures."""
        below = name if not self.column else name.removeprefix(f"{self.column}.")
        return None if name in self.without or (self.column and below == name) else below

    def expand(self, columns: Iterable[str], numbers: Collection[str] = ()) -> list["MeltedColumn"]:
        """Return the measures among some columns that this item stands for. ``numbers`` are the columns with a numeric type."""
        if not self.every_leaf:
            return [self]
        measures = (column for column in columns if column in numbers or self.quoted.get(column))
        return [MeltedColumn(metric, column) for column in measures if (metric := self.leaf(column)) is not None]


@dataclass(frozen=True, slots=True)
class LeafColumns:
    """The paths of numbers below a prefix, and the paths of texts with their values in the first rows."""

    numbers: Sequence[str] = ()
    texts: Mapping[str, Sequence[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class MeasureColumn:
    """The cells of one measure column. If it is ``sparse``, records may lack it, and such cells are not counted as null."""

    metric: str
    cells: pa.Array
    sparse: bool = False


@dataclass(frozen=True, slots=True)
class Chunk:
    """n rows of a file.

    Attributes:
        columns: n cells for each requested column that the file has.
        melted: n cells for each measure.
        line: the line number of each row, from 1; in Parquet its row number.
        rejected: the lines that could not be read as rows.
        raw: returns the original text of a row.
        lines: the number of lines read, without blank ones.
        position: the number of bytes read from the file so far.
        originals: for each column of nested records, returns its values as they were parsed. An Arrow array changes them: all its
            objects have the same keys, and integers among other numbers are doubles.
        list_paths: returns the paths at which records have values, except at and below the given ones. None if all rows have the
            same columns.
        find_absent: returns which records lack a column, as opposed to having null there. None if all rows have the same columns.
        is_csv: whether binary cells are texts that have not been decoded.
        error_texts: cells that stand for a failure and not for a value, such as #REF! in a spreadsheet.
    """

    columns: Mapping[str, pa.Array]
    melted: Sequence[MeasureColumn]
    line: I64
    rejected: Sequence[RejectedLine]
    raw: Callable[[int], str]
    lines: int
    position: int
    originals: Mapping[str, Callable[[Exactness], list[Any]]] = field(default_factory=dict)
    list_paths: Callable[[Collection[str]], list[str]] | None = None
    find_absent: Callable[[str], Mask] | None = None
    is_csv: bool = False
    error_texts: Collection[str] = ()

    def __len__(self) -> int:
        return len(self.line)


class SourceFile(ABC):
    """The reader of one file. The defaults suit a format with fixed columns, and with nothing around its rows."""

    file: "InputFile"
    #: Whether records are only parts of rows, as in line protocol: a record says nothing about the columns that it lacks.
    has_parts = False

    @abstractmethod
    def available(self) -> list[str]:
        """Return the names of the available columns."""

    @abstractmethod
    def leaves(self, prefix: str) -> LeafColumns:
        """Return the columns below a prefix ('' for all) that may be measures."""

    @abstractmethod
    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the file from its start, and yield chunks with the cells of these columns and measures."""

    def may_have(self, column: str) -> bool:
        """Whether rows may have a column; false only if it is certain that none has it."""
        return column in self.available()

    def missing(self, columns: Sequence[str]) -> list[str]:
        """Return the columns that the file does not have."""
        return [column for column in columns if not self.may_have(column)]

    def last_name(self, column: str) -> str:
        """Return the last component of a column's path: the metric of its readings."""
        return column.strip(" ")

    def unit(self, column: str) -> str:
        """Return the unit of an available column, or ""."""
        return unit_in_name(column, self.available())

    def findings(self) -> Sequence[str]:
        """Return what was inferred about the file's format, for the user to check."""
        return ()

    def heading(self) -> str:
        """Return the lines above the data, except for the names of the columns."""
        return ""

    def names_in_line(self, line: str) -> Sequence[str]:
        """Return the cells of a rejected line if they look like the names of other columns, or else nothing."""
        return ()


def comparable_name(name: str) -> str:
    """Return a column name without the differences that its readers overlook: case, spaces, underscores, Unicode's form."""
    return " ".join(normalize("NFC", name).replace("_", " ").split()).casefold()


def list_names(names: Sequence[str]) -> str:
    """Return names for a message."""
    shown = ", ".join(names[:MAX_LISTED]) or "none"
    return f"{shown} and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else shown


def truncated_chunk(columns: Sequence[str], line: int, reason: str, position: int) -> Chunk:
    """Return the last chunk of a file that could not be read to its end: one rejected line."""
    cells = {name: pa.array([], pa.null()) for name in columns}
    return Chunk(cells, [], np.zeros(0, np.int64), [RejectedLine(line, reason, "")], str, 1, position)
