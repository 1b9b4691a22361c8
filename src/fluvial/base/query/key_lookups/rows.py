"""The result of a lookup: columns as lists of Python's simplest values.

Timestamps are microseconds and dates are days since the epoch. Decimals are integers in the unit of their last digit.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import pyarrow as pa

from fluvial.base.formats.columnar.decimals import DECIMAL_BYTES
from fluvial.base.query.pages import Page
from fluvial.base.query.plan import Position

_DECIMAL_STORAGE = pa.binary(DECIMAL_BYTES)


class PlainColumn(NamedTuple):
    """A column, and the type that it has in Arrow."""

    name: str
    type: pa.DataType
    values: list[Any]

    def to_arrow(self) -> pa.Array:
        """Return its values as an array."""
        if not pa.types.is_decimal(self.type):
            return pa.array(self.values, self.type)
        stored = [
            None if number is None else number.to_bytes(DECIMAL_BYTES, "little", signed=True) for number in self.values
        ]
        return pa.array(stored, _DECIMAL_STORAGE).view(self.type)


@dataclass(frozen=True, slots=True)
class LookupRows:
    """The rows that a lookup has found, key after key.

    Attributes:
        columns: at least one.
        runs: for each key with rows here, its index in the query and the index after its last row.
        following: where the query continues; None if it has no further rows.
        zone: the time zone of the statement that has selected them.
    """

    columns: list[PlainColumn]
    runs: tuple[tuple[int, int], ...] = ()
    following: Position | None = None
    zone: str = "UTC"

    def __len__(self) -> int:
        return len(self.columns[0].values)

    def to_batch(self) -> pa.RecordBatch:
        """Return the rows in Arrow."""
        return pa.record_batch([column.to_arrow() for column in self.columns], [column.name for column in self.columns])

    def to_pages(self) -> list[Page]:
        """Return the rows as pages, as other queries do. To continue, use ``following`` and not the position of a page."""
        return [Page(self.to_batch(), Position(self.runs[-1][0], ()), self.runs)] if self.runs else []
