"""The table of a view in memory."""

import math
from typing import Any

from fluvial.stream_apps.operators.protocol import ResultChanges
from fluvial.stream_apps.views.plan.nodes import ID, SIGN
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.results.python_values import list_values
from fluvial.stream_apps.views.results.records import ViewChanges
from fluvial.stream_apps.views.results.rows import find_expired


class ViewTable:
    """Applies the changes of a view in the order in which they are computed. It leaves out rows that expire by ``now_ms``."""

    def __init__(self, view: PlannedView, now_ms: int) -> None:
        self._layout = view.layout
        self._now_ms = now_ms
        self._name = view.name
        self._key = [*view.key, *filter(None, [view.time])]
        self._order = [*self._key, *(column.name for column in view.columns)]
        self._rows: dict[tuple[int, str], dict[str, Any]] = {}

    def apply(self, changes: ResultChanges) -> None:
        """Add and remove rows, if the changes are those of its view."""
        if not isinstance(changes, ViewChanges) or changes.view.name != self._name:
            return
        is_expired = find_expired(self._layout, changes.rows, self._now_ms)
        rows = changes.rows.filter(~is_expired)
        names = rows.schema.names
        for values in zip(*map(list_values, rows.columns), strict=True):
            row = dict(zip(names, values, strict=True))
            primary_key = row.pop(ID), repr([row[name] for name in self._key])
            if row.pop(SIGN) > 0:
                self._rows[primary_key] = row
            else:
                del self._rows[primary_key]

    def list_rows(self) -> list[dict[str, Any]]:
        """Return the rows in the order of key, time and the other columns."""
        return sorted(self._rows.values(), key=lambda row: [_sort_key(row[name]) for name in self._order])


def _sort_key(value: Any) -> tuple[bool, bool, Any]:
    """Order values of one type as SQL does: NaN after all numbers, and null last."""
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        value = [_sort_key(item) for item in value]
    is_nan = isinstance(value, float) and math.isnan(value)
    return value is None, is_nan, None if is_nan else value
