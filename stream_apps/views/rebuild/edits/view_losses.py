"""Counts the rows and values in a view's table that its new columns, types or retention remove or alter."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
import pyarrow as pa

from fluvial.declare.durations import format_duration
from fluvial.diagnostics.counts import count_of
from fluvial.formats.parsing.timestamps import iso_from_ms
from fluvial.operations.rebuild.reach import now_ms
from fluvial.operations.rebuild.stored_rows import StoredRows
from fluvial.stream_apps.views.declare.renames import format_rename, guess_renames
from fluvial.stream_apps.views.plan.nodes import is_time
from fluvial.stream_apps.views.rebuild.edits.view_columns import ViewEdit
from fluvial.stream_apps.views.results.rows import find_expired
from fluvial.transport.deployment import FrozenRows

_ROWS = "fluvial_rows"


@dataclass(slots=True)
class _Counts:
    """The counters are by column. Only frozen rows can have altered values, because the others are computed again."""

    frozen_rows: int = 0
    expiring_rows: int = 0
    expiring_frozen_rows: int = 0
    dropped_values: Counter[str] = field(default_factory=Counter)
    dropped_frozen_values: Counter[str] = field(default_factory=Counter)
    altered_values: Counter[str] = field(default_factory=Counter)
    # False if all rows count as frozen, because they lack the time that would tell.
    is_exact: bool = True
    # For each part of the table: the distinct values of its time columns, and how many `_ROWS` have them.
    times: list[pa.Table] = field(default_factory=list)


class ViewLosses:
    """Blocking: it reads the whole table once, if there is anything to count."""

    def __init__(self, edit: ViewEdit, frozen: FrozenRows | None, stored: StoredRows) -> None:
        self._edit = edit
        self._layout = edit.view.layout
        self.frozen_rows = frozen
        self._stored = stored
        self._now_ms = now_ms()

    def describe_frozen_rows(self) -> str:
        """Return how many rows the rebuild does not compute."""
        return self._describe_frozen(self._counts.frozen_rows)

    def count_rows(self, after: FrozenRows | None, among: FrozenRows | None) -> int:
        """Return how many rows are among some old ones, but not among even older ones. None is no limit."""
        count = 0
        for times in self._counts.times:
            is_counted = np.ones(len(times), np.bool_)
            if among is not None and (is_among := self._edit.find_frozen(times, among)) is not None:
                is_counted &= is_among
            if (is_older := self._edit.find_frozen(times, after)) is not None:
                is_counted &= ~is_older
            count += int(times[_ROWS].to_numpy()[is_counted].sum())
        return count

    def list_losses(self) -> Iterator[tuple[str, str]]:
        """Yield each loss, and what it needs unless it is accepted. With an empty text, a confirmation suffices."""
        yield from self._list_dropped_values()
        for name in self._edit.retyped_names if self.frozen_rows and self._edit.converts_rows else ():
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
        former = self._edit.renamed
        was_as_short = former.time == self._layout.time and 0 < former.retention_ms <= self._layout.retention_ms
        return bool(self._layout.retention_ms and self._layout.time) and not was_as_short

    @property
    def _can_count_expiring_rows(self) -> bool:
        time = self._layout.time
        return time is not None and self._edit.renamed.cql_types.get(time) == self._layout.cql_types[time]

    @cached_property
    def _counts(self) -> _Counts:
        counts = _Counts()
        for cells in self._stored.scan_view(self._layout.name, self._edit.former.cql_types):
            self._count_rows(self._edit.read_values(cells), counts)
        return counts

    def _count_rows(self, values: pa.Table, counts: _Counts) -> None:
        names = [name for name, sql_type in self._edit.renamed.columns if is_time(sql_type)]
        counts.times.append(values.group_by(names).aggregate([([], "count_all")]).rename_columns({"count_all": _ROWS}))
        is_frozen = self._edit.find_frozen(values, self.frozen_rows)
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
