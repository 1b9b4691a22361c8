"""Some rows of the files of an import, as texts."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np

from fluvial.producers.convert.values import cell_texts
from fluvial.producers.files.derived_columns import DerivedFile
from fluvial.producers.files.source_files import Chunk, MeltedColumn, SourceFile

SAMPLE_ROWS = 2_000


@dataclass(frozen=True, slots=True)
class Sample:
    """Rows from all over the beginning of some files.

    Attributes:
        cells: the texts of each column, all of the same length; "" for null.
        typed_numbers: the columns that the file's format declares as numbers.
        nulls: the texts that mean null.
    """

    cells: Mapping[str, Sequence[str]]
    typed_numbers: frozenset[str]
    nulls: Sequence[str]

    def values(self, column: str) -> list[str]:
        """Return the cells of a column that are not null."""
        return [cell for cell in self.cells[column] if cell and cell not in self.nulls]

    def rows(self, columns: Sequence[str]) -> list[tuple[str, ...]]:
        """Return the cells of some columns, row by row."""
        count = len(next(iter(self.cells.values()), ()))
        return list(zip(*(self.cells[column] for column in columns), strict=True)) if columns else [()] * count

    def varies(self, column: str) -> bool:
        """Whether a column has different values."""
        return len(set(self.values(column))) > 1

    def repeats(self, column: str) -> bool:
        """Whether a value occurs several times in a column."""
        values = self.values(column)
        return len(set(values)) < len(values)

    def determines(self, columns: Sequence[str], other: str) -> bool:
        """Whether rows that agree in some columns also agree in another one."""
        return len(set(self.rows(columns))) == len(set(self.rows([*columns, other])))


def read_sample(sources: Sequence[SourceFile], nulls: Sequence[str]) -> Sample:
    """Return the first rows of each file and others from its first chunk, in the columns that all files have."""
    shared = set.intersection(*(set(source.available()) for source in sources))
    cells: dict[str, list[str]] = {name: [] for name in sources[0].available() if name in shared}
    half = SAMPLE_ROWS // len(sources) // 2
    for source in sources:
        chunk = next((chunk for chunk in source.chunks(list(cells), ()) if len(chunk)), None)
        if chunk is None:
            continue
        rows = np.union1d(np.arange(min(half, len(chunk))), np.linspace(0, len(chunk) - 1, half).astype(np.int64))
        for name, texts in cells.items():
            texts += cell_texts(chunk.columns[name].take(rows))
    return Sample(cells, frozenset(name for source in sources for name in source.leaves("").numbers), nulls)


class Beginning(DerivedFile):
    """The first chunks of a file, so that a suggestion for a large file takes seconds."""

    CHUNKS = 2

    def __init__(self, source: SourceFile) -> None:
        super().__init__(source, ())

    def available(self) -> list[str]:
        """Return the columns of the file."""
        return self._source.available()

    def missing(self, columns: Sequence[str]) -> list[str]:
        """Return the columns that the first rows lack, without a search in the rest of the file."""
        known = [c for c in columns if c in self.available() or c.startswith("@")]
        unknown = [c for c in columns if c not in known]
        return [*self._source.missing(known), *unknown]

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        """Read the first chunks."""
        return islice(self._source.chunks(columns, melted), self.CHUNKS)
