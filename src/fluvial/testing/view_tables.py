"""Stands in for the Cassandra table of a view in `fluvial.testing.run`: it collects the view's changes as sorted Python rows."""

import math
from functools import partial
from itertools import compress
from typing import Any

import pyarrow as pa

from fluvial.base.results.python_values import list_values
from fluvial.base.results.rows import convert_for_readers, find_expired
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.result_records import ViewChanges
from fluvial.stream_apps.worker.operators.protocol import ResultChanges


class MemoryViewTable:
    """Applies the changes of a view in the order in which they are computed. It leaves out rows that expire by ``now_ms``."""

    def __init__(self, view: PlannedView, now_ms: int) -> None:
        self._layout = view.layout
        self._now_ms = now_ms
        self._name = view.name
        self._key = [*view.key, *filter(None, [view.time])]
        self._columns = [column.name for column in view.columns]
        self._order = dict.fromkeys((*self._key, *self._columns), "asc")
        if view.declared.order:
            declared = dict.fromkeys(self._layout.partition_key, "asc") | dict(self._layout.order)
            directions = declared | {name: "asc" for name in self._columns if name not in declared}
            self._order = {name: direction for name, direction in directions.items() if name in self._columns}
        self._rows: dict[tuple[int, str], dict[str, Any]] = {}

    def apply(self, changes: ResultChanges) -> None:
        """Add and remove rows, if the changes belong to its view."""
        if not isinstance(changes, ViewChanges) or changes.view.name != self._name:
            return
        is_expired = find_expired(self._layout, changes.rows, self._now_ms)
        rows = convert_for_readers(self._layout, changes.rows.select([ID, SIGN, *self._columns]).filter(~is_expired))
        names = rows.schema.names
        for values in zip(*map(list_values, rows.columns), strict=True):
            row = dict(zip(names, values, strict=True))
            primary_key = row.pop(ID), repr([row[name] for name in self._key])
            if row.pop(SIGN) > 0:
                self._rows[primary_key] = row
            else:
                del self._rows[primary_key]

    def advance_clock(self, now_ms: int) -> None:
        """Remove the rows that have expired by a later time."""
        self._now_ms = now_ms
        time = self._layout.time
        if not self._layout.retention_ms or time is None:
            return
        times = {key: row[time] for key, row in self._rows.items() if row[time] is not None}
        if times:
            is_expired = find_expired(self._layout, pa.table({time: list(times.values())}), now_ms)
            for key in compress(times, is_expired):
                del self._rows[key]

    def sort_by_windows(self) -> None:
        """Ignore the declared order: sort by the columns from left to right, which begin with the key and the window."""
        self._order = dict.fromkeys(self._columns, "asc")

    def list_rows(self) -> list[dict[str, Any]]:
        """Return the rows sorted by the key, by the declared order or else the time, and by the other columns."""
        rows = list(self._rows.values())
        for name, direction in reversed(self._order.items()):
            present = [row for row in rows if row[name] is not None]
            present.sort(key=partial(_sort_key_of, name), reverse=direction == "desc")
            rows = present + [row for row in rows if row[name] is None]
        return rows


def _sort_key_of(name: str, row: dict[str, Any]) -> tuple[bool, bool, Any]:
    return _sort_key(row[name])


def _sort_key(value: Any) -> tuple[bool, bool, Any]:
    """Order values of one type as SQL does: NaN after all numbers, and null last."""
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        value = [_sort_key(item) for item in value]
    is_nan = isinstance(value, float) and math.isnan(value)
    return value is None, is_nan, None if is_nan else value
