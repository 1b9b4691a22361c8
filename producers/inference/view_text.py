"""Writes the ``CREATE MATERIALIZED VIEW`` of a first view."""

import re

from fluvial.base.formats.quoting import quote_text
from fluvial.producers.inference.measures import Measure, MeasureKind
from fluvial.producers.inference.proposals import FirstView
from fluvial.producers.table_text import format_name

_OFFSET = re.compile(r"(?P<sign>[-+])(?P<hours>\d\d):(?P<minutes>\d\d)")
_PREVIOUS = "previous_reading"


def name_view(view: FirstView, prefix: str) -> str:
    """Return the name of a view, which ends in its grain."""
    return f"{prefix}_{view.grain if view.time else 'count'}"


def format_view(view: FirstView, prefix: str, table_name: str) -> str:
    """Return the statement that declares a view, whose name begins with ``prefix``."""
    columns = list(map(format_name, view.groups))
    if view.time:
        columns.append(f"{_format_bucket(view, view.time)} AS window_start")
    columns.append("count(*) AS row_count")
    if view.measure:
        columns += _format_aggregates(view.measure)
    options = " WITH (order = 'window_start DESC')" if view.time else ""
    return (
        f"CREATE MATERIALIZED VIEW {name_view(view, prefix)}{options} AS\n"
        f"SELECT {', '.join(columns)}\n"
        f"FROM {_format_source(view, table_name)} GROUP BY ALL;\n"
    )


def _format_bucket(view: FirstView, time: str) -> str:
    arguments = [f"INTERVAL 1 {view.grain.upper()}", format_name(time)]
    if view.zone and view.has_calendar_grain:
        arguments.append(_format_zone(view.zone))
    return f"time_bucket({', '.join(arguments)})"


def _format_zone(zone: str) -> str:
    offset = _OFFSET.fullmatch(zone)
    if offset is None:
        return quote_text(zone)
    # East of Greenwich, days begin before those of UTC.
    minutes = 60 * int(offset["hours"]) + int(offset["minutes"])
    return f"INTERVAL '{-minutes if offset['sign'] == '+' else minutes} minutes'"


def _format_aggregates(measure: Measure) -> list[str]:
    name = measure.name
    column = format_name(name)
    if measure.kind is MeasureKind.LEVEL:
        return [f"avg({column}) AS avg_{name}"]
    if measure.kind is MeasureKind.UNCLEAR:
        return [f"min({column}) AS min_{name}", f"max({column}) AS max_{name}"]
    if measure.kind is MeasureKind.CUMULATIVE:
        # A meter that was reset has counted from 0. A lesser fall is a correction, which cancels an earlier step.
        step = f"CASE WHEN {column} < {_PREVIOUS} / 10 THEN {column} ELSE {column} - {_PREVIOUS} END"
        return [f"sum({step}) AS increase_{name}"]
    aggregates = [f"sum({column}) AS total_{name}"]
    if measure.unit_price:
        aggregates.append(f"sum({column} * {format_name(measure.unit_price)}) AS total_amount")
    return aggregates


def _format_source(view: FirstView, table_name: str) -> str:
    """The greatest minus the least reading of a bucket would lack the step from the previous bucket."""
    table = format_name(table_name)
    if view.time is None or view.measure is None or view.measure.kind is not MeasureKind.CUMULATIVE:
        return table
    reading = format_name(view.measure.name)
    time = format_name(view.time)
    groups = list(map(format_name, view.groups))
    partition = f"PARTITION BY {', '.join(groups)} " if groups else ""
    previous = f"lag({reading}) OVER ({partition}ORDER BY {time}) AS {_PREVIOUS}"
    selection = f"SELECT {', '.join([*groups, time, reading, previous])}"
    return f"(\n    {selection}\n    FROM {table} WHERE {reading} IS NOT NULL\n)"
