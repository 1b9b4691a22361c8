"""Chooses the time zone of a SQL statement. The rule is the same in all interfaces.

It is the zone that the caller names. Otherwise it is the option ``zone`` of the views whose times the statement uses, so that
their local days have their own dates. Otherwise it is UTC.
"""

import re
from collections.abc import Mapping

import pyarrow as pa

from fluvial.base.query.zones import load_zone
from fluvial.errors import PipelineError
from fluvial.serving.sql.demands import Demand
from fluvial.serving.sql.errors import StatementError
from fluvial.serving.sql.sources import Source

_OFFSET = re.compile(r"[+-]((0[0-9]|1[0-3]):[0-5][0-9]|14:00)")


def duckdb_zone(zone: str) -> str:
    """Return DuckDB's name of a zone, which is an IANA name or an offset such as ``+05:30``.

    Raises:
        StatementError: there is no such zone.
    """
    if _OFFSET.fullmatch(zone):
        return f"GMT{zone}"
    try:
        load_zone(zone)
    except PipelineError as error:
        raise StatementError(error.message[:200], hint=error.hint) from None
    return zone


def name_offset(rows: pa.Table, zone: str) -> pa.Table:
    """Return rows whose times have Arrow's name of an offset instead of DuckDB's."""
    if not _OFFSET.fullmatch(zone):
        return rows
    types = [pa.timestamp(kind.unit, zone) if getattr(kind, "tz", None) else kind for kind in rows.schema.types]
    return rows.cast(pa.schema(zip(rows.column_names, types, strict=True)))


def likely_zone(tables: Mapping[str, Source]) -> str:
    """Return the zone in which a statement is planned before it is known which columns it uses."""
    zones = {table.zone for table in tables.values() if table.zone}
    return zones.pop() if len(zones) == 1 else "UTC"


def default_zone(tables: Mapping[str, Source], demands: Mapping[str, Demand], zone_option: str) -> str:
    """Return the zone of a statement whose caller names none.

    ``SELECT window_start FROM meter_day`` has the zone of that view. In ``FROM meter_hour WHERE meter IN (SELECT meter FROM
    meter_day)``, that view only supplies keys, and the zone is UTC.

    Raises:
        StatementError: it uses the times of views in different zones; each choice would shift the dates of one of them.
    """
    timed = {name: table for name, table in tables.items() if _uses_times(table, demands.get(name))}
    zones = {name: table.zone for name, table in sorted(timed.items()) if table.zone and name in demands}
    if len(set(zones.values())) > 1:
        listed = ", ".join(f"{name.partition(' ')[0]} ({zone})" for name, zone in zones.items())
        raise StatementError(
            f"the statement uses the times of views in different zones: {listed}",
            hint=f"choose its zone, as in {zone_option.format(min(zones.values()))}; AT TIME ZONE converts a column",
        )
    return min(zones.values(), default=likely_zone(timed or tables))


def _uses_times(table: Source, demand: Demand | None) -> bool:
    # A table without a scan may have lost it to a condition on its times that cannot be true.
    if demand is None:
        return True
    types = [table.schema.field(name).type for name in demand.columns]
    # The dates of a view with a zone are local days, with which the statement may compare other times.
    return any(pa.types.is_timestamp(kind) or (table.zone is not None and pa.types.is_date(kind)) for kind in types)
