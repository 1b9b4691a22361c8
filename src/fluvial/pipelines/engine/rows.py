"""Result rows and late events in the engine's format."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fluvial.base.formats.columnar.columns import concat_columns
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, Column, take


@dataclass(frozen=True, slots=True)
class Rows:
    """Result rows: a `layout.ROW` each, whose fields ``rows["start"]`` returns, and the columns of the aggregates."""

    fields: Table
    aggregates: Mapping[str, Column]

    def __len__(self) -> int:
        return len(self.fields)

    def __getitem__(self, name: str) -> Any:
        return self.fields[name]

    def take(self, at: I64) -> "Rows":
        """Return copies of the given rows."""
        return Rows(self.fields[at], {name: take(column, at) for name, column in self.aggregates.items()})


@dataclass(frozen=True, slots=True)
class Late:
    """Late events: int64[n] of the record's number in its batch, how late it was, and through when all was closed."""

    record: I64
    late_by_ms: I64
    closed_through: I64


def concat_rows(parts: Sequence[Rows]) -> Rows:
    """Return the rows of at least one part, in order."""
    parts = [part for part in parts if len(part)] or parts[:1]
    if len(parts) == 1:
        return parts[0]
    aggregates = {name: concat_columns([part.aggregates[name] for part in parts]) for name in parts[0].aggregates}
    return Rows(np.concatenate([part.fields for part in parts]), aggregates)
