"""The names of the time zone of a statement, which is UTC unless its caller names another."""

import re

import pyarrow as pa

from fluvial.base.query.zones import load_zone
from fluvial.errors import PipelineError
from fluvial.serving.sql.errors import StatementError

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
