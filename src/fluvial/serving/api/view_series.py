"""Describes views as time series, for the charts and the overview of devices on the web page.

A view is "regular" if its times have a fixed distance, its "step". Its measures are its numeric columns. Regular views that
compute the same measure from the same events with different steps are "resolutions" of each other, among which a chart can
switch. A view with one row for each key has the latest rows. `fluvial.serving.api.measures` traces each column to the tables that
it comes from.
"""

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Self

from pydantic import BaseModel, Field

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.query.views.hints import ReadingHints
from fluvial.stream_apps.plan.views.nodes import Recompute, is_number
from fluvial.stream_apps.plan.views.planned import PlannedView

_MONTH_MS = 30 * DAY_MS


class Measure(BaseModel):
    """A column with numbers."""

    name: str
    id: str = Field(description="equal for the same aggregate in the views of `resolutions`")
    role: str = Field(description="count, amount, mean, least, greatest, value or other")
    field: str | None = Field(description="the first column of a table that it reads")


class ViewSeries(BaseModel):
    """The time series of a view, or their latest rows."""

    step_ms: int | None = Field(
        description="the distance between its times, with 30 days for a month; null for latest rows"
    )
    zone: str | None = Field(description="its option `zone`, or else the time zone of its days or months")
    retention_ms: int | None
    has_devices: bool = Field(description="whether its key begins with the record key of a table, and names one series")
    measures: list[Measure]
    resolutions: list[str] = Field(
        [], description="itself and the views of its measures with other steps, finest first"
    )
    latest: str | None = Field(None, description="a view with the latest row of each of its keys")

    def restricted_to(self, may_read: Callable[[str], bool]) -> Self:
        """Return it without the names of views that a caller may not read."""
        latest = self.latest if self.latest and may_read(self.latest) else None
        return self.model_copy(update={"resolutions": list(filter(may_read, self.resolutions)), "latest": latest})


@dataclass(frozen=True, slots=True)
class _Traced:
    """A view, with the values by which it is compared with others.

    Views with an equal ``subject`` have the same tables and key. If their ``selection`` is equal too, they aggregate the same
    events.
    """

    name: str
    series: ViewSeries
    subject: object
    selection: object

    def shares_measures(self, other: "_Traced") -> bool:
        own_ids = {measure.id for measure in self.series.measures}
        is_comparable = (self.subject, self.selection) == (other.subject, other.selection)
        return is_comparable and any(measure.id in own_ids for measure in other.series.measures)


def describe_series(views: Sequence[PlannedView]) -> dict[str, ViewSeries]:
    """Return by name those of some views that have a regular time, or a time and one row for each key."""
    traced = [one for view in views if (one := _trace(view))]
    regular = sorted((one for one in traced if one.series.step_ms), key=lambda one: one.series.step_ms or 0)
    latest = [one for one in traced if not one.series.step_ms]
    for one in regular:
        others = (
            other for other in regular if other.series.step_ms != one.series.step_ms and one.shares_measures(other)
        )
        family = sorted([one, *others], key=regular.index)
        one.series.resolutions = [member.name for member in family]
        one.series.latest = next((other.name for other in latest if other.subject == one.subject), None)
    return {one.name: one.series for one in traced}


def _trace(view: PlannedView) -> _Traced | None:
    from fluvial.serving.api.measures import Relation, find_role, trace_view  # these load DuckDB
    from fluvial.stream_apps.plan.views.reading_hints import derive_hints
    from fluvial.stream_apps.plan.views.syntax import column_of, reference, signature

    hints, layout = derive_hints(view), view.layout
    is_latest = _has_row_per_key(view) and hints.time not in layout.key and not layout.bucket
    step_ms = None if is_latest else _find_step_ms(hints)
    if view.declared.alert or not hints.time or not (is_latest or step_ms):
        return None
    try:
        relation = trace_view(view)
    except RecursionError:  # an expression is too deep to compare, so the view is related to no other
        relation = Relation(conditions=frozenset({view.name}))
    columns = {
        name: relation.columns.get(name.lower()) or reference(f"{view.name}.{name}") for name in layout.sql_types
    }
    # Such columns divide the rows of a key and time into several series.
    parts = [name for name in view.unique_key or () if name not in (*layout.key, hints.time) and _is_label(view, name)]
    measures = []
    for name, sql_type in layout.columns:
        if is_number(sql_type) and name not in (*layout.key, *parts):
            role, field = find_role(columns[name])
            digest = hashlib.sha256(signature(columns[name]).encode()).hexdigest()[:16]
            measures.append(Measure(name=name, id=digest, role=role, field=field))
    record_keys = {f"{name}.{table.key}" for name, table in view.tables.items()}
    series = ViewSeries(
        step_ms=step_ms,
        zone=hints.zone or (hints.step and hints.step.zone),
        retention_ms=layout.retention_ms or None,
        has_devices=bool(layout.key) and column_of(columns[layout.key[0]]) in record_keys and not parts,
        measures=measures,
    )
    subject = (sorted(view.tables), [signature(columns[name]) for name in layout.key], len(parts))
    return _Traced(view.name, series, subject, (relation.conditions, {signature(columns[name]) for name in parts}))


def _find_step_ms(hints: ReadingHints) -> int | None:
    return (hints.step.length_ms or hints.step.months * _MONTH_MS) if hints.step else None


def _is_label(view: PlannedView, name: str) -> bool:
    """Return whether a grouping column can tell series apart.

    Times and flags cannot: the end of a window and a flag such as ``final`` follow from the window's start.
    """
    return not view.layout.sql_types[name].startswith(("TIMESTAMP", "DATE", "BOOLEAN"))


def _has_row_per_key(view: PlannedView) -> bool:
    key = {view.output_by_name[name] for name in view.layout.key}
    traits = view.outline_nodes[-1].traits
    rank_limits = {node.rank_limit for node in view.outline_nodes if isinstance(node, Recompute) and node.rank_limit}
    return bool(key) and (traits.is_unique_by(key) or (rank_limits == {1} and set(traits.key) == key))
