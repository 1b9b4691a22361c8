"""The rows and batches of live streams (``/v1/live``), and the interface of the source that reads them.

A ``table`` here is the name of a view. A "position" has the next offset of each partition. A "gap" tells a client that it has
missed changes, and must read the view again.
"""

from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, Protocol

from fluvial.base.query import key_text

Positions = Mapping[int, int]
ERASED_GAP = '{"reason":"an erasure has removed deletions after your last event"}'


def name_cells(cells: Sequence[Any]) -> str:
    """Return the `LiveRow.key` of a deletion that has only the cells of its key: the values as Cassandra stores them.

    Several keys can have the same cells, so such a deletion goes to the subscribers of all these keys.
    """
    return key_text(cells) + "%cells"


@dataclass(frozen=True, slots=True)
class LiveRow:
    """A changed row, a deletion or a gap.

    Attributes:
        key: the row's key in its view, as text (`key_text`).
        next_offset: the offset after its record.
        identity: a text that all versions of the row share, and no other row has.
        version: its generation and offset as one number. The higher version wins.
    """

    key: str
    next_offset: int
    json: str
    kind: Literal["row", "delete", "gap"] = "row"
    identity: str = ""
    version: int = 0


@dataclass(frozen=True)
class LiveBatch:
    """Rows of one partition up to ``next_offset``.

    ``gap_offset`` is the offset of the first deletion that is left out because it is erased. Clients may still have its row.
    """

    partition: int
    rows: tuple[LiveRow, ...]
    next_offset: int
    gap_offset: int | None = None

    def select(self, keys: frozenset[str], prefix: str) -> tuple[LiveRow, ...]:
        """Return the rows of ``keys`` (empty: all) that begin with ``prefix``, in order. All subscribers share the index."""
        rows = self._select_rows(keys, prefix)
        if self.gap_offset is None:
            return rows
        # Subscribers of all keys get the gap. Otherwise it would reveal which key was erased.
        before = bisect_right(rows, self.gap_offset, key=lambda row: row.next_offset)
        return (*rows[:before], LiveRow("", self.gap_offset + 1, ERASED_GAP, "gap"), *rows[before:])

    def _select_rows(self, keys: frozenset[str], prefix: str) -> tuple[LiveRow, ...]:
        if keys:
            found = [key for key in keys & self._keys if key.startswith(prefix)]
        elif prefix:
            ordered = self._sorted_keys
            end = bisect_right(ordered, prefix, key=lambda key: key[: len(prefix)])
            found = ordered[bisect_left(ordered, prefix) : end]
        else:
            return self.rows
        return tuple(self.rows[i] for i in sorted(i for key in found for i in self._rows_by_key[key]))

    @cached_property
    def _rows_by_key(self) -> dict[str, list[int]]:
        index: dict[str, list[int]] = {}
        for i, row in enumerate(self.rows):
            index.setdefault(row.key, []).append(i)
        return index

    @cached_property
    def _keys(self) -> frozenset[str]:
        return frozenset(self._rows_by_key)

    @cached_property
    def _sorted_keys(self) -> list[str]:
        return sorted(self._rows_by_key)


class LiveReader(Protocol):
    """A reader of a table's result topic."""

    async def bounds(self) -> Mapping[int, tuple[int, int]]:
        """Return the first offset of each partition, and the offset after its last record."""
        ...

    def batches(self, start: Positions) -> AsyncIterator[LiveBatch]:
        """Yield the records from these offsets on, and then new ones, indefinitely."""
        ...


class LiveSource(Protocol):
    """The source of live rows."""

    def reading(self, table: str) -> AbstractAsyncContextManager[LiveReader]:
        """Open a reader; raises `fluvial.errors.FluvialError` if Kafka does not respond."""
        ...

    def tables(self) -> Mapping[str, tuple[str, ...]]:
        """Return the tables with result topics, and the names of the parts of their keys."""
        ...

    def identify(self, table: str) -> object:
        """Return a value that differs in another source if the table's rows have another meaning or form there."""
        ...
