"""The form in which `fluvial infer` holds the rows of a file or a topic, to choose keys and a view from them.

Columns are dictionary-encoded: each row has an integer code for its value, so rows can be grouped and counted quickly.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import F64, I64, Mask

NULL = -1
_NUMBER_TYPES = ("DOUBLE", "DECIMAL", "BIGINT", "UBIGINT")


@dataclass(frozen=True)
class SampledColumn:
    """A column of the suggested table.

    Attributes:
        name: its name in the table.
        path: its name in the source, which may have more words.
        type: its SQL type.
        codes: for each row, a number that equal values share, or `NULL`.
        texts: the value of each code, as a text; empty if the values were not read.
    """

    name: str
    path: str
    type: str
    codes: I64
    texts: pa.Array

    @cached_property
    def distinct_count(self) -> int:
        """The number of different values, without null."""
        return int(np.count_nonzero(np.bincount(self.codes[self.codes != NULL])))

    @cached_property
    def filled_count(self) -> int:
        """The number of rows that are not null."""
        return int(np.count_nonzero(self.codes != NULL))

    @property
    def filled_share(self) -> float:
        """The share of the rows that are not null."""
        return self.filled_count / max(len(self.codes), 1)

    @property
    def is_complete(self) -> bool:
        """Whether no row is null."""
        return self.filled_count == len(self.codes)

    @property
    def is_unique(self) -> bool:
        """Whether all rows have different values."""
        return self.distinct_count == len(self.codes)

    @property
    def varies(self) -> bool:
        """Whether it has several values."""
        return self.distinct_count > 1

    @property
    def is_numeric(self) -> bool:
        """Whether its type is a number."""
        return self.type.startswith(_NUMBER_TYPES) and not self.type.endswith("[]")

    def read_numbers(self) -> F64:
        """Return the value of each row; NaN unless it is a finite number."""
        unsigned = pc.utf8_ltrim(self.texts, "+")
        is_number = pc.match_substring_regex(unsigned, r"^-?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?$")
        numbers = pc.if_else(is_number, unsigned, None).cast(pa.float64()).fill_null(np.nan)
        # `NULL` is the index of the last item.
        row_numbers = np.append(np.asarray(numbers), np.nan)[self.codes]
        return np.where(np.isfinite(row_numbers), row_numbers, np.nan)

    def select(self, rows: Mask) -> "SampledColumn":
        """Return the column with only some rows."""
        return replace(self, codes=self.codes[rows])


def encode_values(name: str, path: str, sql_type: str, values: Sequence[Any]) -> SampledColumn:
    """Return a column of Python values, in which None and empty texts are null."""
    texts = [value.decode(errors="replace") if isinstance(value, bytes) else str(value) for value in values]
    codes_by_text: dict[str, int] = {}
    codes = [
        NULL if value is None or not text else codes_by_text.setdefault(text, len(codes_by_text))
        for value, text in zip(values, texts, strict=True)
    ]
    # JSON can have half of a surrogate pair, which Arrow refuses.
    distinct = pa.array([text.encode(errors="replace") for text in codes_by_text], pa.large_string())
    return SampledColumn(name, path, sql_type, np.array(codes, np.int64), distinct)


def number_groups(parts: Sequence[I64], row_count: int) -> I64:
    """Return a group number for each row, from 0 on. Rows share it if they agree in all ``parts``, which are columns of codes."""
    groups = np.zeros(row_count, np.int64)
    for part in parts:
        groups = _renumber(groups * row_count + _renumber(part))
    return groups


def count_groups(parts: Sequence[I64], row_count: int) -> int:
    """Return how many different combinations of ``parts`` the rows have."""
    return int(number_groups(parts, row_count).max(initial=-1)) + 1


def _renumber(values: I64) -> I64:
    return np.asarray(pa.array(values).dictionary_encode().indices, np.int64)
