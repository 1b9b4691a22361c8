"""Writes the ``CREATE MATERIALIZED VIEW`` of a first view."""

import re
from collections.abc import Sequence

from fluvial.base.formats.quoting import quote_text
from fluvial.producers.inference.measures import Measure, MeasureKind
from fluvial.producers.inference.proposals import FirstView
from fluvial.producers.table_text import format_name

_OFFSET = re.compile(r"(?P<sign>[-+])(?P<hours>\d\d):(?P<minutes>\d\d)")


def name_view(view: FirstView, prefix: str) -> str:
    """Return the name of a view, which ends in its grain."""
    return f"{prefix}_{view.grain if view.time else 'count'}"


def format_view(view: FirstView, prefix: str, table_name: str) -> str:
    """Return the statement that declares a view, whose name begins with ``prefix``."""
    columns = list(map(format_name, view.groups))
    source = format_name(table_name)
    if view.time and view.measure and view.measure.kind is MeasureKind.CUMULATIVE:
        window, source = _format_steps(
            view, f"{source}, {_format_key(columns)}, {format_name(view.time)}, {format_name(view.measure.name)}"
        )
        columns += [window, f"sum(increase) AS increase_{view.measure.name}"]
    else:
        columns += [f"{_format_bucket(view, view.time)} AS window_start"] if view.time else []
        columns += ["count(*) AS row_count", *(_format_aggregates(view.measure) if view.measure else ())]
    options = " WITH (order = 'window_start DESC')" if view.time else ""
    return (
        f"CREATE MATERIALIZED VIEW {name_view(view, prefix)}{options} AS\n"
        f"SELECT {', '.join(columns)}\n"
        f"FROM {source} GROUP BY ALL;\n"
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
    aggregates = [f"sum({column}) AS total_{name}"]
    if measure.unit_price:
        aggregates.append(f"sum({column} * {format_name(measure.unit_price)}) AS total_amount")
    return aggregates


def _format_key(columns: Sequence[str]) -> str:
    return f"({', '.join(columns)})" if len(columns) > 1 else "".join(columns) or "1"


def _format_steps(view: FirstView, arguments: str) -> tuple[str, str]:
    """Return the window and the source of a counter's view. `increase` takes the name of a zone, but no offset."""
    zone = view.zone if view.has_calendar_grain else None
    if zone and _OFFSET.fullmatch(zone):
        return f"{_format_bucket(view, 'window_start')} AS window_start", f"increase({arguments}, INTERVAL 15 MINUTE)"
    option = f", zone := {quote_text(zone)}" if zone else ""
    return "window_start", f"increase({arguments}, INTERVAL 1 {view.grain.upper()}{option})"
