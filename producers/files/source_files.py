"""Defines what all file readers offer: they read a file in chunks of rows, with only the requested columns."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol
from unicodedata import normalize

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.errors import FluvialError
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
    """A measure column and the metric of its readings.

    With ``every_leaf``, it means all numbers below ``column`` ('' for the top level), except the paths in ``without``.
    Their metrics are the paths below ``column``. ``quoted`` has the paths of texts, and whether these are numbers.
    ``unit`` follows each number of the column; with ``every_leaf``, ``leaf_units`` has these units by path.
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


@dataclass(frozen=True, slots=True)
class LeafColumns:
    """The paths of numbers below a prefix, and the paths of texts with their values in the first rows."""

    numbers: Sequence[str] = ()
    texts: Mapping[str, Sequence[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class MeasureColumn:
    """The cells of one measure column. ``sparse``: a missing cell is absent and does not count as null."""

    metric: str
    cells: pa.Array
    sparse: bool = False


@dataclass(frozen=True, slots=True)
class Chunk:
    """n rows of a file.

    ``columns`` has an array of n cells for each requested column that the file has; ``melted`` has n cells per measure.
    ``line`` has line numbers from 1 (row numbers in Parquet). ``rejected`` are lines that are not rows. ``raw(i)`` is
    the original text of row i. ``lines`` is the number of lines read, without blank ones; ``position`` is the number of
    bytes read from the file so far. ``originals`` returns the cells of a column of records as they were parsed: in an
    array, all objects have the same keys, and integers among other numbers are doubles. ``list_paths`` returns the paths
    at which these records have values, except at and below the given ones; it is None where all rows have the same columns.
    So is ``find_absent``, which returns the records that lack a column, unlike those in which it is null.
    ``is_csv`` says that binary cells are texts that have not been decoded. ``error_texts`` are cells that stand for a
    failure and not for a value, such as #REF! in a spreadsheet.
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


class SourceFile(Protocol):
    """A file of one format."""

    @property
    def file(self) -> "InputFile":
        """The file that is read."""
        ...

    def missing(self, columns: Sequence[str]) -> list[str]:
        """Return the columns that the file does not have."""
        ...

    def available(self) -> list[str]:
        """Return the names of the available columns, for messages."""
        ...

    def may_have(self, column: str) -> bool:
        """Whether rows may have a column; false only if it is certain that none has it."""
        ...

    def last_name(self, column: str) -> str:
        """Return the last component of a column's path: the metric of its readings."""
        ...

    def unit(self, column: str) -> str:
        """Return the unit of an available column by its name or the lines below it, or ""."""
        ...

    def leaves(self, prefix: str) -> LeafColumns:
        """Return the columns below a prefix ('' for all) that may be measures; none if columns have no types."""
        ...

    def findings(self) -> Sequence[str]:
        """Return what was inferred about the file's format, for the user to check."""
        ...

    def heading(self) -> str:
        """Return the lines above the data, except for the names of the columns."""
        ...

    def names_in_line(self, line: str) -> Sequence[str]:
        """Return the cells of a rejected line if they look like the names of other columns, or else nothing."""
        ...

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the file from its start."""
        ...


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
