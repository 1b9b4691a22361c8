"""The pages in which queries return their rows, and how much is read ahead for them."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.base.query.plan import Position

# The number of partitions that are requested concurrently.
AHEAD = 32
# A query for a few rows probably finds them in its first partitions.
AHEAD_WITH_LIMIT = 4
# A batch is complete with this number of rows or bytes.
BATCH_ROWS = 20_000
BATCH_BYTES = 8 << 20


@dataclass(frozen=True, slots=True)
class Page:
    """Some rows, at least one, and the position after them, from which `plan` continues with ``after``.

    ``runs``: for each key with rows here, its index in the query and the index after its last row.
    """

    batch: pa.RecordBatch
    last: Position
    runs: tuple[tuple[int, int], ...]

    @classmethod
    def of(cls, batch: pa.RecordBatch, key: I64, last_row: tuple[Any, ...]) -> "Page":
        """Return the page of some rows; ``key`` has the index of each row's key, and ``last_row`` the last row's position."""
        ends = np.append(np.flatnonzero(np.diff(key)) + 1, len(key))
        runs = tuple(zip(key[ends - 1].tolist(), ends.tolist(), strict=True))
        return cls(batch, Position(runs[-1][0], last_row), runs)
