"""Counts the rows and values in a view's table that its new columns, types or retention remove or alter.

`fluvial plan` shows these counts as losses. The table is the one in Cassandra. A `FrozenRows` selects, by a time column, the rows
that a rebuild cannot compute because their events have expired.
"""

from collections import Counter
from collections.abc import Iterator, Set
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.durations import format_duration
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.results.rows import find_expired
from fluvial.base.transport.deployment import FrozenRows
from fluvial.deployment.changes.stored_rows import KeyspaceReader
from fluvial.operations.apply.edits.view_columns import ViewEdit
from fluvial.stream_apps.declare.sql.renames import format_rename, guess_renames

# How long a new table takes to fill on the machine of the benchmark `social-edits`.
REPLACEMENT_SECONDS = 2
ROWS_PER_SECOND = 100_000


def describe_replacement(row_count: int) -> str:
    """Return the loss of a table that is replaced when the new rows are computed, and that has so many rows now."""
    seconds = REPLACEMENT_SECONDS + row_count // ROWS_PER_SECOND
    duration = f"{seconds} s" if seconds < 120 else f"{seconds // 60} min"
    return (
        f"its rows for a while: its Cassandra table is replaced when the new rows are computed, "
        "and is incomplete until they are written; "
        f"for its {count_of(row_count, 'row')}, that takes about {duration} on a small cluster"
    )


class RowRange(NamedTuple):
    """The rows that ``among`` selects, without the older rows that ``after`` selects. None means that there is no limit."""

    after: FrozenRows | None
    among: FrozenRows | None


@dataclass(slots=True)
class _Counts:
    """The numbers of affected values, by column. Only frozen rows can have altered ones: the others are computed again."""

    frozen_rows: int = 0
    expiring_rows: int = 0
    expiring_frozen_rows: int = 0
    dropped_values: Counter[str] = field(default_factory=Counter)
    dropped_frozen_values: Counter[str] = field(default_factory=Counter)
    altered_values: Counter[str] = field(default_factory=Counter)
    # False if all rows count as frozen, because they lack the time that would tell.
    is_exact: bool = True
    rows_between: Counter[RowRange] = field(default_factory=Counter)


class ViewLosses:
    """Counts what an edit does to the rows of a view. It blocks while it reads the whole table, which happens at most once."""

    def __init__(
        self, edit: ViewEdit, frozen: FrozenRows | None, ranges: Set[RowRange], stored: KeyspaceReader, now_ms: int
    ) -> None:
        self._edit = edit
        self._layout = edit.view.layout
        self._frozen = frozen
        self._ranges = ranges
        self._stored = stored
        self._now_ms = now_ms

    def describe_frozen_rows(self) -> str:
        """Return a text with the number of rows that the rebuild does not compute."""
        return self._describe_frozen(self._counts.frozen_rows)

    def describe_range(self, rows: RowRange) -> str:
        """Return a text with the number of rows in one of the ``ranges`` that the constructor got."""
        assert rows in self._ranges
        return count_of(self._counts.rows_between[rows], "row")

    def list_losses(self) -> Iterator[tuple[str, str]]:
        """Yield each loss, and what the user must do before it is applied. If that is empty, a confirmation suffices."""
        yield from self._list_dropped_values()
        for name in self._edit.retyped_names if self._frozen and self._edit.converts_rows else ():
            if count := self._counts.altered_values[name]:
                yield f"the exact value of {name} in {self._describe_frozen(count)}, which the new type alters", ""
        if self._shortens_retention:
            yield self._describe_expiring_rows(), ""

    def _list_dropped_values(self) -> Iterator[tuple[str, str]]:
        new_names = guess_renames(self._edit.dropped_types, self._edit.added_types)
        for name in self._edit.dropped_types:
            if not self._counts.dropped_values[name]:
                continue
            loss = f"the values of column {name} in {count_of(self._counts.dropped_values[name], 'row')}"
            need = ""
            if frozen_count := self._counts.dropped_frozen_values[name]:
                loss += f", including {self._describe_frozen(frozen_count)} that nothing can compute again"
            if frozen_count and name in new_names:
                need = (
                    f"the view's option {format_rename(new_names[name], [name])}, if that column is renamed. "
                    f"`fluvial apply --incomplete` drops the frozen values of {name}"
                )
            yield loss, need

    def _describe_frozen(self, count: int) -> str:
        return ("" if self._counts.is_exact else "up to ") + count_of(count, "frozen row")

    def _describe_expiring_rows(self) -> str:
        layout = self._layout
        rows = f"the rows with {layout.time} before {iso_from_ms(self._now_ms - layout.retention_ms)}"
        if self._can_count_expiring_rows:
            frozen_count = self._counts.expiring_frozen_rows
            frozen = f", including {self._describe_frozen(frozen_count)} that nothing can compute again"
            rows += f" ({self._counts.expiring_rows:,} now{frozen if frozen_count else ''})"
        return f"{rows}, and then each row at the age of {format_duration(layout.retention_ms)}"

    @property
    def _shortens_retention(self) -> bool:
        deployed = self._edit.renamed
        was_as_short = deployed.time == self._layout.time and 0 < deployed.retention_ms <= self._layout.retention_ms
        return bool(self._layout.retention_ms and self._layout.time) and not was_as_short

    @property
    def _can_count_expiring_rows(self) -> bool:
        time = self._layout.time
        return time is not None and self._edit.renamed.cql_types.get(time) == self._layout.cql_types[time]

    @cached_property
    def _counts(self) -> _Counts:
        counts = _Counts()
        for cells in self._stored.scan_view(self._layout.name, self._edit.deployed.cql_types):
            self._count_rows(self._edit.read_values(cells), counts)
        return counts

    def _count_rows(self, values: pa.Table, counts: _Counts) -> None:
        for rows in self._ranges:
            counts.rows_between[rows] += self._count_range(values, rows)
        is_frozen = self._edit.find_frozen(values, self._frozen)
        if is_frozen is None:
            counts.is_exact = False
            is_frozen = np.ones(len(values), np.bool_)
        frozen_values = values.filter(is_frozen)
        counts.frozen_rows += len(frozen_values)
        for name in self._edit.dropped_types:
            counts.dropped_values[name] += len(values) - values[name].null_count
            counts.dropped_frozen_values[name] += len(frozen_values) - frozen_values[name].null_count
        for name in self._edit.retyped_names if len(frozen_values) and self._edit.converts_rows else ():
            counts.altered_values[name] += int(self._edit.cast_column(frozen_values, name)[1].sum())
        if self._can_count_expiring_rows:
            is_expired = find_expired(self._layout, values, self._now_ms)
            counts.expiring_rows += int(is_expired.sum())
            counts.expiring_frozen_rows += int((is_expired & is_frozen).sum())

    def _count_range(self, values: pa.Table, rows: RowRange) -> int:
        is_counted = np.ones(len(values), np.bool_)
        if rows.among is not None and (is_among := self._edit.find_frozen(values, rows.among)) is not None:
            is_counted &= is_among
        if (is_older := self._edit.find_frozen(values, rows.after)) is not None:
            is_counted &= ~is_older
        return int(is_counted.sum())
